//! What this node knows about all nodes: the reports in the leader's last answer to its keep-alive.
//!
//! Each node sends the leader a *keep-alive* every second, with its statistics. The leader answers with the
//! latest ones of all members, and with how long each member has been silent. `session.rs` turns each answer
//! into a new [`ClusterView`], from which `status`, `df` and others read.
//!
//! A new leader begins with empty reports, which say nothing about whether a node is alive. So each view
//! carries two things over from the one before, unless that one is 6 seconds old:
//!
//! - The last statistics of a node that was answering. So an election does not make its free space unknown.
//! - Since when the reports have shown no keep-alive of a node. So a node that died before the election
//!   counts as silent, too, once enough time has passed.
//!
//! Without an answer from a leader, the view stays as it is. Silence is measured up to the arrival of the
//! reports, and not up to the present. So a node that is cut off itself does not take all others for silent.

use std::collections::BTreeMap;
use std::time::Duration;

use bramble_base::timing::SESSION_TIMEOUT;
use bramble_chunk::store::DeviceFreeSpace;
use bramble_proto::{MemberState, NodeStats};
use raftstore::clock::Moment;
use raftstore::meta::NodeId;

use super::fail_slow::FailSlowVerdict;
use super::space::DeviceReport;

/// A node counts as down if the leader has not heard from it for this time.
const DOWN_AFTER_MS: u64 = 6000;

/// The leader's last reports about all nodes.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    /// One report for each member.
    pub nodes: Vec<MemberState>,
    /// The nodes and links that are too slow, judged by these reports.
    pub fail_slow: FailSlowVerdict,
    /// When the reports arrived; `None` before the first answer.
    pub at: Option<Moment>,
    /// For each node from which the leader has had no keep-alive: since when the reports have said so.
    unheard_since: BTreeMap<NodeId, Moment>,
    /// The last statistics of the nodes that have not reported to a new leader yet.
    earlier_stats: BTreeMap<NodeId, NodeStats>,
}

impl ClusterView {
    /// The view after new reports.
    pub(super) fn updated(&self, nodes: Vec<MemberState>, now: Moment) -> Self {
        let mut unheard_since = BTreeMap::new();
        let mut earlier_stats = BTreeMap::new();

        // Nothing is carried over from an old view. After an outage, the other nodes need their time to reach
        // the leader again.
        let is_recent = self.at.is_some_and(|at| now < at + SESSION_TIMEOUT);
        for node in &nodes {
            if node.stats.is_none()
                && let Some(earlier) = self
                    .report_of(node.node_id)
                    .filter(|earlier| is_recent && self.is_heard(earlier))
            {
                earlier_stats.extend(self.stats_of(earlier).map(|stats| (node.node_id, stats)));
            }

            if node.silent_ms.is_none() {
                let since = match self.unheard_since.get(&node.node_id) {
                    Some(since) if is_recent => *since,
                    _ => now,
                };
                unheard_since.insert(node.node_id, since);
            }
        }

        Self {
            fail_slow: FailSlowVerdict::of(&nodes),
            nodes,
            at: Some(now),
            unheard_since,
            earlier_stats,
        }
    }

    pub(super) fn report_of(&self, node: NodeId) -> Option<&MemberState> {
        self.nodes.iter().find(|report| report.node_id == node)
    }

    fn stats_of(&self, node: &MemberState) -> Option<NodeStats> {
        node.stats
            .or_else(|| self.earlier_stats.get(&node.node_id).copied())
    }

    /// The time since the node's last known keep-alive; `None` if the leader has had none.
    pub(super) fn age_of(&self, node: NodeId, now: Moment) -> Option<Duration> {
        Some(Duration::from_millis(self.report_of(node)?.silent_ms?) + now.since(self.at?))
    }

    /// The node's device for the model of space: absent if the node is silent, unknown if it has reported no
    /// statistics, and otherwise what `free_space_of` makes of them.
    pub(super) fn device_of(
        &self,
        node: NodeId,
        free_space_of: impl Fn(&NodeStats) -> DeviceFreeSpace,
    ) -> DeviceReport {
        match self.report_of(node) {
            Some(report) if self.silence(report) >= Some(SESSION_TIMEOUT) => DeviceReport::Absent,
            report => report
                .and_then(|report| self.stats_of(report))
                .map_or(DeviceReport::Unknown, |stats| {
                    DeviceReport::Known(free_space_of(&stats))
                }),
        }
    }

    /// Whether the node was sending keep-alives when the leader sent the report. A node from which a new
    /// leader has had none yet counts as heard for the first 6 seconds.
    #[must_use]
    pub fn is_heard(&self, node: &MemberState) -> bool {
        self.silence(node)
            .is_some_and(|silence| silence < SESSION_TIMEOUT)
    }

    /// The reports of the nodes that are not down. Unlike [`ClusterView::is_heard`], this gives no grace to a
    /// node from which a new leader has had no keep-alive yet.
    pub fn live_nodes(&self) -> impl Iterator<Item = &MemberState> {
        let is_live = |node: &&MemberState| node.silent_ms.is_some_and(|ms| ms < DOWN_AFTER_MS);
        self.nodes.iter().filter(is_live)
    }

    /// For how long the leader had not heard from the node when it sent the report. If the leader has never
    /// heard from it, this counts from the first report that said so.
    #[must_use]
    pub fn silence(&self, node: &MemberState) -> Option<Duration> {
        let unheard = || {
            let at = self.at?;
            let since = *self.unheard_since.get(&node.node_id)?;
            (at >= since).then(|| at.since(since))
        };
        node.silent_ms.map(Duration::from_millis).or_else(unheard)
    }
}

#[cfg(test)]
mod tests {
    use raftstore::testing::at_s;

    use super::*;

    #[test]
    fn a_node_without_a_report_is_unknown_until_it_has_been_silent() {
        let after = |seconds, silent_ms, stats| {
            let report = MemberState {
                silent_ms,
                stats,
                ..MemberState::default()
            };
            let view = (0..=seconds).fold(ClusterView::default(), |view, second| {
                view.updated(vec![report.clone()], at_s(second))
            });
            view.device_of(0, |_| unreachable!())
        };
        assert_eq!(after(60, Some(0), None), DeviceReport::Unknown);
        assert_eq!(after(5, None, None), DeviceReport::Unknown);
        assert_eq!(after(6, None, None), DeviceReport::Absent);
    }
}
