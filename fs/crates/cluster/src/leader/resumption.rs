//! Decides whether a suspended session may go on once its node is back.
//!
//! An idle database may hold neither a lock nor a lease that its successor needs. But it has files open for writing.
//! So its session ends if a program on another node has opened one of them meanwhile.

use std::sync::Arc;
use std::time::Duration;

use bramble_proto::meta_client::MetaClient;
use bramble_proto::{GuardFilesRequest, WrittenFilesRequest, WrittenFilesResponse};
use futures::future::join_all;
use raftstore::meta::NodeId;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use super::leadership::Leadership;
use crate::client::directory::Directory;
use crate::client::peers::{Lane, Peers};

const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);
/// A node that does not answer within this time may have opened the files.
const QUESTION_TIME_MAX: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The last keep-alives of two nodes that fail together are at most this far apart.
const KEEP_ALIVE_SPREAD: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct ResumptionCheck {
    pub(super) leadership: Arc<Leadership>,
    pub(super) directory: Arc<Directory>,
    pub(super) peers: Arc<Peers>,
}

impl ResumptionCheck {
    /// Whether no other node has opened a file that `writer` has open for writing. `None` if `writer` does not answer.
    pub(super) async fn may_resume(self, writer: NodeId) -> Option<bool> {
        let ask = async {
            self.client(writer)?
                .written_files(WrittenFilesRequest {})
                .await
                .ok()
        };
        let Ok(Some(answer)) = timeout(ANSWER_TIMEOUT, ask).await else {
            self.renew(writer);
            return None;
        };
        let WrittenFilesResponse { inodes, absent_ms } = answer.into_inner();
        if inodes.is_empty() {
            return Some(true);
        }
        let request = GuardFilesRequest {
            writer,
            inodes,
            absent_ms,
        };
        let was_present = |node: NodeId| {
            self.leadership.liveness().silence(node) + KEEP_ALIVE_SPREAD < Duration::from_millis(absent_ms)
        };
        let members = self.directory.members();
        // A temporary node has the address of its owner.
        let address = self.directory.listen(writer)?;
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
            let ask = async { self.client(node)?.guard_files(request).await.ok() };
            if let Ok(Some(answer)) = timeout(ANSWER_TIMEOUT, ask).await {
                return answer.into_inner().was_opened;
            }
            self.renew(node);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        true
    }

    fn client(&self, node: NodeId) -> Option<MetaClient<Channel>> {
        let channel = self.peers.channel(&self.directory.listen(node)?, Lane::Urgent);
        channel.ok().map(MetaClient::new)
    }

    fn renew(&self, node: NodeId) {
        if let Some(listen) = self.directory.listen(node) {
            self.peers.renew(&listen, Lane::Urgent);
        }
    }
}
