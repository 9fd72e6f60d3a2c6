//! Tracks the states of the tree that readers use, by sequence number.

use std::collections::BTreeMap;
use std::sync::Arc;

use lsm_tree::{SeqNo, SequenceNumberCounter};
use parking_lot::{Mutex, MutexGuard};

use super::table_writes::TableWrites;

/// The newest state, which is the one after the last complete batch, and older ones with readers.
pub(super) struct ReadPoints {
    /// The tree takes sequence numbers for its own operations from the same counter.
    seqnos: SequenceNumberCounter,
    states: Mutex<ReadStates>,
    pub(super) table_writes: TableWrites,
}

struct ReadStates {
    /// The newest state contains all changes with lower sequence numbers.
    newest: SeqNo,
    /// Number of readers of each state.
    readers: BTreeMap<SeqNo, usize>,
    /// Each read point and each running scan of the newest state has a clone.
    scans: RunningScan,
}

/// Keeps batches from changing the state that a scan reads. A scan has its own references to memtables and tables. A
/// [`ReadPoint`] would also keep all later memtables in memory, and a scan of the whole state takes minutes.
#[derive(Clone, Default)]
pub(super) struct RunningScan(Arc<()>);

impl ReadPoints {
    /// `next` must be higher than all sequence numbers in the tree.
    pub(super) fn new(seqnos: SequenceNumberCounter, next: SeqNo) -> Self {
        seqnos.fetch_max(next);
        let points = Self {
            seqnos,
            states: Mutex::new(ReadStates {
                newest: next,
                readers: BTreeMap::new(),
                scans: RunningScan::default(),
            }),
            table_writes: TableWrites::default(),
        };
        points.skip_seqno();
        points
    }

    fn lock(&self) -> MutexGuard<'_, ReadStates> {
        // A batch that waits for the tree keeps it locked.
        self.table_writes.pass(|| self.states.lock())
    }

    /// Makes the next batch use a new sequence number. Must be called when the memtable is sealed. Otherwise
    /// the sealed and the new one could contain the same key with the same sequence number.
    pub(super) fn skip_seqno(&self) {
        let _ = self.seqnos.next();
    }

    /// Starts a batch. Readers see its changes once the returned value is dropped. Only one batch may be
    /// written at a time.
    ///
    /// A write to a key replaces the previous one in the memtable unless a reader has seen it. For that, the
    /// batch reuses the last one's sequence number if the newest state has no reader, and blocks new readers
    /// until it is complete. Otherwise the memtable would keep all changes, and every scan would have to pass
    /// them. A database that takes and releases a lock a thousand times a second would make each later check
    /// of that file's locks slower.
    pub(super) fn begin_batch(&self) -> BatchInProgress<'_> {
        let states = self.lock();
        let newest_is_read = Arc::strong_count(&states.scans.0) > 1;
        if !newest_is_read && self.seqnos.get() == states.newest {
            BatchInProgress {
                seqno: states.newest.saturating_sub(1),
                points: self,
                blocked_readers: Some(states),
            }
        } else {
            drop(states);
            BatchInProgress {
                seqno: self.seqnos.next(),
                points: self,
                blocked_readers: None,
            }
        }
    }

    /// Returns the newest state. The tree keeps it until the returned value is dropped.
    pub(super) fn newest(self: &Arc<Self>) -> ReadPoint {
        let mut states = self.lock();
        let seqno = states.newest;
        *states.readers.entry(seqno).or_default() += 1;
        ReadPoint {
            seqno,
            points: Arc::clone(self),
            scan: states.scans.clone(),
        }
    }

    /// The oldest state that has a reader or can get one.
    pub(super) fn oldest(&self) -> SeqNo {
        let states = self.lock();
        states
            .readers
            .first_key_value()
            .map_or(states.newest, |(seqno, _)| *seqno)
    }
}

/// A batch that is being written.
pub(super) struct BatchInProgress<'a> {
    /// The sequence number of all its changes.
    pub(super) seqno: SeqNo,
    points: &'a ReadPoints,
    /// Blocks new readers if the batch reuses a sequence number.
    blocked_readers: Option<MutexGuard<'a, ReadStates>>,
}

impl Drop for BatchInProgress<'_> {
    fn drop(&mut self) {
        if self.blocked_readers.is_none() {
            let mut states = self.points.lock();
            (states.newest, states.scans) = (self.seqno + 1, RunningScan::default());
        }
    }
}

/// A state of the tree, which the tree keeps until this is dropped.
pub(super) struct ReadPoint {
    pub(super) seqno: SeqNo,
    pub(super) points: Arc<ReadPoints>,
    pub(super) scan: RunningScan,
}

impl Drop for ReadPoint {
    fn drop(&mut self) {
        let mut states = self.points.lock();
        if let Some(readers) = states.readers.get_mut(&self.seqno) {
            *readers -= 1;
            if *readers == 0 {
                states.readers.remove(&self.seqno);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(points: &ReadPoints) -> SeqNo {
        points.begin_batch().seqno
    }

    #[test]
    fn what_somebody_reads_is_kept() {
        let points = Arc::new(ReadPoints::new(SequenceNumberCounter::default(), 5));
        assert_eq!(points.newest().seqno, 5);
        let first = points.newest();
        assert_eq!(write(&points), 6);
        let (second, third) = (points.newest(), points.newest());
        assert_eq!((first.seqno, second.seqno, third.seqno), (5, 7, 7));
        assert_eq!(points.oldest(), 5);
        drop((first, second));
        assert_eq!(write(&points), 7);
        assert_eq!(points.oldest(), 7, "one still reads it");
        drop(third);
        assert_eq!(points.oldest(), 8);
    }

    #[test]
    fn a_number_is_used_again_only_if_nobody_has_seen_it_and_its_buffer_is_the_same() {
        let seqnos = SequenceNumberCounter::default();
        let points = Arc::new(ReadPoints::new(seqnos.clone(), 5));
        let first = write(&points);
        assert!(first >= 5, "older changes are in files");
        assert_eq!(write(&points), first);
        let reader = points.newest();
        let second = write(&points);
        assert!(second >= reader.seqno);
        drop(reader);
        assert_eq!(write(&points), second);
        points.skip_seqno();
        let third = write(&points);
        assert!(third > second);
        // A flush.
        let _ = seqnos.next();
        assert!(write(&points) > third);
    }
}
