//! Lets the crate `volumes` ask the other nodes, although it knows nothing of the network.
//!
//! That crate must know whether containers or open files use a volume anywhere, for example before it removes
//! one. Before a snapshot, it asks nodes to commit the changes that they have in memory. [`VolumeHost`] turns
//! each such question into a call with a time limit.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bramble_chunk::roles;
use bramble_cluster::ClusterParts;
use bramble_cluster::server::meta::OpenFiles;
use bramble_cluster::session::SessionKeeper;
use bramble_proto::{
    CommitChangesRequest, OpenInodesRequest, VolumeContainersRequest, VolumeContainersResponse,
};
use bramble_volumes::{
    COMMIT_WAIT_MAX, CommitAnswer, CommitRequest, Nodes, OpenFileSearch, VolumeContainers,
};
use raftstore::meta::{Ino, NodeId};

/// A node that does not answer within this time counts as down, with no open files.
const OPEN_INODES_TIMEOUT: Duration = Duration::from_secs(2);
/// A node has this time to ask its Docker.
const CONTAINERS_TIMEOUT: Duration = Duration::from_secs(5);

pub struct VolumeHost {
    pub(crate) cluster: ClusterParts,
    pub(crate) session: Arc<SessionKeeper>,
    /// The files that are open through this node's own mount.
    pub(crate) open_files: Arc<dyn OpenFiles>,
}

impl VolumeHost {
    /// Those of `inodes` that are open on `node`.
    async fn open_of(&self, node: NodeId, inodes: &[Ino]) -> Vec<Ino> {
        if node == self.cluster.id {
            return self.open_files.surely_open_of(inodes);
        }

        let request = OpenInodesRequest {
            // The other node need not catch up with the log before it answers.
            log_index: 0,
            inodes: inodes.to_vec(),
            surely_open: true,
        };
        let answer = self.cluster.call(node, OPEN_INODES_TIMEOUT, request).await;
        answer.unwrap_or_default().open
    }
}

#[async_trait]
impl Nodes for VolumeHost {
    /// The containers on `node` that use the volume. `None` if that node or its Docker does not answer.
    async fn containers(
        &self,
        node: NodeId,
        volume: &str,
        directory: Option<&str>,
    ) -> Option<VolumeContainers> {
        let request = VolumeContainersRequest {
            volume: volume.to_owned(),
            directory: directory.unwrap_or_default().to_owned(),
        };
        let answer = self.cluster.call(node, CONTAINERS_TIMEOUT, request).await;
        let VolumeContainersResponse { active, stopped } = answer.ok()?;
        Some(VolumeContainers { active, stopped })
    }

    /// Asks `node` to commit its changes. A snapshot can also pause that node's applications, and resume
    /// them.
    async fn commit(&self, node: NodeId, request: CommitRequest) -> CommitAnswer {
        // In the message, the id 0 means no pause, and an id with the time 0 ends that pause.
        let (pause_id, pause_ms) = match request {
            CommitRequest::Commit => (0, 0),
            CommitRequest::Pause { id, time } => (id, time.as_millis().try_into().unwrap_or(u32::MAX)),
            CommitRequest::Resume { id } => (id, 0),
        };
        match self
            .cluster
            .call(node, COMMIT_WAIT_MAX, CommitChangesRequest { pause_id, pause_ms })
            .await
        {
            Ok(_) => CommitAnswer::Done,
            Err(error) => {
                tracing::debug!(node, %error, "another node has not committed its changes yet");
                CommitAnswer::Failed
            }
        }
    }

    /// The witnesses and workers, which store no chunks.
    fn without_data(&self) -> Vec<NodeId> {
        let nodes = roles::nodes_without_data(&self.cluster.meta.reader()).unwrap_or_default();
        nodes.into_iter().collect()
    }

    /// Describes each node that is down, or that does not have all its chunks yet.
    fn problems(&self) -> Vec<String> {
        let view = self.session.view().borrow().clone();
        let Ok(nodes) = self.cluster.meta.reader().nodes() else {
            return vec!["this node's state cannot be read".into()];
        };

        let mut problems = Vec::new();
        for node in nodes {
            let report = view.live_nodes().find(|report| report.node_id == node.id);
            let stats = report.and_then(|report| report.stats.as_ref());
            if report.is_none() {
                problems.push(format!("{} is down", node.name));
            } else if !stats.is_some_and(|stats| stats.chunks_complete) {
                problems.push(format!("{} is copying", node.name));
            }
        }
        problems
    }
}

#[async_trait]
impl OpenFileSearch for VolumeHost {
    /// The first node on which one of `inodes` is open.
    async fn open_on(&self, inodes: &[Ino]) -> Option<NodeId> {
        for node in self.cluster.meta.reader().nodes().ok()? {
            if !self.open_of(node.id, inodes).await.is_empty() {
                return Some(node.id);
            }
        }
        None
    }
}
