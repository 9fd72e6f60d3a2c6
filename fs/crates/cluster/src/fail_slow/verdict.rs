//! Decides which nodes are fail-slow, and which links are cut.
//!
//! A fail-slow node still answers, but far more slowly than the others. Each node reports to the leader
//! whether it lags behind the log, and how long a probe of 64 KiB takes on its link to each other node. The
//! leader sends all reports to all nodes. The verdict depends on nothing else, so nodes with the same reports
//! agree. The leader *hears* a node while its keep-alives, one message each second, arrive. The reports of
//! nodes that it does not hear are out of date, and are ignored.
//!
//! - A link is *slow* if all its probes of 10 s took over 30 ms, and five times as long as the best link of
//!   the cluster. So if all links are equally slow, none counts.
//! - A node is *fail-slow* if it lags, or if both ends call each of its links slow. Only links to nodes that
//!   the leader hears count. A single slow link does not show which end is at fault.
//! - A pair of nodes is *cut* if no probe of 64 KiB has passed between them for 10 s, although a third node
//!   reaches both. The third node proves that both run, so a dead node is in no cut pair. A node that the
//!   leader does not hear can be in one, as long as a third node reaches it.
//!
//! Each node measures and applies the 30 ms and the 10 s itself (`link.rs`). Its report calls a link
//! *certain* if the probes of 10 s had the same result, and *steady* if they all passed, whether fast or
//! slowly. The flag `lags` stays set until the lag has been short for a while, so it can outlast the lag.
//!
//! The choice of the leader, the transport of chunks and `status` use the verdict (docs/design/fail-slow.md).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bramble_base::timing::SILENT_AFTER;
use bramble_proto::{LinkReport, MemberState, NodeProgress};
use raftstore::meta::NodeId;

use super::link::is_fast;
use super::{PROBE_DATA, PROBE_TIMEOUT};

/// A probe on a slow link takes at least this many times as long as on the best link of the cluster.
const SLOWER_FACTOR_MIN: u64 = 5;

/// A node that sends keep-alives, but lags, or has only slow links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlowNode {
    /// The best rate of its links, if all are slow. It is 0 if large packets do not pass, and `None` if the
    /// node only lags.
    pub link_bits_per_s: Option<u64>,
}

/// The fail-slow nodes and the cut links of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FailSlowVerdict {
    pub slow_nodes: BTreeMap<NodeId, SlowNode>,
    /// Two nodes that do not reach each other, although a third one reaches both. The lower id comes first.
    cut_pairs: BTreeSet<(NodeId, NodeId)>,
}

/// Whether a full probe passes the link before its timeout, however slowly. A probe can fail in two ways. If
/// the peer does not answer at all, `probe_us` is `None`. If an empty probe passes and the full one fails, as
/// with a wrong MTU, it is [`PROBE_TIMEOUT`], so the link can count as slow.
fn carries_data(link: &LinkReport) -> bool {
    link.probe_us
        .is_some_and(|probe_us| Duration::from_micros(probe_us) < PROBE_TIMEOUT)
}

/// The rate of the link's fastest probe, or 0 if no probe passes.
fn bits_per_s(link: &LinkReport) -> u64 {
    // The probe travels there and back.
    let probe_bits = 2 * 8 * PROBE_DATA.len() as u64;
    match link.probe_us {
        Some(probe_us) if carries_data(link) => probe_bits * 1_000_000 / probe_us.max(1),
        _ => 0,
    }
}

/// The reports of the nodes that the leader hears.
struct HeardNodes<'a>(BTreeMap<NodeId, &'a NodeProgress>);

impl HeardNodes<'_> {
    /// What the node `from` reports about its link to the node `to`.
    fn link(&self, from: NodeId, to: NodeId) -> Option<&LinkReport> {
        self.0.get(&from)?.links.iter().find(|link| link.peer == to)
    }

    /// The best rate of the node's links, if both ends call each of them slow.
    fn slow_bits_per_s(&self, node: NodeId) -> Option<u64> {
        let all = self.0.values().flat_map(|progress| &progress.links);
        let best_us = all
            .filter(|link| self.0.contains_key(&link.peer))
            .filter_map(|link| link.probe_us)
            .min()?;
        // `is_certain` says that the probes of 10 s agree. `probe_us` is the fastest of them, or `None` if
        // they had no answer: such a link is not slow, but dead or cut.
        let is_slow = |link: &&LinkReport| {
            link.is_certain
                && !is_fast(link)
                && link.probe_us >= Some(best_us.saturating_mul(SLOWER_FACTOR_MIN))
        };

        // `rates` is `None` as soon as one end of one link has no report, or does not call the link slow.
        let others = self.0.keys().filter(|other| **other != node);
        let ends = others.flat_map(|other| [self.link(node, *other), self.link(*other, node)]);
        let rates: Option<Vec<u64>> = ends.map(|link| link.filter(is_slow).map(bits_per_s)).collect();
        rates?.into_iter().max()
    }

    /// Whether `link`, which the node `from` has reported, is cut.
    fn is_cut(&self, from: NodeId, link: &LinkReport) -> bool {
        // A busy third node has a mix of fast and slow probes, so its figure is not certain. It is enough
        // that all its probes of the last 10 s have passed (`is_steady`).
        let reaches = |third, to| {
            self.link(third, to)
                .is_some_and(|link| link.is_steady || (link.is_certain && carries_data(link)))
        };

        // No probe passes from this end, the other end does not contradict that, and a third node reaches
        // both.
        link.is_certain
            && !carries_data(link)
            && !self.link(link.peer, from).is_some_and(carries_data)
            && self
                .0
                .keys()
                .any(|third| reaches(*third, from) && reaches(*third, link.peer))
    }
}

