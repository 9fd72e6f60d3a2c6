//! Promotes and demotes machines in Docker Swarm after votes have moved.
//!
//! The daemon of each manager does this, because the cluster's leader may be a worker. All choose the same step, and a
//! repeated step changes nothing.

use std::sync::Arc;
use std::time::Duration;

use bramble_cluster::client::directory::Directory;
use bramble_cluster::raft::Raft;
use bramble_swarm::managers::{MovedVotes, VoterAddresses};
use bramble_swarm::{Docker, RECORD_NAME};
use raftstore::meta::{MetaStore, NodeId, ROOT_INO};

use super::parts::NodeParts;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// An hour after the votes have moved, the roles stay as they are.
const CHECKS_MAX: u32 = 1200;

pub(super) struct SwarmRoles {
    id: NodeId,
    raft: Raft,
    meta: Arc<MetaStore>,
    directory: Arc<Directory>,
    docker: Arc<dyn Docker>,
}

impl SwarmRoles {
    pub(super) fn new(parts: &NodeParts, docker: Arc<dyn Docker>) -> Self {
        Self {
            id: parts.id,
            raft: parts.raft.clone(),
            meta: Arc::clone(&parts.meta),
            directory: Arc::clone(&parts.directory),
            docker,
        }
    }

    pub(super) async fn follow_votes(self) {
        let (mut known, mut moved, mut checks_left) = (self.voters(), MovedVotes::default(), 0);
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let voters = self.voters();
            if voters != known {
                if let (Some(before), Some(after)) = (&known, &voters) {
                    moved.note(before, after);
                }
                (known, checks_left) = (voters, CHECKS_MAX);
            } else if checks_left > 0 && !moved.is_empty() && self.is_swarm_recorded() {
                checks_left -= 1;
                self.change_one(&mut moved).await;
            } else {
                moved = MovedVotes::default();
            }
        }
    }

    /// `None` while a new node reads the log from before its join.
    fn voters(&self) -> Option<VoterAddresses> {
        let stored = bramble_cluster::raft::membership(&self.raft);
        stored.membership().get_node(&self.id)?;
        let members = self.directory.members();
        let voters = stored.membership().voter_ids().filter_map(|id| members.get(&id));
        Some(
            voters
                .map(|member| (member.name.clone(), member.listen.clone()))
                .collect(),
        )
    }

    /// A Swarm that `bootstrap` has not recorded belongs to the administrator alone.
    fn is_swarm_recorded(&self) -> bool {
        let reader = self.meta.reader();
        let child = |parent, name: &str| Some(reader.lookup(parent, name.as_bytes()).ok()??.ino);
        [".bramble", RECORD_NAME]
            .into_iter()
            .try_fold(ROOT_INO, child)
            .is_some()
    }

    async fn change_one(&self, moved: &mut MovedVotes) {
        if self.docker.is_stopped() {
            return;
        }
        let Ok(nodes) = self.docker.nodes().await else {
            // A worker can change no role, and its Docker logs each refusal.
            if self
                .docker
                .own()
                .await
                .is_ok_and(|own| own.swarm_id.is_none() && own.error.is_empty())
            {
                *moved = MovedVotes::default();
            }
            return;
        };
        let Some(node) = moved.next_to_change(&nodes) else {
            return;
        };
        let (name, is_manager) = (&node.hostname, !node.is_manager);
        match self.docker.set_manager(&node.id, is_manager).await {
            Ok(()) => tracing::info!(name, is_manager, "a role in Docker Swarm follows a moved vote"),
            Err(error) => {
                tracing::info!(name, is_manager, %error, "cannot change a role in Docker Swarm yet")
            }
        }
    }
}
