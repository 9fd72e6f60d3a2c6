//! Tells the background work which chunks the applied log entries have changed.
//!
//! Checking all chunks takes long, so the background loops follow events instead. The metadata store calls
//! [`ChunkWatcher`] after each log entry, and the watcher sorts the entry's events into three queues:
//!
//! - Chunks that got their first reference go to *repair*, which fetches them if this node lacks its copy.
//! - Chunks that lost their last reference go to *reclaiming*, which drops them. This file calls them *dead*,
//!   although their writer may still add a reference.
//! - Chunks of which files now use more or fewer bytes go to the *count* of garbage (`maintenance/usage.rs`).
//!
//! Applying the log must not wait for these loops, and the queues have a limit. So a full queue is emptied,
//! and replaced by a request for a *walk*: a pass over all chunks, which covers the forgotten ones. Events
//! that can concern any chunk, such as a new *placement* (which nodes store which chunks), request a walk
//! too. The loops check each chunk against the metadata before they act, so a needless entry does no harm.
//!
//! No change falls between an event and a walk. The metadata store calls the watcher only once readers see
//! the entry's changes, so a walk that begins after the request finds them. The queues are only in memory,
//! and each loop makes a walk after a start, which covers what a crash has lost.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, MutexGuard};
use raftstore::meta::{ChunkId, Event, Observer};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::store::ChunkStore;

/// Chunks that each queue can hold. If there are more, the background work checks all chunks instead.
const QUEUE_CHUNKS_MAX: usize = 8192;

/// Collects the chunks that repair and reclaiming must check after each applied log entry.
#[derive(Debug, Default)]
pub struct ChunkWatcher {
    pending: Mutex<PendingChecks>,
    /// Set when the background work starts. The watcher calls the store directly for two things: to show it
    /// that applications sync, and to count dead chunks as garbage at once.
    store: OnceLock<Weak<ChunkStore>>,
    /// Wakes [`ChunkWatcher::added`].
    repair: Notify,
    /// Wakes [`ChunkWatcher::dead`].
    reclaim: Notify,
    /// Notify this to begin the next count of used bytes at once.
    pub(super) count_wanted: Notify,
}

/// Changes that repair and reclaiming have not taken yet.
#[derive(Debug, Default)]
struct PendingChecks {
    /// Chunks that got their first reference.
    added: VecDeque<ChunkId>,
    /// Chunks that lost their last reference.
    dead: VecDeque<ChunkId>,
    /// Chunks of which the files may now use another number of bytes.
    uncounted: BTreeSet<ChunkId>,
    /// Those of `uncounted` of which a file uses more than before, as after a clone.
    shared: BTreeSet<ChunkId>,
    /// The used bytes of all chunks need a new count.
    walk_for_usage: bool,
    /// A snapshot of files was taken or removed, or a Raft snapshot has replaced the state.
    has_new_snapshots: bool,
    /// How often a chunk has lost a part of its bytes or got a further user, or the snapshots have changed.
    use_changes: u64,
    /// When a chunk has last lost bytes.
    shrunk_at: Option<Instant>,
    /// Index of the last log entry that changed the contents of a file.
    written_at: u64,
    /// Repair must check all chunks.
    walk_for_missing: bool,
    /// Reclaiming must check all chunks.
    walk_for_garbage: bool,
    /// The nodes or the placement have changed since repair began its last walk. So this node may have to
    /// store chunks that the walk has not searched for.
    is_outdated: bool,
    /// Index of the last log entry that changed the placement.
    placed_at: u64,
    /// Index of the last log entry that added a chunk.
    added_at: u64,
    /// Repair has not finished its check of the added chunks.
    has_unchecked: bool,
}

impl PendingChecks {
    /// Queues a chunk for the next count of its used bytes.
    fn recount(&mut self, id: ChunkId) {
        if self.uncounted.len() >= QUEUE_CHUNKS_MAX {
            self.uncounted.clear();
            self.shared.clear();
            self.walk_for_usage = true;
        }
        self.uncounted.insert(id);
    }

    fn add_dead(&mut self, id: ChunkId) {
        self.uncounted.remove(&id);
        self.shared.remove(&id);
        let overflow = enqueue(&mut self.dead, id);
        self.walk_for_garbage |= overflow;
    }
}