impl FailSlowVerdict {
    /// Judges the leader's reports, of which there is one for each member.
    pub(crate) fn of(reports: &[MemberState]) -> Self {
        let is_heard = |report: &&MemberState| {
            report
                .silent_ms
                .is_some_and(|ms| Duration::from_millis(ms) < SILENT_AFTER)
        };
        let progress_of_nodes = reports
            .iter()
            .filter(is_heard)
            .filter_map(|report| Some((report.node_id, report.progress.as_ref()?)));
        let heard = HeardNodes(progress_of_nodes.collect());

        let mut verdict = Self::default();
        for (&node, progress) in &heard.0 {
            // With a wrong MTU, old connections still carry the small keep-alives, but the handshake of each
            // probe fails. Such a node has no slow probes, only unanswered ones. Its rate is reported as 0.
            let is_blocked =
                progress.lags && !progress.links.is_empty() && !progress.links.iter().any(carries_data);
            let link_bits_per_s = heard.slow_bits_per_s(node).or(is_blocked.then_some(0));
            if progress.lags || link_bits_per_s.is_some() {
                verdict.slow_nodes.insert(node, SlowNode { link_bits_per_s });
            }

            let cut = progress.links.iter().filter(|link| heard.is_cut(node, link));
            verdict
                .cut_pairs
                .extend(cut.map(|link| (node.min(link.peer), node.max(link.peer))));
        }
        verdict
    }

    #[must_use]
    pub fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        self.cut_pairs.contains(&(one.min(other), one.max(other)))
    }

    /// The number of cut pairs that contain `node`.
    pub(crate) fn cut_links(&self, node: NodeId) -> usize {
        self.cut_pairs
            .iter()
            .filter(|(one, other)| [*one, *other].contains(&node))
            .count()
    }
}

#[cfg(test)]
mod tests {
    use raftstore::testing::at_s;

    use super::super::link::{LinkMeter, LinkProbeOutcome};
    use super::*;

    /// Takes the probe times of the pairs 1-2, 1-3 and 2-3. 0 means no answer.
    fn judge(probes_ms: [u64; 3], silent: NodeId) -> FailSlowVerdict {
        let report = |node: NodeId| {
            let link = |peer: NodeId| LinkReport {
                peer,
                probe_us: Some(probes_ms[(node + peer - 3) as usize] * 1000).filter(|probe_us| *probe_us > 0),
                is_certain: true,
                is_steady: false,
            };
            MemberState {
                node_id: node,
                silent_ms: Some(if node == silent { 20_000 } else { 0 }),
                progress: Some(NodeProgress {
                    links: (1..=3).filter(|peer| *peer != node).map(link).collect(),
                    ..NodeProgress::default()
                }),
                ..MemberState::default()
            }
        };
        FailSlowVerdict::of(&[1, 2, 3].map(report))
    }

    #[test]
    fn a_node_is_fail_slow_if_only_its_links_are_slow() {
        let slow_nodes = |probes_ms| {
            let slow_nodes = judge(probes_ms, 0).slow_nodes.into_iter();
            Vec::from_iter(slow_nodes.map(|(node, slow)| (node, slow.link_bits_per_s.unwrap() / 1_000_000)))
        };
        assert_eq!(slow_nodes([2, 110, 120]), [(3, 9)]);
        assert_eq!(slow_nodes([1500, 1500, 2]), [(1, 0)]);
        for calm in [[1, 12, 12], [110, 110, 220], [2, 2, 110], [2, 0, 0]] {
            assert_eq!(judge(calm, 0), FailSlowVerdict::default(), "{calm:?}");
        }
    }

    #[test]
    fn a_node_whose_lag_is_over_is_still_fail_slow() {
        let verdict = FailSlowVerdict::of(&[(1, false, 0), (2, true, 0), (3, true, 2000)].map(
            |(node_id, lags, lag_ms)| MemberState {
                node_id,
                silent_ms: Some(0),
                progress: Some(NodeProgress {
                    lags,
                    lag_ms,
                    links: Vec::new(),
                }),
                ..MemberState::default()
            },
        ));
        assert_eq!(Vec::from_iter(verdict.slow_nodes.into_keys()), [2, 3]);
    }

    #[test]
    fn a_pair_stays_cut_while_the_third_node_is_busy() {
        let progress = |links: [Option<LinkReport>; 2]| NodeProgress {
            links: links.into_iter().flatten().collect(),
            ..NodeProgress::default()
        };
        let (mut cut, mut whole) = (LinkMeter::default(), LinkMeter::default());
        for second in 0..60 {
            let now = at_s(second);
            cut.note(LinkProbeOutcome::NoAnswer, now);
            let outcome = match second {
                15 | 22 => LinkProbeOutcome::Took(Duration::from_millis(80)),
                40 => LinkProbeOutcome::NoAnswer,
                _ => LinkProbeOutcome::Took(Duration::from_millis(2)),
            };
            whole.note(outcome, now);
            let one = progress([cut.report(2), whole.report(3)]);
            let third = progress([whole.report(1), whole.report(2)]);
            let is_cut = HeardNodes(BTreeMap::from([(1, &one), (3, &third)])).is_cut(1, &one.links[0]);
            assert_eq!(is_cut, matches!(second, 10..40 | 51..), "after {second} s");
        }
    }

    #[test]
    fn a_dead_node_is_no_cut_pair() {
        assert_eq!(judge([0, 2, 2], 2).cut_pairs, BTreeSet::from([(1, 2)]));
        assert_eq!(judge([0, 2, 0], 2), FailSlowVerdict::default());
        assert_eq!(judge([0, 110, 0], 2), FailSlowVerdict::default());
    }
}
