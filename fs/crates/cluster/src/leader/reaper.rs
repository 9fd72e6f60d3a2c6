//! Frees unlinked files that no node has open.
//!
//! It waits for the answers of other nodes, so it has its own task. A new node can answer only after the leader's
//! periodic work has added it to Raft.

use std::collections::BTreeSet;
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
        let mut led = None;
        loop {
            task::next_round(ROUND_INTERVAL).await;
            let term = raft::leading_term(&self.parts.raft).filter(|_| self.parts.leadership.is_ready());
            let Some(term) = term else { continue };
            if led.replace(term) != Some(term) {
                self.orphans.reset();
            }
            if let Err(error) = self.reap().await {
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
    /// has its files open, and may be about to open another session. A silent node whose session has ended is
    /// not asked. Returns the number of inodes in the proposal.
    async fn reap_page(&self) -> Result<usize, RoundError> {
        let reader = self.parts.meta.reader();
        let orphans = self.orphans.next_page(&reader)?;
        if orphans.is_empty() {
            return Ok(0);
        }
        let index = self.parts.meta.applied_state().index();
        let mut open = BTreeSet::new();
        let mut nodes: BTreeSet<NodeId> = reader
            .sessions()?
            .into_iter()
            .map(|session| session.node)
            .collect();
        let registered = reader.nodes()?.into_iter().map(|node| node.id);
        nodes.extend(registered.filter(|node| self.parts.leadership.liveness().may_be_live(*node)));
        for node in nodes {
            open.extend(self.open_on(node, index, &orphans).await?);
        }
        let mut free: Vec<Ino> = orphans.into_iter().filter(|ino| !open.contains(ino)).collect();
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
