//! Chooses which pending changes form the next batch, and which bytes are stored as chunks before that.
//!
//! Changes of names commit in their order, each together with [the bytes that it needs](super::order). If a batch
//! cannot carry these bytes, they are stored first, and the queue stops before that change.
//!
//! All other bytes can be committed once the queue has no earlier change of their file's own record.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftstore::kv::KvError;
use raftstore::meta::{BATCH_ITEMS_MAX, BatchItem, FileState, Ino, Op};

use super::Pending;
use crate::dirty_file::{DirtyFile, FileFlush, FileShare, StoredBytes};

/// Queued changes in one batch.
const ITEMS_MAX: usize = 1024;
/// Estimated bytes of the queued changes in one batch.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// Estimated bytes of a change, in addition to its names and values.
const ITEM_BYTES: usize = 64;
/// Flushes of files in one batch. The rest is a reserve, since a flush with many pieces becomes several
/// operations.
const FLUSHES_MAX: usize = BATCH_ITEMS_MAX - ITEMS_MAX - 256;

/// One element of a batch.
pub(crate) enum Entry {
    /// A change of the queue, with its number.
    Change(u64, BatchItem),
    Bytes(FileFlush),
}

/// Changes that are committed together. Earlier batches must be committed before.
pub(crate) struct Batch {
    pub(crate) number: u64,
    /// Once this batch is committed, all changes up to this number are, except for written bytes.
    pub(crate) upto: u64,
    /// The elements, in the order in which they must be applied.
    pub(crate) entries: Vec<Entry>,
    /// For each file with bytes in the batch: once it is committed, all changes of these bytes below this number are.
    pub(crate) files: Vec<(Ino, u64)>,
}

/// The files whose newest bytes a batch should take.
#[derive(Default)]
pub(crate) struct BatchFiles {
    pub(crate) small: BTreeSet<Ino>,
    /// An fsync waits for these, so their truncations may pass the bytes of other files.
    pub(crate) synced: BTreeSet<Ino>,
}

/// A store operation: bytes of files that must be stored as chunks before they are committed. Batches
/// continue without them meanwhile.
pub(crate) struct StoreJob {
    pub(crate) number: u64,
    /// Runs of bytes by offset. A file can occur more than once.
    pub(crate) files: Vec<(Ino, Vec<(u64, Bytes)>)>,
}

/// A change of a name that needs bytes of this file which are neither stored nor in a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WaitingName {
    pub(crate) number: u64,
    pub(crate) ino: Ino,
    /// Estimated memory for these bytes.
    pub(crate) bytes: usize,
}

impl Pending {
    /// Whether any bytes are stored as chunks and not committed.
    pub(crate) fn has_stored(&self) -> bool {
        !self.stored.is_empty()
    }

    /// The number up to which all changes are committed after the next `items` changes of the queue.
    fn upto(&self, items: usize) -> u64 {
        let next = self.queue.get(self.batched + items);
        next.map_or(self.number, |next| next.number.saturating_sub(1))
    }

    /// How many queued changes fit into a batch.
    fn fitting_items(&self) -> usize {
        let mut bytes = 0;
        let next = self
            .queue
            .iter()
            .skip(self.batched)
            .take(self.options.batch_changes_max.min(ITEMS_MAX));
        next.take_while(|queued| {
            bytes += bytes_of(&queued.item.op);
            bytes <= BATCH_BYTES_MAX
        })
        .count()
    }

    /// How many queued changes the next batch can commit if it carries at most `inline_bytes_max` bytes of
    /// files.
    fn next_items(&self, inline_bytes_max: usize) -> usize {
        let mut items = self.fitting_items();
        // A shorter batch can need more bytes. An example is a file that a later change removes: if both
        // changes are in the batch, it does not need the file's bytes.
        while let Some(blocked) = self.first_blocked(self.upto(items), inline_bytes_max) {
            let next = self.queue.iter().skip(self.batched).take(items);
            items = next.take_while(|queued| queued.number < blocked).count();
        }
        items
    }

    /// The first change of a name up to change `upto` that must wait, because a batch cannot carry the bytes
    /// that are needed until there.
    fn first_blocked(&self, upto: u64, inline_bytes_max: usize) -> Option<u64> {
        let mut bytes = 0;
        for (number, file) in self.names_upto(upto, false) {
            let needs = file.needs(number.0);
            bytes += needs.waiting_bytes;
            if needs.is_storing || bytes > inline_bytes_max {
                return Some(number.0);
            }
        }
        None
    }

