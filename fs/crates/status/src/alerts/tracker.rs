//! Times the findings, and decides when an alert begins and ends.
//!
//! Findings come and go with each reboot, and only one that lasts deserves a message. So each check
//! (`watch.rs`) passes its status to `AlertTracker::observe`, which keeps a timer for each *cause*: the kind
//! of a finding with its subject. `due` then returns an event for each cause that has lasted for its delay,
//! and `over` one for each open alert whose cause has stayed away. The timers lie in memory. Every voter
//! keeps them, so that a new leader need not start them again.
//!
//! - A check finds a cause present, absent or *unknown*. It is unknown if the status could not show it, as
//!   while its node is away or there is no quorum. The timer then pauses. Otherwise each reboot would end the
//!   alert for a worn device, and begin it again.
//! - Only observed time counts: that between two checks in a row that agree, and are not far apart.
//! - Timers use the monotonic clock, because a Pi has no clock battery. The wall clock dates the events, and
//!   tells whether a threshold was crossed twice within days.

use std::collections::{BTreeMap, BTreeSet};

use bramble_base::human::DAY_S;
use bramble_base::human::calendar::{day_number, format_time, shown_time};

use super::history::{AlertHistory, OpenAlert};
use super::rules::AlertRule;
use super::settings::AlertSettings;
use crate::document::{AlertEvent, Status, Urgency};
use crate::findings::{Acknowledgement, Finding, FindingKind};
use crate::host::ServiceVerdict;

/// An alert ends when its finding has been absent for its delay, but at most this long.
const CALM_S: u64 = 60;
/// If a value crosses its threshold again within this time after the end of its alert, the second alert ends
/// only when the value has stayed below for as long.
const REPEAT_S: u64 = 8 * DAY_S;
/// The least delay for the findings that work on a drained node is expected to cause.
const PLANNED_WORK_S: u64 = 2 * 3600;
/// After a blackout, one machine boots first and waits for the others. So until this daemon has seen a
/// quorum, the delay of `no_quorum` is this many times as long.
const START_FACTOR: u64 = 5;
/// A longer gap between two checks means that this process was paused, and has seen nothing.
const GAP_S_MAX: u64 = 60;

/// The name of a finding, and its subject.
type AlertCause = (String, String);

#[derive(Default)]
struct CauseTimer {
    /// The urgency in the last check: `Ok` without the finding, and `None` if that could not be known.
    seen: Option<Urgency>,
    /// For how long the finding has been present, has had the urgency ACT, and has been absent.
    present_s: u64,
    urgent_s: u64,
    absent_s: u64,
    /// The first check that had the finding. `None` if the alert is older than this process.
    began_s: Option<u64>,
}

impl CauseTimer {
    /// Adds `elapsed_s` to each time whose condition held in this check and in the last one, and resets those
    /// whose condition has ended. An unknown state changes none.
    fn advance(&mut self, seen: Option<Urgency>, elapsed_s: u64) {
        let before = std::mem::replace(&mut self.seen, seen);
        let Some(seen) = seen else { return };
        let count = |time_s: &mut u64, holds: fn(Urgency) -> bool| {
            if !holds(seen) {
                *time_s = 0;
            } else if before.is_some_and(holds) {
                *time_s += elapsed_s;
            }
        };
        count(&mut self.present_s, |urgency| urgency > Urgency::Ok);
        count(&mut self.urgent_s, |urgency| urgency == Urgency::Act);
        count(&mut self.absent_s, |urgency| urgency == Urgency::Ok);
    }
}

#[derive(Default)]
pub(super) struct AlertTracker {
    timers: BTreeMap<AlertCause, CauseTimer>,
    /// The findings of the last check that are not acknowledged.
    findings: BTreeMap<AlertCause, Finding>,
    /// The causes of which all findings are acknowledged.
    acknowledged: BTreeSet<AlertCause>,
    /// Decide when an acknowledgement expires. In these timers, `Look` means that it still covers its
    /// finding, `Act` that the finding has become worse, and `Ok` that the finding is absent.
    acknowledgement_timers: BTreeMap<Acknowledgement, CauseTimer>,
    /// The names of the drained nodes. A node stays here while it is away, because a new leader does not know
    /// that it was drained.
    drained: BTreeSet<String>,
    /// Whether any check of this daemon has found a quorum.
    had_quorum: bool,
    checked_s: u64,
}

