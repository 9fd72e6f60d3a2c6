//! Findings about Docker and Swarm, which start the sites again on another machine after a failure.
//!
//! Swarm has a membership of its own. This file calls Swarm's members *machines*, and Bramble's *nodes*.
//! Swarm's *managers* need a majority and a leader, as Bramble's voters do. Each node reports its own Docker,
//! and a manager also reports its view of the Swarm (`host/`).
//!
//! A boot or a restart of Docker looks like a failure for a while. Such states get a finding without advice,
//! because the usual remedies would disturb the start.

use std::net::SocketAddr;

use bramble_base::human::human_list;
use bramble_swarm::SwarmNode;

use super::cluster::NODES_MIN;
use super::{Finding, FindingKind};
use crate::document::{ClusterStatus, MemberStatus};
use crate::host::SwarmView;

const DOCKER_LOG: &str = "journalctl -u docker";

/// Causes come before their effects: first Docker, then Swarm.
pub(super) fn all(cluster: &ClusterStatus) -> Vec<Finding> {
    let mut findings: Vec<_> = cluster
        .nodes
        .iter()
        .filter_map(|node| of_docker(cluster, node))
        .collect();
    match cluster.swarm() {
        Some(swarm) => {
            findings.extend(
                swarm
                    .machines
                    .iter()
                    .filter_map(|machine| of_machine(cluster, swarm, machine)),
            );
            findings.extend(few_managers(swarm));
        }
        None => findings.extend(no_leader(cluster)),
    }
    findings.extend(cluster.nodes.iter().filter_map(outdated_volumes));
    findings
}

/// The node's Docker does not answer, or is not in the Swarm. A dead Docker is urgent if no other one may
/// work.
fn of_docker(cluster: &ClusterStatus, node: &MemberStatus) -> Option<Finding> {
    let name = &node.name;
    let docker = node.docker()?;
    if docker.error.is_some() && node.is_starting() {
        let text = format!("{name} is starting, and its Docker does not answer yet");
        return Some(Finding::new(FindingKind::DockerDown, name, text).about("starting"));
    }

    if let Some(error) = &docker.error {
        let is_last = !cluster
            .nodes
            .iter()
            .any(|other| other.runs_docker() || other.is_host_unknown());
        let text = format!("Docker does not work on {name}");
        let finding = Finding::new(FindingKind::DockerDown, name, format!("On {name}, {error}"));
        return Some(
            finding
                .in_public(text)
                .urgent_if(is_last)
                .advise(format!(
                    "Run `systemctl restart docker` there. If that fails, `{DOCKER_LOG}` says why"
                ))
                .run("systemctl restart docker"),
        );
    }

    cluster.is_outside_of_swarm(node).then(|| {
        Finding::new(
            FindingKind::SwarmDegraded,
            name,
            format!("{name} has Docker, but is not in the Swarm"),
        )
        .about("outside")
        .advise("Run `bramble bootstrap` there")
        .run("bramble bootstrap")
    })
}

/// No manager has a view of the Swarm, and some Docker reports an error about it.
fn no_leader(cluster: &ClusterStatus) -> Option<Finding> {
    let text = "No manager of Swarm works, so Swarm starts no container";
    let managers_may_work = cluster.nodes.iter().any(MemberStatus::is_host_unknown);
    let (node, error) = cluster.swarm_error()?;

    // The advice below, to force a new Swarm, would split one whose managers are only late.
    let starting = cluster.nodes.iter().filter(|node| node.is_starting());
    let starting = human_list(starting.map(|node| &node.name));
    if !starting.is_empty() {
        let text = format!("Swarm has no leader yet, because Docker is starting on {starting}");
        return Some(Finding::new(FindingKind::SwarmDown, "", text).about("starting"));
    }
    let finding = Finding::new(FindingKind::SwarmDown, "", format!("{text}: {error}"));

    // The advice needs `--advertise-addr`. Without it, Docker stops the manager, and then refuses to choose
    // between two addresses.
    let address = node
        .listen
        .parse()
        .map_or("ADDRESS".into(), |own: SocketAddr| own.ip().to_string());
    Some(
        finding
            .in_public(text)
            .urgent_if(!managers_may_work)
            .advise(format!(
                "Docker must run on most managers. `{DOCKER_LOG}` says more. If they are gone for good, run `docker swarm init \
                 --force-new-cluster --advertise-addr {address}` on {}",
                node.name
            ))
            .run(DOCKER_LOG),
    )
}

