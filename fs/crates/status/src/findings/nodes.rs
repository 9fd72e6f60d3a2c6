//! Findings about single nodes: they are away, are changing their role, lack their mount, or report problems
//! themselves.
//!
//! Each function is one rule, and `mod.rs` calls them. The node that has collected the status is *this node*.
//! Its problems come from the top level of the [`Status`], and those of the others from their node reports.

use bramble_base::human::{human_bytes, human_time};
use bramble_cluster::minimum_level::UPDATE_STEPS;
use raftstore::meta::LEVEL_MIN;

use super::cluster::{NODES_MIN, other_authority};
use super::devices::unrepaired;
use super::{Finding, FindingKind};
use crate::document::{MemberStatus, Status};

/// This node cannot reach `node`. The advice has the command that replaces it.
pub(super) fn away(status: &Status, node: &MemberStatus) -> Option<Finding> {
    // If the node is fail-slow, or only its link to this node is down, other nodes reach it, and
    // `fail_slow.rs` reports it.
    if node.reachable || node.is_slow || node.cut_from.contains(&status.node.name) {
        return None;
    }

    let name = &node.name;
    if status.cluster.other_authority.contains(name) {
        return Some(other_authority(FindingKind::NodeAway, name, name));
    }

    let peer = status.cluster.nodes.iter().find(|peer| peer.reachable);
    let peer = peer.map_or("NODE", |peer| &peer.listen);
    let options = format!("--name {name} --peer {peer} --token TOKEN");
    if node.lacks_device {
        let text = format!(
            "The device of {name} has failed. Programs there go on with the files of the other nodes"
        );
        let advice = format!(
            "Plug it in again. To replace it, run `bramble bootstrap` there with another device and the name {name}"
        );
        let command = format!("bramble bootstrap --disk DEVICE {options}");
        return Some(
            Finding::new(FindingKind::DeviceFailed, name, text)
                .advise(advice)
                .run(command),
        );
    }

    let text = match node.silent_ms {
        Some(silent_ms) => format!("{name} has been away for {}", human_time(silent_ms / 1000)),
        None => format!("{name} is away"),
    };
    if is_below_minimum_level(status) {
        let command = format!("bramble node rm {name}");
        let advice = format!("Is it powered and connected? If it is gone for good, run `{command}`");
        return Some(
            Finding::new(FindingKind::NodeAway, name, text)
                .advise(advice)
                .run(command),
        );
    }

    let disk = status.cluster.disk_option();
    let advice = format!(
        "Is it powered and connected? To replace it, run `bramble bootstrap{disk}` on a blank machine with the name {name}"
    );
    let command = format!("bramble bootstrap{disk} {options}");
    Some(
        Finding::new(FindingKind::NodeAway, name, text)
            .advise(advice)
            .run(command),
    )
}

/// A node without data keeps copies of new chunks, because too few nodes with data are reachable.
pub(super) fn handoff_node(status: &Status, node: &MemberStatus) -> Option<Finding> {
    status.cluster.is_handoff_node(node).then(|| {
        let space = match node.chunks_full_in_s() {
            _ if node.is_full_without_data() => "It has no space left".to_owned(),
            Some(left_s) => format!(
                "At the present rate, its space lasts about {}",
                human_time(left_s)
            ),
            None => format!(
                "It has {} free, and does not fill at present",
                human_bytes(node.available_bytes)
            ),
        };
        let text = format!(
            "{} is a handoff node, and keeps a copy of new data. {space}",
            node.name
        );
        Finding::new(FindingKind::WitnessHandoff, &node.name, text)
            .advise("It has no older data, so start or add a node with data soon")
    })
}

/// A node that is being added, filled, drained or removed.
pub(super) fn changing(status: &Status, node: &MemberStatus) -> Option<Finding> {
    let name = &node.name;
    let finding = |kind, what: &str| Finding::new(kind, name, format!("{name} {what}"));
    Some(if node.leaving {
        let advice = format!(
            "Repeat `bramble node rm {name}` once no node is copying, or cancel it with `bramble node keep {name}`"
        );
        finding(FindingKind::NodeLeaving, "is leaving the cluster")
            .advise(advice)
            .run(format!("bramble node rm {name}"))
    } else if node.role == "joining" || (!node.votes() && status.raft.voters < NODES_MIN as u64) {
        // A node without a vote also counts as joining while the cluster has fewer than three voters.
        finding(FindingKind::NodeJoining, "is joining the cluster").advise("Wait until it has joined")
    } else if !node.chunks_complete && !node.full {
        let progress = match node.chunks_missing {
            _ if node.id == status.node.id && status.chunks.pending > 0 => {
                format!(": {}", status.chunks.progress())
            }
            0 => String::new(),
            missing => format!(": {missing} chunks are left"),
        };
        finding(
            FindingKind::NodeCopying,
            &format!("is copying its data{progress}"),
        )
        .advise("Wait until it has finished")
    } else if node.draining {
        finding(FindingKind::NodeDrained, "is drained for a shutdown")
            .advise("After the work, run `bramble drain --undo` there")
            .run("bramble drain --undo")
    } else {
        return None;
    })
}

/// This node has no mount. A mount that is only hidden by another one is left to `covered`.
pub(super) fn not_mounted_here(status: &Status) -> Option<Finding> {
    let is_covered = status.own_member().and_then(covered).is_some();
    let finding =
        (!status.node.mounted && !is_covered).then(|| not_mounted(&status.node.name, "this node"))?;
    let finding = finding.urgent();

    if is_below_minimum_level(status) {
        return Some(finding.advise(format!("The cluster is from an older release: {UPDATE_STEPS}")));
    }
    Some(finding)
}

