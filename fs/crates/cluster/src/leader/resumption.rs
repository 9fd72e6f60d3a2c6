//! Decides whether a suspended session may go on once its node is back.
//!
//! A node's locks and leases (permissions to use an inode without asking) belong to its *session*. If the
//! node is *silent*, so that the leader gets no keep-alives from it, the leader *suspends* the session: the
//! node can commit nothing until the session resumes.
//!
//! Suppose that a database ran on that node. Docker Swarm, which supervises such services, may have started a
//! second instance on another node meanwhile. The old instance must then never write again. Usually the new
//! one needs a lock or a lease of the old one, which ends the silent session. But an idle database may hold
//! neither. What it does have is files that are open for writing.
//!
//! So before the leader resumes a session (`sessions.rs`), it asks two questions:
//!
//! 1. The leader asks the returning node, the *writer*, which files it has open for writing, and how long it
//!    was silent. The leader adds the *reclaimed* files. The writer has uncommitted changes or locks of
//!    those, but other nodes got shared leases of them during its silence, which the leader has just taken
//!    back. A shared lease also allows a shared lock, so those nodes may have done more than read.
//! 2. The leader asks the other nodes whether an application has locked one of those files in that time, or
//!    has opened it for writing. A node that says no also *guards* the files: for 15 s, a new open waits
//!    while the writer has the file open (`open_record.rs`). Swarm often stops the old instance in that time.
//!    That is no guarantee: only a lock keeps a later second instance out for certain.
//!
//! These rules decide:
//!
//! - The session may resume only if all nodes that are asked say no. One that does not answer counts as a
//!   yes.
//! - A node that is still silent, and fell silent before the writer or at most 2 s after it, is not asked. It
//!   may be running, cut off from the leader. But an open or a lock needs a valid lease, and its leases ran
//!   out at about the same time as the writer's. If it were asked, an outage of two nodes would end the
//!   session of the one that returns first.
//! - Mere reads never end a session.

use std::time::Duration;

use bramble_base::timing::KEEP_ALIVE_SPREAD;
use bramble_proto::{GuardFilesRequest, WrittenFilesRequest, WrittenFilesResponse};
use futures::future::join_all;
use raftstore::meta::{Ino, NodeId};
use tokio::time::Instant;

use crate::ClusterParts;
use crate::client::calls::PeerRequest;

const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);
/// A node that does not answer within this time may have opened the files.
const QUESTION_TIME_MAX: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The questions about one returning node.
pub(super) struct ResumptionCheck {
    pub(super) parts: ClusterParts,
}

impl ResumptionCheck {
    /// Whether other nodes have at most read the files that `writer` has open for writing, and the
    /// `reclaimed` ones. `None` if `writer` does not answer or has no address, and the caller then asks
    /// again.
    pub(super) async fn may_resume(self, writer: NodeId, reclaimed: Vec<Ino>) -> Option<bool> {
        let WrittenFilesResponse {
            mut inodes,
            absent_ms,
        } = self.ask(writer, WrittenFilesRequest {}).await?;
        inodes.extend(reclaimed);
        if inodes.is_empty() {
            return Some(true);
        }

        let request = GuardFilesRequest {
            writer,
            inodes,
            absent_ms,
        };
        // A node that fell silent together with the writer, or earlier, is not asked (see the rules above).
        // `absent_ms` is the length of the writer's silence. The last keep-alives of two nodes that fail
        // together can be `KEEP_ALIVE_SPREAD` apart.
        let was_present = |node: NodeId| {
            self.parts.leadership.liveness().silence(node) + KEEP_ALIVE_SPREAD
                < Duration::from_millis(absent_ms)
        };
        let members = self.parts.directory.members();
        // The writer is left out by its address, because a machine can have two ids: if its device has
        // failed, it goes on from memory under a temporary one.
        let address = self.parts.directory.listen(writer)?;
        let others = members
            .iter()
            .filter(|(node, member)| member.listen != address && was_present(**node));

        let opened = join_all(others.map(|(node, _)| self.may_have_opened(*node, &request))).await;
        Some(!opened.contains(&true))
    }

    /// Asks `node` until it answers. True if it says yes, or does not answer in time.
    async fn may_have_opened(&self, node: NodeId, request: &GuardFilesRequest) -> bool {
        let begun = Instant::now();
        while begun.elapsed() < QUESTION_TIME_MAX {
            let request = GuardFilesRequest {
                // The node counts back from when it gets the question, so a retry must reach back further.
                absent_ms: request.absent_ms + begun.elapsed().as_millis() as u64,
                ..request.clone()
            };
            if let Some(answer) = self.ask(node, request).await {
                return answer.was_opened;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        true
    }

    /// Sends one request. After a failure, the next one uses a new connection.
    async fn ask<R: PeerRequest>(&self, node: NodeId, request: R) -> Option<R::Answer> {
        let listen = self.parts.directory.listen(node)?;
        let answer = self.parts.peers.call(&listen, ANSWER_TIMEOUT, request).await;
        answer
            .inspect_err(|_| self.parts.peers.renew(&listen, R::LANE))
            .ok()
    }
}
