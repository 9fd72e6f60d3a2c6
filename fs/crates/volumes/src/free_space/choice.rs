//! Chooses the snapshots to remove when a device needs free space. A pure function, so nodes with the same
//! counts choose alike.
//!
//! Only *expiring* snapshots are candidates: those of a schedule, of a backup, and the undo snapshots of
//! removals and restores. Old file data often shows in several consecutive snapshots of a volume, a *span*.
//! It becomes free only when all of them are gone. So the device counts its bytes by span, and a span's
//! snapshots go together or not at all.
//!
//! The volume whose snapshots hold most gives way first, with its oldest bytes. These rules limit the choice:
//!
//! - Nothing is removed unless the removals can meet the demand.
//! - A snapshot that an application has read in the last day stays, and so does one that is being copied.
//! - An undo snapshot in its first day, and the snapshot of a backup, go only for a write. The backup's goes
//!   last.
//!
//! A snapshot is identified by its number, which has the type `ProjectId`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raftstore::meta::{ProjectId, Snapshot, SnapshotSpan};

use crate::schedule::SnapshotOrigin;

/// A snapshot that holds less goes after the larger ones of its volume, because it would hardly help.
const NOTABLE_BYTES_MIN: u64 = 1 << 20;

/// Who lacks the space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    /// An application's write, which would otherwise get ENOSPC.
    Write,
    /// The cleaner, which moves live data away from garbage, lacks working space. Writes would soon have to
    /// wait.
    Cleaner,
}

/// How much space one device asks for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    pub(super) need: Need,
    /// Snapshots go until this much becomes free, or no more can.
    pub(super) wanted_bytes: u64,
    /// No snapshot goes unless this much can become free.
    pub(super) needed_bytes: u64,
    /// Snapshots can hold this much without costing any space. So freeing these last bytes gains nothing.
    pub(super) history_bytes: u64,
}

/// A snapshot that expires.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub(super) snapshot: Snapshot,
    /// The project whose past the snapshot shows. Only snapshots with the same history can form a span.
    pub(super) history: ProjectId,
    pub(super) origin: SnapshotOrigin,
    /// It is in its first day.
    pub(super) is_young: bool,
    /// An application has read it in the last day, or a restore copies it.
    pub(super) is_read: bool,
}

impl Candidate {
    /// Whether the snapshot may be removed for this need.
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
    /// The demand cannot be met. `read` is the snapshot that stays for its readers, if that is the reason.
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
    /// None of these removals takes the snapshot of a running backup, which would fail without it. Such
    /// queues are emptied first.
    spares_backup: bool,
    /// What all remaining removals free together.
    bytes: u64,
    removals: VecDeque<JointRemoval>,
}

impl VolumeQueue {
    /// The keys of `removals` are the log indexes of their newest snapshots, so the oldest removal comes
    /// first. Small removals move to the end.
    fn new(spares_backup: bool, removals: BTreeMap<u64, JointRemoval>) -> Self {
        let bytes: u64 = removals.values().map(|removal| removal.bytes).sum();
        // If all removals are small, their average decides which ones are notable.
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

/// The snapshots of a span that still exist, the oldest first. `by_history` has the history and the number of
/// each candidate.
fn members(
    span: SnapshotSpan,
    candidates: &BTreeMap<ProjectId, Candidate>,
    by_history: &BTreeSet<(ProjectId, ProjectId)>,
) -> Vec<ProjectId> {
    // Either end of the span tells its history. If both are gone, the span counts as removed, although a
    // snapshot between them may exist. That only delays a removal: the snapshot GC passes the rows of the
    // last one on to that snapshot, and the device then counts the chunk again, with a new span.
    let Some(end) = candidates.get(&span.last).or(candidates.get(&span.first)) else {
        return Vec::new();
    };
    by_history
        .range((end.history, span.first)..=(end.history, span.last))
        .map(|(_, number)| *number)
        .collect()
}

/// `spans` has the bytes that no live file uses and that only the `candidates`, or snapshots that are already
/// removed, still hold.
pub(super) fn choose(
    spans: &BTreeMap<SnapshotSpan, u64>,
    candidates: &BTreeMap<ProjectId, Candidate>,
    demand: Demand,
) -> Choice {
    let by_history = candidates
        .iter()
        .map(|(number, candidate)| (candidate.history, *number))
        .collect();

    // Sort the bytes of each span into three kinds. `freed_bytes` belong to removed snapshots, and the leader
    // is about to free them. `read_bytes` stay for the readers of a snapshot. `by_volume` has those that a
    // removal can free.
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

    // Refuse if even all possible removals would not help. Blame a snapshot that is being read only if the
    // demand could be met without it.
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

    // Take the next removal from the volume that holds most, until enough is free.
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