    /// The changes of names up to change `upto`, with the files whose bytes they need. Without `all`, it
    /// leaves out files that nobody can read once all changes up to `upto` are committed.
    fn names_upto(&self, upto: u64, all: bool) -> impl Iterator<Item = ((u64, Ino), &DirtyFile)> {
        let names = self.names.range(..=(upto, Ino::MAX));
        names
            .filter_map(|name| Some((*name, self.dirty.get(&name.1)?)))
            .filter(move |(_, file)| all || !file.is_unreadable_after(upto))
    }

    /// The changes of names for the next batch whose files' bytes are not stored. Also returns whether the
    /// queue stops before the first of them.
    pub(crate) fn waiting_names(&self, inline_bytes_max: usize) -> (Vec<WaitingName>, bool) {
        if self.names.is_empty() {
            return (Vec::new(), false);
        }
        let is_blocked = self.unbatched() > 0 && self.next_items(inline_bytes_max) == 0;
        let names = self.names_upto(self.upto(self.fitting_items()), is_blocked);
        let waiting = names.map(|((number, ino), file)| WaitingName {
            number,
            ino,
            bytes: file.needs(number).waiting_bytes,
        });
        (waiting.filter(|name| name.bytes > 0).collect(), is_blocked)
    }

    /// Forms the next batch. It takes as much of the queue as possible with the bytes that belong to it, then
    /// stored bytes, then the bytes of `files`. A file whose own record has a later change in the queue must
    /// wait. `None` if there is nothing to commit.
    ///
    /// [`Pending::commit`] must follow before the next call.
    pub(crate) fn next_batch(
        &mut self,
        files: &BatchFiles,
        inline_bytes_max: usize,
    ) -> Result<Option<Batch>, KvError> {
        let items = self.next_items(inline_bytes_max);
        let upto = self.upto(items);
        let number = self.batches + 1;
        let cut_limit = self.cut_limit(files, upto);
        let mut entries = self.take_changes(items, upto, number);
        let mut flushes = entries.len() - items;
        for ino in self.truncated_last(self.stored.union(&files.small).copied()) {
            let share = self.share_of(ino, files, upto, cut_limit);
            if !share.has_stored || flushes >= FLUSHES_MAX {
                continue;
            }
            let rest = self.take_rest(ino, number, share)?;
            flushes += rest.len();
            entries.extend(rest.into_iter().map(Entry::Bytes));
        }
        self.recount();
        if entries.is_empty() {
            return Ok(None);
        }
        self.batches = number;
        self.batched += items;
        let next = self.number + 1;
        let files = self.dirty.iter();
        let files = files.filter_map(|(ino, file)| Some((*ino, file.oldest_after(number, next)?)));
        Ok(Some(Batch {
            number,
            upto,
            entries,
            files: files.collect(),
        }))
    }

    /// Takes the next `items` changes of the queue. The bytes that a change needs come before it, because a
    /// batch can become several log entries.
    fn take_changes(&mut self, items: usize, upto: u64, batch: u64) -> Vec<Entry> {
        let mut entries = Vec::with_capacity(items);
        for queued in self.queue.iter().skip(self.batched).take(items) {
            let number = queued.number;
            let needed = self.names.range((number, 0)..=(number, Ino::MAX));
            for ino in self.truncated_last(needed.map(|(_, ino)| *ino)) {
                let Some(file) = self.dirty.get_mut(&ino) else {
                    continue;
                };
                if file.is_unreadable_after(upto) {
                    file.drop_named();
                } else {
                    let flushes = file.commit_named(ino, batch, number);
                    entries.extend(flushes.into_iter().map(Entry::Bytes));
                }
            }
            entries.push(Entry::Change(number, queued.item.clone()));
        }
        self.names = self.names.split_off(&(upto.saturating_add(1), 0));
        entries
    }

