//! Lets nodes find out whether their metadata has diverged. All nodes apply the same log, so their states
//! must be equal after the same entry. The leader proposes an entry that marks such a point, a *checkpoint*
//! ([`Op::Checkpoint`](crate::meta::Op::Checkpoint)), and each node computes a checksum of its state there.
//! The crate `cluster` compares the checksums.
//!
//! Reading the whole state is slow, and must not hold up later entries. So the state machine only takes a
//! consistent view right after the checkpoint, and hands it to a background task through [`Checkpoints`]. If
//! that task is not waiting, the node skips the checkpoint. So views, which keep old files of the key-value
//! engine alive, cannot pile up. A skip causes no false alarm, because nodes compare only checksums of the
//! same log index.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::EntryPayload;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::meta::Op;
use crate::raft::Entry;
use crate::snapshot::{LiveSnapshot, SnapshotError};

/// Checksum of a node's metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateSum {
    /// Index of the last log entry in the state.
    pub log_index: u64,
    /// The checksum. Nodes with the same state have the same one.
    pub sum: u64,
}

/// The state right after a log entry. It keeps the engine's files until it is dropped.
pub struct Checkpoint {
    log_index: u64,
    state: LiveSnapshot,
}

impl Checkpoint {
    /// Computes the checksum. Reads the whole state, with a pause after each 256 KiB. Needs a tokio runtime.
    ///
    /// # Errors
    /// If the engine fails. So this also finds damage in metadata that nobody uses.
    pub async fn sum(self, pause: Duration) -> Result<StateSum, SnapshotError> {
        Ok(StateSum {
            log_index: self.log_index,
            sum: self.state.checksum(pause).await?,
        })
    }
}

/// Passes checkpoints from the state machine to the task that computes their checksums. Clones share them.
#[derive(Clone, Default)]
pub struct Checkpoints(Arc<CheckpointSlot>);

#[derive(Default)]
struct CheckpointSlot {
    /// Whether a task waits for the next checkpoint. If not, the state machine does not keep it.
    is_wanted: AtomicBool,
    /// The checkpoint that the waiting task has not fetched yet.
    taken: Mutex<Option<Checkpoint>>,
    changed: Notify,
}

impl Checkpoints {
    /// Waits for the next checkpoint. Only one caller may wait at a time.
    pub async fn next(&self) -> Checkpoint {
        self.0.is_wanted.store(true, Ordering::Release);
        loop {
            // Register for the signal before the check, so that an offer between the two is not missed.
            let changed = self.0.changed.notified();
            let taken = self.0.taken.lock().take();
            if let Some(checkpoint) = taken {
                return checkpoint;
            }
            changed.await;
        }
    }

    /// The state machine calls this right after it has applied the checkpoint at `log_index`. If a task
    /// waits, it gets the view that `state` returns. Otherwise `state` is not called. The state machine
    /// applies no later entry until this returns, so the view has exactly the entries up to `log_index`.
    pub(super) fn offer<E>(
        &self,
        log_index: u64,
        state: impl FnOnce() -> Result<LiveSnapshot, E>,
    ) -> Result<(), E> {
        if !self.0.is_wanted.swap(false, Ordering::AcqRel) {
            return Ok(());
        }

        let state = state()?;
        let checkpoint = Checkpoint { log_index, state };
        *self.0.taken.lock() = Some(checkpoint);
        self.0.changed.notify_waiters();
        Ok(())
    }
}

/// Whether the state right after this entry is a checkpoint.
pub(super) fn is_checkpoint(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(proposal) if proposal.op == Op::Checkpoint)
}
