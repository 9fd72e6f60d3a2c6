//! Findings about Swarm's services: they do not run, their update has failed, or they keep files outside of
//! Bramble.
//!
//! Swarm runs a service as *tasks*: one container for each wanted replica. "Replica" has Swarm's meaning in
//! this file. `host/verdict.rs` decides whether a service is proven to run, and each one that is not has a
//! finding. A start and an unknown state have no alert of their own, because their cause has one if it lasts.
//!
//! Files outside of Bramble are a problem because Swarm may move a task to another machine, where it would
//! start without them.

use std::collections::BTreeSet;
use std::path::Path;

use bramble_base::human::{human_list, printable};
use bramble_swarm::{FilesLocation, ReplicaState, ServiceFiles, Setback, SetbackKind};

use super::{Finding, FindingKind};
use crate::document::ClusterStatus;
use crate::host::{LocalFiles, ServiceReport, ServiceVerdict, SwarmView, service_names};

pub(super) fn all(cluster: &ClusterStatus) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(swarm) = cluster.swarm() {
        for service in &swarm.services {
            findings.extend(if service.has_ended {
                Some(ended(service))
            } else {
                lacking(service)
            });
            findings.extend(without_files(cluster, swarm, service));
            findings.extend(
                cluster
                    .outside_files(service)
                    .map(|files| outside(cluster, swarm, service, &files)),
            );
        }
        findings.extend(swarm.setbacks.iter().map(setback));
        findings.extend(cluster.local_files(swarm).filter_map(|files| not_shared(&files)));
    }
    findings.extend(unknown(cluster));
    findings.extend(starting(cluster));
    findings
}

/// One finding for all services that are starting. A start that does not end becomes `service_down`.
fn starting(cluster: &ClusterStatus) -> Option<Finding> {
    let names = cluster.services_with(ServiceVerdict::Starting);
    let text = match names.as_slice() {
        [] => return None,
        [name] => format!("The service {name} is starting"),
        _ => format!("The services {} are starting", service_names(&names)),
    };
    Some(Finding::new(FindingKind::ServiceStarting, "", &text).about(&text))
}

/// One finding for all services whose state nobody can confirm. The finding about the silent node or about
/// Swarm has the advice and the alert.
fn unknown(cluster: &ClusterStatus) -> Option<Finding> {
    let names = cluster.services_with(ServiceVerdict::Unknown);
    let what = match names.as_slice() {
        [] => return None,
        [name] => format!("the service {name} runs"),
        _ => format!("the services {} run", service_names(&names)),
    };

    let why = match cluster.swarm() {
        Some(swarm) => {
            let services = swarm.services.iter();
            let tasks = services.flat_map(|service| cluster.task_verdicts(swarm, service));
            let silent = tasks.filter(|(_, verdict)| *verdict == ServiceVerdict::Unknown);
            let machines: BTreeSet<_> = silent.map(|(machine, _)| cluster.name_of(machine)).collect();
            format!("nothing confirms the tasks on {}", human_list(machines))
        }
        None => "no manager of Swarm answers".into(),
    };
    let text = format!("It is unknown whether {what}, because {why}");
    Some(Finding::new(FindingKind::ServiceUnknown, "", &text).about(&text))
}

/// The service's tasks have ended with status 0, and Swarm does not restart them. That is an outage for a
/// server, but normal for a job.
fn ended(service: &ServiceReport) -> Finding {
    let ServiceReport {
        name, steady, wanted, ..
    } = service;

    // The command starts it only once. Changing its restart policy would make a job run without pause.
    let command = format!("docker service update --detach --force {name}");
    let text = format!(
        "The service {name} has ended with status 0, and its restart policy leaves it down: {steady} of {wanted} replicas work"
    );
    Finding::new(FindingKind::ServiceDown, name, text)
        .about("ended")
        .urgent_if(*steady == 0)
        .unless_intended()
        .advise(format!(
            "On a manager, `{command}` starts it once. A server needs the restart condition \"any\" and a short delay in its \
             stack file. If it is a job, run `bramble alert ack service_down {name}`"
        ))
        .run(command)
}

/// An update of a service was paused or rolled back, or a job has failed.
fn setback(
    Setback {
        service,
        kind,
        attempt,
    }: &Setback,
) -> Finding {
    let text = match kind {
        SetbackKind::RolledBack => {
            format!("Swarm has rolled the update of {service} back, so its old version runs")
        }
        SetbackKind::Paused => format!("Swarm has paused the update of {service}, because a task has failed"),
        SetbackKind::JobFailed => format!("The job {service} has failed"),
    };
    let command = format!("docker service ps --no-trunc {service}");
    Finding::new(FindingKind::DeploymentFailed, service, text)
        .about(attempt)
        .advise(format!("On a manager, `{command}` says why"))
        .run(command)
}

/// Swarm counts the service as running, but a task that needs Bramble's files runs on a machine without the
/// mount.
fn without_files(cluster: &ClusterStatus, swarm: &SwarmView, service: &ServiceReport) -> Option<Finding> {
    let tasks = cluster.task_verdicts(swarm, service);
    let machines: Vec<_> = tasks
        .filter_map(|(machine, verdict)| (verdict == ServiceVerdict::WithoutFiles).then_some(machine))
        .collect();
    let name = &service.name;
    let first = machines.first()?;
    let names: BTreeSet<_> = machines.iter().map(|machine| cluster.name_of(machine)).collect();
    let locations = human_list(names);
    let finding = |why: &str| {
        let text = format!("The service {name} runs without its files on {locations}, {why}");
        Finding::new(FindingKind::ServiceDown, name, text)
            .about(&locations)
            .urgent_if(machines.len() == service.running_on.len())
    };

    Some(match cluster.node_on(first) {
        // The finding about the mount has the advice.
        Some(_) => finding("where the filesystem is not mounted"),
        None => {
            let command = format!("docker node update --availability drain {}", first.id);
            finding("which is no node of this cluster")
                .advise(format!(
                    "On a manager, `{command}` moves all tasks away from that machine"
                ))
                .run(command)
        }
    })
}

