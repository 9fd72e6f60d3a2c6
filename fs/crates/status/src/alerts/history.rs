//! The last events, and how many of them each address has received.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::settings::AlertSettings;
use crate::document::{AlertEvent, Urgency};

/// With the longest names, these events and the open alerts fill less than a shared record.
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
    /// By the number of the address.
    pub(super) receipts: BTreeMap<u64, AlertReceipt>,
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
    /// A new address gets only later events: its test message has told it the current state.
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
            (Some(at), Urgency::Ok) => drop(self.open.remove(at)),
            (Some(at), urgency) if urgency > self.open[at].urgency => self.open[at].urgency = urgency,
            (None, urgency) if urgency > Urgency::Ok && of_kind < OPEN_OF_KIND_MAX => {
                let (name, subject) = (event.name.clone(), event.subject.clone());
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

    /// The last two events are an alert and its end. An address that lacks exactly these will get neither.
    pub(super) fn withdraw_last_alert(&mut self) {
        for receipt in self.receipts.values_mut() {
            if self.count.saturating_sub(receipt.count) == 2 {
                (receipt.count, receipt.error) = (self.count, None);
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
