//! Findings about fail-slow nodes, which answer but do not keep up, and about pairs of nodes without a link.
//!
//! The crate `cluster` detects both, and the leader passes the result to all nodes. This module only words
//! it, and names the likely cause.

use bramble_base::human::{human_millis, human_time};

use super::{Finding, FindingKind};
use crate::document::{MemberStatus, Status};

pub(crate) fn all(status: &Status) -> impl Iterator<Item = Finding> {
    let nodes = status.cluster.nodes.iter();
    nodes.flat_map(|node| slow(node).into_iter().chain(cut_pairs(node)))
}

/// Blames the link if that was measured as slow, and otherwise the device or the processor.
fn slow(node: &MemberStatus) -> Option<Finding> {
    if !node.is_slow {
        return None;
    }
    let name = &node.name;
    let state = match node.lag_ms.unwrap_or(0) / 1000 {
        0 if node.slow_link_bits_per_s.is_some() => format!("{name} is slow"),
        0 => format!("{name} has only just caught up with the others"),
        lag_s => format!("{name} is {} behind the others", human_time(lag_s)),
    };

    let device_advice = "`bramble top` shows whether its device or its processor is busy";
    let (cause, advice, command) = match (node.slow_link_bits_per_s, node.sync_us()) {
        (Some(0), _) => (
            ". Its link passes no large packets".to_owned(),
            "Check the MTU there and on the switch, and the cable",
            "ip link",
        ),
        (Some(bits_per_s), _) => (
            format!(". Its link carries {:.1} Mbit/s", bits_per_s as f64 / 1e6),
            "Check its cable and its port of the switch. Do not use Wi-Fi",
            "ip link",
        ),
        (None, Some(sync_us)) => (
            format!(". Its device needs {} for a sync", human_millis(sync_us)),
            device_advice,
            "bramble top",
        ),
        (None, None) => (String::new(), device_advice, "bramble top"),
    };

    Some(
        Finding::new(FindingKind::NodeSlow, name, state + &cause)
            .advise(advice)
            .run(command),
    )
}

/// Both nodes of a pair list each other. The pair gets one finding, whose subject is the later name.
fn cut_pairs(node: &MemberStatus) -> impl Iterator<Item = Finding> {
    let name = &node.name;
    node.cut_from
        .iter()
        .filter(move |other| *other < name)
        .map(move |other| {
            let text =
                format!("{other} and {name} do not reach each other, although a third node reaches both");
            Finding::new(FindingKind::LinkDown, name, text)
                .about(other)
                .advise("Check the firewalls and the routes of both, and the switches between them")
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_names_the_node_or_the_pair_with_the_measured_figure() {
        let mut status = Status::default();
        status.cluster.quorum = true;
        status.cluster.nodes = Vec::from(["pi-1", "pi-2", "pi-3"].map(|name| MemberStatus {
            name: name.into(),
            role: "voter".into(),
            reachable: true,
            chunks_complete: true,
            ..MemberStatus::default()
        }));
        let texts = |status: &Status| Vec::from_iter(all(status).map(|finding| finding.text));
        assert_eq!((texts(&status).len(), status.cluster.nodes_may_fail()), (0, 1));

        let mut slow = status.clone();
        let node = &mut slow.cluster.nodes[2];
        (node.is_slow, node.lag_ms, node.slow_link_bits_per_s) = (true, Some(45_300), Some(9_400_000));
        assert_eq!(
            texts(&slow),
            ["pi-3 is 45 seconds behind the others. Its link carries 9.4 Mbit/s."]
        );
        assert_eq!(slow.cluster.nodes_may_fail(), 0);

        status.cluster.nodes[0].cut_from.push("pi-2".into());
        status.cluster.nodes[1].cut_from.push("pi-1".into());
        assert_eq!(
            texts(&status),
            ["pi-1 and pi-2 do not reach each other, although a third node reaches both."]
        );
        assert_eq!(status.cluster.nodes_may_fail(), 0);
    }
}
