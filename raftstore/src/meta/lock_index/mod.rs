//! Keeps the locks of files in memory, so that a lock request reads no rows.
//!
//! The rows cannot answer a request quickly: they are ordered by lock owner, nothing counts them, and a scan also passes
//! all rows that were deleted lately. So the store, the overlay and a transaction each keep a [`LockIndex`]. It follows
//! their changes of rows, and can be built from the rows again at any time.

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

/// Most locks in one index. Two files with the most locks fit.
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

    /// A row of any table was put or deleted.
    pub(super) fn follow(&mut self, key: &[u8], value: Option<&Bytes>) {
        // If the row is damaged, the next request reads it and reports that.
        if let Some(ino) = locked_inode(key)
            && let Some(mut locks) = self.remove(ino)
            && change_row(&mut locks, key, value).is_ok()
        {
            self.insert(ino, locks);
        }
    }

    /// A row of any table has a value that the caller does not know.
    pub(super) fn forget(&mut self, key: &[u8]) {
        if let Some(ino) = locked_inode(key) {
            self.remove(ino);
        }
    }

    /// Finds a file whose locks lack the effect of one of the `rows` that the index has followed.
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
    keys::u64_at(key, 1).filter(|_| key.first() == Some(&(Table::Lock as u8)))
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

/// The inverse of [`keys::lock`].
fn decode_key(key: &[u8]) -> Option<LockKey> {
    let kinds = [LockKind::Posix, LockKind::Flock, LockKind::Execution];
    Some(LockKey {
        session: SessionId(keys::u64_at(key, 9)?),
        kind: *kinds.get(usize::from(*key.get(17)?))?,
        token: keys::u64_at(key, 18)?,
        start: keys::u64_at(key, 26)?,
    })
}
