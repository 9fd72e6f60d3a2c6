//! Frees unlinked files that no node has open.
//!
//! It waits for the answers of other nodes, so it has its own task. A new node can answer only after the leader's
//! periodic work has added it to Raft.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_proto::OpenInodesRequest;
use raftstore::meta::{Ino, NodeId, Op};

use super::error::RoundError;
use super::orphan_list::{OrphanList, PAGE_ORPHANS};
use super::reconcile::ROUND_INTERVAL;
use crate::client::wire::WireError;
use crate::server::meta::OpenFiles;
use crate::{ClusterParts, raft};

/// A round begins no further page of unlinked inodes after this time.
const REAP_TIME: Duration = Duration::from_millis(200);
/// A node that does not report its open inodes within this time is asked again in the next round.
const OPEN_INODES_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Reaper {
    parts: ClusterParts,
    open_files: Arc<dyn OpenFiles>,
    orphans: Arc<OrphanList>,
}

impl Reaper {
    #[must_use]
    pub fn new(parts: ClusterParts, open_files: Arc<dyn OpenFiles>) -> Self {
        let orphans = Arc::<OrphanList>::default();
        parts.meta.observe(orphans.clone());
        Self {
            parts,
            open_files,
            orphans,
        }
    }

    /// Runs until the node stops.
    pub async fn run(self) {
        self.orphans.reset();
        loop {
            task::next_round(ROUND_INTERVAL).await;
            if raft::leading_term(&self.parts.raft).is_none() {
                self.orphans.reset();
            } else if self.parts.leadership.is_ready()
                && let Err(error) = self.reap().await
            {
                tracing::debug!(%error, "cannot free unlinked files now");
            }
        }
    }

    async fn reap(&self) -> Result<(), RoundError> {
        let end = self.parts.clock.monotonic() + REAP_TIME;
        while !self.orphans.is_empty()
            && self.reap_page().await? >= PAGE_ORPHANS / 2
            && self.parts.clock.monotonic() < end
        {}
        Ok(())
    }

    /// Frees unlinked inodes that no node uses. The nodes are asked after the inodes were unlinked. A node opens none
    /// that it has called unused, so the answers stay true. A node without a session is asked too: it still
    /// has its files open, and may be about to open another session. A silent node whose session is suspended or
    /// has ended is not asked. Returns the number of inodes in the proposal.
    async fn reap_page(&self) -> Result<usize, RoundError> {
        let reader = self.parts.meta.reader();
        let orphans = self.orphans.next_page(&reader)?;
        if orphans.is_empty() {
            return Ok(0);
        }
        let index = self.parts.meta.applied_state().index();
        let sessions = reader.sessions()?;
        let mut nodes = BTreeSet::from_iter(sessions.iter().map(|session| session.node));
        let registered = reader.nodes()?.into_iter().map(|node| node.id);
        nodes.extend(registered.filter(|node| self.parts.leadership.liveness().may_be_live(*node)));
        let mut answers = BTreeMap::new();
        for node in nodes {
            tokio::select! {
                biased;
                suspended = self.until_suspended(node) => suspended?,
                open = self.open_on(node, index, &orphans) => drop(answers.insert(node, BTreeSet::from_iter(open?))),
            }
        }
        let mut free = Vec::new();
        for ino in orphans {
            let likely = self.orphans.likely_users(ino);
            let users = sessions
                .iter()
                .filter(|session| match answers.get(&session.node) {
                    Some(open) => open.contains(&ino),
                    None => likely.contains(session.id),
                });
            let users = Vec::from_iter(users.map(|session| session.id));
            if users.is_empty() && !answers.values().any(|open| open.contains(&ino)) {
                free.push(ino);
            } else {
                self.orphans.set_users(ino, users);
            }
        }
        let count = free.len();
        if count > 0 {
            self.parts
                .leadership
                .propose_system(Op::Reap { inodes: free.clone() })
                .await?;
            self.orphans.forget_freed(&reader, &mut free)?;
        }
        Ok(count)
    }

    /// Returns when another node is silent, and its newest session is suspended.
    async fn until_suspended(&self, node: NodeId) -> Result<(), RoundError> {
        let (reader, liveness) = (self.parts.meta.reader(), self.parts.leadership.liveness());
        loop {
            if node != self.parts.id
                && !liveness.is_live(node)
                && let Some(session) = reader.sessions()?.iter().rfind(|session| session.node == node)
                && reader.suspension(session.id)?.is_some()
            {
                return Ok(());
            }
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
    }

    async fn open_on(&self, node: NodeId, log_index: u64, inodes: &[Ino]) -> Result<Vec<Ino>, RoundError> {
        if node == self.parts.id {
            return Ok(self.open_files.open_of(inodes));
        }
        let request = OpenInodesRequest {
            log_index,
            inodes: inodes.to_vec(),
            surely_open: false,
        };
        let answer = self.parts.call(node, OPEN_INODES_TIMEOUT, request).await;
        Ok(answer.map_err(WireError::from)?.open)
    }
}
