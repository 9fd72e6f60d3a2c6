//! Checks that the parts of an [`Overlay`] agree. Only tests and the simulation run this, after its changes.
//!
//! The overlay holds the rows that this node has changed and not committed yet. Each row has the number of
//! its last change. Beside the rows, it keeps four things that must match them: lists of the keys of each
//! change, an estimate of their memory, a second row for each directory entry, and an index of the file
//! locks.

use super::layers::Changes;
use super::{Overlay, inode_of};
use crate::invariants::{BrokenInvariant, Invariants, broken, require};
use crate::meta::keys::{self, Table};
use crate::meta::tables::NamedEntry;
use crate::meta::{Dirent, value};

const LISTED: &str = "Each row is listed under its last change, and each listed key has a row.";
const MEMORY: &str = "The estimate of the memory is the sum of the rows.";
const NAMES: &str = "The entries by name and those by cookie are the same.";
const LOCKS: &str = "The index of locks shows each row of the files that it has.";

impl Invariants for Overlay {
    fn check(&self) -> Result<(), BrokenInvariant> {
        let changes = self.layers.read();
        self.check_lists(&changes)?;
        check_names(&changes)?;

        let sum: usize = changes.rows.iter().map(|(key, row)| row.bytes(key)).sum();
        require(changes.bytes == sum, MEMORY, (changes.bytes, sum))?;

        let locks = changes.locks.lock();
        let stale = locks.stale_file(&changes.rows, |row| row.value.as_ref());
        require(stale.is_none(), LOCKS, stale)
    }

    fn parts(&self) -> usize {
        self.layers.read().rows.len() + self.touched.len()
    }
}

impl Overlay {
    /// To drop the rows of committed changes, the overlay finds them through `touched`, the keys of each
    /// change, and `kept`, the inodes whose rows had to stay longer. A row that neither lists would never be
    /// dropped, and would hide the committed row for ever.
    fn check_lists(&self, changes: &Changes) -> Result<(), BrokenInvariant> {
        // A listed key may have been changed again, so its row can have a higher number.
        for (number, touched) in &self.touched {
            for key in touched {
                let has_row = changes.rows.get(key).is_some_and(|row| row.number >= *number);
                require(has_row, LISTED, (number, key))?;
            }
        }

        for (ino, number) in &self.kept {
            let row = changes.rows.get(&keys::inode(*ino)[..]);
            require(
                row.is_some_and(|row| row.number >= *number),
                LISTED,
                (number, ino),
            )?;
        }

        for (key, row) in &changes.rows {
            let is_touched = self
                .touched
                .get(&row.number)
                .is_some_and(|keys| keys.contains(key));
            let is_kept = || inode_of(key).is_some_and(|ino| self.kept.get(&ino) == Some(&row.number));
            require(is_touched || is_kept(), LISTED, (row.number, key))?;
        }
        Ok(())
    }
}

/// A directory entry has one row by name, for lookups, and one by cookie, for readdir. One change writes
/// both, so they also leave the overlay together.
fn check_names(changes: &Changes) -> Result<(), BrokenInvariant> {
    let mut by_name = 0;
    let mut by_cookie = 0;
    for (key, row) in &changes.rows {
        let Some(coded) = &row.value else { continue };
        if key.first() == Some(&(Table::EntryByCookie as u8)) {
            by_cookie += 1;
        } else if key.first() == Some(&(Table::EntryByName as u8)) {
            by_name += 1;
            find_by_cookie(changes, key, coded).ok_or_else(|| broken(NAMES, key))?;
        }
    }
    require(by_name == by_cookie, NAMES, (by_name, by_cookie))
}

/// The row by cookie that says the same as this row by name.
fn find_by_cookie(changes: &Changes, key: &[u8], coded: &[u8]) -> Option<NamedEntry> {
    let entry: Dirent = value::decode("an entry", coded).ok()?;
    let twin_key = keys::entry_by_cookie(keys::u64_at(key, 1)?, entry.cookie);
    let twin_row = changes.rows.get(&twin_key[..])?;
    let twin: NamedEntry = value::decode("an entry", twin_row.value.as_ref()?).ok()?;

    let is_same = twin.ino == entry.ino && twin.kind == entry.kind && twin.name == key[9..];
    is_same.then_some(twin)
}