impl AlertTracker {
    /// Advances the timers to `now_s` of the monotonic clock. `open` has the open alerts, which need a timer
    /// for their end even if this daemon has never seen their finding.
    pub(super) fn observe<'a>(
        &mut self,
        status: &Status,
        open: impl Iterator<Item = &'a OpenAlert>,
        now_s: u64,
    ) {
        let elapsed_s = now_s.saturating_sub(std::mem::replace(&mut self.checked_s, now_s));
        let elapsed_s = if elapsed_s > GAP_S_MAX { 0 } else { elapsed_s };
        self.had_quorum |= status.cluster.quorum;

        let drained = status
            .cluster
            .nodes
            .iter()
            .filter(|node| node.draining || (!node.reachable && self.drained.contains(&node.name)));
        self.drained = drained.map(|node| node.name.clone()).collect();

        let mut findings = status.all_findings();
        findings.extend(status.notices());
        self.time_acknowledgements(status, &findings, elapsed_s);

        // A map keeps the last value for a key. The findings are reversed, so that the most urgent one of a
        // cause stays.
        let by_cause = findings.into_iter().rev().map(|finding| {
            (
                (finding.kind.name().into(), finding.common_subject().into()),
                finding,
            )
        });
        let (known, others): (BTreeMap<_, _>, _) =
            by_cause.partition(|(_, finding)| status.is_acknowledged(finding));
        self.acknowledged = known
            .into_keys()
            .filter(|cause| !others.contains_key(cause))
            .collect();
        self.findings = others;

        let open: BTreeSet<_> = open.map(cause_of).collect();
        for cause in open.iter().chain(self.findings.keys()) {
            self.timers.entry(cause.clone()).or_insert_with(|| CauseTimer {
                began_s: (!open.contains(cause)).then_some(now_s),
                ..CauseTimer::default()
            });
        }

        // Advance each timer. Forget an absent cause, unless its alert has yet to be ended.
        self.timers.retain(|cause, timer| {
            let found = self.findings.get(cause).map(|finding| finding.urgency);
            timer.advance(
                found.or_else(|| can_tell(status, cause).then_some(Urgency::Ok)),
                elapsed_s,
            );
            timer.seen != Some(Urgency::Ok) || open.contains(cause)
        });
    }

    fn time_acknowledgements(&mut self, status: &Status, findings: &[Finding], elapsed_s: u64) {
        let mut before = std::mem::take(&mut self.acknowledgement_timers);
        for known in &status.alerts.acknowledgements {
            let seen = match findings.iter().find(|finding| known.is_about(finding)) {
                Some(finding) if known.covers(finding) => Some(Urgency::Look),
                Some(_) => Some(Urgency::Act),
                // A job's finding is absent during each run. Its acknowledgement lasts as long as the service
                // exists.
                None if known.is_for_job && has_service(status, &known.subject) => Some(Urgency::Look),
                None => can_tell(status, &(known.name.clone(), known.subject.clone())).then_some(Urgency::Ok),
            };
            let mut timer = before.remove(known).unwrap_or_default();
            timer.advance(seen, elapsed_s);
            self.acknowledgement_timers.insert(known.clone(), timer);
        }
    }

    /// Whether the acknowledgement should be removed, because its finding is over or has become worse.
    pub(super) fn has_expired(&self, known: &Acknowledgement) -> bool {
        self.acknowledgement_timers
            .get(known)
            .is_some_and(|timer| timer.seen == Some(Urgency::Act) || timer.absent_s >= CALM_S)
    }

    pub(super) fn is_acknowledged(&self, open: &OpenAlert) -> bool {
        self.acknowledged.contains(&cause_of(open))
    }

    fn timer(&self, name: &str, subject: &str) -> Option<&CauseTimer> {
        self.timers.get(&(name.into(), subject.into()))
    }

    /// Whether the event reports a problem that the last check has found, too.
    pub(super) fn is_present(&self, event: &AlertEvent) -> bool {
        event.urgency > Urgency::Ok
            && self
                .timer(&event.name, &event.subject)
                .is_some_and(|timer| timer.seen >= Some(event.urgency))
    }

    /// Whether the event reports a problem that has gone, and whose end is about to be recorded.
    pub(super) fn is_ending(&self, event: &AlertEvent, history: &AlertHistory) -> bool {
        history
            .open
            .iter()
            .any(|open| history.last_of(open) == Some(event))
            && self
                .timer(&event.name, &event.subject)
                .is_some_and(|timer| timer.seen == Some(Urgency::Ok) && timer.absent_s < CALM_S)
    }

    /// For how long this node has had no majority. `None` while it has one.
    pub(super) fn outage_s(&self) -> Option<u64> {
        let timer = self.timer(FindingKind::NoQuorum.name(), "")?;
        (timer.seen > Some(Urgency::Ok)).then_some(timer.present_s)
    }

    /// Time since the finding of an open alert began. If that was before this daemon started, the time since
    /// its last event has to do, by the wall clock `at_s`.
    pub(super) fn age_s(&self, open: &OpenAlert, history: &AlertHistory, at_s: i64) -> u64 {
        match self.timers.get(&cause_of(open)).and_then(|timer| timer.began_s) {
            Some(began_s) => self.checked_s.saturating_sub(began_s),
            None => history
                .last_of(open)
                .map_or(0, |event| at_s.saturating_sub(event.at_s).max(0).unsigned_abs()),
        }
    }

    /// Whether a finding has begun or ended lately. The node then checks more often, to tell one long outage
    /// from several short ones.
    pub(super) fn is_changing(&self) -> bool {
        self.timers
            .values()
            .any(|timer| timer.seen.is_some() && timer.present_s.max(timer.absent_s) < CALM_S)
    }

    /// An event for each finding that has lasted for its delay, also if its alert is open already. The
    /// history ignores repeats.
    pub(super) fn due(&self, status: &Status, settings: &AlertSettings, at_s: i64) -> Vec<AlertEvent> {
        let due = |(cause, finding): (&AlertCause, &Finding)| {
            let rule = AlertRule::named(&cause.0)?;
            let timer = self.timers.get(cause)?;

            // Absences that are expected get more time.
            let extended_s = |delay_s: u64| match rule.kind {
                FindingKind::NoQuorum if status.node.draining => delay_s.max(PLANNED_WORK_S),
                FindingKind::NoQuorum if !self.had_quorum => delay_s.saturating_mul(START_FACTOR),
                FindingKind::NodeAway
                | FindingKind::NotMounted
                | FindingKind::DockerDown
                | FindingKind::SwarmDegraded
                | FindingKind::KeepalivedDown
                | FindingKind::DeviceFailed
                    if self.drained.contains(&finding.subject) =>
                {
                    delay_s.max(PLANNED_WORK_S)
                }
                _ => delay_s,
            };

            let (advice, command) = finding.alert_advice();
            let is_urgent = finding.urgency == Urgency::Act
                && timer.urgent_s >= extended_s(settings.urgent_delay_s(&rule));
            (is_urgent || timer.present_s >= extended_s(settings.delay_s(&rule))).then(|| AlertEvent {
                at_s,
                name: cause.0.clone(),
                subject: cause.1.clone(),
                urgency: if is_urgent { Urgency::Act } else { Urgency::Look },
                text: finding.public_text().to_owned(),
                advice: advice.to_owned(),
                command: command.to_owned(),
            })
        };
        self.findings.iter().filter_map(due).collect()
    }

    /// An event for each open alert of `history` that is over.
    pub(super) fn over(
        &self,
        status: &Status,
        settings: &AlertSettings,
        history: &AlertHistory,
        at_s: i64,
    ) -> Vec<AlertEvent> {
        let over = |open: &OpenAlert| {
            let rule = AlertRule::named(&open.name)?;
            let timer = self.timers.get(&cause_of(open))?;
            let calm_s = if rule.has_threshold() && is_repeat(history, open) {
                REPEAT_S
            } else {
                settings.delay_s(&rule).min(CALM_S)
            };

            (timer.seen == Some(Urgency::Ok) && timer.absent_s >= calm_s).then(|| AlertEvent {
                at_s,
                name: open.name.clone(),
                subject: open.subject.clone(),
                urgency: Urgency::Ok,
                text: over_text(status, &rule, open, history)
                    + &match rule.kind {
                        FindingKind::NoQuorum => {
                            outage_text(at_s, self.age_s(open, history, at_s), timer.absent_s)
                        }
                        _ => String::new(),
                    },
                advice: String::new(),
                command: String::new(),
            })
        };
        history.open.iter().filter_map(over).collect()
    }
}

