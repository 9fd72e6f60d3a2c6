//! Turns the probes of the link to one other node into a report, and decides when the next probe is due.
//!
//! A probe sends 64 KiB to the other node and back. One slow probe proves nothing: a busy processor delays
//! some probes, and other traffic can fill a good link. A bad link delays all of them. So the meter keeps a
//! *series*: the latest probes in a row that were all fast (at most 30 ms), all slow, or all unanswered.
//!
//! - Only the fastest probe of the series is reported.
//! - The series is *certain* once it has lasted 10 s. A different result starts a new series.
//! - The exception is a series that is slow and certain: the first two fast probes in a row may be luck, and
//!   only the third ends it.
//! - A slow probe counts as fast if the link or the node's network interface has carried over 4 MiB a second
//!   since the last probe. That link is busy, and not bad.
//!
//! A fast link is probed every 12 s with up to five nodes, and every 33 s with twelve. Any other link is
//! probed in each round of the detector (`mod.rs`), which is each second. `verdict.rs` compares the reports
//! of all nodes.

use std::time::Duration;

use bramble_proto::LinkReport;
use raftstore::clock::Moment;
use raftstore::meta::NodeId;

use super::PROBE_TIMEOUT;

/// A probe is fast up to this time. A link of 100 Mbit/s needs less than half of it.
const FAST_PROBE_MAX: Duration = Duration::from_millis(30);
/// The shortest time between two probes of a fast link.
const FAST_LINK_INTERVAL_MIN: Duration = Duration::from_secs(12);
/// That time grows by this much with each peer. With a fixed interval, the probes of a cluster would grow
/// with the square of its nodes.
const FAST_LINK_INTERVAL_PER_PEER: Duration = Duration::from_secs(3);
/// A series of probes with the same result is certain after this time.
const EVIDENCE_TIME: Duration = Duration::from_secs(10);
/// A link that is certainly slow needs this many fast probes in a row to count as fast again.
const RECOVERY_PROBES: u32 = 3;
/// A link that carries this rate is busy, and not bad.
const BUSY_BYTES_PER_S: f64 = (4 << 20) as f64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkProbeOutcome {
    /// The peer answers. The time is `PROBE_TIMEOUT` if only an empty probe has passed, and the full one has
    /// failed.
    Took(Duration),
    /// Not even an empty probe has passed.
    NoAnswer,
}

/// What the probes of one link have shown.
#[derive(Default)]
pub(super) struct LinkMeter {
    /// `None` before the first probe.
    series: Option<ProbeSeries>,
    /// Since then, each probe has passed within the timeout, fast or slowly. A busy processor ends a series
    /// of fast probes, but does not change this.
    passing_since: Option<Moment>,
    probed_at: Moment,
    /// Nothing suggests a fault, so the next probe can wait for the long interval.
    is_trusted: bool,
    /// Bytes that the link has carried since the last probe.
    traffic_bytes: u64,
    /// The counter of the network interface at the last probe.
    interface_bytes: Option<u64>,
    /// Fast probes in a row since the series was found to be certainly slow.
    lucky_probes: u32,
}

/// Probes in a row that were all fast, all slow, or all without an answer.
#[derive(Clone, Copy)]
struct ProbeSeries {
    since: Moment,
    /// `None` if the probes had no answer.
    fastest: Option<Duration>,
}

/// The result that all probes of a series share.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProbeKind {
    Fast,
    Slow,
    Unanswered,
}

impl ProbeKind {
    fn of(time: Option<Duration>) -> Self {
        match time {
            Some(time) if time <= FAST_PROBE_MAX => Self::Fast,
            Some(_) => Self::Slow,
            None => Self::Unanswered,
        }
    }
}

/// Whether the reported series is one of fast probes.
pub(super) fn is_fast(link: &LinkReport) -> bool {
    link.probe_us
        .is_some_and(|probe_us| Duration::from_micros(probe_us) <= FAST_PROBE_MAX)
}

impl LinkMeter {
    /// Whether to probe the link now. `peers` is the number of other nodes.
    pub(super) fn is_due(&self, now: Moment, peers: usize) -> bool {
        let interval = FAST_LINK_INTERVAL_MIN.max(FAST_LINK_INTERVAL_PER_PEER * peers as u32);
        !self.is_trusted || now >= self.probed_at + interval
    }

    /// Makes the link due in the next round.
    pub(super) fn probe_soon(&mut self) {
        self.is_trusted = false;
    }

    pub(super) fn note_traffic(&mut self, bytes: u64) {
        self.traffic_bytes += bytes;
    }

    /// Takes the byte counter of the network interface, just before a probe is recorded. It includes other
    /// processes that use the same cable, for example for a download.
    pub(super) fn note_interface(&mut self, counter_bytes: Option<u64>) {
        if let (Some(before), Some(now)) = (self.interface_bytes, counter_bytes) {
            self.traffic_bytes = self.traffic_bytes.max(now.saturating_sub(before));
        }
        self.interface_bytes = counter_bytes;
    }

