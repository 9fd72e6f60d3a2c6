//! The transaction in which `apply` collects its changes, until they go to the engine as one atomic batch.
//!
//! An operation must see the changes of earlier ones, and must leave nothing behind if it is refused halfway.
//! So [`Txn`] keeps the changed rows in a sorted map on top of a read-only base, and merges the two for each
//! read. An undo list allows a rollback to a [`Savepoint`].
//!
//! One transaction can span several log entries. [`Txn::seal`] ends one: it drops the undo list, and resets
//! the count of work by which `apply` limits an entry.
//!
//! There is no isolation: a read of an unchanged key goes to the base as it is now. For `apply`, the base
//! cannot change, because the same thread is its only writer. A node also runs operations ahead of the log,
//! on top of its uncommitted changes. The log does change that base, and the node's leases protect the rows
//! on which the operation depends.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::Ino;
use super::lock_index::{self, FileLocks, LockIndex, LockSource};
use crate::kv::{Batch, KeyRange, KvError, Pair, Read, Scan, is_empty_range, prefix_range};

/// A transaction on an engine. Its reads see its own changes. The engine gets them as one [`Batch`] at the
/// end.
pub struct Txn<'a> {
    base: &'a dyn Read,
    /// The new value of each changed key, or `None` if it was deleted.
    changes: BTreeMap<Bytes, Option<Bytes>>,
    /// For rollback: each changed key since the last [`Txn::seal`], with its previous entry in `changes`.
    undo: Vec<(Bytes, PreviousChange)>,
    /// See [`Txn::bytes`].
    bytes: usize,
    /// Work since the last [`Txn::seal`].
    cost: Cost,
    /// The base's index of file locks. Without one, the locks are read from their rows.
    base_locks: Option<&'a dyn LockSource>,
    /// The file locks with this transaction's changes, for the files that it has asked about.
    locks: LockIndex,
}

/// Number of rows that were put or deleted, and the bytes of their keys and values. Changes that were rolled
/// back still count, since they took time and memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Cost {
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
}

impl Cost {
    /// Whether either number is above that of `max`.
    pub(crate) fn exceeds(self, max: Self) -> bool {
        self.rows > max.rows || self.bytes > max.bytes
    }
}

/// What [`Txn::changes`] had for a key before a change: `None` if the transaction had not touched the key,
/// `Some(None)` if it had deleted it, and otherwise the value that it had put.
pub(super) type PreviousChange = Option<Option<Bytes>>;

/// A state of the transaction to which [`Txn::rollback`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub struct Savepoint(usize);

impl<'a> Txn<'a> {
    /// A transaction without changes on `base`.
    #[must_use]
    pub fn new(base: &'a dyn Read) -> Self {
        Self {
            base,
            changes: BTreeMap::new(),
            undo: Vec::new(),
            bytes: 0,
            cost: Cost::default(),
            base_locks: None,
            locks: LockIndex::default(),
        }
    }

    /// Uses an index of the base's locks.
    pub(super) fn with_locks(mut self, locks: &'a dyn LockSource) -> Self {
        self.base_locks = Some(locks);
        self
    }

    /// The locks of a file, including own changes.
    pub(super) fn file_locks(&mut self, ino: Ino) -> Result<FileLocks, KvError> {
        if let Some(locks) = self.locks.get(ino) {
            return Ok(locks);
        }
        let base = lock_index::read(self.base, self.base_locks, ino)?;
        self.locks
            .build(ino, base, lock_index::rows_of(&self.changes, ino))
    }

