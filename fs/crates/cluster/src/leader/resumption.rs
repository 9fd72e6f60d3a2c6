//! Decides whether a suspended session may go on once its node is back.
//!
//! While a node is silent, Swarm may start its database again on another node. The old instance must then
//! never write again. Usually the new one needs a lock or a lease of the old one, which ends the silent
//! session. But an idle database may hold neither. What it does have is files that are open for writing.
//!
//! So before the leader resumes a session (`sessions.rs`), it asks two questions:
//!
//! 1. It asks the returning node, the *writer*, which files it has open for writing, and how long it was
//!    away. It adds the files of which the session has uncommitted changes or locks, if other nodes have read
//!    them meanwhile.
//! 2. It asks the other nodes whether an application has locked one of those files in that time, or has
//!    opened it for writing. If not, each node also delays new opens of them for a while (`open_record.rs`).
//!
//! The session may resume only if all those nodes say no. A node that does not answer counts as a yes. Mere
//! reads never end a session.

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
pub(super) struct ResumptionCheck(pub(super) ClusterParts);

impl ResumptionCheck {
    /// Whether other nodes have at most read the files that `writer` has open for writing, and the
    /// `reclaimed` ones, whose leases it has taken back from readers. `None` if `writer` does not answer.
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
        // A node that fell silent together with the writer, or earlier, was absent too, and is not asked. The
        // last keep-alives of two nodes that fail together can be `KEEP_ALIVE_SPREAD` apart.
        let was_present = |node: NodeId| {
            self.0.leadership.liveness().silence(node) + KEEP_ALIVE_SPREAD < Duration::from_millis(absent_ms)
        };
        let members = self.0.directory.members();
        // The writer is left out by its address, because a temporary node and its original node share one.
        let address = self.0.directory.listen(writer)?;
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
        let listen = self.0.directory.listen(node)?;
        let answer = self.0.peers.call(&listen, ANSWER_TIMEOUT, request).await;
        answer.inspect_err(|_| self.0.peers.renew(&listen, R::LANE)).ok()
    }
}
