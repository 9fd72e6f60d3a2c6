//! Findings about the cluster as a whole: its quorum, its size, its versions, its free space and its alerts.
//!
//! Each function is one rule, and returns nothing if all is well. `mod.rs` calls them.

use bramble_base::human::human_bytes;

use super::{Finding, FindingKind};
use crate::document::{Status, TargetStatus};

/// With fewer nodes, none may fail.
pub(super) const NODES_MIN: usize = 3;

/// No majority confirms a leader. The text and the advice depend on the reason.
pub(super) fn no_quorum(status: &Status) -> Option<Finding> {
    let why = status.cluster.waiting_for.as_ref()?;
    let voters = || status.cluster.nodes.iter().filter(|node| node.votes());
    let away: Vec<_> = voters()
        .filter(|node| !node.reachable)
        .map(|node| node.name.as_str())
        .collect();
    let all = voters().count();
    let needed = voters().count() / 2 + 1;
    let here = all - away.len();
    let finding = |text: String| Finding::new(FindingKind::NoQuorum, "", text).urgent();

    if !status.cluster.other_authority.is_empty() {
        return Some(
            other_authority(
                FindingKind::NoQuorum,
                "",
                &status.cluster.other_authority.join(" and "),
            )
            .urgent(),
        );
    }

    // Enough voters answer, so they are probably starting, or electing a leader.
    if here >= needed || all == 0 {
        let text = "The files cannot be used now";
        let advice = "After a start or a failure, this lasts some seconds. `journalctl -u bramble` says more";
        return Some(finding(format!("{text}: {why}")).in_public(text).advise(advice));
    }

    let answer = if here == 1 { "answers" } else { "answer" };
    let text = format!(
        "Only {here} of {all} nodes {answer}, and {needed} are needed. Programs that use the files wait until then"
    );
    Some(finding(text).advise(format!(
        "Are {} powered and connected? Only if they are lost for good: `bramble recover --help`",
        away.join(" and ")
    )))
}

/// The finding for nodes that run, but have missed a change of the keys. It replaces the usual advice for
/// silent nodes, because a recovery or a replacement would do harm here.
pub(super) fn other_authority(kind: FindingKind, subject: &str, names: &str) -> Finding {
    let text =
        format!("{names} cannot talk to this node, because one side has another certificate authority");
    let advice = "On each node that has missed `bramble rekey --from FILE`, stop the daemon and run that command. Without the \
                  file, delete that node's store, and add the machine again. Never delete the store of the last node with data";
    Finding::new(kind, subject, text)
        .advise(advice)
        .run("bramble rekey --help")
}

pub(super) fn unreachable_data(status: &Status) -> Option<Finding> {
    status.cluster.has_unreachable_data().then(|| {
        let away = status.cluster.nodes.iter().filter(|node| !node.reachable);
        let away: Vec<_> = away.map(|node| node.name.as_str()).collect();
        let text = "Some files may be unreadable: all nodes that store a part of the data are away";
        Finding::new(FindingKind::DataUnreachable, "", text)
            .urgent()
            .advise(format!(
                "Start {} again. Do not remove or replace them, because they may have the only copies",
                away.join(" and ")
            ))
    })
}

/// Former members run a cluster of their own since a recovery.
pub(super) fn split_cluster(status: &Status) -> Option<Finding> {
    let split_nodes = status.cluster.split_nodes.join(" and ");
    let text = format!(
        "A second cluster runs on {split_nodes}. Both take writes, and neither sees those of the other"
    );
    let advice = "Keep one cluster. On the other nodes, stop the daemon, save new files with `bramble export`, delete \
                  the store, and join again. Until then, this node refuses the virtual address";
    (!split_nodes.is_empty()).then(|| {
        Finding::new(FindingKind::SecondCluster, "", text)
            .urgent()
            .advise(advice)
    })
}

/// All nodes but one are witnesses or workers.
pub(super) fn one_data_node(status: &Status) -> Option<Finding> {
    let witness = status.cluster.nodes.iter().find(|node| node.without_data)?;
    let data_nodes: Vec<_> = status.cluster.data_nodes().collect();
    let [only] = data_nodes[..] else {
        return None;
    };

    let text = format!("Only {} keeps data, so older files have one copy", only.name);
    let advice = format!(
        "Add a node: `bramble token` prints a token. Or, if the data fits on {0}: `bramble node set {0} --data all`",
        witness.name
    );
    Some(
        Finding::new(FindingKind::TooFewNodes, "", &text)
            .about(&text)
            .advise(advice)
            .run("bramble token"),
    )
}

pub(super) fn too_small(status: &Status) -> Option<Finding> {
    let text = match status.cluster.nodes.len() {
        NODES_MIN.. => return None,
        1 => "The cluster has only one node".to_owned(),
        nodes => format!("The cluster has only {nodes} nodes"),
    };
    let advice = "With three nodes, one may fail: `bramble token` prints a token for another one";
    Some(
        Finding::new(FindingKind::TooFewNodes, "", &text)
            .about(&text)
            .advise(advice)
            .run("bramble token"),
    )
}

/// The nodes that run another version than this one. An empty version is not known yet.
pub(super) fn other_versions(status: &Status) -> impl Iterator<Item = Finding> {
    let nodes = status.cluster.nodes.iter();
    let here = &status.version;
    let others = nodes.filter(move |node| !node.version.is_empty() && node.version != *here);
    others.map(move |node| {
        let text = format!("{} runs version {}, this node {here}", node.name, node.version);
        Finding::new(FindingKind::VersionDiffers, &node.name, text).run("bramble upgrade")
    })
}

/// Alerts or heartbeats do not arrive at this address.
pub(super) fn failing_target(target: &TargetStatus) -> Option<Finding> {
    let label = &target.label;
    let error = target.error.as_ref()?;
    let text = format!("Messages to {label} do not arrive");
    let advice = "Bramble keeps trying. `bramble alert test` tries now";
    let finding = Finding::new(FindingKind::AlertsFailing, label, format!("{text}: {error}"));
    Some(finding.in_public(text).advise(advice).run("bramble alert test"))
}

/// The mount has no free space. `mod.rs` asks only if no full device explains that.
pub(super) fn no_space(status: &Status) -> Option<Finding> {
    let text = match (status.cluster.free_bytes?, status.cluster.reserved_bytes) {
        (1.., _) => return None,
        (0, 0) => "Programs cannot write".to_owned(),
        (0, bytes) => format!(
            "Programs cannot write, and files have reserved {} with fallocate",
            human_bytes(bytes)
        ),
    };
    Some(
        Finding::new(FindingKind::NoSpace, "", text)
            .urgent()
            .advise("Delete files or volumes. `bramble df` shows their sizes")
            .run("bramble df"),
    )
}
