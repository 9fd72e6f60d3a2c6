//! Decides which node reports a lost majority afterwards, if no message could leave during the outage.
//!
//! Without a majority nothing can be committed, so each node records the alert `no_quorum` for itself. If the
//! network was down, all of them would send it when the network returns. And a node that was cut off alone
//! would report an outage that the cluster never had. So each node report has a [`MajorityReport`], and when
//! its alert ends, a node compares those of the others with its own outage (`is_left_to_others`).

use serde::{Deserialize, Serialize};

use crate::document::Status;

/// What a node knows about its majority. It has durations and no times, because the clocks of the nodes can
/// differ.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MajorityReport {
    /// For how long the node has had its majority: the time since the daemon started, or since the last
    /// outage that lasted for the delay of the alert.
    pub kept_s: u64,
    /// Time since the node last had an open alert about its majority.
    pub alerted_s_ago: Option<u64>,
}

/// The source of a [`MajorityReport`], by the monotonic clock.
#[derive(Default)]
pub(super) struct MajorityTimes {
    pub(super) kept_since_s: Option<u64>,
    pub(super) alerted_at_s: Option<u64>,
}

impl MajorityTimes {
    pub(super) fn report(&self, now_s: u64) -> MajorityReport {
        let ago_s = |at_s| now_s.saturating_sub(at_s);
        MajorityReport {
            kept_s: self.kept_since_s.map_or(0, ago_s),
            alerted_s_ago: self.alerted_at_s.map(ago_s),
        }
    }
}

/// Whether this node should stay silent about its outage, which began `began_s_ago`. That is so in two cases:
///
/// - Another node has kept its majority all the time. The cluster then worked, and `node_away` covers this
///   node's absence.
/// - Another node has noticed the same outage, and has a lower id. That node reports it.
pub(super) fn is_left_to_others(status: &Status, began_s_ago: u64) -> bool {
    let others = status
        .cluster
        .nodes
        .iter()
        .filter(|node| node.id != status.node.id);
    let mut reports = others.filter_map(|node| Some((node.id, node.report.as_ref()?.majority)));

    reports.any(|(id, report)| {
        let has_noticed = report.alerted_s_ago.is_some_and(|ago_s| ago_s < began_s_ago);
        report.kept_s > began_s_ago || (has_noticed && id < status.node.id)
    })
}
