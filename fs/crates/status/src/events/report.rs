//! The answer of `bramble events`, which the page shows too: a headline, advice, and one list of the nodes'
//! events and the alerts.
//!
//! Each node records an outage for itself. The list joins such events, so that a blackout is one line.
//! Everything here is derived from a [`Status`] that was collected with events.

use std::cmp::Reverse;
use std::fmt::Write as _;

use bramble_base::human::calendar::format_time;
use bramble_base::human::{DAY_S, human_list, human_time};
use serde::Serialize;

use super::event::{EventKind, NodeEvent};
use crate::document::{AlertEvent, Status, Urgency};
use crate::findings::FindingKind;

/// After a blackout, the machines boot within this time.
const BLACKOUT_SPREAD_S: u64 = 600;
/// After an outage, the nodes find the leader within this time.
const OUTAGE_SPREAD_S: u64 = 30;
/// The headline looks back so far.
const SUMMED_DAYS: u64 = 30;
const SHOWN_OF_KIND_MAX: usize = 5;
const TEXT_COLUMNS_MAX: usize = 80;

/// `events --json` prints this. It has no paths and no secrets.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct EventReport {
    pub headline: String,
    /// May be empty.
    pub advice: String,
    /// Reasons why events may be missing or misplaced.
    pub notes: Vec<String>,
    /// The newest first.
    pub events: Vec<ListedEvent>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct ListedEvent {
    /// Seconds since 1970. For an absence, this is its end.
    pub at_s: i64,
    pub kind: EventKind,
    /// Empty for an alert.
    pub nodes: Vec<String>,
    pub text: String,
    pub away_s: Option<u64>,
}

impl Status {
    #[must_use]
    pub fn event_report(&self) -> EventReport {
        let mut events = self.listed_node_events();
        events.extend(self.alerts.events.iter().map(listed_alert));
        events.sort_by_key(|event| Reverse(event.at_s));
        let (headline, advice) = self.events_answer(&events);
        EventReport {
            headline,
            advice: advice.into(),
            notes: self.events_notes(),
            events,
        }
    }

    /// The events of the nodes as whole sentences. An outage of several nodes becomes one event.
    fn listed_node_events(&self) -> Vec<ListedEvent> {
        let mut listed: Vec<ListedEvent> = Vec::new();
        for event in self.events.iter().flatten() {
            match listed.iter_mut().find(|other| is_same_outage(other, event)) {
                Some(outage) => outage.nodes.push(event.node.clone()),
                None => listed.push(ListedEvent {
                    at_s: event.at_s,
                    kind: event.kind,
                    nodes: vec![event.node.clone()],
                    text: event.text.clone(),
                    away_s: event.away_s,
                }),
            }
        }

        for event in &mut listed {
            event.nodes.sort();
            event.text = sentence(&self.nodes_text(&event.nodes), &event.text, event.away_s) + ".";
        }
        listed
    }

    fn nodes_text(&self, names: &[String]) -> String {
        match names {
            [_, _, ..] if self.cluster.nodes.iter().all(|node| names.contains(&node.name)) => {
                "All nodes".into()
            }
            _ => human_list(names),
        }
    }

    /// The headline and its advice. It reports the nodes that are away now. Otherwise it reports the most
    /// frequent absence of the last day, or else of the last month, or else the last other problem.
    fn events_answer(&self, events: &[ListedEvent]) -> (String, &'static str) {
        let away = self
            .cluster
            .nodes
            .iter()
            .filter(|node| !node.reachable && !node.lacks_device);
        let away: Vec<_> = away.map(|node| node.name.clone()).collect();
        if !away.is_empty() {
            let text = format!("{} cannot reach {} now.", self.node.name, self.nodes_text(&away));
            return (
                text,
                "A node reports the cause when it is back. `bramble status` says what to do.",
            );
        }

        let within = |days: u64| {
            events
                .iter()
                .filter(move |event| event.at_s.abs_diff(self.at_s) < days * DAY_S)
        };
        for (days, period) in [
            (1, "24 hours".into()),
            (SUMMED_DAYS, format!("{SUMMED_DAYS} days")),
        ] {
            let absences = within(days).filter_map(|event| {
                let same =
                    within(days).filter(|other| (other.kind, &other.nodes) == (event.kind, &event.nodes));
                Some((event, event.kind.cause()?, same.count()))
            });

            // A missing majority ranks last, because it only follows from other absences.
            let worst = absences
                .max_by_key(|(event, _, count)| (event.kind != EventKind::NoMajority, *count, event.at_s));
            if let Some((event, (cause, advice), count)) = worst {
                let times = if count == 1 {
                    "once".into()
                } else {
                    format!("{count} times")
                };
                return (
                    format!(
                        "{} {cause} {times} in the last {period}.",
                        self.nodes_text(&event.nodes)
                    ),
                    advice,
                );
            }
        }

        let text = match within(SUMMED_DAYS).find(|event| event.kind.is_trouble()) {
            Some(event) => format!(
                "The last problem was {} ago. {}",
                human_time(event.at_s.abs_diff(self.at_s)),
                event.text
            ),
            None => format!("No node has recorded a problem in the last {SUMMED_DAYS} days."),
        };
        (text, "")
    }

