//! Runs the administrator's commands for join tokens and nodes.
//!
//! A command can arrive at any node, but changes go through the leader. A simple one, such as a new token, is
//! committed as a single operation ([`SystemChanges`]). One that needs the leader's checks, such as the
//! removal of a node, is forwarded whole. The node that received the command records it for `bramble events`.

use std::sync::Arc;

use bramble_chunk::ChunkMaintenance;
use bramble_cluster::client::calls::{CallError, PeerRequest};
use bramble_cluster::client::wire::WireError;
use bramble_cluster::system_changes::{CHANGE_TIMEOUT, SystemChanges, no_quorum};
use bramble_cluster::{ClusterParts, raft};
use bramble_data_dir::address_overrides;
use bramble_data_dir::layout::Layout;
use bramble_data_dir::token::{JoinToken, token_id};
use bramble_proto::{
    ForecastRequest, ForecastResponse, RemoveNodeRequest, RemoveNodeResponse, RemoveTemporaryNodeRequest,
    SetNodeDataRequest, SetNodeDataResponse,
};
use bramble_status::events::{EventKind, EventRecorder};
use raftstore::meta::{NodeInfo, Op};

use crate::upkeep::drain::Drain;

/// The parts of the node that commands need. `admin.rs` also uses some of them directly.
pub struct AdminCommands {
    pub cluster: ClusterParts,
    pub changes: SystemChanges,
    pub layout: Layout,
    /// Fingerprint of the cluster's certificate authority. Join tokens contain it.
    pub ca_fingerprint: [u8; 32],
    pub drain: Arc<Drain>,
    pub events: Arc<EventRecorder>,
    pub maintenance: Arc<ChunkMaintenance>,
}

impl AdminCommands {
    /// Creates a token with which a machine can join for `valid_s` seconds. The cluster stores only its hash.
    pub async fn create_token(&self, valid_s: u64) -> Result<JoinToken, WireError> {
        let token = JoinToken::generate(self.ca_fingerprint).map_err(|error| {
            WireError::Refused(format!("the operating system has no random numbers: {error}"))
        })?;
        let hash = token.hash();
        self.changes.commit(Op::AddToken { hash, valid_s }).await?;
        self.events.record(EventKind::Command, "created a join token");
        Ok(token)
    }

    /// The hash and the remaining seconds of each token, also of those that another node has just created.
    pub async fn tokens(&self) -> Result<Vec<([u8; 32], u64)>, WireError> {
        self.changes.catch_up().await?;
        Ok(self.cluster.meta.reader().tokens()?)
    }

    pub async fn remove_token(&self, id: &str) -> Result<(), WireError> {
        let found = self
            .tokens()
            .await?
            .into_iter()
            .find(|(hash, _)| token_id(hash) == id);
        let (hash, _) = found.ok_or_else(|| {
            WireError::Refused("there is no such token: `bramble token ls` lists the valid ones".into())
        })?;

        self.changes.commit(Op::ExpireToken { hash }).await?;
        self.events.record(EventKind::Command, "removed a join token");
        Ok(())
    }

    /// Cancels the removal of a node that is still leaving. Returns a message for the administrator.
    pub async fn keep_node(&self, name: &str) -> Result<String, WireError> {
        let nodes = self.cluster.meta.reader().nodes()?;
        let Some(node) = nodes.into_iter().find(|node| node.name == name) else {
            return Err(WireError::Refused(format!(
                "there is no node {name}: `bramble node ls` lists them"
            )));
        };
        if !node.leaving {
            return Ok(format!("node {name} is not leaving"));
        }

        let staying = NodeInfo {
            leaving: false,
            ..node
        };
        self.changes.commit(Op::UpdateNode(staying)).await?;
        self.events
            .record(EventKind::Command, &format!("cancelled the removal of {name}"));
        Ok(format!(
            "node {name} stays, and gets its share of the chunks again"
        ))
    }

    /// Reloads the addresses that an administrator has set for other nodes.
    pub fn reload_addresses(&self) {
        self.cluster
            .directory
            .set_addresses(address_overrides::load(&self.layout));
        self.events
            .record(EventKind::Command, "changed the address of another node");
    }

    /// Removes this node from the cluster. It must be a temporary one, which has continued the mount of a
    /// node with a failed device. The leader gives its session back to that original node.
    pub async fn remove_temporary(&self) -> Result<(), WireError> {
        let request = RemoveTemporaryNodeRequest {
            node_id: self.cluster.id,
        };
        self.ask_leader(request).await.map(drop)
    }

    /// Sends `request` to the leader. This uses the network even if this node leads, so that both cases take
    /// the same code path. No leader, or no answer in time, is reported as a missing quorum.
    async fn ask_leader<R: PeerRequest>(&self, request: R) -> Result<R::Answer, WireError> {
        let leader =
            raft::leader(&self.cluster.raft).and_then(|leader| self.cluster.directory.listen(leader));
        let leader = leader.ok_or_else(no_quorum)?;
        match self.cluster.peers.call(&leader, CHANGE_TIMEOUT, request).await {
            Err(CallError::TimedOut) => Err(no_quorum()),
            answer => Ok(answer?),
        }
    }

    pub async fn remove_node(&self, request: RemoveNodeRequest) -> Result<RemoveNodeResponse, WireError> {
        let change = format!("removed the node {}", request.node);
        self.ask_leader(request)
            .await
            .inspect(|_| self.events.record(EventKind::Node, &change))
    }

    /// Asks what a change of the nodes would do to space and safety, and changes nothing.
    pub async fn forecast(&self, request: ForecastRequest) -> Result<ForecastResponse, WireError> {
        self.ask_leader(request).await
    }

    /// Sets whether a node stores chunks.
    pub async fn set_node_data(&self, request: SetNodeDataRequest) -> Result<SetNodeDataResponse, WireError> {
        let data = if request.keeps_data { "all" } else { "none" };
        let change = format!("set data={data} for the node {}", request.node);
        self.ask_leader(request)
            .await
            .inspect(|_| self.events.record(EventKind::Node, &change))
    }
}
