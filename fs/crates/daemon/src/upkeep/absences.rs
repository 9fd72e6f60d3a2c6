//! Decides whether a node that is away will get a Raft snapshot instead of the log entries that it has
//! missed.
//!
//! The log's size says little about the time of its replay: one small entry can change a thousand files. A
//! node that returns can then need longer for the log than for a copy of all metadata. But Raft sends a
//! snapshot only if the leader has purged an entry that the node needs.
//!
//! So the leader counts the changes that it applies ([`ChangeCounter`]), and notes the count at which each
//! node went away ([`Absences`]). From the difference it estimates the time of the replay, and compares that
//! with the time of a snapshot. If the snapshot is faster, `housekeeping.rs` purges the log through an entry
//! that the node lacks.
//!
//! This only chooses between two correct ways to catch up, so rough estimates are enough.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use bramble_base::device::DeviceSpeed;
use raftstore::meta::{Event, NodeId, Observer};

/// Changes that a node replays in a second if its metadata is larger than its caches.
const REPLAY_CHANGES_PER_S: u64 = 10_000;
/// A shorter replay is never worth a snapshot, which writes all metadata to the device again.
pub const REPLAY_CHANGES_MIN: u64 = 3 * REPLAY_CHANGES_PER_S;
/// Bytes of the engine's files that a node receives in a second if its device is fast enough.
const SNAPSHOT_BYTES_PER_S: u64 = 20 << 20;
/// After a snapshot, a node fetches the payload of each missed entry separately. That costs as much as this many
/// changes. So the many small entries of a database are always replayed.
const ENTRY_COST_CHANGES: u64 = 16;

/// Counts the changes that this node has applied.
#[derive(Default)]
pub struct ChangeCounter(AtomicU64);

impl ChangeCounter {
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Observer for ChangeCounter {
    fn applied(&self, _index: u64, events: &[Event]) {
        // Events that only concern the accounting of chunks do not count.
        let changes = events
            .iter()
            .filter(|event| !matches!(event, Event::ChunkShrunk { .. } | Event::ChunkShared { .. }));
        self.0.fetch_add(changes.count() as u64, Ordering::Relaxed);
    }
}

/// The end of the leader's log at some moment.
#[derive(Debug, Clone, Copy)]
pub struct LogProgress {
    pub last_index: u64,
    /// Value of the [`ChangeCounter`].
    pub changes: u64,
}

/// What a node has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissedLog {
    pub node: NodeId,
    /// An entry that the node lacks.
    pub index: u64,
    /// The work that a snapshot saves: the missed changes, less the cost of fetching each entry's payload.
    spared_changes: u64,
}

impl MissedLog {
    /// Whether receiving `state_bytes` of metadata takes less time than the replay. `device` is that of the
    /// leader, and stands in for the absent node's: most clusters have the same kind in all nodes.
    #[must_use]
    pub fn is_snapshot_faster(&self, state_bytes: u64, device: Option<&DeviceSpeed>) -> bool {
        // Only half of the device's rate counts, because the engine writes a received row again when it
        // merges its files.
        let bytes_per_s = device.map_or(SNAPSHOT_BYTES_PER_S, |device| {
            device.share(2, 1..=SNAPSHOT_BYTES_PER_S)
        });
        self.spared_changes / REPLAY_CHANGES_PER_S > state_bytes / bytes_per_s
    }
}

/// Since when each node is away, as the leader sees it.
#[derive(Default)]
pub struct Absences(BTreeMap<NodeId, LogProgress>);

impl Absences {
    /// Notes which nodes are `away` at the log's end `now`. Returns the node that a snapshot would spare the
    /// most work, if that is much. A node is left out if the log is already purged through an entry that it
    /// lacks, because it gets a snapshot anyway.
    pub fn update(
        &mut self,
        away: &BTreeSet<NodeId>,
        now: LogProgress,
        purged_index: u64,
    ) -> Option<MissedLog> {
        self.0.retain(|node, _| away.contains(node));

        let missed = away.iter().map(|node| {
            let since = self.0.entry(*node).or_insert(now);
            let entries = now.last_index.saturating_sub(since.last_index);
            MissedLog {
                node: *node,
                index: since.last_index + 1,
                spared_changes: (now.changes - since.changes).saturating_sub(entries * ENTRY_COST_CHANGES),
            }
        });

        missed
            .filter(|missed| missed.index > purged_index && missed.spared_changes >= REPLAY_CHANGES_MIN)
            .max_by_key(|missed| missed.spared_changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 3 is away from entry 100 on. With `returns`, it answers once in between.
    fn missed(entries: u64, changes: u64, purged_index: u64, returns: bool) -> Option<MissedLog> {
        let (mut absences, away) = (Absences::default(), BTreeSet::from([3]));
        let at = |last_index, changes| LogProgress { last_index, changes };
        assert_eq!(absences.update(&away, at(100, 1_000_000), 0), None);
        if returns {
            absences.update(&BTreeSet::new(), at(100, 1_000_000), 0);
        }
        absences.update(&away, at(100 + entries, 1_000_000 + changes), purged_index)
    }

    #[test]
    fn only_many_changes_in_few_entries_are_worth_a_snapshot() {
        assert_eq!(missed(500, 200_000, 100, false).unwrap().index, 101);
        assert_eq!(missed(50, 20_000, 0, false), None, "a short restart");
        assert_eq!(missed(100_000, 400_000, 0, false), None, "a database");
        assert_eq!(missed(500, 200_000, 101, false), None, "purged already");
        assert_eq!(missed(500, 200_000, 0, true), None, "the node is only slow");
    }

    #[test]
    fn a_large_state_or_a_slow_device_needs_more_changes() {
        let missed = missed(500, 200_000, 0, false).unwrap();
        let card = DeviceSpeed {
            sync_latency: std::time::Duration::from_millis(4),
            write_bytes_per_s: 10 << 20,
        };
        assert!(missed.is_snapshot_faster(160 << 20, None));
        assert!(!missed.is_snapshot_faster(1 << 30, None));
        assert!(missed.is_snapshot_faster(16 << 20, Some(&card)));
        assert!(!missed.is_snapshot_faster(160 << 20, Some(&card)));
    }
}
