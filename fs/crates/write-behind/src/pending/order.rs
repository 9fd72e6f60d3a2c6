//! The order of commits: which bytes must be committed before which changes. This is invariant 3.
//!
//! Bytes are *ordered* unless their file has no name, or they are the pages of a database.
//! - Small ordered bytes travel with each batch that commits more than the files of an fsync.
//! - A rename or link needs the bytes that its file has at that moment.
//! - A removal or replacement of data needs all ordered bytes, because they can be the only copy of that data.
//! - A truncation of data is no change of the queue. So it holds up only its own file, until all older ordered bytes
//!   are committed.

use std::collections::BTreeSet;

use raftstore::kv::KvError;
use raftstore::meta::{FileKind, FileState, Ino, Op, RenameMode};

use super::{BatchFiles, Pending};
use crate::dirty_file::{DirtyFile, FileShare};

/// SQLite removes these files at the end of a transaction or a connection. It has synced their data elsewhere before.
const SQLITE_SUFFIXES: [&[u8]; 3] = [b"-journal", b"-wal", b"-shm"];

/// What a change does to the names of files.
#[derive(Debug, Default)]
pub(crate) struct EffectOnFiles {
    /// These get a name.
    named: Vec<Ino>,
    /// This one loses its last name.
    unnamed: Option<Ino>,
    /// Whether the commit of the change destroys data that would survive without it.
    pub(crate) destroys_data: bool,
}

impl Pending {
    /// Must be called before the change is made.
    pub(crate) fn effect_on_files(&self, op: &Op) -> Result<EffectOnFiles, KvError> {
        let file_at = |parent: &Ino, name: &[u8]| {
            let entry = self.overlay.reader().lookup(*parent, name)?;
            Ok::<_, KvError>(entry.map(|entry| entry.ino))
        };
        let (named, removed, is_sqlite) = match op {
            // Without uncommitted bytes, there is nothing to order.
            _ if self.dirty.is_empty() => return Ok(EffectOnFiles::default()),
            Op::Link { ino, .. } => (vec![*ino], None, false),
            Op::Unlink { parent, name } => {
                let is_sqlite = SQLITE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
                (Vec::new(), file_at(parent, name)?, is_sqlite)
            }
            Op::Rename {
                parent,
                name,
                new_parent,
                new_name,
                mode,
            } => {
                let (moved, target) = (file_at(parent, name)?, file_at(new_parent, new_name)?);
                match mode {
                    RenameMode::Exchange => (moved.into_iter().chain(target).collect(), None, false),
                    _ => (Vec::from_iter(moved), target.filter(|_| target != moved), false),
                }
            }
            _ => return Ok(EffectOnFiles::default()),
        };
        let removed = removed.map(|ino| self.overlay.reader().inode(ino)).transpose()?;
        let unnamed = removed
            .flatten()
            .filter(|inode| inode.kind != FileKind::Directory && inode.nlink == 1);
        let has_data = match &unnamed {
            Some(_) if is_sqlite => false,
            Some(inode) if self.is_dirty(inode.ino) => self.has_data_beyond(inode.ino, 0)?,
            Some(inode) => inode.size > 0,
            None => false,
        };
        // A new name takes the truncations of its file along.
        let has_cut = |ino| {
            self.dirty
                .get(ino)
                .is_some_and(|file| file.last_cut(true).is_some())
        };
        Ok(EffectOnFiles {
            destroys_data: has_data || named.iter().any(has_cut),
            unnamed: unnamed.map(|inode| inode.ino),
            named,
        })
    }

    /// Whether the file has more than `size` bytes without its newest changes.
    pub(super) fn has_data_beyond(&self, ino: Ino, size: u64) -> Result<bool, KvError> {
        Ok(self
            .dirty
            .get(&ino)
            .is_some_and(|file| file.has_part_beyond(size))
            || self.base.inode(ino)?.is_some_and(|inode| inode.size > size))
    }

