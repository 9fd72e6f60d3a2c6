//! What the leader reports about all nodes.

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
    pub fail_slow: FailSlowVerdict,
    /// When they arrived; `None` before the first answer.
    pub at: Option<Moment>,
    /// Since when the reports say that the leader has never heard from a node.
    unheard_since: BTreeMap<NodeId, Moment>,
    /// The last statistics of the nodes that have not reported to a new leader yet.
    earlier_stats: BTreeMap<NodeId, NodeStats>,
}

impl ClusterView {
    /// The view after new reports.
    pub(super) fn updated(&self, nodes: Vec<MemberState>, now: Moment) -> Self {
        let (mut unheard_since, mut earlier_stats) = (BTreeMap::new(), BTreeMap::new());
        // After an outage, the other nodes need their time to reach the leader again.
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
                let since = self.unheard_since.get(&node.node_id).filter(|_| is_recent);
                unheard_since.insert(node.node_id, since.copied().unwrap_or(now));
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

    /// `free_space_of` judges the statistics of a node that answers.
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

    /// Whether the node was sending keep-alives when the leader sent the report.
    #[must_use]
    pub fn is_heard(&self, node: &MemberState) -> bool {
        self.silence(node)
            .is_some_and(|silence| silence < SESSION_TIMEOUT)
    }

    /// The reports of the nodes that are not down.
    pub fn live_nodes(&self) -> impl Iterator<Item = &MemberState> {
        let is_live = |node: &&MemberState| node.silent_ms.is_some_and(|ms| ms < DOWN_AFTER_MS);
        self.nodes.iter().filter(is_live)
    }

    /// For how long the leader had not heard from the node when it sent the report.
    #[must_use]
    pub fn silence(&self, node: &MemberState) -> Option<Duration> {
        let unheard = || {
            let (at, since) = (self.at?, *self.unheard_since.get(&node.node_id)?);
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
