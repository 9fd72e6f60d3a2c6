//! Gives the bytes of files their position in the queue, and forms batches of the queue.
//!
//! A node acknowledges changes from memory, and commits them later through one queue, in its order. A *batch*
//! is the front of the queue, and usually becomes one log entry. An entry that is not ready would hold up all
//! entries after it. So the bytes of a file enter the queue only when a batch can commit them at once. They
//! then form a *part* of the file, which also carries its size, times and mode. There are two ways:
//! - [`Pending::queue_bytes_of`]: the log entry will carry the bytes, so they enter at once.
//! - [`Pending::store_files`]: a *store operation* first writes them as chunks, to which the log entry will
//!   only refer. They enter at [`Pending::end_store`], and batches continue without them until then.
//!
//! # Invariants
//! - No entry of the queue waits for anything but earlier entries.
//! - The parts of one file enter in the order of their writes, also if their store operations end in another
//!   order. Otherwise older bytes would replace newer ones. `DirtyFile::queue_ready_parts` ensures this: it
//!   stops at the first part that is still being stored.
//! - There is one batch at a time. Its entries stay in the queue until it has committed, so an fsync that
//!   arrives meanwhile still finds them, and waits.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftstore::kv::KvError;
use raftstore::meta::{BatchItem, CHUNK_BYTES_MAX, FileState, Ino, Op};

use super::{Pending, Queued, QueuedItem};
use crate::dirty_file::{DirtyFile, FileFlush, StoredBytes};

/// Limit for the estimated bytes of the changes in one batch, without the bytes of files.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// Limit for the bytes of files that one batch takes from memory. Closed files gather until they fill a
/// chunk. The limit is larger than that, so that the file whose close has filled the chunk fits, too.
const BATCH_FILE_BYTES_MAX: usize = 2 * CHUNK_BYTES_MAX as usize;
/// Estimated bytes of a change, in addition to its names and values.
const ITEM_BYTES: usize = 64;

/// One element of a batch.
pub(crate) enum Entry {
    /// A change of the queue, with its number.
    Change(u64, BatchItem),
    Bytes(FileFlush),
}

/// Changes that are committed together. Earlier batches must be committed before.
pub(crate) struct Batch {
    /// Once this batch is committed, all changes up to this number are, except for written bytes.
    pub(crate) upto: u64,
    /// The elements, in the order in which they must be applied.
    pub(crate) entries: Vec<Entry>,
    /// Each file with bytes in the batch, with a number. Once the batch is committed, all writes and
    /// truncations of the file below that number are.
    pub(crate) files: Vec<(Ino, u64)>,
}

/// A store operation: bytes of files that must be stored as chunks before they are committed. Batches
/// continue without them meanwhile.
pub(crate) struct StoreJob {
    pub(crate) number: u64,
    /// Each file with its runs of consecutive bytes, by offset.
    pub(crate) files: Vec<(Ino, Vec<(u64, Bytes)>)>,
}

impl Pending {
    /// Whether the result of a store operation waits for a batch.
    pub(crate) fn has_stored(&self) -> bool {
        self.has_queued(self.stored_upto)
    }

    /// Puts all bytes of the file into the queue. The log carries those that are not in chunks yet. That
    /// includes bytes which a store operation is still writing.
    pub(crate) fn queue_bytes_of(&mut self, ino: Ino) -> Result<(), KvError> {
        // If the file has the last entry of the queue, apart from locks, its new bytes can join that entry
        // without passing another change. So a file that an application saves in a loop commits once.
        let mut entries = self.queue.range(self.batched..).rev();
        let last = entries.find(|queued| queued.lock_change().is_none());
        let has_last_entry = last.is_some_and(|last| last.file() == Some(ino));
        self.queue_parts(ino, |file, attributes| {
            file.route_to_log(attributes, has_last_entry)
        })
    }

    /// As [`Pending::queue_bytes_of`], for a file that an application has closed, renamed or linked. The
    /// bytes then count against the limit for closed files, beyond which a close waits (`closed_files.rs`).
    pub(crate) fn queue_closed(&mut self, ino: Ino) -> Result<(), KvError> {
        self.queue_bytes_of(ino)?;
        self.edit(ino, DirtyFile::mark_closed);
        Ok(())
    }

    /// Runs `prepare` on the file, with its present attributes. Then adds an entry to the queue for each part
    /// that has become ready to commit.
    fn queue_parts(
        &mut self,
        ino: Ino,
        prepare: impl FnOnce(&mut DirtyFile, FileState),
    ) -> Result<(), KvError> {
        let Some(attributes) = self.state_of(ino)? else {
            return Ok(());
        };

        let parts = self.edit(ino, |file| {
            prepare(file, attributes);
            file.queue_ready_parts(attributes)
        });

        for _ in 0..parts.unwrap_or_default() {
            self.number += 1;
            self.queue.push_back(Queued {
                number: self.number,
                item: QueuedItem::Bytes(ino),
            });
        }
        Ok(())
    }

    /// The present attributes of a dirty file. If the file does not exist any more, nobody can read it: then
    /// this drops its bytes and returns `None`.
    fn state_of(&mut self, ino: Ino) -> Result<Option<FileState>, KvError> {
        let inode = self.overlay.reader().inode(ino)?;
        if inode.is_none() {
            self.forget_bytes(ino);
        }
        Ok(inode.map(|inode| FileState::from(&inode)))
    }

