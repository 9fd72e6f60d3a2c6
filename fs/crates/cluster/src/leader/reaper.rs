//! Frees deleted files once no node has them open.
//!
//! POSIX keeps an unlinked file, an *orphan*, alive while a process has it open. Opens are not replicated, so
//! only each node knows its own. The leader's [`Reaper`] therefore takes a *page* of orphans (a bounded part
//! of their list), asks the nodes which of them they use, and proposes `Op::Reap` for the others.
//!
//! - A node answers only after it has applied the unlinks, and opens no orphan that it has called unused. So
//!   its answer stays true until the proposal commits.
//! - The reaper needs an answer from each node that may be alive, or has a *session*: a registration in the
//!   cluster, which the node renews each second. A node without a session still has its files open, and may
//!   be about to open another session. If an answer is missing, the round frees nothing.
//! - The exception is a node that has been silent for so long that the leader has *suspended* its session. It
//!   may stay away for minutes. The reaper then keeps the orphans of which that session is a *likely user*:
//!   it has removed them itself, or has last reported them as open. A new leader lacks that knowledge for
//!   older orphans, and keeps them all (`orphan_list.rs`). This is a guess. If the silent node has another
//!   orphan open, the reaper frees it, and the application loses that nameless file.
//!
//! The state machine skips each inode of `Op::Reap` that is no orphan any more. So a repeated proposal is
//! harmless, and so is a file from `O_TMPFILE` that has got a name meanwhile. An orphan that is too large for
//! one log entry stays an orphan, and a later page continues with it.
//!
//! The reaper has its own task, because it waits for other nodes. A new node can answer only after the
//! leader's periodic work has added it to Raft, so that work must not wait for the reaper.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_proto::OpenInodesRequest;
use raftstore::meta::{Ino, NodeId, Op, SessionId};

use super::error::RoundError;
use super::orphan_list::{OrphanList, PAGE_ORPHANS};
use super::reconcile::ROUND_INTERVAL;
use crate::client::wire::WireError;
use crate::server::meta::OpenFiles;
use crate::{ClusterParts, raft};

/// A round begins no further page of orphans after this time.
const REAP_TIME: Duration = Duration::from_millis(200);
/// A node that does not report its open inodes within this time is asked again in the next round.
const OPEN_INODES_TIMEOUT: Duration = Duration::from_secs(3);

/// The task that frees orphans. It runs on each node, and acts while that node leads.
pub struct Reaper {
    parts: ClusterParts,
    /// The files that are open on this node.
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

    /// Frees one page after the other, while there is time and the pages are worth it: a page that frees few
    /// orphans shows that most are open, or that few are left.
    async fn reap(&self) -> Result<(), RoundError> {
        let end = self.parts.clock.monotonic() + REAP_TIME;
        while !self.orphans.is_empty() {
            let freed = self.reap_page().await?;
            if freed < PAGE_ORPHANS / 2 || self.parts.clock.monotonic() >= end {
                break;
            }
        }
        Ok(())
    }

    /// Frees those orphans of the next page that no node uses. Returns how many it has proposed to free.
    async fn reap_page(&self) -> Result<usize, RoundError> {
        let reader = self.parts.meta.reader();
        let orphans = self.orphans.next_page(&reader)?;
        if orphans.is_empty() {
            return Ok(0);
        }

        // Asks the nodes. The index is read after the page, so it covers the unlinks of all its orphans.
        let index = self.parts.meta.applied_state().index();
        let sessions = reader.sessions()?;
        let mut nodes: BTreeSet<NodeId> = sessions.iter().map(|session| session.node).collect();
        let registered = reader.nodes()?.into_iter().map(|node| node.id);
        nodes.extend(registered.filter(|node| self.parts.leadership.liveness().may_be_live(*node)));
        let mut answers: BTreeMap<NodeId, BTreeSet<Ino>> = BTreeMap::new();
        for node in nodes {
            tokio::select! {
                biased;
                suspended = self.until_suspended(node) => suspended?,
                open = self.open_on(node, index, &orphans) => {
                    answers.insert(node, open?.into_iter().collect());
                }
            }
        }

        // A session without an answer is suspended, and counts as a user if it is a likely one.
        let mut free = Vec::new();
        for ino in orphans {
            let likely = self.orphans.likely_users(ino);
            let users = sessions
                .iter()
                .filter(|session| match answers.get(&session.node) {
                    Some(open) => open.contains(&ino),
                    None => likely.contains(session.id),
                });
            let users: Vec<SessionId> = users.map(|session| session.id).collect();
            // `users` covers only the nodes with a session, so the other answers are checked too.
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

    /// Returns once `node` is silent, and its newest session is suspended. Never returns for this node.
    async fn until_suspended(&self, node: NodeId) -> Result<(), RoundError> {
        let reader = self.parts.meta.reader();
        let liveness = self.parts.leadership.liveness();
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

    /// Asks `node` which of the `inodes` it uses. It answers once it has applied the log up to `log_index`.
    async fn open_on(&self, node: NodeId, log_index: u64, inodes: &[Ino]) -> Result<Vec<Ino>, RoundError> {
        if node == self.parts.id {
            // `log_index` is this node's own applied index, so there is nothing to wait for.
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
