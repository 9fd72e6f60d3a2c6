//! A status for tests.

use super::document::{ClusterStatus, MemberStatus, NodeStatus, NodeVitals, Status};

/// Three nodes without failure, seen from the first.
pub fn three() -> Status {
    let node = |id: u64| MemberStatus {
        id,
        name: format!("pi-{id}"),
        role: if id == 1 { "leader" } else { "voter" }.into(),
        reachable: true,
        chunks_complete: true,
        silent_ms: Some(300),
        capacity_bytes: 58 << 30,
        available_bytes: (42 - id) << 30,
        listen: format!("192.0.2.{id}:7400"),
        vitals: Some(NodeVitals {
            mounted: true,
            ..NodeVitals::default()
        }),
        ..MemberStatus::default()
    };
    let mut status = Status {
        node: NodeStatus {
            id: 1,
            name: "pi-1".into(),
            mounted: true,
            ..NodeStatus::default()
        },
        cluster: ClusterStatus {
            quorum: true,
            leader: Some("pi-1".into()),
            nodes: (1..=3).map(node).collect(),
            ..ClusterStatus::default()
        },
        ..Status::default()
    };
    status.raft.voters = 3;
    status
}

pub fn vitals_of(status: &mut Status, index: usize) -> &mut NodeVitals {
    status.cluster.nodes[index].vitals.as_mut().unwrap()
}

pub fn switch_off(status: &mut Status, index: usize) {
    let node = &mut status.cluster.nodes[index];
    (node.reachable, node.vitals) = (false, None);
}
