//! The events that a node knows, as a bounded set that nodes merge without coordination.
//!
//! A merge takes the union, keeps the highest revision of each event, and then the newest events of each
//! kind. So nodes that have merged the same events keep the same ones, in any order of merges. A short digest
//! tells two nodes whether they have to exchange their sets at all.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bramble_base::human::DAY_S;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::event::NodeEvent;

/// Each kind has its own limit, so that a script which creates volumes cannot push out a loss of power.
pub(super) const OF_KIND_MAX: usize = 40;
const TEXT_CHARS_MAX: usize = 200;

/// The newest first.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct EventSet(Vec<NodeEvent>);

impl EventSet {
    pub(super) fn events(&self) -> &[NodeEvent] {
        &self.0
    }

    /// The number for a new event: above all known ones, and at least the wall clock `now_s` in milliseconds.
    pub(super) fn next_number(&self, now_s: i64) -> u64 {
        let after_known = self.0.first().map_or(0, |newest| newest.number.saturating_add(1));
        // With the time in it, the number is also new on a node that has missed many events.
        after_known.max(now_s.unsigned_abs().saturating_mul(1000))
    }

    /// Returns whether the set has changed.
    pub(super) fn merge(&mut self, events: impl IntoIterator<Item = NodeEvent>) -> bool {
        let before = self.digest();

        // The events may come from another node, so bound their texts again.
        self.0.extend(events.into_iter().map(|event| NodeEvent {
            node: bounded_line(&event.node),
            text: bounded_line(&event.text),
            ..event
        }));

        // The highest revision of an event comes first, and `dedup_by` keeps the first.
        self.0
            .sort_by_cached_key(|event| Reverse((event.number, event.node.clone(), event.revision)));
        self.0
            .dedup_by(|one, other| (one.number, &one.node) == (other.number, &other.node));

        let mut counts = BTreeMap::new();
        self.0.retain(|event| {
            let count = counts.entry(event.kind).or_insert(0_usize);
            *count += 1;
            *count <= OF_KIND_MAX
        });

        self.digest() != before
    }

    /// Covers the identity and the revision of each event. The content cannot change without the revision.
    pub(super) fn digest(&self) -> u32 {
        let mut hash = Sha256::new();
        for event in &self.0 {
            hash.update(event.number.to_le_bytes());
            hash.update(event.revision.to_le_bytes());
            hash.update(&event.node);
        }
        let hash = hash.finalize();
        u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]])
    }

    pub(super) fn of_node<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a NodeEvent> {
        self.0.iter().filter(move |event| event.node == node)
    }

    /// The node's unplanned absences of the last day whose cause lay with it. Events before `first_number` do
    /// not count: a machine that replaces another one takes its name, but not its absences.
    pub(super) fn absences_of_day(&self, node: &str, first_number: u64, now_s: i64) -> Vec<NodeEvent> {
        self.of_node(node)
            .filter(|event| event.number >= first_number && event.at_s.abs_diff(now_s) < DAY_S)
            .filter(|event| event.kind.counts_against_node())
            .cloned()
            .collect()
    }
}

/// One short line without control characters.
pub(super) fn bounded_line(text: &str) -> String {
    bramble_base::human::printable(text)
        .chars()
        .take(TEXT_CHARS_MAX)
        .collect()
}