    /// Records the outcome of a probe.
    pub(super) fn note(&mut self, outcome: LinkProbeOutcome, now: Moment) {
        let busy_bytes = BUSY_BYTES_PER_S * now.since(self.probed_at).as_secs_f64();
        let is_busy = std::mem::take(&mut self.traffic_bytes) as f64 > busy_bytes;
        let was_certain = self.is_certain();
        self.probed_at = now;

        let has_passed = matches!(outcome, LinkProbeOutcome::Took(time) if time < PROBE_TIMEOUT);
        self.passing_since = has_passed.then(|| self.passing_since.unwrap_or(now));

        // Other traffic explains a slow probe, so that one counts as only just fast.
        let time = match outcome {
            LinkProbeOutcome::Took(time) if is_busy => Some(time.min(FAST_PROBE_MAX)),
            LinkProbeOutcome::Took(time) => Some(time),
            LinkProbeOutcome::NoAnswer => None,
        };
        let kind = ProbeKind::of(time);
        let kind_before = self.series.map(|series| ProbeKind::of(series.fastest));

        // The first fast probes on a link that is certainly slow may be luck. They leave the series as it is.
        let is_lucky = was_certain && kind_before == Some(ProbeKind::Slow) && kind == ProbeKind::Fast;
        self.lucky_probes = if is_lucky { self.lucky_probes + 1 } else { 0 };
        let may_be_luck = (1..RECOVERY_PROBES).contains(&self.lucky_probes);

        match &mut self.series {
            Some(_) if may_be_luck => {}
            Some(series) if kind_before == Some(kind) => series.fastest = series.fastest.min(time),
            series => {
                *series = Some(ProbeSeries {
                    since: now,
                    fastest: time,
                })
            }
        }

        // This uses the measured time. A slow probe is repeated soon even on a busy link, because the counted
        // traffic may be from before a fault.
        self.is_trusted =
            matches!(outcome, LinkProbeOutcome::Took(time) if time <= FAST_PROBE_MAX) && !may_be_luck;
    }

    fn is_certain(&self) -> bool {
        self.series
            .is_some_and(|series| self.probed_at >= series.since + EVIDENCE_TIME)
    }

    /// The figures for the next keep-alive. `None` before the first probe.
    pub(super) fn report(&self, peer: NodeId) -> Option<LinkReport> {
        Some(LinkReport {
            peer,
            probe_us: self.series?.fastest.map(|time| time.as_micros() as u64),
            is_certain: self.is_certain(),
            is_steady: self
                .passing_since
                .is_some_and(|since| self.probed_at >= since + EVIDENCE_TIME),
        })
    }
}

#[cfg(test)]
mod tests {
    use raftstore::testing::at_s;

    use super::*;

    /// One probe a second, each after `traffic_mib`. Returns the time in the report, if that is certain.
    fn certain_ms(probes_ms: &[u64], traffic_mib: u64) -> Option<u64> {
        let mut link = LinkMeter::default();
        for (second, time_ms) in (1..).zip(probes_ms) {
            link.note_traffic(traffic_mib << 20);
            link.note(
                LinkProbeOutcome::Took(Duration::from_millis(*time_ms)),
                at_s(second),
            );
        }
        let report = link.report(2)?;
        report
            .probe_us
            .filter(|_| report.is_certain)
            .map(|probe_us| probe_us / 1000)
    }

    #[test]
    fn earlier_traffic_does_not_postpone_the_next_probe() {
        let (mut link, now) = (LinkMeter::default(), at_s(1));
        link.note(LinkProbeOutcome::Took(Duration::from_millis(2)), now);
        assert!(!link.is_due(now, 2));
        link.note_traffic(1 << 30);
        link.note(LinkProbeOutcome::Took(Duration::from_millis(200)), at_s(2));
        assert!(link.is_due(at_s(2), 2));
    }

    #[test]
    fn a_node_probes_fast_links_at_most_twenty_times_a_minute() {
        for (peers, interval_s) in [(2, 12), (4, 12), (11, 33)] {
            let mut link = LinkMeter::default();
            link.note(LinkProbeOutcome::Took(Duration::from_millis(2)), Moment::START);
            let due_s = (0..60).find(|second| link.is_due(at_s(*second), peers));
            assert_eq!(due_s, Some(interval_s));
            link.probe_soon();
            assert!(link.is_due(Moment::START, peers));
        }
    }

    #[test]
    fn a_link_is_slow_only_if_all_probes_of_ten_seconds_are() {
        let slow = [200, 110, 300, 120, 200, 200, 200, 200, 200, 200, 200];
        assert_eq!(certain_ms(&slow, 0), Some(110));
        assert_eq!(certain_ms(&slow[..10], 0), None);
        assert_eq!(certain_ms(&[&slow[..9], &[2], &slow[..9]].concat(), 0), None);
        assert_eq!(certain_ms(&slow, 8), Some(30), "the link is only busy");
        assert_eq!(certain_ms(&[&slow[..], &[2, 2, 200, 2]].concat(), 0), Some(110));
        assert_eq!(certain_ms(&[&slow[..], &[2; 13]].concat(), 0), Some(2));
    }
}
