//! Snapshots for sled, a key-value engine that has none. A snapshot here is a view of the rows that later
//! writes do not change. This module is an undo log: while snapshots are open, it keeps the old values of
//! changed keys.
//!
//! Batches are numbered, and a snapshot has the number of the last batch before it, its *version*. For a
//! snapshot, a key's value is the one that the first later batch has replaced. If no later batch has changed
//! the key, it is the engine's value.
//!
//! Reads and writes need no common lock, because of their order. The only writer records the old value here
//! *before* it changes the engine. A snapshot reads the engine first, and this record *afterwards*. So if it
//! has got a value that is too new, it also finds the old one.
//!
//! Memory is bounded: if the old values exceed their limit, they are dropped, and all open snapshots fail
//! with `KvError::SnapshotExpired` from then on.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::{KeyRange, KvError};

/// The number of a batch.
type Version = u64;

/// Old values of changed keys. If they need more than `bytes_max`, all open snapshots expire.
pub(super) struct OldValues {
    inner: Mutex<Inner>,
    bytes_max: u64,
}

#[derive(Default)]
struct Inner {
    /// The newest batch.
    version: Version,
    /// The versions of open snapshots, and the number of snapshots for each.
    open: BTreeMap<Version, usize>,
    /// For each changed key: the batches that changed it, in ascending order, each with the value before it.
    changes: BTreeMap<Bytes, Vec<(Version, Option<Bytes>)>>,
    bytes: u64,
    /// Snapshots of this version and older ones have expired.
    expired: Option<Version>,
}

/// An open snapshot. The values that it needs are kept until it is dropped.
pub(super) struct OpenSnapshot {
    values: Arc<OldValues>,
    version: Version,
}

impl OldValues {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            inner: Mutex::default(),
            bytes_max,
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Opens a snapshot. The caller must prevent writes meanwhile.
    pub(super) fn open_snapshot(self: &Arc<Self>) -> OpenSnapshot {
        let mut inner = self.inner();
        let version = inner.version;
        *inner.open.entry(version).or_default() += 1;
        OpenSnapshot {
            values: self.clone(),
            version,
        }
    }

    /// Records the old values for a batch that changes `keys`. Call it before the engine changes. `get` reads
    /// the engine's current values.
    pub(super) fn begin<'a>(
        &self,
        keys: impl Iterator<Item = &'a Bytes>,
        get: impl Fn(&[u8]) -> Result<Option<Bytes>, KvError>,
    ) -> Result<(), KvError> {
        let mut inner = self.inner();
        inner.version += 1;
        let version = inner.version;

        let Some(newest) = inner.open.keys().next_back().copied() else {
            return Ok(());
        };

        for key in keys {
            // If a change after the newest snapshot is recorded, all open snapshots use its old value or an
            // earlier one. They do not need the present one.
            let last = inner
                .changes
                .get(key)
                .and_then(|changes| changes.last())
                .map(|change| change.0);
            if last.is_some_and(|last| last > newest) {
                continue;
            }

            let before = get(key)?;
            inner.bytes += cost(key, before.as_ref());
            inner
                .changes
                .entry(key.clone())
                .or_default()
                .push((version, before));
        }

        if inner.bytes > self.bytes_max {
            // A snapshot that opens later has at least this batch's version, and needs none of these values.
            inner.expired = Some(newest);
            inner.changes.clear();
            inner.bytes = 0;
        }
        Ok(())
    }

    /// Estimated memory of the recorded values.
    pub(super) fn bytes(&self) -> u64 {
        self.inner().bytes
    }
}

/// Estimated memory of a recorded value. The constant stands for its share of the map and the list.
fn cost(key: &Bytes, before: Option<&Bytes>) -> u64 {
    (key.len() + before.map_or(0, Bytes::len) + 96) as u64
}

impl Inner {
    /// The value of a key for a snapshot of `version`, given the key's `changes`. `None` if none of them is
    /// later than the snapshot, and `Some(None)` if the key did not exist then.
    fn seen_by(&self, version: Version, changes: &[(Version, Option<Bytes>)]) -> Option<Option<Bytes>> {
        changes
            .iter()
            .find(|(change, _)| *change > version)
            .map(|(_, before)| before.clone())
    }

    /// Closes one snapshot of `version`, and drops the values that no open snapshot needs any more.
    fn close(&mut self, version: Version) {
        let was_oldest = self.open.keys().next() == Some(&version);
        if let Some(count) = self.open.get_mut(&version) {
            *count -= 1;
            if *count == 0 {
                self.open.remove(&version);
            }
        }

        let Some(oldest) = self.open.keys().next().copied() else {
            self.changes.clear();
            self.bytes = 0;
            return;
        };
        if was_oldest && oldest > version {
            self.drop_unneeded(oldest);
        }
    }

    /// Drops the values that snapshots of version `oldest` and later do not need.
    fn drop_unneeded(&mut self, oldest: Version) {
        let mut freed = 0;
        self.changes.retain(|key, changes| {
            changes.retain(|(change, before)| {
                let needed = *change > oldest;
                if !needed {
                    freed += cost(key, before.as_ref());
                }
                needed
            });
            !changes.is_empty()
        });
        self.bytes -= freed;
    }
}

impl OpenSnapshot {
    /// Returns the key's value in this snapshot, if the key was changed since: `Some(None)` if it did not
    /// exist. Otherwise returns `None`, and the engine's value counts.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Option<Bytes>>, KvError> {
        let inner = self.live()?;
        Ok(inner
            .changes
            .get(key)
            .and_then(|changes| inner.seen_by(self.version, changes)))
    }

    /// Returns the same for all keys in a range that were changed since, in ascending order.
    pub(super) fn range(&self, range: KeyRange) -> Result<Vec<(Bytes, Option<Bytes>)>, KvError> {
        let inner = self.live()?;
        let bounds: (Bound<Bytes>, Bound<Bytes>) = (range.0.map(Bytes::from), range.1.map(Bytes::from));
        let changed = inner.changes.range::<Bytes, _>(bounds);
        Ok(changed
            .filter_map(|(key, changes)| Some((key.clone(), inner.seen_by(self.version, changes)?)))
            .collect())
    }

    /// Locks the old values. Fails if this snapshot has expired.
    fn live(&self) -> Result<MutexGuard<'_, Inner>, KvError> {
        let inner = self.values.inner();
        if inner.expired.is_some_and(|expired| self.version <= expired) {
            return Err(KvError::SnapshotExpired);
        }
        Ok(inner)
    }
}

impl Drop for OpenSnapshot {
    fn drop(&mut self) {
        self.values.inner().close(self.version);
    }
}
