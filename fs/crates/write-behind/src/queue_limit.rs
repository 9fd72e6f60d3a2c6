//! Limits the queue of uncommitted changes by the time that its commit takes.
//!
//! A node acknowledges changes of names and attributes from memory, and commits them later from one queue, in
//! *batches*. An fsync waits for the whole queue, and so can another node that needs one of the changed
//! inodes. So a long queue of one application delays all others. No fixed length suits all clusters. The task
//! that commits therefore reports how long each batch took. After a large batch, the limit becomes the number
//! of changes that would commit in [`QUEUE_TIME`] at that rate. It falls at once, rises by at most an eighth
//! for each batch, and stays between [`QUEUED_MIN`] and the option `queued_max`, which wins if it is lower.
//! While the queue is at its limit, changes wait, except for small writes to files that applications sync.
//!
//! If the limit falls below the length of the queue, nothing is dropped. The task begins to commit at half of
//! the limit, so a waiting change always has a commit to wait for.

use std::time::Duration;

/// The cluster should commit a full queue within this time.
const QUEUE_TIME: Duration = Duration::from_millis(100);
/// On a slow device, the sync takes nearly all the time of a batch, whatever its size. So a shorter queue
/// would only cost more syncs.
const QUEUED_MIN: usize = 1024;
/// The duration of a smaller batch says little about the time for each change.
const MEASURED_CHANGES_MIN: usize = QUEUED_MIN / 4;

pub(super) struct QueueLimit {
    /// The present limit.
    changes: usize,
    changes_max: usize,
}

impl QueueLimit {
    /// Begins with a guess, which holds until the first large batch is measured.
    pub(super) fn new(changes_max: usize) -> Self {
        let changes = changes_max.min(4 * QUEUED_MIN);
        Self { changes, changes_max }
    }

    /// How many changes may be queued now.
    pub(super) fn changes(&self) -> usize {
        self.changes
    }

    /// A batch with this number of changes has taken `time`.
    pub(super) fn note_batch(&mut self, changes: usize, time: Duration) {
        if changes >= MEASURED_CHANGES_MIN {
            let fitting = changes as u128 * QUEUE_TIME.as_micros() / time.as_micros().max(1);
            // The limit rises slowly, because the next batch may be a slow one again.
            let fitting = usize::try_from(fitting)
                .unwrap_or(usize::MAX)
                .min(self.changes + self.changes / 8);
            self.changes = fitting.max(QUEUED_MIN).min(self.changes_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_falls_at_once_and_rises_slowly() {
        let mut limit = QueueLimit::new(8192);
        limit.note_batch(1000, QUEUE_TIME / 2);
        assert_eq!(limit.changes(), 2000);
        limit.note_batch(1, 10 * QUEUE_TIME);
        assert_eq!(limit.changes(), 2000);
        limit.note_batch(1000, 10 * QUEUE_TIME);
        assert_eq!(limit.changes(), QUEUED_MIN);
        limit.note_batch(1000, Duration::ZERO);
        assert_eq!(limit.changes(), 1152);
        (0..30).for_each(|_| limit.note_batch(1000, Duration::ZERO));
        assert_eq!(limit.changes(), 8192);
    }
}