/// Whether the cluster's feature level is older than the oldest that this binary can work beside.
fn is_below_minimum_level(status: &Status) -> bool {
    status
        .cluster
        .feature_level
        .is_some_and(|level| level < LEVEL_MIN)
}

/// Another mount hides the filesystem. That is urgent on any node, because applications there write to the
/// wrong files.
fn covered(node: &MemberStatus) -> Option<Finding> {
    let name = &node.name;
    let point = node.report.as_ref()?.covering_mount.as_ref()?;
    let command = format!("umount --lazy '{}'", point.replace('\'', r"'\''"));
    let text = format!("Another mount hides the filesystem on {name}, so programs there use other files");
    let advice = format!(
        "Run `{command}` there, and restart the containers that have started since. Disable the service or the line of \
         fstab that mounts it"
    );
    let finding = Finding::new(FindingKind::NotMounted, name, &text).in_public(text);
    Some(finding.urgent().advise(advice).run(command).with_path_in_advice())
}

/// `location` stands in the text: the node's name again, or "this node".
fn not_mounted(name: &str, location: &str) -> Finding {
    let text = |location| format!("The filesystem is not mounted on {location}");
    Finding::new(FindingKind::NotMounted, name, text(location))
        .in_public(text(name))
        .advise("`journalctl -u bramble` says why")
        .run("journalctl -u bramble")
}

fn stuck(name: &str, stuck_s: u64) -> Finding {
    let text = format!(
        "A change on {name} has waited {} for its commit, although a majority answers. Programs that sync there wait",
        human_time(stuck_s)
    );
    Finding::new(FindingKind::ChangesStuck, name, text)
        .urgent()
        .advise("Check the devices of all nodes, and `journalctl -u bramble` there. A stop of its daemon loses the changes that wait")
        .run("journalctl -u bramble")
}

/// The problems that a node has reported.
pub(super) fn reported(status: &Status, node: &MemberStatus) -> Vec<Finding> {
    let name = &node.name;
    let mut findings = Vec::new();
    let Some(report) = &node.report else {
        return findings;
    };

    if report.files_damaged > 0 {
        let text = format!("{name} has found damaged files of which no node has a good copy");
        let advice = "Restore them from a backup. `bramble status` says how to find them";
        findings.push(
            Finding::new(FindingKind::FilesDamaged, name, text)
                .extent(report.files_damaged, 0)
                .advise(advice),
        );
    }
    findings.extend(covered(node));
    findings.extend(report.stuck_s.map(|stuck_s| stuck(name, stuck_s)));

    // For this node, `mod.rs` takes the rest from the top level of the status, which even a daemon without
    // node reports fills.
    if node.id == status.node.id {
        return findings;
    }
    if !report.mounted && report.covering_mount.is_none() {
        findings.push(not_mounted(name, name));
    }
    findings.extend(unrepaired(name, name, report.chunks_damaged));
    findings.extend(
        report
            .warnings
            .iter()
            .map(|text| warning(status, name, report.warning_kinds.of(text), text)),
    );
    findings
}

/// The warnings of this node. Those about the node itself are urgent if its journal has stopped.
pub(super) fn own_warnings(status: &Status) -> impl Iterator<Item = Finding> {
    let name = &status.node.name;
    let has_stopped = status.journal.poisoned.is_some();
    let judge = move |text: &str| warning(status, name, status.warning_kinds.of(text), text);
    let of_node = status
        .warnings
        .iter()
        .map(move |text| judge(text).urgent_if(has_stopped));
    let others = status
        .volume_warnings
        .iter()
        .cloned()
        .chain(status.scrub_problem());
    of_node.chain(others.map(move |text| judge(&text)))
}

/// A node knows only the id of a process on another node. This replaces such ids in a warning by the names
/// from the node reports.
fn with_applications(status: &Status, text: &str) -> String {
    let mut text = text.to_owned();
    for node in &status.cluster.nodes {
        for (pid, application) in node
            .report
            .iter()
            .flat_map(|report| &report.database_applications)
        {
            let process = bramble_posix::remote_process_words(*pid, &node.name);
            text = text.replace(
                &format!("{process} "),
                &format!("{application} on {} ", node.name),
            );
        }
    }
    text
}

/// The finding for a warning of the node `name`. Warnings can contain paths, so each kind has a fixed public
/// text.
fn warning(status: &Status, name: &str, kind: FindingKind, text: &str) -> Finding {
    let public = match kind {
        FindingKind::ContainersCutOff => {
            format!("Programs on {name} have lost the filesystem, or do not run")
        }
        FindingKind::VolumeShadowed => {
            format!("Containers on {name} may write to a local volume in place of the cluster's")
        }
        FindingKind::KubernetesFailing => format!("The service for Kubernetes fails on {name}"),
        _ => format!("{name} has a warning"),
    };

    let text = with_applications(status, text);
    let location = if name == status.node.name {
        String::new()
    } else {
        format!("On {name}, ")
    };
    let finding = Finding::new(kind, name, format!("{location}{text}"))
        .in_public(public)
        .about(&text);
    match kind {
        FindingKind::ContainersCutOff => finding.advise(format!(
            "If you no longer need what it names, run `bramble alert ack containers_cut_off {name}`"
        )),
        _ => finding,
    }
}
