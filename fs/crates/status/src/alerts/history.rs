//! The last events of alerts, the open alerts, and how many events each target has received.
//!
//! An event opens an alert, makes it more urgent, or ends it. Events are numbered by a count that only grows,
//! and a target's *receipt* is the count up to which it has them. So any node that has the history knows what
//! is left to send. `state.rs` stores it as JSON, and `watch.rs` changes it.
//!
//! - At most one alert is open for a name and a subject. Recording the same event again changes nothing, so
//!   each check can offer all events that are due.
//! - The history is bounded. A target that is far behind misses the events that were dropped.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::settings::AlertSettings;
use crate::document::{AlertEvent, Urgency};

/// Even with the longest names, so many events and the open alerts fit into one replicated record.
const EVENTS_MAX: usize = 100;
/// More alerts of one kind wait until others are over.
const OPEN_OF_KIND_MAX: usize = 40;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AlertHistory {
    /// The alerts that are not over.
    pub(super) open: Vec<OpenAlert>,
    /// The oldest first.
    pub(super) events: VecDeque<AlertEvent>,
    /// Number of all events, including those that were dropped.
    pub(super) count: u64,
    /// By the number that the target has in the settings.
    pub(super) receipts: BTreeMap<u64, AlertReceipt>,
    /// Why heartbeats do not arrive, after several failures in a row.
    pub(super) heartbeat_error: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct OpenAlert {
    pub(super) name: String,
    pub(super) subject: String,
    pub(super) urgency: Urgency,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AlertReceipt {
    /// The address has received the events up to this count.
    pub(super) count: u64,
    /// Why it has not received the next one.
    pub(super) error: Option<String>,
}

impl AlertHistory {
    /// Gives each target of the settings a receipt, and drops those of removed targets. A new target gets
    /// only later events, because its test message has told it the current state.
    pub(super) fn follow(&mut self, settings: &AlertSettings) {
        self.receipts
            .retain(|number, _| settings.targets.contains_key(number));
        for number in settings.targets.keys() {
            self.receipts.entry(*number).or_insert(AlertReceipt {
                count: self.count,
                error: None,
            });
        }
    }

    /// Records the event if it opens an alert, makes one more urgent, or ends one.
    pub(super) fn record(&mut self, event: AlertEvent) {
        let of_kind = self.open.iter().filter(|open| open.name == event.name).count();
        let known = self
            .open
            .iter()
            .position(|open| open.name == event.name && open.subject == event.subject);

        match (known, event.urgency) {
            (Some(at), Urgency::Ok) => {
                self.open.remove(at);
            }
            (Some(at), urgency) if urgency > self.open[at].urgency => self.open[at].urgency = urgency,
            (None, urgency) if urgency > Urgency::Ok && of_kind < OPEN_OF_KIND_MAX => {
                let name = event.name.clone();
                let subject = event.subject.clone();
                self.open.push(OpenAlert {
                    name,
                    subject,
                    urgency,
                });
            }
            _ => return,
        }

        tracing::info!(urgency = event.urgency.word(), "alert: {}", event.text);
        self.count += 1;
        self.events.push_back(event);
        self.events.drain(..self.events.len().saturating_sub(EVENTS_MAX));
    }

    /// The event that has opened this alert, or has made it more urgent.
    pub(super) fn last_of(&self, open: &OpenAlert) -> Option<&AlertEvent> {
        self.events
            .iter()
            .rfind(|event| event.name == open.name && event.subject == open.subject)
    }

    /// Call this when the last two events are an alert and its end, and another node reports them. A target
    /// that lacks exactly these two then gets neither. One that has the alert still gets its end.
    pub(super) fn withdraw_last_alert(&mut self) {
        for receipt in self.receipts.values_mut() {
            if self.count.saturating_sub(receipt.count) == 2 {
                receipt.count = self.count;
                receipt.error = None;
            }
        }
    }

    /// The kept events that follow the first `count`.
    pub(super) fn after(&self, count: u64) -> Vec<AlertEvent> {
        let missing = usize::try_from(self.count.saturating_sub(count)).unwrap_or(usize::MAX);
        self.events
            .range(self.events.len().saturating_sub(missing)..)
            .cloned()
            .collect()
    }
}