/// What the background work must check.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ChunksToCheck {
    pub(super) chunks: Vec<ChunkId>,
    /// All chunks: the queue was full, or a change affects any of them.
    pub(super) walk: bool,
}

/// The changes since the last count of used bytes.
#[derive(Debug, Default)]
pub(super) struct UsageChanges {
    pub(super) chunks: BTreeSet<ChunkId>,
    /// Those of the chunks of which a file uses more than before.
    pub(super) shared: BTreeSet<ChunkId>,
    /// All chunks need a count.
    pub(super) walk: bool,
    pub(super) has_new_snapshots: bool,
    /// The value of [`ChunkWatcher::use_changes`].
    pub(super) number: u64,
}

impl ChunkWatcher {
    /// Must be registered with the metadata store before that applies anything.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Waits for chunks that got their first reference.
    pub(super) async fn added(&self) -> ChunksToCheck {
        loop {
            let changed = {
                let mut pending = self.pending();
                // Repair calls this again only after it has checked the chunks of its last call. So only
                // those that it takes now are unchecked.
                pending.has_unchecked = !pending.added.is_empty() || pending.walk_for_missing;
                ChunksToCheck {
                    chunks: pending.added.drain(..).collect(),
                    walk: std::mem::take(&mut pending.walk_for_missing),
                }
            };
            if changed != ChunksToCheck::default() {
                return changed;
            }
            // `notify_one` is remembered, so an event since the check above is not missed.
            self.repair.notified().await;
        }
    }

    /// Waits for chunks that lost their last reference.
    pub(super) async fn dead(&self) -> ChunksToCheck {
        loop {
            let changed = {
                let mut pending = self.pending();
                ChunksToCheck {
                    chunks: pending.dead.drain(..).collect(),
                    walk: std::mem::take(&mut pending.walk_for_garbage),
                }
            };
            if changed != ChunksToCheck::default() {
                return changed;
            }
            self.reclaim.notified().await;
        }
    }

    /// Reports a dead chunk for which no event has come: it never had a reference, or its copy arrived late.
    pub(super) fn add_dead(&self, id: ChunkId) {
        self.pending().add_dead(id);
        self.reclaim.notify_one();
    }

    /// Queues a chunk for the next count of its used bytes, although no event has named it.
    pub(super) fn recount(&self, id: ChunkId) {
        self.pending().recount(id);
    }

    /// Takes the chunks whose used bytes may have changed.
    pub(super) fn take_uncounted(&self) -> UsageChanges {
        let mut pending = self.pending();
        UsageChanges {
            chunks: std::mem::take(&mut pending.uncounted),
            shared: std::mem::take(&mut pending.shared),
            walk: std::mem::take(&mut pending.walk_for_usage),
            has_new_snapshots: std::mem::take(&mut pending.has_new_snapshots),
            number: pending.use_changes,
        }
    }

    /// Grows with each change that can move bytes between files and snapshots.
    pub(super) fn use_changes(&self) -> u64 {
        self.pending().use_changes
    }

    pub(super) fn shrunk_at(&self) -> Option<Instant> {
        self.pending().shrunk_at
    }

    pub(super) fn set_store(&self, store: &Arc<ChunkStore>) {
        let _ = self.store.set(Arc::downgrade(store));
    }

    pub(super) fn written_at(&self) -> u64 {
        self.pending().written_at
    }

    /// Call this when a walk for missing chunks begins.
    pub(super) fn walk_begins(&self) {
        self.pending().is_outdated = false;
    }

    /// Whether this node may have to store other chunks than when the last walk began.
    pub(super) fn is_outdated(&self) -> bool {
        self.pending().is_outdated
    }

    /// Index of the last log entry that changed the placement; 0 if none was applied since the start.
    pub(super) fn placed_at(&self) -> u64 {
        self.pending().placed_at
    }

    /// Index of the last log entry that added a chunk; 0 if none was applied since the start.
    pub(super) fn added_at(&self) -> u64 {
        self.pending().added_at
    }

    /// Whether repair has yet to check if this node lacks some new chunks.
    pub(super) fn has_unchecked(&self) -> bool {
        self.pending().has_unchecked
    }

    fn pending(&self) -> MutexGuard<'_, PendingChecks> {
        self.pending.lock()
    }
}

