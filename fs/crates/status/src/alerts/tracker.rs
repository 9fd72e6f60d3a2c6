//! Times the findings, and decides when an alert begins and ends. Every voter does this, so that a new leader need not
//! start its timers again.

use std::collections::{BTreeMap, BTreeSet};

use bramble_base::human::DAY_S;

use super::history::{AlertHistory, OpenAlert};
use super::rules::AlertRule;
use super::settings::AlertSettings;
use crate::document::{AlertEvent, Status, Urgency};
use crate::findings::{Finding, FindingKind};

/// An alert ends when its finding has been absent for its delay, but at most this long.
const CALM_S: u64 = 60;
/// If a value crosses its threshold again within this time, it must then stay below for as long.
const REPEAT_S: u64 = 8 * DAY_S;
/// Work on a drained node may take this long.
const PLANNED_WORK_S: u64 = 2 * 3600;
/// After a blackout, one machine boots first. Until its first quorum, the delay is this many times as long.
const START_FACTOR: u64 = 5;
/// A longer gap between two checks means that this process was paused, and has seen nothing.
const GAP_S_MAX: u64 = 60;

/// The name of a finding, and its subject.
type AlertCause = (String, String);

#[derive(Default)]
struct CauseTimer {
    /// The urgency in the last check: `Ok` without the finding, and `None` if that could not be known.
    seen: Option<Urgency>,
    present_s: u64,
    urgent_s: u64,
    absent_s: u64,
}

impl CauseTimer {
    /// Counts only the time between two checks that agree.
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
    findings: BTreeMap<AlertCause, Finding>,
    /// A new leader does not know that a node which is away was drained.
    drained: BTreeSet<String>,
    had_quorum: bool,
    checked_s: u64,
}

impl AlertTracker {
    /// Advances the timers to `now_s` of the monotonic clock.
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

        let with_rule = status
            .findings()
            .into_iter()
            .filter(|finding| AlertRule::named(finding.kind.name()).is_some());
        self.findings = with_rule
            .map(|finding| ((finding.kind.name().into(), finding.subject.clone()), finding))
            .collect();
        let open: BTreeSet<_> = open.map(cause_of).collect();
        for cause in open.iter().chain(self.findings.keys()) {
            self.timers.entry(cause.clone()).or_default();
        }
        self.timers.retain(|cause, timer| {
            let found = self.findings.get(cause).map(|finding| finding.urgency);
            timer.advance(
                found.or_else(|| can_tell(status, cause).then_some(Urgency::Ok)),
                elapsed_s,
            );
            timer.seen != Some(Urgency::Ok) || open.contains(cause)
        });
    }

    /// Whether a finding has begun or ended lately. Frequent checks then tell one long outage from several short ones.
    pub(super) fn is_changing(&self) -> bool {
        self.timers
            .values()
            .any(|timer| timer.seen.is_some() && timer.present_s.max(timer.absent_s) < CALM_S)
    }

    /// An event for each finding that has lasted for its delay.
    pub(super) fn due(&self, status: &Status, settings: &AlertSettings, at_s: i64) -> Vec<AlertEvent> {
        let due = |(cause, finding): (&AlertCause, &Finding)| {
            let (rule, timer) = (AlertRule::named(&cause.0)?, self.timers.get(cause)?);
            let delay_s = settings.delay_s(rule);
            let delay_s = match rule.kind {
                FindingKind::NoQuorum if status.node.draining => delay_s.max(PLANNED_WORK_S),
                FindingKind::NoQuorum if !self.had_quorum => delay_s.saturating_mul(START_FACTOR),
                FindingKind::NodeAway | FindingKind::NotMounted | FindingKind::DeviceFailed
                    if self.drained.contains(&finding.subject) =>
                {
                    delay_s.max(PLANNED_WORK_S)
                }
                _ => delay_s,
            };
            (timer.present_s >= delay_s).then(|| AlertEvent {
                at_s,
                name: cause.0.clone(),
                subject: cause.1.clone(),
                urgency: if timer.urgent_s >= delay_s {
                    finding.urgency
                } else {
                    Urgency::Look
                },
                text: finding.public_text().to_owned(),
                advice: finding.advice.clone(),
                command: finding.command.clone(),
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
            let (rule, timer) = (AlertRule::named(&open.name)?, self.timers.get(&cause_of(open))?);
            let calm_s = if rule.has_threshold() && is_repeat(history, open) {
                REPEAT_S
            } else {
                settings.delay_s(rule).min(CALM_S)
            };
            (timer.seen == Some(Urgency::Ok) && timer.absent_s >= calm_s).then(|| AlertEvent {
                at_s,
                name: open.name.clone(),
                subject: open.subject.clone(),
                urgency: Urgency::Ok,
                text: over_text(status, rule, &open.subject),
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

/// Whether the absence of a finding means that its cause is over. A worn device does not recover while its node is off.
fn can_tell(status: &Status, (name, subject): &AlertCause) -> bool {
    let is_about_node = AlertRule::named(name).is_some_and(AlertRule::is_about_node);
    let node = status
        .cluster
        .nodes
        .iter()
        .find(|node| is_about_node && node.name == *subject);
    status.cluster.quorum
        && node.is_none_or(|node| {
            // A new leader reports no capacity until it has heard from the node.
            node.capacity_bytes > 0 && node.vitals.as_ref().is_some_and(|vitals| vitals.mounted)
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

fn over_text(status: &Status, rule: &AlertRule, subject: &str) -> String {
    if rule.is_about_node() && status.cluster.nodes.iter().all(|node| node.name != subject) {
        return format!("{subject} has left the cluster.");
    }
    rule.over.replace(
        "{}",
        if subject.is_empty() {
            &status.node.name
        } else {
            subject
        },
    )
}
