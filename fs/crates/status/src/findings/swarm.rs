//! Findings about Docker, Swarm and its services.

use std::net::SocketAddr;

use bramble_base::human::human_list;
use bramble_swarm::{ReplicaState, SwarmNode};

use super::cluster::NODES_MIN;
use super::{Finding, FindingKind};
use crate::document::{ClusterStatus, MemberStatus};
use crate::host::{LocalFiles, ServiceReport, SwarmView};

const DOCKER_LOG: &str = "journalctl -u docker";

/// Causes come before their effects.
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
            findings.extend(swarm.services.iter().filter_map(lacking));
            findings.extend(cluster.local_files(swarm).filter_map(|files| not_shared(&files)));
        }
        None => findings.extend(no_leader(cluster)),
    }
    findings.extend(cluster.nodes.iter().filter_map(outdated_volumes));
    findings
}

fn of_docker(cluster: &ClusterStatus, node: &MemberStatus) -> Option<Finding> {
    let (name, docker) = (&node.name, node.docker()?);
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

fn no_leader(cluster: &ClusterStatus) -> Option<Finding> {
    let text = "No manager of Swarm works, so Swarm starts no container";
    let managers_may_work = cluster.nodes.iter().any(MemberStatus::is_host_unknown);
    let (node, error) = cluster.swarm_error()?;
    let finding = Finding::new(FindingKind::SwarmDown, "", format!("{text}: {error}"));
    // Without this option, Docker stops the manager, and then refuses to choose between two addresses.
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

fn of_machine(cluster: &ClusterStatus, swarm: &SwarmView, machine: &SwarmNode) -> Option<Finding> {
    let node = cluster.node_on(machine);
    let name = node.map_or(&machine.hostname, |node| &node.name);
    if machine.is_down || (machine.is_manager && !machine.is_reachable) {
        return lost_machine(cluster, machine, name, node);
    }
    let is_last = !swarm.machines.iter().any(SwarmNode::takes_tasks);
    // A node that `bramble drain` has drained has its own finding.
    if machine.is_active() || (!is_last && node.is_none_or(|node| node.draining)) {
        return None;
    }
    let (command, place) = match machine.availability_before_drain() {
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
            .advise(format!("Run `{command}` on {place}"))
            .run(command),
    )
}

fn lost_machine(
    cluster: &ClusterStatus,
    machine: &SwarmNode,
    name: &str,
    node: Option<&MemberStatus>,
) -> Option<Finding> {
    let finding = |text: String| Finding::new(FindingKind::SwarmDegraded, name, text);
    match node {
        // Another finding names the cause.
        Some(node) if !node.reachable || of_docker(cluster, node).is_some() => None,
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

fn few_managers(swarm: &SwarmView) -> Option<Finding> {
    let missing = NODES_MIN.saturating_sub(swarm.managers().1);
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

fn lacking(service: &ServiceReport) -> Option<Finding> {
    let ServiceReport {
        name,
        steady,
        wanted,
        error,
        ..
    } = service;
    let show_tasks = format!("docker service ps --no-trunc {name}");
    // Swarm repeats a failed start by itself. A forced update would only interrupt the next one.
    let (trouble, command, effect) = match service.state() {
        ReplicaState::Running | ReplicaState::Starting => return None,
        ReplicaState::Portless => (
            "runs without its published port",
            format!("docker service update --detach --force {name}"),
            "starts it again",
        ),
        ReplicaState::Unplaced => ("waits for a machine that can take it", show_tasks, "says why"),
        ReplicaState::Crashing => ("fails again and again", show_tasks, "says why"),
        ReplicaState::Stuck => ("does not start", show_tasks, "says why"),
    };
    let text = format!("The service {name} {trouble}: {steady} of {wanted} replicas work");
    let cause = if error.is_empty() {
        String::new()
    } else {
        format!(". The last error: {error}")
    };
    Some(
        Finding::new(FindingKind::ServiceDown, name, format!("{text}{cause}"))
            .in_public(text)
            .urgent_if(*steady == 0)
            .extent(wanted.saturating_sub(*steady) as u64, 0)
            .advise(format!("On a manager, `{command}` {effect}"))
            .run(command),
    )
}

fn not_shared(files: &LocalFiles<'_>) -> Option<Finding> {
    let ((node, directory), others) = files.copies.split_first()?;
    let (name, volume, service) = (&node.name, files.volume, &files.services.first()?.name);
    let mut text = format!(
        "The service {service} keeps its volume {volume} only on {name}, outside of Bramble. On another machine, it starts \
         without these files"
    );
    if !others.is_empty() {
        let names = Vec::from_iter(others.iter().map(|(node, _)| &node.name));
        text += &format!(
            ". Another volume of this name is on {}: check which has the right files",
            human_list(names)
        );
    }
    let stopped = String::from_iter(
        files
            .services
            .iter()
            .map(|service| format!(" {}=0", service.name)),
    );
    // With the same name, `docker volume rm` would remove the local volume on one machine, and the new one on another.
    let command = format!("bramble import {} --volume {volume}-shared", directory.display());
    Some(
        Finding::new(FindingKind::VolumeLocal, service, text)
            .about(volume)
            .advise(format!(
                "Run `{command}` on {name}. When it asks, run `docker service scale{stopped}` on a manager. Then give the volume \
                 \"driver: bramble\" and \"name: {volume}-shared\" in its stack file, and deploy that again"
            ))
            .run(command),
    )
}

fn outdated_volumes(node: &MemberStatus) -> Option<Finding> {
    let (name, volumes) = (&node.name, node.docker()?.outdated_volumes.join(" "));
    (!volumes.is_empty()).then(|| {
        let command = format!("docker volume rm {volumes}");
        let text = format!("On {name}, these local volumes have another directory than their stack file says: {volumes}");
        Finding::new(FindingKind::VolumeShadowed, name, text).about(&volumes)
            .advise(format!("Docker keeps a volume's first options. Remove the stack, save the files that it has written there, run \
             `{command}` on {name}, and deploy it again")).run(command)
    })
}