/// Swarm itself has fewer working tasks than the service wants. That is urgent if none works.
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
    let (trouble, command, effect) = match service.state {
        ReplicaState::Running | ReplicaState::Starting => return None,
        ReplicaState::Portless => (
            "runs without its published port",
            format!("docker service update --detach --force {name}"),
            "starts it again",
        ),
        ReplicaState::Unplaced => ("waits for a machine that can take it", show_tasks, "says why"),
        ReplicaState::Crashing => ("fails again and again", show_tasks, "says why"),
        ReplicaState::Stuck if service.may_be_job => {
            ("has failed, and Swarm leaves it down", show_tasks, "says why")
        }
        ReplicaState::Stuck => ("does not start", show_tasks, "says why"),
    };

    let text = format!("The service {name} {trouble}: {steady} of {wanted} replicas work");
    let cause = if error.is_empty() {
        String::new()
    } else {
        format!(". The last error: {error}")
    };
    let finding = Finding::new(FindingKind::ServiceDown, name, format!("{text}{cause}"))
        .in_public(text)
        .urgent_if(*steady == 0)
        .extent(wanted.saturating_sub(*steady) as u64, 0)
        .advise(format!("On a manager, `{command}` {effect}"))
        .run(command);
    Some(if service.may_be_job {
        finding.about(error).unless_intended()
    } else {
        finding
    })
}

/// A service that can move writes to a bind mount, to a volume without a name, or to a volume of another
/// plugin.
fn outside(
    cluster: &ClusterStatus,
    swarm: &SwarmView,
    service: &ServiceReport,
    files: &ServiceFiles,
) -> Finding {
    let name = &service.name;
    let path = printable(&files.path);
    let public = match files.volume.as_str() {
        "" if path.is_empty() => "a volume without a name".into(),
        "" => "a bind mount".into(),
        volume if files.location == FilesLocation::Unknown => {
            format!("the volume {volume} of another plugin")
        }
        volume => format!("the volume {volume}"),
    };
    let text = |what: &str| {
        format!(
            "The service {name} writes to {what}, outside of Bramble. On another machine, it may start without these files"
        )
    };
    let finding = Finding::new(
        FindingKind::VolumeLocal,
        name,
        text(if path.is_empty() { &public } else { &path }),
    )
    .in_public(text(&public))
    .about(&format!("{} {path}", files.volume));

    let acknowledge = format!("bramble alert ack volume_local {name}");
    let otherwise = format!("If the service does not need that, run `{acknowledge}`");
    let Some(last) = Path::new(&path).file_name() else {
        return finding
            .advise(format!(
                "Give it a named volume with \"driver: bramble\" in its stack file. {otherwise}"
            ))
            .run(format!("docker service inspect --pretty {name}"));
    };

    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "/._-".contains(letter);
    let volume = format!(
        "{name}-{}",
        last.to_string_lossy().replace(|letter| !is_plain(letter), "-")
    );
    let command = if path.chars().all(is_plain) {
        format!("bramble import {path} --volume {volume}")
    } else {
        format!(
            "bramble import '{}' --volume {volume}",
            path.replace('\'', r"'\''")
        )
    };
    let machine = cluster.task_verdicts(swarm, service).next();
    let machine = machine.map_or("the machine with the files", |(machine, _)| {
        cluster.name_of(machine)
    });
    finding
        .advise(format!(
            "To move a directory in, run `{command}` on {machine}. Then mount that volume with \"driver: bramble\" and \"name: \
             {volume}\" in the stack file. A mount that the service only reads needs \"read_only: true\". {otherwise}"
        ))
        .run(command)
        .with_path_in_advice()
}

/// A service that can move uses a named volume that lies in Docker's own directory on a machine.
fn not_shared(files: &LocalFiles<'_>) -> Option<Finding> {
    let ((node, directory), others) = files.copies.split_first()?;
    let name = &node.name;
    let volume = files.volume;
    let service = &files.services.first()?.name;
    let mut text = format!(
        "The service {service} keeps its volume {volume} only on {name}, outside of Bramble. On another machine, it starts \
         without these files"
    );
    if !others.is_empty() {
        let names: Vec<_> = others.iter().map(|(node, _)| &node.name).collect();
        text += &format!(
            ". Another volume of this name is on {}: check which has the right files",
            human_list(names)
        );
    }

    let stopped: String = files
        .services
        .iter()
        .map(|service| format!(" {}=0", service.name))
        .collect();

    // The new volume gets another name. With the same one, `docker volume rm` would remove the local volume
    // on one machine, and the new one on another.
    let command = format!("bramble import {} --volume {volume}-shared", directory.display());
    Some(
        Finding::new(FindingKind::VolumeLocal, service, &text)
            .in_public(text)
            .about(volume)
            .advise(format!(
                "Run `{command}` on {name}. When it asks, run `docker service scale{stopped}` on a manager. Then give the volume \
                 \"driver: bramble\" and \"name: {volume}-shared\" in its stack file, and deploy that again"
            ))
            .run(command)
            .with_path_in_advice(),
    )
}
