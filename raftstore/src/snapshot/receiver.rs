//! The receiving side of a Raft snapshot: builds a copy of another node's metadata from a stream of frames.
//!
//! The rows go into a new *generation*: a key-value engine in a directory of its own, beside the node's
//! current one. So a failed transfer or a crash never affects the current state. Dropping the generation
//! removes its files. After a crash, the next start removes them. The new generation counts only once the
//! store installs it, by one atomic rename of the file that names the current one.
//!
//! The receiver returns a [`ReceivedSnapshot`], which the metadata store can then install, only if all of
//! this holds, given that the caller stops at the first error:
//!
//! - Each frame had the right checksum and number. The header came first, and the end frame last.
//! - The keys rose strictly, and the numbers of rows and bytes in the end frame (the *totals*) match what has
//!   arrived.
//! - The new engine is flushed, together with the log id and the membership that its state belongs to.

use std::sync::Arc;

use bytes::Bytes;

use super::SnapshotError;
use super::frame::{SnapshotFrame, Totals};
use crate::kv::{Batch, Generation, KvError, STORE_PREFIX, StoreDir};
use crate::meta::AppliedState;
use crate::raft::SnapshotMeta;

/// Receives frames in order, and writes them to a new engine next to the store's current one. Dropping the
/// receiver removes the new engine.
pub struct SnapshotReceiver {
    generation: Arc<Generation>,
    meta: Option<SnapshotMeta>,
    /// Number of the next frame.
    number: u32,
    totals: Totals,
    last_key: Bytes,
    /// The end frame has arrived, with the right totals.
    ended: bool,
}

/// A complete and verified snapshot on the device, ready to be installed. It is removed if it is dropped
/// instead.
pub struct ReceivedSnapshot {
    generation: Arc<Generation>,
    meta: SnapshotMeta,
}

impl SnapshotReceiver {
    pub(crate) fn new(dir: &Arc<StoreDir>) -> Result<Self, KvError> {
        Ok(Self {
            generation: dir.create_inactive()?,
            meta: None,
            number: 0,
            totals: Totals::default(),
            last_key: Bytes::new(),
            ended: false,
        })
    }

    /// The snapshot's metadata, once the first frame has arrived.
    #[must_use]
    pub fn meta(&self) -> Option<&SnapshotMeta> {
        self.meta.as_ref()
    }

    /// Receives the next frame. After an error, the caller must drop the receiver, as [`super::receive`]
    /// does: the receiver does not remember the error. Blocks on the device.
    pub fn feed(&mut self, frame: &Bytes) -> Result<(), SnapshotError> {
        let frame = SnapshotFrame::decode(frame, self.number)?;
        if self.ended {
            return Err(SnapshotError::Malformed("a frame after the last one"));
        }

        match (frame, &self.meta) {
            (SnapshotFrame::Header(meta), None) => self.meta = Some(*meta),
            (SnapshotFrame::Header(_), Some(_)) => return Err(SnapshotError::Malformed("a second header")),
            (_, None) => return Err(SnapshotError::Malformed("no header")),
            (SnapshotFrame::Pairs(pairs), Some(_)) => {
                for pair in &pairs {
                    // One error covers three cases. A key must be above the last one. It must not be empty,
                    // which the same test ensures, because `last_key` starts empty. And it must not begin
                    // with `STORE_PREFIX`: such keys belong to a node's own store, and are never sent.
                    if pair.0 <= self.last_key || pair.0[0] == STORE_PREFIX {
                        return Err(SnapshotError::Malformed("keys out of order"));
                    }
                    self.last_key = pair.0.clone();
                    self.totals.add(pair);
                }
                let changes = pairs.into_iter().map(|(key, value)| (key, Some(value))).collect();
                self.generation.engine()?.write(Batch { changes })?;
            }
            (SnapshotFrame::End(totals), Some(_)) => {
                if totals != self.totals {
                    return Err(SnapshotError::Malformed(
                        "totals that do not match the received pairs",
                    ));
                }
                self.ended = true;
            }
        }

        self.number += 1;
        Ok(())
    }

    /// Ends the stream. Checks that the snapshot is complete, and makes it durable.
    pub fn finish(self) -> Result<ReceivedSnapshot, SnapshotError> {
        let meta = match self.meta {
            Some(meta) if self.ended => meta,
            _ => return Err(SnapshotError::Truncated(self.number)),
        };

        // From these two rows, the store knows after a restart which log entries its state includes.
        let applied = AppliedState::from_meta(&meta);
        let records = [applied.last_record()?, applied.membership_record()?];
        let changes = records
            .into_iter()
            .map(|(key, value)| (key, Some(value)))
            .collect();

        let engine = self.generation.engine()?;
        engine.write(Batch { changes })?;
        engine.flush()?;
        Ok(ReceivedSnapshot {
            generation: self.generation,
            meta,
        })
    }
}

impl ReceivedSnapshot {
    /// The state's last log id and membership.
    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Returns the snapshot's position in the log and its engine, to install them in the store in `dir`.
    /// Fails unless that store has received the snapshot.
    pub(crate) fn parts(&self, dir: &Arc<StoreDir>) -> Result<(AppliedState, Arc<Generation>), KvError> {
        if !Arc::ptr_eq(self.generation.dir(), dir) {
            return Err(KvError::Io("the snapshot was received for another store".into()));
        }
        Ok((AppliedState::from_meta(&self.meta), Arc::clone(&self.generation)))
    }
}
