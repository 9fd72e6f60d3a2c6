//! Keeps the file locks (fcntl and flock) in memory, so that a lock request rarely reads their rows.
//!
//! Each lock is a row of the replicated state. But the rows cannot answer a request quickly: they are ordered
//! by lock owner and not by byte, nothing counts them, and a scan also has to skip all rows that were deleted
//! lately. So each layer of rows keeps a [`LockIndex`]: the store for the committed rows, the overlay for
//! this node's uncommitted changes, and a transaction for its own. An upper layer starts from the locks of
//! the one below, and applies its changed rows.
//!
//! The index is only a cache, and never changes a result of `apply`. For each changed row, its layer must
//! call [`LockIndex::follow`] or [`LockIndex::forget`]. A file that the index lacks is built from the rows
//! again, so a full index simply starts empty.
//!
//! A layer must also notice changes of the one below. The overlay lives while the log changes the committed
//! locks, so it uses its entry only if that was built on their present version ([`LockIndex::get_based_on`]).
//! A transaction of `apply` needs no such check, because its thread is the only one that changes the store.

mod committed;
mod file_locks;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

pub(super) use self::committed::CommittedLocks;
pub use self::file_locks::FileLocks;
use self::file_locks::LockKey;
use super::keys::{self, Table};
use super::types::*;
use super::{tables, value};
use crate::kv::{KvError, Read};

/// Most locks in one index. That is enough for two files with the 16,384 locks that `apply` allows.
const INDEXED_LOCKS_MAX: usize = 36 << 10;
/// Each file counts as this many more locks, so that files without locks have a limit, too.
const FILE_WEIGHT_LOCKS: usize = 8;

/// A state that has an index of its locks.
pub(super) trait LockSource: Send + Sync {
    fn file_locks(&self, ino: Ino) -> Result<FileLocks, KvError>;
}

/// The locks of a file in `kv`. Reads its rows only if `kv` has no `index`.
pub(super) fn read(kv: &dyn Read, index: Option<&dyn LockSource>, ino: Ino) -> Result<FileLocks, KvError> {
    if let Some(index) = index {
        return index.file_locks(ino);
    }
    let mut locks = FileLocks::default();
    for lock in tables::locks_with(kv, &keys::locks(ino))? {
        locks.put(lock);
    }
    Ok(locks)
}

/// Those of `rows` that are locks of a file.
pub(super) fn rows_of<T>(rows: &BTreeMap<Bytes, T>, ino: Ino) -> impl Iterator<Item = (&Bytes, &T)> {
    let prefix = keys::locks(ino);
    rows.range::<[u8], _>((Bound::Included(&prefix[..]), Bound::Unbounded))
        .take_while(move |(key, _)| locked_inode(key) == Some(ino))
}

/// The locks of the files that were used lately.
#[derive(Default)]
pub(super) struct LockIndex {
    files: BTreeMap<Ino, FileLocks>,
    /// The number of locks in `files`, plus [`FILE_WEIGHT_LOCKS`] for each file.
    weight_locks: usize,
}

impl LockIndex {
    pub(super) fn get(&self, ino: Ino) -> Option<FileLocks> {
        self.files.get(&ino).cloned()
    }

    /// As [`LockIndex::get`], if the locks were built on this version of the `committed` ones.
    pub(super) fn get_based_on(&self, ino: Ino, committed: &FileLocks) -> Option<FileLocks> {
        self.get(ino)
            .filter(|locks| locks.version.is_some() && locks.version == committed.version)
    }

    /// Applies `changes` of rows to `locks`, and keeps the result.
    pub(super) fn build<'a>(
        &mut self,
        ino: Ino,
        mut locks: FileLocks,
        changes: impl Iterator<Item = (&'a Bytes, &'a Option<Bytes>)>,
    ) -> Result<FileLocks, KvError> {
        for (key, value) in changes {
            change_row(&mut locks, key, value.as_ref())?;
        }
        self.insert(ino, locks.clone());
        Ok(locks)
    }

    /// Updates the index after a row was put, or deleted (`None`). Ignores rows of other tables, and files
    /// that the index lacks.
    pub(super) fn follow(&mut self, key: &[u8], value: Option<&Bytes>) {
        // If the row is damaged, the file stays out of the index. The next request then reads the row, and
        // reports the damage.
        if let Some(ino) = locked_inode(key)
            && let Some(mut locks) = self.remove(ino)
            && change_row(&mut locks, key, value).is_ok()
        {
            self.insert(ino, locks);
        }
    }

    /// Drops the file of a lock's row from the index, because the row has changed to a value that the caller
    /// does not know, as in a rollback. Ignores rows of other tables.
    pub(super) fn forget(&mut self, key: &[u8]) {
        if let Some(ino) = locked_inode(key) {
            self.remove(ino);
        }
    }

    /// For the check of invariants: finds a file whose locks in the index would change if its `rows` were
    /// applied again.
    pub(super) fn stale_file<T>(
        &self,
        rows: &BTreeMap<Bytes, T>,
        value_of: impl Fn(&T) -> Option<&Bytes>,
    ) -> Option<Ino> {
        for (ino, locks) in &self.files {
            let mut followed = locks.clone();
            let changed =
                rows_of(rows, *ino).try_for_each(|(key, row)| change_row(&mut followed, key, value_of(row)));
            if changed.is_err() || !followed.iter().eq(locks.iter()) {
                return Some(*ino);
            }
        }
        None
    }

    fn insert(&mut self, ino: Ino, locks: FileLocks) {
        self.remove(ino);
        if self.weight_locks + weight_locks(&locks) > INDEXED_LOCKS_MAX {
            *self = Self::default();
        }
        self.weight_locks += weight_locks(&locks);
        self.files.insert(ino, locks);
    }

    fn remove(&mut self, ino: Ino) -> Option<FileLocks> {
        let locks = self.files.remove(&ino)?;
        self.weight_locks -= weight_locks(&locks);
        Some(locks)
    }
}

fn weight_locks(locks: &FileLocks) -> usize {
    locks.count() + FILE_WEIGHT_LOCKS
}

/// The inode whose lock has this key. `None` for keys of other tables.
fn locked_inode(key: &[u8]) -> Option<Ino> {
    let is_lock = key.first() == Some(&(Table::Lock as u8));
    if is_lock { keys::u64_at(key, 1) } else { None }
}

fn change_row(locks: &mut FileLocks, key: &[u8], value: Option<&Bytes>) -> Result<(), KvError> {
    match value {
        Some(coded) => locks.put(value::decode("a lock", coded)?),
        None => {
            locks.remove(decode_key(key).ok_or_else(|| KvError::Damaged("a lock has a wrong key".into()))?)
        }
    }
    Ok(())
}

/// The inverse of [`keys::lock`]. Its key has the table (1 byte), the inode, the session, the kind (1 byte),
/// the token and the first byte of the lock.
fn decode_key(key: &[u8]) -> Option<LockKey> {
    let kinds = [LockKind::Posix, LockKind::Flock, LockKind::Execution];
    Some(LockKey {
        session: SessionId(keys::u64_at(key, 9)?),
        kind: *kinds.get(usize::from(*key.get(17)?))?,
        token: keys::u64_at(key, 18)?,
        start: keys::u64_at(key, 26)?,
    })
}
