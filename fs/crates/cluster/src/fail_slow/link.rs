//! Condenses the probes of one link.
//!
//! A busy processor delays some probes, and a bad link delays all. So only the fastest probe of a series counts.

use std::time::Duration;

use bramble_proto::LinkReport;
use raftstore::clock::Moment;
use raftstore::meta::NodeId;

use super::PROBE_TIMEOUT;

/// A link of 100 Mbit/s needs less than half of this for a probe.
const FAST_PROBE_MAX: Duration = Duration::from_millis(30);
const FAST_LINK_INTERVAL_MIN: Duration = Duration::from_secs(12);
/// With a fixed interval, a cluster's probes would grow with the square of its nodes.
const FAST_LINK_INTERVAL_PER_PEER: Duration = Duration::from_secs(3);
/// A series of probes with the same result is certain after this time.
const EVIDENCE_TIME: Duration = Duration::from_secs(10);
/// One lucky probe does not acquit a slow link.
const ACQUITTING_PROBES: u32 = 3;
/// A link that carries this rate is busy, and not bad.
const BUSY_BYTES_PER_S: f64 = (4 << 20) as f64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeOutcome {
    Took(Duration),
    NoAnswer,
}

#[derive(Default)]
pub(super) struct LinkMeter {
    series: Option<ProbeSeries>,
    /// All probes have passed since then. A busy processor ends a series, but does not change this.
    passing_since: Option<Moment>,
    probed_at: Moment,
    is_trusted: bool,
    /// Since the last probe.
    traffic_bytes: u64,
    /// The counter of the network interface at the last probe.
    interface_bytes: Option<u64>,
    /// Fast probes in a row that contradict the series.
    lucky_probes: u32,
}

/// Probes in a row that were all fast, all slow, or all without an answer.
#[derive(Clone, Copy)]
struct ProbeSeries {
    since: Moment,
    fastest: Option<Duration>,
}

pub(super) fn is_fast(link: &LinkReport) -> bool {
    link.probe_us
        .is_some_and(|probe_us| Duration::from_micros(probe_us) <= FAST_PROBE_MAX)
}

impl LinkMeter {
    pub(super) fn is_due(&self, now: Moment, peers: usize) -> bool {
        let interval = FAST_LINK_INTERVAL_MIN.max(FAST_LINK_INTERVAL_PER_PEER * peers as u32);
        !self.is_trusted || now >= self.probed_at + interval
    }

    pub(super) fn probe_soon(&mut self) {
        self.is_trusted = false;
    }

    pub(super) fn note_traffic(&mut self, bytes: u64) {
        self.traffic_bytes += bytes;
    }

    /// Other processes use the same cable, for example for a download.
    pub(super) fn note_interface(&mut self, counter_bytes: Option<u64>) {
        if let (Some(before), Some(now)) = (self.interface_bytes, counter_bytes) {
            self.traffic_bytes = self.traffic_bytes.max(now.saturating_sub(before));
        }
        self.interface_bytes = counter_bytes;
    }

    pub(super) fn note(&mut self, outcome: ProbeOutcome, now: Moment) {
        let busy_bytes = BUSY_BYTES_PER_S * now.since(self.probed_at).as_secs_f64();
        let is_busy = std::mem::take(&mut self.traffic_bytes) as f64 > busy_bytes;
        let was_certain = self.is_certain();
        (self.probed_at, self.is_trusted) = (now, true);
        let has_passed = matches!(outcome, ProbeOutcome::Took(time) if time < PROBE_TIMEOUT);
        self.passing_since = has_passed.then(|| self.passing_since.unwrap_or(now));
        let time = match outcome {
            ProbeOutcome::Took(time) if is_busy => Some(time.min(FAST_PROBE_MAX)),
            ProbeOutcome::Took(time) => Some(time),
            ProbeOutcome::NoAnswer => None,
        };
        let is_fast = |time: Option<Duration>| time.map(|time| time <= FAST_PROBE_MAX);
        let kind_before = self.series.map(|series| is_fast(series.fastest));
        let is_lucky = was_certain && kind_before == Some(Some(false)) && is_fast(time) == Some(true);
        self.lucky_probes = if is_lucky { self.lucky_probes + 1 } else { 0 };
        match &mut self.series {
            Some(_) if (1..ACQUITTING_PROBES).contains(&self.lucky_probes) => {}
            Some(series) if kind_before == Some(is_fast(time)) => series.fastest = series.fastest.min(time),
            series => {
                *series = Some(ProbeSeries {
                    since: now,
                    fastest: time,
                })
            }
        }
        // Also on a busy link, because its traffic may be from before a fault.
        self.is_trusted = matches!(outcome, ProbeOutcome::Took(time) if time <= FAST_PROBE_MAX)
            && !(1..ACQUITTING_PROBES).contains(&self.lucky_probes);
    }

    fn is_certain(&self) -> bool {
        self.series
            .is_some_and(|series| self.probed_at >= series.since + EVIDENCE_TIME)
    }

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
            link.note(ProbeOutcome::Took(Duration::from_millis(*time_ms)), at_s(second));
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
        link.note(ProbeOutcome::Took(Duration::from_millis(2)), now);
        assert!(!link.is_due(now, 2));
        link.note_traffic(1 << 30);
        link.note(ProbeOutcome::Took(Duration::from_millis(200)), at_s(2));
        assert!(link.is_due(at_s(2), 2));
    }

    #[test]
    fn a_node_probes_fast_links_at_most_twenty_times_a_minute() {
        for (peers, interval_s) in [(2, 12), (4, 12), (11, 33)] {
            let mut link = LinkMeter::default();
            link.note(ProbeOutcome::Took(Duration::from_millis(2)), Moment::START);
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
