//! Promotes and demotes machines in Docker Swarm after Bramble has moved a vote.
//!
//! Swarm's managers should run on the machines of Bramble's voters, so that both survive the same failures.
//! This task notices when the voters change. It then changes the role of one machine in each round, until the
//! roles match or an hour has passed. [`MovedVotes`] chooses that machine.
//!
//! Only a manager can change roles, and Bramble's leader may be on a Swarm worker. So every node with Docker
//! runs this task. All managers choose the same step, and a repeated step changes nothing.
//!
//! The task reacts only to votes that move while it runs, and only in a Swarm that `bramble bootstrap` has
//! recorded. So a role that the administrator has set otherwise stays.

use std::sync::Arc;
use std::time::Duration;

use bramble_cluster::client::directory::Directory;
use bramble_cluster::raft::Raft;
use bramble_swarm::managers::{MovedVotes, VoterAddresses};
use bramble_swarm::{Docker, RECORD_NAME, SwarmRole};
use raftstore::meta::{MetaStore, NodeId, ROOT_INO};

use super::parts::NodeParts;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// These checks take an hour. A role that has not followed its vote by then stays as it is.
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

    /// Runs until it is dropped.
    pub(super) async fn follow_votes(self) {
        let mut known = self.voters();
        let mut moved = MovedVotes::default();
        let mut checks_left = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let voters = self.voters();
            if voters != known {
                // No role changes in this round. The voters must first stay the same for a whole interval.
                if let (Some(before), Some(after)) = (&known, &voters) {
                    moved.note(before, after);
                }
                known = voters;
                checks_left = CHECKS_MAX;
            } else if checks_left > 0 && !moved.is_empty() && self.is_swarm_recorded() {
                checks_left -= 1;
                self.change_one(&mut moved).await;
            } else {
                moved = MovedVotes::default();
            }
        }
    }

    /// The names and addresses of the voters. `None` while this node is no member: a new node first replays
    /// the log from before its join, and those changes of votes are history.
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

    /// Whether the filesystem has the file in which `bramble bootstrap` records its Swarm. Without it, the
    /// Swarm belongs to the administrator alone. This reads the metadata, because the daemon never uses its
    /// own mount.
    fn is_swarm_recorded(&self) -> bool {
        let reader = self.meta.reader();
        let child = |parent, name: &str| Some(reader.lookup(parent, name.as_bytes()).ok()??.ino);
        [".bramble", RECORD_NAME]
            .into_iter()
            .try_fold(ROOT_INO, child)
            .is_some()
    }

    /// Promotes or demotes at most one machine. After a failure, the next round tries again.
    async fn change_one(&self, moved: &mut MovedVotes) {
        if self.docker.is_stopped() {
            return;
        }

        let Ok(nodes) = self.docker.nodes().await else {
            // Give up if this machine is no manager: it can change no role, and its Docker would log each
            // refusal.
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
        let name = &node.hostname;
        let is_manager = !node.is_manager;
        let role = if is_manager {
            SwarmRole::Manager
        } else {
            SwarmRole::Worker
        };
        match self.docker.set_role(&node.id, role).await {
            Ok(()) => tracing::info!(name, is_manager, "a role in Docker Swarm follows a moved vote"),
            Err(error) => {
                tracing::info!(name, is_manager, %error, "cannot change a role in Docker Swarm yet")
            }
        }
    }
}
