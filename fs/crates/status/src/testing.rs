//! A status for tests.

use bramble_swarm::{FilesLocation, ServiceFiles, SwarmNode};

use super::document::{ClusterStatus, MemberStatus, NodeReport, NodeStatus, Status};
use super::host::{AddressReport, DockerReport, HostReport, ServiceReport, SwarmView};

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
        report: Some(NodeReport {
            mounted: true,
            ..NodeReport::default()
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

pub fn report_of(status: &mut Status, index: usize) -> &mut NodeReport {
    status.cluster.nodes[index].report.as_mut().unwrap()
}

pub fn switch_off(status: &mut Status, index: usize) {
    let node = &mut status.cluster.nodes[index];
    (node.reachable, node.report) = (false, None);
}

/// Makes all nodes managers of a Swarm with the service `db` on pi-2. The first has the virtual address and the newest view.
pub fn add_sites(status: &mut Status) {
    let machine = |node: &MemberStatus| SwarmNode {
        id: format!("id{}", node.id),
        hostname: node.name.clone(),
        is_manager: true,
        is_reachable: true,
        availability: "active".into(),
        ..SwarmNode::default()
    };
    let swarm = SwarmView {
        machines: status.cluster.nodes.iter().map(machine).collect(),
        services: vec![ServiceReport {
            name: "db".into(),
            wanted: 1,
            running: 1,
            steady: 1,
            machines: 3,
            running_on: vec!["id2".into()],
            is_movable: true,
            files: vec![ServiceFiles {
                path: "/mnt/cluster/db".into(),
                location: FilesLocation::Bramble,
                is_writable: true,
                ..ServiceFiles::default()
            }],
            ..ServiceReport::default()
        }],
        setbacks: Vec::new(),
    };
    for node in &mut status.cluster.nodes {
        node.report.get_or_insert_default().host = Some(HostReport {
            age_ms: node.id,
            docker: Some(DockerReport {
                swarm_node_id: Some(machine(node).id),
                swarm: Some(swarm.clone()),
                ..DockerReport::default()
            }),
            address: Some(AddressReport {
                ip: [192, 0, 2, 100].into(),
                is_held: node.id == 1,
                runs_keepalived: true,
            }),
            ..HostReport::default()
        });
    }
}
