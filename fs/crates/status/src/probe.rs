//! Asks all other nodes at once for their node reports. Each status does that, and a node counts as reachable
//! if it answers in time.

use std::collections::BTreeMap;
use std::time::Duration;

use bramble_cluster::client::directory::Directory;
use bramble_cluster::client::peers::Peers;
use bramble_cluster::client::wire::WireError;
use bramble_proto::{StatusDetails, VitalsRequest};
use futures::future::join_all;
use raftstore::meta::NodeId;

use super::document::NodeReport;

/// A node that does not answer within this time is shown as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);

/// The nodes that answer now. `None` stands for a node report that cannot be read.
pub(super) type ProbedNodes = BTreeMap<NodeId, Option<NodeReport>>;

/// Returns the nodes that have answered, and the names of those that cannot be asked because they use another
/// certificate authority.
pub(super) async fn probe_others(
    own: NodeId,
    directory: &Directory,
    peers: &Peers,
    details: StatusDetails,
) -> (ProbedNodes, Vec<String>) {
    let members = directory.members();
    let mut probes = Vec::new();
    for (id, member) in members.iter().filter(|(id, _)| **id != own) {
        let answer = probe(peers, &member.listen, details);
        probes.push(async move { (*id, &member.name, answer.await) });
    }

    let mut probed = ProbedNodes::new();
    let mut other_authority = Vec::new();
    for (id, name, answer) in join_all(probes).await {
        match answer {
            Ok(report) => {
                probed.insert(id, report);
            }
            Err(error) if error.is_other_authority() => other_authority.push(name.clone()),
            Err(_) => {}
        }
    }
    (probed, other_authority)
}

async fn probe(peers: &Peers, listen: &str, details: StatusDetails) -> Result<Option<NodeReport>, WireError> {
    let details = Some(details);
    let answer = peers
        .call(listen, PROBE_TIMEOUT, VitalsRequest { details })
        .await?;
    Ok(serde_json::from_str(&answer.json).ok())
}