    /// The value of `key`, including own changes.
    pub fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        match self.changes.get(key) {
            Some(change) => Ok(change.clone()),
            None => self.base.get(key),
        }
    }

    /// Whether this transaction has put or deleted `key`.
    pub(super) fn has_changed(&self, key: &[u8]) -> bool {
        self.changes.contains_key(key)
    }

    /// Whether any key starts with `prefix`. Reads the engine only if the transaction has put no such key.
    pub(crate) fn has_prefix(&self, prefix: &[u8]) -> Result<bool, KvError> {
        let own = self
            .changes
            .range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        let mut own = own.take_while(|(key, _)| key.starts_with(prefix));
        Ok(own.any(|(_, value)| value.is_some())
            || self
                .scan(prefix_range(prefix), false)
                .next()
                .transpose()?
                .is_some())
    }

    /// Sets the value of a key.
    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.change(key, Some(value));
    }

    /// Deletes a key if it exists.
    pub fn delete(&mut self, key: Bytes) {
        self.change(key, None);
    }

    fn change(&mut self, key: Bytes, value: Option<Bytes>) {
        let bytes = key.len() + value.as_ref().map_or(0, Bytes::len);
        self.bytes += bytes;
        self.cost.rows += 1;
        self.cost.bytes += bytes;
        self.locks.follow(&key, value.as_ref());
        let before = self.changes.insert(key.clone(), value);
        self.undo.push((key, before));
    }

    /// The keys in `range` with their values, in order, including own changes. Reads the engine only as far
    /// as the caller consumes the scan.
    pub fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }

        let bounds: (Bound<&[u8]>, Bound<&[u8]>) = (
            range.0.as_ref().map(Vec::as_slice),
            range.1.as_ref().map(Vec::as_slice),
        );
        let changes = self.changes.range::<[u8], _>(bounds);
        if changes.clone().next().is_none() {
            return self.base.scan(range, reverse);
        }

        let base = self.base.scan(range.clone(), reverse);
        let changes = changes.map(|(key, change)| (key.clone(), change.clone()));
        if reverse {
            Box::new(Merged::new(base, changes.rev(), reverse))
        } else {
            Box::new(Merged::new(base, changes, reverse))
        }
    }

    /// Remembers the current state for [`Txn::rollback`].
    pub fn savepoint(&mut self) -> Savepoint {
        Savepoint(self.undo.len())
    }

    /// The keys that were changed after a savepoint. [`Txn::value_before`] tells their values at the
    /// savepoint.
    pub(super) fn changed_since(&self, savepoint: Savepoint) -> BTreeMap<Bytes, PreviousChange> {
        // From the end, so that the first change of a key stays in the map.
        let mut changed = BTreeMap::new();
        changed.extend(self.undo.iter().skip(savepoint.0).rev().cloned());
        changed
    }

    /// The value that a key had before a change.
    pub(super) fn value_before(
        &self,
        key: &[u8],
        previous: PreviousChange,
    ) -> Result<Option<Bytes>, KvError> {
        previous.map_or_else(|| self.base.get(key), Ok)
    }

    /// Undoes all changes since `to`. Later savepoints become invalid.
    pub fn rollback(&mut self, to: Savepoint) {
        while self.undo.len() > to.0 {
            let Some((key, before)) = self.undo.pop() else {
                return;
            };
            self.locks.forget(&key);
            match before {
                Some(change) => self.changes.insert(key, change),
                None => self.changes.remove(&key),
            };
        }
    }

    /// Ends a log entry: its changes can no longer be undone, all savepoints become invalid, and the cost
    /// starts at zero again.
    pub(crate) fn seal(&mut self) {
        self.undo.clear();
        self.cost = Cost::default();
    }

    /// Cost of the current log entry so far.
    pub(crate) fn cost(&self) -> Cost {
        self.cost
    }

    /// Bytes of all keys and values that were put or deleted, in all log entries of the transaction. Changes
    /// that were overwritten or rolled back still count.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// All changes, for the engine.
    #[must_use]
    pub fn into_batch(self) -> Batch {
        Batch {
            changes: self.changes.into_iter().collect(),
        }
    }
}

impl Read for Txn<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        Txn::get(self, key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        Txn::scan(self, range, reverse)
    }

    fn pin_committed(&self) -> Result<Option<Arc<dyn Read>>, KvError> {
        self.base.pin_committed()
    }
}

/// A key, and its new value or `None` if it was deleted.
pub(super) type KeyChange = (Bytes, Option<Bytes>);

/// Merges a scan with newer changes. Both must have the same order.
pub(super) struct Merged<'a, C: Iterator<Item = KeyChange>> {
    base: Peekable<Scan<'a>>,
    changes: Peekable<C>,
    reverse: bool,
}

impl<'a, C: Iterator<Item = KeyChange>> Merged<'a, C> {
    pub(super) fn new(base: Scan<'a>, changes: C, reverse: bool) -> Self {
        Self {
            base: base.peekable(),
            changes: changes.peekable(),
            reverse,
        }
    }
}

