//! The changes of this node that are not committed yet, on top of the committed metadata.
//!
//! A node that holds the leases of some inodes acknowledges changes of them at once, and commits them later
//! (crate `write-behind`). Its own calls must see these changes meanwhile. So the overlay runs each operation
//! through the code of `apply`, and keeps the resulting rows in memory, where they hide the committed ones.
//! The leases keep other nodes from changing these inodes, so the log entry later has the same result. Quotas
//! depend on other files, too. So the caller checks them beforehand, and `apply` does not enforce them for
//! these entries.
//!
//! The caller numbers its changes, and reports with [`Overlay::committed`] up to which number the node has
//! applied them from the log. Their rows then leave the overlay. A row only leaves once the committed state
//! has it, so readers never see a change disappear. The exception is [`Overlay::clear`], with which the
//! caller gives up changes that it can no longer commit.
//!
//! The overlay holds inodes, names, extended attributes, locks, and the list of inodes without a name. It has
//! no extents, chunk references or counts of used space: the caller keeps the written bytes itself.

mod invariants;
mod layers;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::keys::{self, Table};
use super::txn::KeyChange;
use super::types::*;
use super::{Event, MetaError, Proposal, Reader, Reply, Txn, apply};
use crate::kv::KvError;
use layers::{Changes, Layers, Row};

/// Changes of inodes, names, extended attributes and locks that only this node sees. It has made them under
/// leases, and the log entries with them are not applied yet. The changes are computed by the same code as in
/// [`super::MetaStore::apply`], so the log leads to the same state.
///
/// One thread changes an overlay. Others can read through [`Overlay::reader`] at the same time.
///
/// # Invariants
/// - Each row is listed under its last change, and each listed key has a row.
/// - The estimate of the memory is the sum of the rows.
/// - The entries by name and those by cookie are the same.
/// - The index of locks shows each row of the files that it has.
pub struct Overlay {
    layers: Arc<Layers>,
    /// The changed keys by the number of their change. A key that was changed under several numbers is listed
    /// under each.
    touched: BTreeMap<u64, Vec<Bytes>>,
    /// Inodes whose rows [`Overlay::committed`] had to keep, with the number of their last change at that
    /// time.
    kept: BTreeMap<Ino, u64>,
}

impl Overlay {
    /// An empty overlay on `base`, which must always read the newest state, not a snapshot.
    #[must_use]
    pub fn new(base: &Reader) -> Self {
        Self {
            layers: Arc::new(Layers::new(base.clone())),
            touched: BTreeMap::new(),
            kept: BTreeMap::new(),
        }
    }

    /// Runs an operation as if it were the next log entry, and stores its changes under `number`. A refused
    /// operation changes nothing.
    ///
    /// The operation must be a write or one that [`super::Op::can_be_batched`]. `Create` needs an inode
    /// number that the node has reserved through the log. If a directory moves, the caller must keep those
    /// above its new parent from moving. File data is not stored: a write only changes the file's attributes,
    /// and `allocated_bytes` is then an estimate.
    pub fn apply(
        &mut self,
        number: u64,
        proposal: &Proposal,
    ) -> Result<Result<(Reply, Vec<Event>), MetaError>, KvError> {
        let layers = self.layers.clone();
        let mut txn = Txn::new(&*layers).with_locks(&*layers);
        let mut events = Vec::new();
        let answer = apply::speculate(&mut txn, proposal, &mut events)?;
        Ok(answer.map(|reply| {
            self.add_rows(number, txn.into_batch().changes);
            (reply, events)
        }))
    }

    /// Drops rows whose last change has a number up to `number`, because the committed state now contains
    /// them. If `keep` returns true for an inode, the row with its attributes stays until a later call. The
    /// caller needs that for a file with uncommitted writes, which commit apart from the numbered changes.
    pub fn committed(&mut self, number: u64, keep: impl Fn(Ino) -> bool) {
        let later = match number.checked_add(1) {
            Some(next) => self.touched.split_off(&next),
            None => BTreeMap::new(),
        };
        let done = std::mem::replace(&mut self.touched, later);

        // The rows of inodes move to `kept`, where `keep` decides about them. All other rows can go.
        let mut forgotten = Vec::new();
        for (number, touched) in done {
            for key in touched {
                match inode_of(&key) {
                    Some(ino) => _ = self.kept.insert(ino, number),
                    None => forgotten.push((key, number)),
                }
            }
        }

        // `keep` is the caller's code, so it runs before the lock of the rows is taken.
        self.kept.retain(|ino, changed| {
            let is_kept = *changed > number || keep(*ino);
            if !is_kept {
                forgotten.push((keys::inode(*ino).into(), *changed));
            }
            is_kept
        });

        // A row with another number was changed again, and that change is not committed yet.
        let mut changes = self.layers.write();
        for (key, number) in forgotten {
            if changes.rows.get(&key).is_some_and(|row| row.number == number) {
                changes.remove(&key);
            }
        }
    }

    /// Drops all changes.
    pub fn clear(&mut self) {
        self.touched.clear();
        self.kept.clear();
        *self.layers.write() = Changes::default();
    }

    /// Estimate of the memory that the changes take, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.layers.read().bytes
    }

    /// Whether the overlay has no changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.layers.read().rows.is_empty()
    }

    /// Whether the overlay has a change of this inode's record.
    #[must_use]
    pub fn has_record(&self, ino: Ino) -> bool {
        self.layers.read().rows.contains_key(&keys::inode(ino)[..])
    }

    /// The number of the first change that [`Overlay::committed`] has not covered.
    #[must_use]
    pub fn oldest_change(&self) -> Option<u64> {
        self.touched.keys().next().copied()
    }

    /// Reads the committed state with the changes on top, including later ones. A long listing may or may not
    /// show changes that are made while it runs. Each of its rows is consistent.
    #[must_use]
    pub fn reader(&self) -> Reader {
        Reader::new(self.layers.clone()).with_locks(self.layers.clone())
    }

    /// Adds the changes in one step, so that readers see all of them or none.
    fn add_rows(&mut self, number: u64, rows: Vec<KeyChange>) {
        let mut changes = self.layers.write();
        for (key, value) in rows {
            if is_overlay_row(&key) && changes.put(key.clone(), Row { number, value }) {
                self.touched.entry(number).or_default().push(key);
            }
        }
    }
}

/// Whether the overlay stores changes of the key's table.
fn is_overlay_row(key: &[u8]) -> bool {
    const TABLES: [Table; 7] = [
        Table::Inode,
        Table::EntryByName,
        Table::EntryByCookie,
        Table::Xattr,
        Table::Orphan,
        Table::Lock,
        Table::SessionLock,
    ];
    TABLES.iter().any(|table| key.first() == Some(&(*table as u8)))
}

/// The inode whose record has this key.
fn inode_of(key: &[u8]) -> Option<Ino> {
    let is_record = key.first() == Some(&(Table::Inode as u8));
    if is_record { keys::u64_at(key, 1) } else { None }
}
