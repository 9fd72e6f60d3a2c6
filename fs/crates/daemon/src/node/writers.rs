//! Asks other nodes about their writes, for the watchers on this node.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use bramble_cluster::ClusterParts;
use bramble_cluster::server::meta::UNCOMMITTED_WAIT;
use bramble_posix::watches::RemoteWriters;
use bramble_proto::{UncommittedInodesRequest, UnfinishedFilesRequest};
use raftstore::meta::{Ino, NodeId};
use tokio::time::timeout;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct PeerWriters(pub(super) ClusterParts);

#[async_trait]
impl RemoteWriters for PeerWriters {
    async fn uncommitted(&self, node: NodeId) -> Option<Vec<(Ino, bool)>> {
        let limit = UNCOMMITTED_WAIT + ANSWER_TIMEOUT;
        let answer = self.0.call(node, limit, UncommittedInodesRequest {});
        let answer = answer.await.ok()?;
        let closed = BTreeSet::from_iter(answer.closed);
        Some(
            answer
                .inodes
                .iter()
                .map(|ino| (*ino, !closed.contains(ino)))
                .collect(),
        )
    }

    async fn unfinished(&self, node: NodeId, inodes: &[Ino]) -> Option<Vec<Ino>> {
        let ask = async {
            let request = UnfinishedFilesRequest {
                inodes: inodes.to_vec(),
            };
            let answer = self.0.call(node, ANSWER_TIMEOUT, request).await.ok()?;
            self.0
                .meta
                .applied()
                .wait_for(|applied| *applied >= answer.log_index)
                .await
                .ok()?;
            Some(answer.inodes)
        };
        timeout(ANSWER_TIMEOUT, ask).await.ok()?
    }
}