    /// Whether a truncation may wait for the file's bytes. logrotate copies a log, truncates it, compresses the copy, and
    /// removes that. The truncation must then wait for the compressed file.
    pub(super) fn may_be_copy(&self, ino: Ino) -> bool {
        self.dirty
            .get(&ino)
            .is_some_and(|file| file.oldest_number() < self.newest_cut)
    }

    /// The files with ordered bytes, without those whose names the change affects.
    fn bystanders<'a>(&'a self, effect: &'a EffectOnFiles) -> impl Iterator<Item = (Ino, &'a DirtyFile)> {
        self.ordered()
            .filter(|(ino, _)| effect.unnamed != Some(*ino) && !effect.named.contains(ino))
    }

    fn ordered(&self) -> impl Iterator<Item = (Ino, &DirtyFile)> {
        let files = self.dirty.iter().map(|(ino, file)| (*ino, file));
        files.filter(|(_, file)| file.is_ordered())
    }

    /// The files whose bytes must be committed with a change, with their attributes from before it.
    pub(super) fn files_needed_by(&self, effect: &EffectOnFiles) -> Result<Vec<(Ino, FileState)>, KvError> {
        let mut files = effect.named.clone();
        files.retain(|ino| self.dirty.contains_key(ino));
        if effect.destroys_data {
            let others = self.bystanders(effect).filter(|(_, file)| file.has_unattached());
            files.extend(others.map(|(ino, _)| ino));
        }
        let mut needed = Vec::new();
        for ino in files {
            let inode = self.overlay.reader().inode(ino)?;
            needed.extend(inode.map(|inode| (ino, FileState::from(&inode))));
        }
        Ok(needed)
    }

    /// Binds the bytes of the `needed` files to the newest change.
    pub(super) fn attach_files(&mut self, effect: &EffectOnFiles, needed: Vec<(Ino, FileState)>) {
        let number = self.number;
        for (ino, state) in needed {
            // Bytes must not pass a change of their own file's record.
            let own_change = self.touched.get(&ino).copied().unwrap_or_default();
            let attach = |file: &mut DirtyFile| {
                !file.join_last_part(own_change, state) && file.attach_to_name(number, state)
            };
            if self.edit(ino, attach) == Some(true) {
                self.names.insert((number, ino));
            }
        }
        let Some((ino, file)) = effect
            .unnamed
            .and_then(|ino| Some((ino, self.dirty.get_mut(&ino)?)))
        else {
            return;
        };
        file.is_nameless = true;
        let oldest = file.oldest_number();
        if self.may_be_copy(ino) {
            self.dirty
                .values_mut()
                .for_each(|file| file.postpone_cuts(oldest, number));
            self.newest_cut = number;
        }
    }

    /// If a change would stop the queue until chunks of other files are stored: the files whose bytes it needs.
    pub(crate) fn files_that_delay(
        &self,
        effect: &EffectOnFiles,
        inline_bytes_max: usize,
    ) -> Option<BTreeSet<Ino>> {
        let others = || self.bystanders(effect);
        let bytes: Option<usize> = others().map(|(_, file)| file.unstored_bytes()).sum();
        bytes
            .is_none_or(|bytes| bytes > inline_bytes_max)
            .then(|| others().map(|(ino, _)| ino).collect())
    }

    /// The files with ordered bytes from before change `number`.
    pub(crate) fn ordered_before(&self, number: u64) -> impl Iterator<Item = Ino> {
        let older = self
            .ordered()
            .filter(move |(_, file)| file.oldest_number() < number);
        older.map(|(ino, _)| ino)
    }

    /// A program that syncs the file has overwritten a part of it.
    pub(crate) fn note_pages(&mut self, ino: Ino) {
        if let Some(file) = self.dirty.get_mut(&ino) {
            file.has_pages = true;
        }
    }

    pub(crate) fn note_close(&mut self, ino: Ino) {
        if let Some(file) = self.dirty.get_mut(&ino) {
            file.closed_number = self.number;
        }
    }

    /// Whether bytes that a program wrote before a close are neither in a batch nor being stored.
    pub(crate) fn has_closed_bytes(&self) -> bool {
        self.ordered().any(|(_, file)| file.waits_since_close())
    }

    /// The files whose newest bytes a program has closed.
    pub(crate) fn closed_files(&self) -> BTreeSet<Ino> {
        let closed = self.ordered().filter(|(_, file)| file.is_closed());
        closed.map(|(ino, _)| ino).collect()
    }

    /// The ordered files whose newest bytes are few enough to travel with each batch.
    pub(crate) fn small_files(&self, open_bytes_max: usize, closed_bytes_max: usize) -> BTreeSet<Ino> {
        let (mut open, mut closed) = (Vec::new(), Vec::new());
        for (ino, file) in self.ordered() {
            let bytes = file.active_cost_bytes();
            match file.is_closed() {
                _ if !file.is_active() || file.is_storing() => {}
                true if bytes <= closed_bytes_max => closed.push((bytes, ino)),
                false if bytes <= open_bytes_max => open.push((bytes, ino)),
                _ => {}
            }
        }
        // So many closed files are a bulk copy. A part of them would only delay each fsync.
        if closed.iter().map(|(bytes, _)| bytes).sum::<usize>() > closed_bytes_max {
            closed.clear();
        }
        open.sort_unstable();
        let mut open_bytes = 0;
        let open = open.into_iter().take_while(|(bytes, _)| {
            open_bytes += bytes;
            open_bytes <= open_bytes_max
        });
        open.chain(closed).map(|(_, ino)| ino).collect()
    }

    /// What a batch with the queue up to change `upto` may take of a file.
    pub(super) fn share_of(&self, ino: Ino, files: &BatchFiles, upto: u64, cut_limit: u64) -> FileShare {
        let is_free = self.touched.get(&ino).is_none_or(|last| *last <= upto);
        FileShare {
            upto,
            has_stored: is_free,
            has_active: is_free && files.small.contains(&ino),
            cut_limit: if files.synced.contains(&ino) {
                u64::MAX
            } else {
                cut_limit
            },
        }
    }

    /// Such a batch may commit only the truncations below this number, because it leaves an ordered byte of that age
    /// behind.
    pub(crate) fn cut_limit(&self, files: &BatchFiles, upto: u64) -> u64 {
        let mut limit = u64::MAX;
        if self.dirty.values().all(|file| file.last_cut(true).is_none()) {
            return limit;
        }
        // A file that must wait can have old bytes, which hold up further truncations.
        loop {
            let left = self.ordered();
            let left =
                left.filter_map(|(ino, file)| file.oldest_beyond(self.share_of(ino, files, upto, limit)));
            match left.min() {
                Some(oldest) if oldest < limit => limit = oldest,
                _ => return limit,
            }
        }
    }

    /// The stored files and the `wanted` ones that a truncation holds up, each with the number of that truncation.
    pub(crate) fn held_files(
        &self,
        files: &BatchFiles,
        wanted: &BTreeSet<Ino>,
        cut_limit: u64,
    ) -> Vec<(Ino, u64)> {
        let unsynced = self
            .stored
            .union(wanted)
            .filter(|ino| !files.synced.contains(ino));
        let cuts =
            unsynced.filter_map(|ino| Some((*ino, self.dirty.get(ino)?.last_cut(wanted.contains(ino))?)));
        cuts.filter(|(_, cut)| *cut >= cut_limit).collect()
    }

    /// Whether a batch with the whole queue could commit stored bytes.
    pub(crate) fn can_commit_stored(&self, files: &BatchFiles, cut_limit: u64) -> bool {
        self.stored.iter().any(|ino| {
            let share = self.share_of(*ino, files, u64::MAX, cut_limit);
            self.dirty
                .get(ino)
                .is_some_and(|file| file.has_stored_within(share))
        })
    }

    /// Sorts files for a batch. It can become several log entries, so truncations must follow the other bytes.
    pub(super) fn truncated_last(&self, files: impl Iterator<Item = Ino>) -> Vec<Ino> {
        let mut files = Vec::from_iter(files);
        files.sort_by_cached_key(|ino| self.dirty.get(ino).and_then(|file| file.last_cut(true)));
        files
    }
}