impl Observer for ChunkWatcher {
    fn applied(&self, index: u64, events: &[Event]) {
        if let Some(store) = self.store.get().and_then(Weak::upgrade) {
            store.note_commit(events);
        }

        let mut wakes_repair = false;
        let mut wakes_reclaim = false;
        let mut dead = Vec::new();
        let mut pending = self.pending();
        for event in events {
            match event {
                Event::ChunkAdded { id } => {
                    wakes_repair = true;
                    pending.added_at = index;
                    pending.has_unchecked = true;
                    let overflow = enqueue(&mut pending.added, *id);
                    pending.walk_for_missing |= overflow;
                    pending.recount(*id);
                }
                Event::ChunkDead { id } => {
                    wakes_reclaim = true;
                    dead.push(*id);
                    pending.add_dead(*id);
                }
                Event::ChunkShrunk { id } => {
                    pending.shrunk_at = Some(Instant::now());
                    pending.use_changes += 1;
                    pending.recount(*id);
                }
                Event::ChunkShared { id } => {
                    pending.use_changes += 1;
                    pending.recount(*id);
                    pending.shared.insert(*id);
                }
                Event::Snapshots => {
                    pending.use_changes += 1;
                    pending.has_new_snapshots = true;
                }
                Event::Data { .. } => pending.written_at = index,
                // Any chunk may now belong on other nodes. `Reset` means that a Raft snapshot has replaced
                // the whole state.
                Event::Nodes | Event::Placement | Event::Reset => {
                    wakes_repair = true;
                    wakes_reclaim = true;
                    if !matches!(event, Event::Nodes) {
                        pending.placed_at = index;
                    }
                    pending.walk_for_usage |= matches!(event, Event::Reset);
                    pending.has_new_snapshots |= matches!(event, Event::Reset);
                    pending.is_outdated = true;
                    pending.walk_for_missing = true;
                    pending.walk_for_garbage = true;
                }
                // A node's session with the cluster has ended. So the chunks that it has written without a
                // reference will never get one, and no event names them.
                Event::SessionExpired { .. } => {
                    wakes_reclaim = true;
                    pending.walk_for_garbage = true;
                }
                _ => {}
            }
        }

        // Start the count early, because a full queue would cost a walk over all chunks.
        if pending.uncounted.len() >= QUEUE_CHUNKS_MAX / 4 {
            self.count_wanted.notify_one();
        }
        drop(pending);

        // Count the dead chunks as garbage right here. An application may be waiting for their space, so `df`
        // must show it as soon as the entry is applied.
        if !dead.is_empty()
            && let Some(store) = self.store.get().and_then(Weak::upgrade)
        {
            store.set_unreferenced(&dead, index);
        }

        if wakes_repair {
            self.repair.notify_one();
        }
        if wakes_reclaim {
            self.reclaim.notify_one();
        }
    }
}

/// Returns true if the queue was full. It is then emptied, since checking all chunks covers it.
fn enqueue(queue: &mut VecDeque<ChunkId>, id: ChunkId) -> bool {
    let full = queue.len() >= QUEUE_CHUNKS_MAX;
    if full {
        queue.clear();
    } else {
        queue.push_back(id);
    }
    full
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn too_much_news_becomes_a_walk() {
        let watcher = ChunkWatcher::new();
        let id = |seq| ChunkId { session: 1, seq };
        watcher.applied(
            1,
            &[Event::ChunkAdded { id: id(1) }, Event::ChunkDead { id: id(2) }],
        );
        assert_eq!(
            watcher.added().await,
            ChunksToCheck {
                chunks: vec![id(1)],
                walk: false
            }
        );
        assert_eq!(
            watcher.dead().await,
            ChunksToCheck {
                chunks: vec![id(2)],
                walk: false
            }
        );
        for seq in 0..=QUEUE_CHUNKS_MAX as u64 {
            watcher.applied(seq, &[Event::ChunkAdded { id: id(seq) }]);
        }
        assert_eq!(
            watcher.added().await,
            ChunksToCheck {
                chunks: vec![],
                walk: true
            }
        );
        watcher.applied(9, &[Event::Reset]);
        assert!(watcher.added().await.walk && watcher.dead().await.walk);
        assert!(watcher.is_outdated() && watcher.placed_at() == 9);
        watcher.walk_begins();
        assert!(!watcher.is_outdated());
    }
}
