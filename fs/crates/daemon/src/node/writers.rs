//! Asks other nodes about their writes, for the watchers on this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bramble_cluster::client::directory::Directory;
use bramble_cluster::client::peers::{Lane, Peers};
use bramble_cluster::server::meta::UNCOMMITTED_WAIT;
use bramble_posix::watches::RemoteWriters;
use bramble_proto::meta_client::MetaClient;
use bramble_proto::{UncommittedInodesRequest, UnfinishedFilesRequest};
use raftstore::meta::{Ino, MetaStore, NodeId};
use tokio::time::timeout;
use tonic::transport::Channel;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct PeerWriters {
    pub(super) meta: Arc<MetaStore>,
    pub(super) directory: Arc<Directory>,
    pub(super) peers: Arc<Peers>,
}

impl PeerWriters {
    fn client(&self, node: NodeId) -> Option<MetaClient<Channel>> {
        let listen = self.directory.listen(node)?;
        self.peers
            .channel(&listen, Lane::Urgent)
            .ok()
            .map(MetaClient::new)
    }
}

#[async_trait]
impl RemoteWriters for PeerWriters {
    async fn uncommitted(&self, node: NodeId) -> Option<Vec<(Ino, bool)>> {
        let mut client = self.client(node)?;
        let answer = timeout(
            UNCOMMITTED_WAIT + ANSWER_TIMEOUT,
            client.uncommitted_inodes(UncommittedInodesRequest {}),
        );
        let answer = answer.await.ok()?.ok()?.into_inner();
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
        let mut client = self.client(node)?;
        let ask = async {
            let request = UnfinishedFilesRequest {
                inodes: inodes.to_vec(),
            };
            let answer = client.unfinished_files(request).await.ok()?.into_inner();
            self.meta
                .applied()
                .wait_for(|applied| *applied >= answer.log_index)
                .await
                .ok()?;
            Some(answer.inodes)
        };
        timeout(ANSWER_TIMEOUT, ask).await.ok()?
    }
}