/// Swarm does not reach the machine, or starts no container on it.
fn of_machine(cluster: &ClusterStatus, swarm: &SwarmView, machine: &SwarmNode) -> Option<Finding> {
    let node = cluster.node_on(machine);
    let name = cluster.name_of(machine);
    if machine.is_down || (machine.is_manager && !machine.is_reachable) {
        return lost_machine(cluster, machine, name, node);
    }

    let is_last = !swarm.machines.iter().any(SwarmNode::takes_tasks);

    // Unless no machine takes tasks any more, two drained machines are left out: one that is no node, and one
    // that `bramble drain` has drained, which has its own finding.
    if machine.is_active() || (!is_last && node.is_none_or(|node| node.draining)) {
        return None;
    }

    let is_restarting = |node: &MemberStatus| !node.reachable || node.stops_docker() || node.is_starting();
    if machine.is_drained_for_shutdown() && node.is_some_and(is_restarting) {
        let text =
            format!("{name} is stopping or starting its Docker, and its drain in Swarm ends by itself");
        return Some(Finding::new(FindingKind::NodeDrained, name, text).about("restart"));
    }

    // A drain by Bramble has noted the earlier availability, which `drain --undo` restores.
    let (command, location) = match machine.availability_before_drain() {
        Some("active") if machine.is_manager => ("bramble drain --undo".to_owned(), name.as_str()),
        _ => (
            format!("docker node update --availability active {}", machine.id),
            "a manager",
        ),
    };
    let others = if is_last {
        ", and none on another machine"
    } else {
        ""
    };
    let text = format!(
        "Swarm starts no container on {name} (availability: {}){others}",
        machine.availability
    );
    Some(
        Finding::new(FindingKind::NodeDrained, name, text)
            .about("swarm")
            .urgent_if(is_last)
            .advise(format!("Run `{command}` on {location}"))
            .run(command),
    )
}

/// Swarm reports the machine as down or unreachable. `node` is the node on it, if there is one.
fn lost_machine(
    cluster: &ClusterStatus,
    machine: &SwarmNode,
    name: &str,
    node: Option<&MemberStatus>,
) -> Option<Finding> {
    let finding = |text: String| Finding::new(FindingKind::SwarmDegraded, name, text);
    match node {
        // Another finding reports the cause.
        Some(node) if !node.reachable || of_docker(cluster, node).is_some() => None,
        Some(node) if node.is_starting() => {
            Some(finding(format!("{name} is starting, and Swarm does not reach it yet")).about("starting"))
        }
        Some(_) => Some(
            finding(format!("Swarm cannot reach {name}"))
                .advise(format!("`{DOCKER_LOG}` on {name} says why"))
                .run(DOCKER_LOG),
        ),
        None => machine.is_manager.then(|| {
            let command = format!("docker node demote {}", machine.id);
            finding(format!(
                "Swarm cannot reach its manager {name}, which is no node of this cluster"
            ))
            .advise(format!("If that machine is gone, run `{command}` on a manager"))
            .run(command)
        }),
    }
}

/// Swarm has fewer than three managers, and enough workers to promote.
fn few_managers(swarm: &SwarmView) -> Option<Finding> {
    let missing = NODES_MIN.saturating_sub(swarm.managers());
    let workers = swarm
        .machines
        .iter()
        .filter(|machine| !machine.is_manager && !machine.is_down);
    let ids: Vec<_> = workers.take(missing).map(|machine| machine.id.as_str()).collect();
    (missing > 0 && ids.len() == missing).then(|| {
        let command = format!("docker node promote {}", ids.join(" "));
        Finding::new(
            FindingKind::SwarmDegraded,
            "",
            "Swarm has fewer than three managers, so none of them may fail",
        )
        .advise(format!("Run `{command}` on a manager"))
        .run(command)
    })
}

/// Docker keeps the options with which it first created a volume. So a local volume can bind another
/// directory than its stack file now says.
fn outdated_volumes(node: &MemberStatus) -> Option<Finding> {
    let name = &node.name;
    let volumes = node.docker()?.outdated_volumes.join(" ");
    (!volumes.is_empty()).then(|| {
        let command = format!("docker volume rm {volumes}");
        let text = format!("On {name}, these local volumes have another directory than their stack file says: {volumes}");
        Finding::new(FindingKind::VolumeShadowed, name, text).about(&volumes)
            .advise(format!("Docker keeps a volume's first options. Remove the stack, save the files that it has written there, run \
             `{command}` on {name}, and deploy it again")).run(command)
    })
}