    /// Forms the next batch from the front of the queue. The first entry always fits. `None` if
    /// the queue is empty.
    ///
    /// [`Pending::commit`] must follow before the next call.
    pub(crate) fn next_batch(&mut self, entries_max: usize) -> Option<Batch> {
        let mut entries = Vec::new();
        let mut change_bytes = 0;
        let mut payload_bytes = 0;
        while let Some(queued) = self.queue.get(self.batched) {
            match &queued.item {
                QueuedItem::Change(change) => change_bytes += ITEM_BYTES + value_bytes_of(&change.item.op),
                QueuedItem::Bytes(ino) => payload_bytes += self.dirty[ino].next_payload_bytes(),
            }
            let is_full = self.batched >= entries_max
                || change_bytes > BATCH_BYTES_MAX
                || payload_bytes > BATCH_FILE_BYTES_MAX;
            if is_full && self.batched > 0 {
                break;
            }

            self.batched += 1;
            entries.extend(match queued.item {
                QueuedItem::Change(ref change) => Some(Entry::Change(queued.number, change.item.clone())),
                QueuedItem::Bytes(ino) => self.edit(ino, |file| Entry::Bytes(file.batch_part(ino))),
            });
        }
        if entries.is_empty() {
            return None;
        }

        // For each file, note how far the batch commits its writes: up to its oldest change that is not in
        // the batch, or else all changes so far. The bound is exclusive.
        let upto = self.newest_before(self.batched);
        let mut files = BTreeMap::new();
        entries.retain(|entry| {
            let Entry::Bytes(FileFlush { ino, .. }) = entry else {
                return true;
            };
            let file = &self.dirty[ino];
            let below = file.oldest_unbatched();
            files.insert(*ino, below.map_or(self.number + 1, |change| change.number));
            // If the file has lost its last name by the end of this batch, and is not open, no committed
            // state needs its bytes.
            !file.is_unreadable_after(upto)
        });

        Some(Batch {
            upto,
            entries,
            files: files.into_iter().collect(),
        })
    }

    /// The open files whose newest bytes can travel with other changes: the smallest ones, up to `bytes_max`
    /// together. So later changes do not commit ahead of these bytes. Files that are being stored are left
    /// out. So are databases and files without a name (`may_lag`), whose bytes need not keep that order.
    pub(crate) fn small_files(&self, bytes_max: usize) -> BTreeSet<Ino> {
        let files = self.dirty.iter();
        let files = files.filter(|(_, file)| file.is_active() && !file.is_storing() && !file.may_lag);
        let mut files: Vec<(usize, Ino)> = files
            .map(|(ino, file)| (file.active_cost_bytes(), *ino))
            .collect();
        files.sort_unstable();

        let mut sum_bytes = 0;
        let small = files.into_iter().take_while(|(bytes, _)| {
            sum_bytes += bytes;
            sum_bytes <= bytes_max
        });
        small.map(|(_, ino)| ino).collect()
    }

    /// The files that are being stored, and have got at least `bytes_min` more meanwhile.
    pub(crate) fn streamed_files(&self, bytes_min: usize) -> Vec<Ino> {
        let is_streamed = |file: &DirtyFile| file.active_cost_bytes() >= bytes_min && file.is_storing();
        self.dirty
            .iter()
            .filter(|(_, file)| is_streamed(file))
            .map(|(ino, _)| *ino)
            .collect()
    }

    /// Takes the newest bytes of `files` for a store operation. Takes at most `bytes_max`, unless a single
    /// file has more. `None` if there are none.
    ///
    /// [`Pending::end_store`] must follow.
    pub(crate) fn store_files(
        &mut self,
        files: impl Iterator<Item = Ino>,
        bytes_max: usize,
    ) -> Result<Option<StoreJob>, KvError> {
        let number = self.stores + 1;
        let mut runs = Vec::new();
        let mut bytes = 0;
        for ino in files {
            bytes += self.active_bytes_of(ino);
            if bytes > bytes_max && !runs.is_empty() {
                break;
            }
            if self.is_active(ino)
                && let Some(attributes) = self.state_of(ino)?
            {
                runs.extend(self.edit(ino, |file| (ino, file.store_active(number, attributes))));
            }
        }

        if runs.is_empty() {
            return Ok(None);
        }
        self.stores = number;
        Ok(Some(StoreJob { number, files: runs }))
    }

    /// A store operation has ended, so its parts can enter the queue. `stored` has the chunks of the job's
    /// files, in their order. It is empty if the devices have refused them, and the log then carries the
    /// bytes. A part that [`Pending::queue_bytes_of`] has sent to the log meanwhile ignores the result, so it
    /// does not enter twice.
    pub(crate) fn end_store(&mut self, job: &StoreJob, stored: Vec<StoredBytes>) -> Result<(), KvError> {
        let mut stored = stored.into_iter();
        for (ino, _) in &job.files {
            let bytes = stored.next();
            self.queue_parts(*ino, |file, _| file.end_store(job.number, bytes))?;
        }
        self.stored_upto = self.number;
        Ok(())
    }
}

/// The bytes of the names and values in a change.
pub(super) fn value_bytes_of(op: &Op) -> usize {
    match op {
        Op::Create { name, new, .. } => name.len() + new.target.len(),
        Op::Link { name, .. }
        | Op::Unlink { name, .. }
        | Op::Rmdir { name, .. }
        | Op::RemoveXattr { name, .. } => name.len(),
        Op::Rename { name, new_name, .. } => name.len() + new_name.len(),
        Op::SetXattr { name, value, .. } => name.len() + value.len(),
        _ => 0,
    }
}
