//! Decides whether a suspended session may go on once its node is back.
//!
//! An idle database may hold neither a lock nor a lease that its successor needs. But it has files open for writing.
//! So its session ends if an application on another node has locked one of them meanwhile, or has opened it for writing. The
//! same holds for the files with uncommitted changes or locks of the session.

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

pub(super) struct ResumptionCheck(pub(super) ClusterParts);

impl ResumptionCheck {
    /// Whether other nodes have at most looked at the files that `writer` has open for writing, or has `reclaimed` from them.
    /// `None` if `writer` does not answer.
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
        let was_present = |node: NodeId| {
            self.0.leadership.liveness().silence(node) + KEEP_ALIVE_SPREAD < Duration::from_millis(absent_ms)
        };
        let members = self.0.directory.members();
        // A temporary node has the address of its original node.
        let address = self.0.directory.listen(writer)?;
        let others = members
            .iter()
            .filter(|(node, member)| member.listen != address && was_present(**node));
        let opened = join_all(others.map(|(node, _)| self.may_have_opened(*node, &request))).await;
        Some(!opened.contains(&true))
    }

    async fn may_have_opened(&self, node: NodeId, request: &GuardFilesRequest) -> bool {
        let begun = Instant::now();
        while begun.elapsed() < QUESTION_TIME_MAX {
            let request = GuardFilesRequest {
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

    async fn ask<R: PeerRequest>(&self, node: NodeId, request: R) -> Option<R::Answer> {
        let listen = self.0.directory.listen(node)?;
        let answer = self.0.peers.call(&listen, ANSWER_TIMEOUT, request).await;
        answer.inspect_err(|_| self.0.peers.renew(&listen, R::LANE)).ok()
    }
}