fn cause_of(open: &OpenAlert) -> AlertCause {
    (open.name.clone(), open.subject.clone())
}

fn has_service(status: &Status, name: &str) -> bool {
    let mut services = status
        .cluster
        .swarm()
        .into_iter()
        .flat_map(|swarm| &swarm.services);
    services.any(|service| service.name == name)
}

/// Whether the absence of a finding means that its cause is over. A worn device does not recover while its node is off.
fn can_tell(status: &Status, (name, subject): &AlertCause) -> bool {
    let is_about_node = AlertRule::named(name).is_some_and(|rule| rule.is_about_node(subject));
    let node = status
        .cluster
        .nodes
        .iter()
        .find(|node| is_about_node && node.name == *subject);
    let is_reported = match FindingKind::named(name) {
        Some(FindingKind::ServiceDown)
            if status
                .cluster
                .services_with(ServiceVerdict::Unknown)
                .contains(&subject) =>
        {
            false
        }
        // A Swarm without a leader says nothing about its services and machines.
        Some(
            FindingKind::ServiceDown
            | FindingKind::VolumeLocal
            | FindingKind::SwarmDegraded
            | FindingKind::SwarmDown,
        ) => status.cluster.swarm().is_some() || status.cluster.has_no_swarm(),
        _ => true,
    };

    is_reported
        && status.cluster.quorum
        && node.is_none_or(|node| {
            // A new leader reports no capacity until it has heard from the node, and `device_full` is absent
            // until then.
            node.capacity_bytes > 0 && node.report.as_ref().is_some_and(|report| report.mounted)
        })
}

