//! Chooses the snapshots that give way. A pure function.
//!
//! The volume whose snapshots hold most gives way first, with its oldest bytes. Bytes become free only when all snapshots
//! that show them are gone, so these go together, or not at all.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raftstore::meta::{ProjectId, Snapshot, SnapshotSpan};

use crate::schedule::SnapshotOrigin;

/// A snapshot that holds less goes after the larger ones of its volume, because it would hardly help.
const NOTABLE_BYTES_MIN: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    Write,
    /// The cleaner lacks working space, so writes would soon have to wait.
    Cleaner,
}

/// Bytes of one device.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    pub(super) need: Need,
    pub(super) wanted_bytes: u64,
    /// No snapshot goes unless this much can become free.
    pub(super) needed_bytes: u64,
    /// Snapshots may keep this much, because it costs no space.
    pub(super) history_bytes: u64,
}

/// A snapshot that expires.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub(super) snapshot: Snapshot,
    /// Equal for the snapshots that can show the same saved rows.
    pub(super) history: ProjectId,
    pub(super) origin: SnapshotOrigin,
    /// It is in its first day.
    pub(super) is_young: bool,
    /// An application has read it in the last day, or a restore copies it.
    pub(super) is_read: bool,
}

impl Candidate {
    fn may_go(&self, need: Need) -> bool {
        let waits_for_write = match self.origin {
            SnapshotOrigin::Schedule => false,
            SnapshotOrigin::Undo => self.is_young,
            SnapshotOrigin::Backup => true,
        };
        !self.is_read && (need == Need::Write || !waits_for_write)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Choice {
    /// The numbers of the snapshots, the oldest first. Empty if earlier removals will free enough.
    Remove(Vec<ProjectId>),
    /// `read` is the snapshot that stays for its readers, if that is the reason.
    Refuse { read: Option<ProjectId> },
}

/// Snapshots that go together, and what that frees.
#[derive(Default)]
struct JointRemoval {
    snapshots: BTreeSet<ProjectId>,
    bytes: u64,
}

/// The removals of one volume, in their order.
struct VolumeQueue {
    /// A running backup fails without its snapshot, so these removals come last.
    spares_backup: bool,
    bytes: u64,
    removals: VecDeque<JointRemoval>,
}

impl VolumeQueue {
    /// The keys of `removals` are the log indexes of their newest snapshots.
    fn new(spares_backup: bool, removals: BTreeMap<u64, JointRemoval>) -> Self {
        let bytes: u64 = removals.values().map(|removal| removal.bytes).sum();
        let notable_bytes = NOTABLE_BYTES_MIN.min(bytes / removals.len().max(1) as u64);
        let (mut removals, small): (VecDeque<_>, VecDeque<_>) = removals
            .into_values()
            .partition(|removal| removal.bytes >= notable_bytes);
        removals.extend(small);
        Self {
            spares_backup,
            bytes,
            removals,
        }
    }
}

/// The snapshots of a span that still exist, the oldest first.
fn members(
    span: SnapshotSpan,
    candidates: &BTreeMap<ProjectId, Candidate>,
    by_history: &BTreeSet<(ProjectId, ProjectId)>,
) -> Vec<ProjectId> {
    let Some(end) = candidates.get(&span.last).or(candidates.get(&span.first)) else {
        return Vec::new();
    };
    by_history
        .range((end.history, span.first)..=(end.history, span.last))
        .map(|(_, number)| *number)
        .collect()
}

/// `spans` has the bytes that only the `candidates` and removed snapshots hold.
pub(super) fn choose(
    spans: &BTreeMap<SnapshotSpan, u64>,
    candidates: &BTreeMap<ProjectId, Candidate>,
    demand: Demand,
) -> Choice {
    let by_history = candidates
        .iter()
        .map(|(number, candidate)| (candidate.history, *number))
        .collect();

    // The bytes of removed snapshots, which the leader is about to free.
    let mut freed_bytes = 0;
    let mut read_bytes = BTreeMap::<ProjectId, u64>::new();
    let mut by_volume = BTreeMap::<_, BTreeMap<u64, JointRemoval>>::new();
    for (span, bytes) in spans.iter().filter(|(_, bytes)| **bytes > 0) {
        let numbers = members(*span, candidates, &by_history);
        let showing: Vec<_> = numbers
            .iter()
            .filter_map(|number| candidates.get(number))
            .collect();
        let Some(newest) = showing.last() else {
            freed_bytes += bytes;
            continue;
        };
        if let Some(read) = showing.iter().find(|candidate| candidate.is_read) {
            *read_bytes.entry(read.snapshot.project).or_default() += bytes;
        }
        if showing.iter().all(|candidate| candidate.may_go(demand.need)) {
            let spares_backup = showing
                .iter()
                .all(|candidate| candidate.origin != SnapshotOrigin::Backup);
            let removals = by_volume
                .entry((&newest.snapshot.volume, spares_backup))
                .or_default();
            let removal = removals.entry(newest.snapshot.log_index).or_default();
            removal.snapshots.extend(numbers);
            removal.bytes += bytes;
        }
    }
    let mut queues: Vec<_> = by_volume
        .into_iter()
        .map(|((_, spares_backup), removals)| VolumeQueue::new(spares_backup, removals))
        .collect();

    let removable_bytes: u64 = queues.iter().map(|queue| queue.bytes).sum();
    let gain_bytes = (freed_bytes + removable_bytes).saturating_sub(demand.history_bytes);
    if gain_bytes < demand.needed_bytes && freed_bytes < demand.needed_bytes {
        let all_bytes = freed_bytes + removable_bytes + read_bytes.values().sum::<u64>();
        // A snapshot that would give only a little space is not the reason why the cluster is full.
        let notable_bytes = demand.needed_bytes.max(demand.history_bytes);
        let would_fit = all_bytes.saturating_sub(demand.history_bytes) >= notable_bytes;
        let largest = read_bytes.into_iter().max_by_key(|(_, bytes)| *bytes);
        let read = if would_fit {
            largest.map(|(number, _)| number)
        } else {
            None
        };
        return Choice::Refuse { read };
    }

    let mut chosen = BTreeSet::new();
    while freed_bytes < demand.wanted_bytes.min(gain_bytes)
        && let Some(queue) = queues
            .iter_mut()
            .filter(|queue| queue.bytes > 0)
            .max_by_key(|queue| (queue.spares_backup, queue.bytes))
        && let Some(removal) = queue.removals.pop_front()
    {
        queue.bytes -= removal.bytes;
        freed_bytes += removal.bytes;
        chosen.extend(removal.snapshots);
    }
    Choice::Remove(chosen.into_iter().collect())
}

#[cfg(test)]
mod tests;
