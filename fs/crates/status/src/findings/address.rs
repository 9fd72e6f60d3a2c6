//! Findings about the virtual address: the one IP address under which visitors reach the sites.
//!
//! keepalived runs on each machine, and gives the address to one of them. Exactly one node should hold it,
//! and the others should be ready to take it. A cluster in which no node has such an address has no findings
//! here.

use bramble_base::human::human_list;

use super::{Finding, FindingKind};
use crate::document::{ClusterStatus, MemberStatus};

/// Configures and starts keepalived with the node's own settings, or else with those of the other nodes.
const SET_UP_COMMAND: &str = "bramble bootstrap --no-swarm";

pub(super) fn all(cluster: &ClusterStatus) -> impl Iterator<Item = Finding> {
    let unready = cluster.nodes.iter().filter_map(|node| unready(cluster, node));
    unready.chain(misplaced(cluster))
}

/// A node that could not take the address over.
fn unready(cluster: &ClusterStatus, node: &MemberStatus) -> Option<Finding> {
    let name = &node.name;
    let ip = cluster.nodes.iter().find_map(MemberStatus::address)?.ip;
    let why = match node.host()?.address {
        Some(address) if address.runs_keepalived => return None,
        Some(_) => "keepalived does not run there",
        // This machine should not take the address, because the sites would not answer on it.
        None if cluster.is_outside_of_swarm(node) => return None,
        None => "it is not set up for it",
    };

    let text = format!("{name} cannot take the virtual address {ip}, because {why}");
    Some(
        Finding::new(FindingKind::KeepalivedDown, name, text)
            .advise(format!("Run `{SET_UP_COMMAND}` there"))
            .run(SET_UP_COMMAND),
    )
}

/// The address is on no node, on several, or on one that does not serve the sites.
fn misplaced(cluster: &ClusterStatus) -> Option<Finding> {
    let ip = cluster.nodes.iter().find_map(MemberStatus::address)?.ip;
    let holds = |node: &&MemberStatus| {
        node.address()
            .is_some_and(|address| address.is_held && address.ip == ip)
    };
    let finding = |text: String| Finding::new(FindingKind::AddressDown, "", text);
    let holders: Vec<_> = cluster.nodes.iter().filter(holds).collect();
    let names = human_list(holders.iter().map(|node| &node.name));

    Some(match holders.as_slice() {
        // A machine that does not report may hold the address.
        [] if cluster.nodes.iter().any(MemberStatus::is_host_unknown) => return None,
        [] => finding(format!("No node has the virtual address {ip}"))
            .urgent()
            .advise("A move takes some seconds. If this lasts, `bramble health --vip` on each node says why")
            .run("bramble health --vip"),
        [holder] if cluster.is_outside_of_swarm(holder) => finding(format!(
            "{names} has the virtual address {ip}, but is not in the Swarm"
        ))
        .advise("Add it to the Swarm, or run `bramble vip --remove` there")
        .run("bramble vip --remove"),
        [_] => return None,
        _ => finding(format!("{names} have the virtual address {ip} at the same time"))
            .about("twice")
            .advise("Does a firewall block VRRP, or do keepalived's passwords differ?")
            .run("journalctl -u keepalived"),
    })
}