impl<C: Iterator<Item = KeyChange>> Iterator for Merged<'_, C> {
    type Item = Result<Pair, KvError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            // Which comes first in the scan's direction: the base's key (`Less`), or the changed key.
            let order = match (self.base.peek(), self.changes.peek()) {
                (_, None) | (Some(Err(_)), _) => return self.base.next(),
                (None, Some(_)) => std::cmp::Ordering::Greater,
                (Some(Ok((key, _))), Some((changed, _))) => {
                    let order = key.cmp(changed);
                    if self.reverse { order.reverse() } else { order }
                }
            };
            if order.is_lt() {
                return self.base.next();
            }
            // The change replaces the base's row.
            if order.is_eq() {
                self.base.next();
            }
            // A deletion yields no row, so the loop goes on.
            if let (key, Some(value)) = self.changes.next()? {
                return Some(Ok((key, value)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::kv::{Engine, MemoryEngine};

    /// Runs random changes, savepoints and rollbacks. Reads must match an engine that has the changes.
    #[test]
    fn reads_see_the_engine_with_the_changes_on_top() {
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let engine = MemoryEngine::new();
            engine
                .write(Batch {
                    changes: random_changes(&mut rng, 30),
                })
                .unwrap();
            let mut txn = Txn::new(&engine);
            let mut model = engine_with(&engine, &[]);
            let mut saved = Vec::new();
            for step in 0..40 {
                match rng.random_range(0..10) {
                    0 => saved.push((txn.savepoint(), model.clone())),
                    1 if !saved.is_empty() => {
                        saved.truncate(rng.random_range(1..=saved.len()));
                        let (savepoint, before) = saved.pop().unwrap();
                        txn.rollback(savepoint);
                        model = before;
                    }
                    2 => {
                        txn.seal();
                        saved.clear();
                    }
                    _ => {
                        for (key, value) in random_changes(&mut rng, 3) {
                            match value.clone() {
                                Some(value) => txn.put(key.clone(), value),
                                None => txn.delete(key.clone()),
                            }
                            model.retain(|(found, _)| *found != key);
                            model.extend(value.map(|value| (key, value)));
                            model.sort();
                        }
                    }
                }
                check(&txn, &model, &mut rng, &format!("seed {seed}, step {step}"));
            }
            let changes = txn.into_batch().changes;
            assert_eq!(engine_with(&engine, &changes), model, "seed {seed}");
        }
    }

    fn check(txn: &Txn<'_>, model: &[Pair], rng: &mut StdRng, what: &str) {
        let key = random_key(rng);
        let expected = model
            .iter()
            .find(|(found, _)| *found == key)
            .map(|(_, value)| value.clone());
        assert_eq!(txn.get(&key).unwrap(), expected, "{what}");
        let mut bound = || match rng.random_range(0..3) {
            0 => Bound::Unbounded,
            1 => Bound::Included(random_key(rng).to_vec()),
            _ => Bound::Excluded(random_key(rng).to_vec()),
        };
        let range = (bound(), bound());
        let inside = |key: &Bytes| std::ops::RangeBounds::contains(&range, &key.to_vec());
        let mut expected: Vec<Pair> = model.iter().filter(|(key, _)| inside(key)).cloned().collect();
        for reverse in [false, true] {
            let found: Vec<Pair> = txn.scan(range.clone(), reverse).map(Result::unwrap).collect();
            assert_eq!(found, expected, "{what}, {range:?}, {reverse}");
            expected.reverse();
        }
    }

    fn engine_with(engine: &MemoryEngine, changes: &[(Bytes, Option<Bytes>)]) -> Vec<Pair> {
        engine
            .write(Batch {
                changes: changes.to_vec(),
            })
            .unwrap();
        engine
            .scan((Bound::Unbounded, Bound::Unbounded), false)
            .map(Result::unwrap)
            .collect()
    }

    fn random_key(rng: &mut StdRng) -> Bytes {
        Bytes::from(vec![b'a' + rng.random_range(0..5), b'a' + rng.random_range(0..5)])
    }

    fn random_changes(rng: &mut StdRng, count: usize) -> Vec<(Bytes, Option<Bytes>)> {
        let value = |rng: &mut StdRng| {
            rng.random_ratio(2, 3)
                .then(|| Bytes::from(vec![rng.random::<u8>()]))
        };
        (0..count).map(|_| (random_key(rng), value(rng))).collect()
    }

    /// A scan of a long range reads only as much as the caller consumes.
    #[test]
    fn a_scan_is_lazy() {
        struct Counting(std::sync::atomic::AtomicUsize);
        impl Read for Counting {
            fn get(&self, _: &[u8]) -> Result<Option<Bytes>, KvError> {
                Ok(None)
            }
            fn scan(&self, _: KeyRange, _: bool) -> Scan<'_> {
                Box::new((0..100_000u32).map(|n| {
                    self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                    Ok((Bytes::copy_from_slice(&n.to_be_bytes()), Bytes::new()))
                }))
            }
        }
        let base = Counting(0.into());
        let mut txn = Txn::new(&base);
        txn.delete(Bytes::copy_from_slice(&1u32.to_be_bytes()));
        let found: Vec<Pair> = txn
            .scan((Bound::Unbounded, Bound::Unbounded), false)
            .take(3)
            .map(Result::unwrap)
            .collect();
        assert_eq!(
            found.last().unwrap().0,
            Bytes::copy_from_slice(&3u32.to_be_bytes())
        );
        drop(txn);
        assert!(base.0.into_inner() < 10);
    }
}