/// Whether this alert began soon after the last one of its cause had ended.
fn is_repeat(history: &AlertHistory, open: &OpenAlert) -> bool {
    let mut events = history
        .events
        .iter()
        .rev()
        .filter(|event| event.name == open.name && event.subject == open.subject);
    let began = events.next();
    let ended = events.find(|event| event.urgency == Urgency::Ok);
    began
        .zip(ended)
        .is_some_and(|(began, ended)| began.at_s.abs_diff(ended.at_s) < REPEAT_S)
}

/// The sentence that says from when to when this node had no majority.
fn outage_text(now_s: i64, began_s_ago: u64, ended_s_ago: u64) -> String {
    let [from_s, to_s] =
        [began_s_ago.max(ended_s_ago), ended_s_ago].map(|ago_s| now_s.saturating_sub_unsigned(ago_s));
    let show = |at_s| {
        if day_number(from_s) == day_number(now_s) {
            format_time(at_s, "%H:%M UTC")
        } else {
            shown_time(at_s)
        }
    };
    format!(
        " It reached no majority of the nodes from {} to {}.",
        show(from_s),
        show(to_s)
    )
}

/// The text for the end of an alert.
fn over_text(status: &Status, rule: &AlertRule, open: &OpenAlert, history: &AlertHistory) -> String {
    let subject = open.subject.as_str();
    if rule.is_about_node(subject) && status.cluster.nodes.iter().all(|node| node.name != subject) {
        return format!("{subject} has left the cluster.");
    }
    let Some(over) = rule.over else {
        return format!(
            "This has ended: {}",
            history.last_of(open).map_or(&open.name, |event| &event.text)
        );
    };
    over.replace(
        "{}",
        if subject.is_empty() {
            &status.node.name
        } else {
            subject
        },
    )
}
