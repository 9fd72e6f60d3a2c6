//! Asks the other nodes whether they are there, and how they are.

use std::collections::BTreeMap;
use std::time::Duration;

use bramble_cluster::client::directory::Directory;
use bramble_cluster::client::peers::{Lane, Peers};
use bramble_cluster::client::wire::WireError;
use bramble_proto::cluster_client::ClusterClient;
use bramble_proto::{MembersRequest, StatusDetails, VitalsRequest};
use futures::future::join_all;
use raftstore::meta::NodeId;
use tonic::Code;

use super::document::NodeVitals;

/// A node that does not answer within this time is shown as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);

/// The nodes that answer now. Older programs have no vitals.
pub(super) type ProbedNodes = BTreeMap<NodeId, Option<NodeVitals>>;

/// Also returns the names of the nodes that have another authority.
pub(super) async fn probe_others(
    own: NodeId,
    directory: &Directory,
    peers: &Peers,
    details: StatusDetails,
) -> (ProbedNodes, Vec<String>) {
    let members = directory.members();
    let mut probes = Vec::new();
    for (id, member) in members.iter().filter(|(id, _)| **id != own) {
        let answer = tokio::time::timeout(PROBE_TIMEOUT, probe(peers, &member.listen, details));
        probes.push(async move { Some((*id, &member.name, answer.await.ok()?)) });
    }
    let (mut probed, mut other_authority) = (ProbedNodes::new(), Vec::new());
    for (id, name, answer) in join_all(probes).await.into_iter().flatten() {
        match answer {
            Ok(vitals) => drop(probed.insert(id, vitals)),
            Err(error) if error.is_other_authority() => other_authority.push(name.clone()),
            Err(_) => {}
        }
    }
    (probed, other_authority)
}

async fn probe(peers: &Peers, listen: &str, details: StatusDetails) -> Result<Option<NodeVitals>, WireError> {
    let mut client = ClusterClient::new(peers.channel(listen, Lane::Urgent)?);
    match client
        .vitals(VitalsRequest {
            details: Some(details),
        })
        .await
    {
        Err(status) if status.code() == Code::Unimplemented => {
            // This call also shows that the node accepts this one as a member.
            client.members(MembersRequest {}).await?;
            Ok(None)
        }
        answer => Ok(serde_json::from_str(&answer?.into_inner().json).ok()),
    }
}