    fn events_notes(&self) -> Vec<String> {
        let clocks = self
            .machine_findings()
            .into_iter()
            .filter(|finding| finding.kind == FindingKind::ClockDiffers);
        let clocks = clocks.map(|finding| {
            format!(
                "The clock of {} differs, so its events may have wrong times.",
                finding.subject
            )
        });
        clocks.collect()
    }
}

/// Whether `event` is another node's record of the outage `listed`.
fn is_same_outage(listed: &ListedEvent, event: &NodeEvent) -> bool {
    let spread_s = match event.kind {
        // Only a node that kept running can tell the length. So without a length, this was a blackout of all
        // nodes.
        EventKind::PowerLoss if listed.away_s.or(event.away_s).is_none() => BLACKOUT_SPREAD_S,
        EventKind::NetworkDown | EventKind::NoMajority => OUTAGE_SPREAD_S,
        _ => return false,
    };
    listed.kind == event.kind
        && !listed.nodes.contains(&event.node)
        && listed.at_s.abs_diff(event.at_s) <= spread_s
}

fn listed_alert(alert: &AlertEvent) -> ListedEvent {
    let (kind, word) = match alert.urgency {
        Urgency::Ok => (EventKind::AlertOver, "OVER"),
        urgency => (EventKind::Alert, urgency.word()),
    };
    let text = format!("{word}: {}", alert.text.replace(char::is_control, " "));
    ListedEvent {
        at_s: alert.at_s,
        kind,
        nodes: Vec::new(),
        text,
        away_s: None,
    }
}

/// An event as a sentence, without the full stop.
pub(super) fn sentence(nodes: &str, text: &str, away_s: Option<u64>) -> String {
    let away = away_s.map(|away_s| format!(" (away for {})", human_time(away_s)));
    format!("{nodes} {text}{}", away.unwrap_or_default())
}

impl EventReport {
    /// The newest few of each kind, so that frequent events hide no rare one.
    #[must_use]
    pub fn newest(&self) -> Vec<&ListedEvent> {
        let mut shown: Vec<&ListedEvent> = Vec::new();
        for event in &self.events {
            if shown.iter().filter(|other| other.kind == event.kind).count() < SHOWN_OF_KIND_MAX {
                shown.push(event);
            }
        }
        shown
    }

    /// With `shows_all`, it lists all events, and otherwise [`Self::newest`].
    #[must_use]
    pub fn to_text(&self, shows_all: bool) -> String {
        let lines = [&self.headline, &self.advice].into_iter().chain(&self.notes);
        let mut text: String = lines
            .filter(|line| !line.is_empty())
            .map(|line| format!("{line}\n"))
            .collect();

        let shown = if shows_all {
            self.events.iter().collect()
        } else {
            self.newest()
        };
        if !shown.is_empty() {
            text += "\nTIME (UTC)        EVENT\n";
        }
        for event in &shown {
            let mut time = format_time(event.at_s, "%Y-%m-%d %H:%M");
            for line in wrapped(&event.text) {
                let _ = writeln!(text, "{:16}  {line}", std::mem::take(&mut time));
            }
        }

        if let more @ 1.. = self.events.len() - shown.len() {
            let _ = writeln!(text, "\n`bramble events --all` shows {more} more.");
        }
        text
    }
}

fn wrapped(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < TEXT_COLUMNS_MAX => line.extend([" ", word]),
            _ => lines.push(word.into()),
        }
    }
    lines
}
