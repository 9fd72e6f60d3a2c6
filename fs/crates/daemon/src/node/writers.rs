//! Asks other nodes about their writes, so that this node can send inotify events for them.
//!
//! A node keeps its writes in memory for a while, and the log does not show when an application closes a
//! file. So an application that watches a directory here would not learn of either. The watchers in the crate
//! `posix` therefore ask the writing node, through [`PeerWriters`]. Both questions return `None` if that node
//! does not answer in time.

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
    /// The inodes that `node` has changed only in memory, each with whether it is still open for writing
    /// there.
    async fn uncommitted(&self, node: NodeId) -> Option<Vec<(Ino, bool)>> {
        // This is a long poll: a node without such changes waits up to `UNCOMMITTED_WAIT` for one.
        let limit = UNCOMMITTED_WAIT + ANSWER_TIMEOUT;
        let answer = self.0.call(node, limit, UncommittedInodesRequest {});
        let answer = answer.await.ok()?;

        let closed: BTreeSet<Ino> = answer.closed.into_iter().collect();
        Some(
            answer
                .inodes
                .iter()
                .map(|ino| (*ino, !closed.contains(ino)))
                .collect(),
        )
    }

    /// Those of `inodes` that `node` may still write.
    async fn unfinished(&self, node: NodeId, inodes: &[Ino]) -> Option<Vec<Ino>> {
        let ask = async {
            let request = UnfinishedFilesRequest {
                inodes: inodes.to_vec(),
            };
            let answer = self.0.call(node, ANSWER_TIMEOUT, request).await.ok()?;

            // Wait until this node has applied that node's last changes. A watcher that reads a finished file
            // then sees all of it.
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
