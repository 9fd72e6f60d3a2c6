//! Lets `bramble bootstrap` reach the Docker of the other machines, through their Bramble daemons.
//!
//! To join the Swarm, a machine must learn which Swarm the others are in, and get a join token. It may also
//! have to remove the dead machine that it replaces. It cannot reach their Docker, but each daemon can reach
//! its own. So this implementation of `SwarmPeers`, a trait of the crate `swarm`, calls the daemons over
//! mutual TLS, with this node's certificate.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow};
use async_trait::async_trait;
use bramble_cluster::client::calls::CallError;
use bramble_cluster::client::peers::Peers;
use bramble_cluster::client::wire::WireError;
use bramble_daemon::parse_swarm_report;
use bramble_proto::{SwarmLookRequest, SwarmRemoveRequest};
use bramble_status::MemberStatus;
use bramble_swarm::{NoReport, NodeSwarmReport, SwarmPeers};

use crate::command::{admin, all_nodes};

/// Long enough for the other daemon to ask its Docker first.
const SWARM_REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Long enough for a demoted manager to leave the managers' own consensus.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The daemons of all nodes that the local daemon knows.
pub(super) struct Daemons<'a> {
    store: &'a Path,
    peers: Peers,
}

impl<'a> Daemons<'a> {
    /// Uses the certificate in `store`.
    pub(super) fn new(store: &'a Path) -> Result<Self> {
        let peers = all_nodes::connect(store)?;
        Ok(Self { store, peers })
    }

    async fn members(&self) -> Result<Vec<MemberStatus>> {
        Ok(admin::status_within(self.store).await?.cluster.nodes)
    }
}

#[async_trait]
impl SwarmPeers for Daemons<'_> {
    /// Asks all daemons about their Docker. A node that does not answer gets a report with the reason.
    async fn reports(&self) -> Result<Vec<NodeSwarmReport>> {
        let members = self.members().await?;
        let addresses = members.iter().map(|member| &*member.listen).collect();
        let request = SwarmLookRequest { tokens: true };
        let answers = self
            .peers
            .call_all(addresses, SWARM_REPORT_TIMEOUT, request)
            .await;

        let reports = members
            .into_iter()
            .zip(answers)
            .map(|(member, answer)| NodeSwarmReport {
                votes: member.votes(),
                node: member.name,
                report: match answer {
                    Ok(answer) => parse_swarm_report(answer),
                    Err(CallError::TimedOut) => Err(WireError::Unreachable(format!(
                        "{} did not answer within {} s",
                        member.listen,
                        SWARM_REPORT_TIMEOUT.as_secs()
                    ))),
                    Err(error) => Err(error.into()),
                }
                .map_err(|error| NoReport(error.to_string())),
            });
        Ok(reports.collect())
    }

    /// Asks the daemon of the node named `via` to remove a machine from the Swarm. `node_id` is Swarm's id of
    /// that machine.
    async fn remove(&self, via: &str, node_id: &str) -> Result<()> {
        let members = self.members().await?;
        let member = members.iter().find(|member| member.name == via);
        let member = member.ok_or_else(|| anyhow!("{via} has left the cluster"))?;

        let request = SwarmRemoveRequest {
            node_id: node_id.to_owned(),
        };
        match self.peers.call(&member.listen, REMOVE_TIMEOUT, request).await {
            Err(CallError::TimedOut) => Err(anyhow!(
                "{via} did not remove the dead machine from the Swarm within {} s",
                REMOVE_TIMEOUT.as_secs()
            )),
            answer => Ok(answer.map(drop)?),
        }
    }
}
