//! Words the messages that targets get: for one event, for several events together, as a test, and as a
//! heartbeat.
//!
//! Each message also says in which state the cluster is now, because it may arrive long after its events.

use std::fmt::Write as _;

use bramble_base::human::calendar::shown_time;

use crate::document::{AlertEvent, Status, Urgency};
use crate::findings::FindingKind;

/// The limit for a list of events. It leaves space for the last lines within the 2,000 characters that chat
/// services take.
const LIST_BYTES_MAX: usize = 1200;

#[derive(Debug, Clone, PartialEq)]
pub struct AlertMessage {
    pub(super) urgency: Urgency,
    /// One line of ASCII, because it is also a header of mail and HTTP.
    pub(super) title: String,
    pub(super) text: String,
    /// The name of the sending node.
    pub(super) node: String,
    /// For webhooks and executables, which get the message as JSON.
    pub(super) events: Vec<AlertEvent>,
}

impl AlertMessage {
    /// The message for these events, the oldest first. `is_outdated` says that one of them reports a problem
    /// that is no longer present. The message then has the urgency of the present state, and no advice.
    pub(super) fn of(events: &[AlertEvent], is_outdated: bool, status: &Status) -> Self {
        // Leave out the beginning of a lost majority if events follow it. The event for its end describes the
        // whole outage, and the beginning would blame the nodes that this one could not reach.
        let told = events.iter().enumerate().filter(|(at, event)| {
            event.name != FindingKind::NoQuorum.name()
                || event.urgency == Urgency::Ok
                || at + 1 == events.len()
        });
        let told: Vec<_> = told.map(|(_, event)| event).collect();

        let message = match told[..] {
            [event] if is_outdated && event.urgency > Urgency::Ok => {
                Self::of_state("1 event", &list(&told), status)
            }
            [event] => {
                let mut text = format!("{}: {}\n", word(event), event.text);
                for (prefix, line) in [
                    ("", &status.state().unwrap_or_default()),
                    ("", &event.advice),
                    ("Command: ", &event.command),
                    ("Time: ", &shown_time(event.at_s)),
                ] {
                    if !line.is_empty() {
                        let _ = writeln!(text, "{prefix}{line}");
                    }
                }

                // The title is the first sentence.
                let first = event
                    .text
                    .split(". ")
                    .next()
                    .unwrap_or_default()
                    .trim_end_matches('.');
                Self::new(event.urgency, &format!("{}: {first}", word(event)), &text, status)
            }
            _ => Self::of_state(&format!("{} events", told.len()), &list(&told), status),
        };

        Self {
            events: events.to_vec(),
            ..message
        }
    }

    pub(super) fn test(status: &Status) -> Self {
        Self::of_state(
            "test",
            "This is a test. Alerts of your cluster will arrive here.\n",
            status,
        )
    }

    pub(super) fn heartbeat(status: &Status) -> Self {
        Self::of_state("heartbeat", "", status)
    }

    /// A message that ends with the current state.
    fn of_state(title: &str, lines: &str, status: &Status) -> Self {
        let findings = status.findings();
        let urgency = Urgency::of(&findings);
        let worst = findings.first().map(|finding| finding.public_text().to_owned());
        let state: Vec<_> = worst.into_iter().chain(status.state()).collect();
        let text = format!("{lines}Now {}: {}\n", urgency.word(), state.join(" "));
        Self::new(urgency, &format!("{}: {title}", urgency.word()), &text, status)
    }

    fn new(urgency: Urgency, title: &str, text: &str, status: &Status) -> Self {
        let node = status.node.name.clone();
        Self {
            urgency,
            title: format!("Bramble {title}").replace(|c: char| !c.is_ascii_graphic(), " "),
            text: format!("{text}Sent by Bramble on {node}.\n"),
            node,
            events: Vec::new(),
        }
    }
}

/// The first word for an event. The end of an alert says `OVER`, because `OK` would claim that the whole
/// cluster is well.
fn word(event: &AlertEvent) -> &'static str {
    match event.urgency {
        Urgency::Ok => "OVER",
        urgency => urgency.word(),
    }
}

/// A line for each of the newest events, in the order in which they happened.
fn list(events: &[&AlertEvent]) -> String {
    let mut text = String::new();
    for (at, event) in events.iter().enumerate().rev() {
        let line = format!("{}: {} ({})\n", word(event), event.text, shown_time(event.at_s));
        if text.len() + line.len() > LIST_BYTES_MAX {
            return format!("Earlier events that are left out here: {}.\n{text}", at + 1);
        }
        text.insert_str(0, &line);
    }
    text
}
