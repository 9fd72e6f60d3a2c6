//! Asks the daemons of all nodes about Docker Swarm, over mutual TLS with this node's certificate.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bramble_cluster::client::peers::{Lane, Peers as Connections};
use bramble_cluster::client::wire::WireError;
use bramble_daemon::parse_swarm_report;
use bramble_data_dir::layout::Layout;
use bramble_data_dir::tls::Credentials;
use bramble_proto::cluster_client::ClusterClient;
use bramble_proto::{SwarmLookRequest, SwarmRemoveRequest};
use bramble_status::MemberStatus;
use bramble_swarm::{NodeSwarmReport, SwarmPeers, SwarmReport};
use raftstore::disk::RealDisk;

use crate::command::{admin, text};

/// Long enough for the other daemon to ask its Docker first.
const LOOK_TIMEOUT: Duration = Duration::from_secs(10);
/// Long enough for a demoted manager to leave the managers' own consensus.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The daemons of all nodes that the local daemon knows.
pub(super) struct Daemons<'a> {
    store: &'a Path,
    connections: Connections,
}

impl<'a> Daemons<'a> {
    /// Uses the certificate in `store`.
    pub(super) fn new(store: &'a Path) -> Result<Self, String> {
        let credentials = Credentials::load(&Layout::new(Arc::new(RealDisk), store)).map_err(text)?;
        Ok(Self {
            store,
            connections: Connections::new(credentials.client_config()),
        })
    }

    async fn members(&self) -> Result<Vec<MemberStatus>, String> {
        Ok(admin::status_within(self.store).await?.cluster.nodes)
    }

    async fn ask(&self, listen: &str) -> Result<SwarmReport, WireError> {
        let mut client = ClusterClient::new(self.connections.channel(listen, Lane::Urgent)?);
        let asked = client.swarm_look(SwarmLookRequest { tokens: true });
        match tokio::time::timeout(LOOK_TIMEOUT, asked).await {
            Ok(answer) => parse_swarm_report(answer?.into_inner()),
            Err(_) => Err(WireError::Unreachable(format!(
                "{listen} did not answer within {} s",
                LOOK_TIMEOUT.as_secs()
            ))),
        }
    }
}

#[async_trait]
impl SwarmPeers for Daemons<'_> {
    async fn reports(&self) -> Result<Vec<NodeSwarmReport>, String> {
        let members = self.members().await?;
        let asked = members.iter().map(|member| self.ask(&member.listen));
        let answers = futures::future::join_all(asked).await;
        let views = members
            .into_iter()
            .zip(answers)
            .map(|(member, answer)| NodeSwarmReport {
                votes: member.votes(),
                node: member.name,
                report: answer.map_err(text),
            });
        Ok(views.collect())
    }

    async fn remove(&self, via: &str, node_id: &str) -> Result<(), String> {
        let members = self.members().await?;
        let member = members.iter().find(|member| member.name == via);
        let member = member.ok_or_else(|| format!("{via} has left the cluster"))?;
        let channel = self
            .connections
            .channel(&member.listen, Lane::Urgent)
            .map_err(text)?;
        let mut client = ClusterClient::new(channel);
        let request = SwarmRemoveRequest {
            node_id: node_id.to_owned(),
        };
        match tokio::time::timeout(REMOVE_TIMEOUT, client.swarm_remove(request)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(status)) => Err(WireError::from(status).to_string()),
            Err(_) => Err(format!(
                "{via} did not remove the dead machine from the Swarm within {} s",
                REMOVE_TIMEOUT.as_secs()
            )),
        }
    }
}