    /// Takes the bytes of a file that no change of a name needs.
    fn take_rest(&mut self, ino: Ino, batch: u64, share: FileShare) -> Result<Vec<FileFlush>, KvError> {
        let Some(now) = self.state_of(ino)? else {
            return Ok(Vec::new());
        };
        let file = self.dirty.get_mut(&ino);
        Ok(file.map_or_else(Vec::new, |file| file.commit_rest(ino, batch, now, share)))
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

    /// The files that are being stored, and have got at least `bytes_min` more meanwhile.
    pub(crate) fn streamed_files(&self, bytes_min: usize) -> Vec<Ino> {
        let is_streamed = |file: &DirtyFile| file.active_cost_bytes() >= bytes_min && file.is_storing();
        self.dirty
            .iter()
            .filter(|(_, file)| is_streamed(file))
            .map(|(ino, _)| *ino)
            .collect()
    }

    /// Takes bytes of `files` that must be stored and that no change of a name needs. Takes at most
    /// `bytes_max`, unless a single file has more. `None` if there are none.
    ///
    /// [`Pending::stored`] or [`Pending::store_failed`] must follow.
    pub(crate) fn store_files(
        &mut self,
        files: impl Iterator<Item = Ino>,
        bytes_max: usize,
    ) -> Result<Option<StoreJob>, KvError> {
        let number = self.batches + 1;
        let (mut runs, mut bytes) = (Vec::new(), 0);
        for ino in files {
            bytes += self.active_bytes_of(ino);
            if runs.len() >= self.options.batch_changes_max || (bytes > bytes_max && !runs.is_empty()) {
                break;
            }
            if !self.is_active(ino) {
                continue;
            }
            let Some(now) = self.state_of(ino)? else {
                continue;
            };
            let taken = self.edit(ino, |file| file.store_active(number, now)).flatten();
            runs.extend(taken.map(|taken| (ino, taken)));
        }
        Ok(self.begin_store(runs))
    }

    /// Like [`Pending::store_files`], for the bytes that these changes of names need.
    pub(crate) fn store_names(&mut self, names: &[WaitingName], bytes_max: usize) -> Option<StoreJob> {
        let number = self.batches + 1;
        let (mut runs, mut bytes) = (Vec::new(), 0);
        for name in names {
            bytes += name.bytes;
            if runs.len() >= self.options.batch_changes_max || (bytes > bytes_max && !runs.is_empty()) {
                break;
            }
            let taken = self.edit(name.ino, |file| file.store_named(number, name.number));
            runs.extend(taken.flatten().map(|taken| (name.ino, taken)));
        }
        self.begin_store(runs)
    }

    fn begin_store(&mut self, files: Vec<(Ino, Vec<(u64, Bytes)>)>) -> Option<StoreJob> {
        if files.is_empty() {
            return None;
        }
        self.batches += 1;
        Some(StoreJob {
            number: self.batches,
            files,
        })
    }

    /// The bytes of store operation `job` are in chunks. `files` has the order of [`StoreJob::files`].
    pub(crate) fn stored(&mut self, job: u64, files: Vec<(Ino, StoredBytes)>) {
        for (ino, bytes) in files {
            let name = self.edit(ino, |file| file.stored(job, bytes)).flatten();
            self.stored.insert(ino);
            let is_needed = name.is_some() || !self.is_unreadable(ino);
            if !is_needed {
                self.forget_bytes(ino);
            }
        }
        self.update_stored();
    }

    fn is_unreadable(&self, ino: Ino) -> bool {
        let file = self.dirty.get(&ino);
        file.is_some_and(|file| file.is_unreadable_after(self.number))
    }

    /// No device has taken the bytes of a store operation. They count as stored, and the log carries them.
    pub(crate) fn store_failed(&mut self, job: &StoreJob) {
        for (ino, _) in &job.files {
            self.edit(*ino, |file| file.store_failed(job.number));
            self.stored.insert(*ino);
        }
        self.update_stored();
    }
}

/// Estimated size of a change in a batch. Even with the largest attribute, it is less than
/// [`BATCH_BYTES_MAX`].
fn bytes_of(op: &Op) -> usize {
    let own = match op {
        Op::Create { name, new, .. } => name.len() + new.target.len(),
        Op::Link { name, .. }
        | Op::Unlink { name, .. }
        | Op::Rmdir { name, .. }
        | Op::RemoveXattr { name, .. } => name.len(),
        Op::Rename { name, new_name, .. } => name.len() + new_name.len(),
        Op::SetXattr { name, value, .. } => name.len() + value.len(),
        _ => 0,
    };
    own + ITEM_BYTES
}
