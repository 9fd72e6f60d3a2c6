//! Reads the rows of a volume as they were at the time of a snapshot.
//!
//! A snapshot usually has no rows of its own. When `apply` first changes a row after a snapshot, it saves the
//! old value, or the fact that the row did not exist, under the newest snapshot's number. So a snapshot shows
//! the first saved version whose number is at least its own, or else the volume's present (*live*) row. That
//! version comes from the row's first change after the snapshot, and so has the value of the snapshot's time.
//!
//! [`SnapshotView`] offers that as an ordinary source of rows, which the functions of `tables.rs` read. A
//! scan merges the live rows with the saved versions, which sort in the same order. Both must come from one
//! frozen state: a change between the two reads would show through.
//!
//! Such a scan may have to skip any number of rows that only other snapshots show. [`RowPage`] puts a limit
//! on that work, for clones and restores, which read inside a log entry.

use std::iter::Peekable;
use std::sync::Arc;

use bytes::Bytes;

use super::{
    HistoryKind, SavedValue, SnapshotTree, last_project, left_out, shown, snapshot_ino, split_ino, tree,
};
use crate::kv::{KeyRange, KvError, Pair, Read, Scan};
use crate::meta::keys::Table;
use crate::meta::tables::NamedEntry;
use crate::meta::types::*;
use crate::meta::{ProjectId, keys, value};

/// One snapshot. Its keys and values have the inode numbers of the volume. Applications see other ones, with
/// the snapshot's number in the high bits: `split_ino` and `snapshot_ino` convert them.
pub(in crate::meta) struct SnapshotView<'a> {
    kv: &'a dyn Read,
    /// A frozen, committed state, because a row and its saved versions must be read at the same moment, and
    /// without uncommitted changes. `None` if `kv` is such a state itself.
    pinned: Option<Arc<dyn Read>>,
    snapshot: ProjectId,
    tree: SnapshotTree,
}

impl<'a> SnapshotView<'a> {
    /// Runs `read` on the snapshot that contains `ino`, with the volume's number for that inode. `None` if
    /// there is no such snapshot.
    pub(in crate::meta) fn read<T>(
        kv: &'a dyn Read,
        ino: Ino,
        read: impl FnOnce(&Self, Ino) -> Result<T, KvError>,
    ) -> Result<Option<T>, KvError> {
        let Some((snapshot, ino)) = split_ino(ino) else {
            return Ok(None);
        };

        // The snapshot's record comes from the same frozen state as its rows. A removal deletes the record
        // before any saved row, so a view that finds the record has all of them.
        let pinned = kv.pin_committed()?;
        let Some(tree) = tree(pinned.as_deref().unwrap_or(kv), snapshot)? else {
            return Ok(None);
        };

        let view = Self {
            kv,
            pinned,
            snapshot,
            tree,
        };
        read(&view, ino).map(Some)
    }

    /// Gives an inode the numbers that it has in the snapshot.
    pub(in crate::meta) fn show_inode(&self, inode: Inode) -> Inode {
        let parent = match inode.parent {
            // The top directory hangs below `.snapshots`, not below the volume's parent.
            _ if inode.ino == self.tree.root => self.tree.parent,
            0 => 0,
            parent => snapshot_ino(self.snapshot, parent),
        };
        Inode {
            ino: snapshot_ino(self.snapshot, inode.ino),
            parent,
            project: self.snapshot,
            ..inode
        }
    }

    /// Gives an entry the inode number that it has in the snapshot.
    pub(in crate::meta) fn show_entry(&self, entry: Dirent) -> Dirent {
        let ino = snapshot_ino(self.snapshot, entry.ino);
        Dirent { ino, ..entry }
    }

    fn state(&self) -> &dyn Read {
        self.pinned.as_deref().unwrap_or(self.kv)
    }

    /// A snapshot of the plain directories (all that is in no volume) leaves out the volumes and
    /// `.snapshots`, because `apply` does not save the rows below them for it. Returns `None` if the row is
    /// the name of such a directory, and otherwise `saved`.
    fn without_volumes(&self, row: &[u8], saved: SavedValue) -> Result<SavedValue, KvError> {
        let (ino, kind) = match (row.first().copied(), &saved) {
            _ if HistoryKind::of(self.snapshot) == HistoryKind::Volume => return Ok(saved),
            (Some(table), Some(coded)) if table == Table::EntryByName as u8 => {
                let Dirent { ino, kind, .. } = value::decode("a directory entry", coded)?;
                (ino, kind)
            }
            (Some(table), Some(coded)) if table == Table::EntryByCookie as u8 => {
                let NamedEntry { ino, kind, .. } = value::decode("a directory entry", coded)?;
                (ino, kind)
            }
            _ => return Ok(saved),
        };

        let is_left_out =
            kind == FileKind::Directory && left_out(self.state(), self.snapshot)?.contains(&ino);
        Ok(if is_left_out { None } else { saved })
    }

    fn begin_scan(&self, range: KeyRange, reverse: bool) -> SnapshotScan<'_> {
        SnapshotScan {
            saved: self.state().scan(keys::saved_rows(&range), reverse).peekable(),
            live: self.state().scan(range, reverse).peekable(),
            view: self,
            reverse,
            keys_read: 0,
        }
    }
}

impl Read for SnapshotView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.without_volumes(key, shown(self.state(), key, self.snapshot)?)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        let mut scan = self.begin_scan(range, reverse);
        let rows = std::iter::from_fn(move || scan.next_row().transpose());
        // Rows without a value did not exist at the time of the snapshot.
        Box::new(rows.filter_map(|row| row.map(|(key, value)| Some((key, value?))).transpose()))
    }
}

/// The first rows of a range. A snapshot may have to skip any number of older and newer rows to find them.
#[derive(Default)]
pub(in crate::meta) struct RowPage {
    pub(in crate::meta) rows: Vec<Pair>,
    /// The number of other rows and versions that the scan has read.
    pub(in crate::meta) skipped: usize,
    /// The last key that the scan has read, if it has stopped because it had skipped too much.
    pub(in crate::meta) stopped_at: Option<Bytes>,
}

impl RowPage {
    /// Reads in the snapshot that contains `ino`, or else in the live rows. Keys and values have the volume's
    /// numbers.
    pub(in crate::meta) fn read(
        kv: &dyn Read,
        ino: Ino,
        range: KeyRange,
        rows_max: usize,
        skipped_max: usize,
    ) -> Result<Self, KvError> {
        let mut page = Self::default();
        if split_ino(ino).is_none() {
            page.rows = kv.scan(range, false).take(rows_max).collect::<Result<_, _>>()?;
            return Ok(page);
        }

        SnapshotView::read(kv, ino, |view, _| {
            let mut scan = view.begin_scan(range, false);
            while page.rows.len() < rows_max
                && page.stopped_at.is_none()
                && let Some((key, value)) = scan.next_row()?
            {
                page.rows.extend(value.map(|value| (key.clone(), value)));
                page.skipped = scan.keys_read - page.rows.len();
                page.stopped_at = (page.skipped > skipped_max).then_some(key);
            }
            Ok(())
        })?;
        Ok(page)
    }
}

/// Merges the rows of a volume with their saved versions.
struct SnapshotScan<'a> {
    live: Peekable<Scan<'a>>,
    saved: Peekable<Scan<'a>>,
    view: &'a SnapshotView<'a>,
    reverse: bool,
    keys_read: usize,
}

impl SnapshotScan<'_> {
    /// The next row of the volume or of any snapshot, with the value that this snapshot shows.
    fn next_row(&mut self) -> Result<Option<(Bytes, SavedValue)>, KvError> {
        let live = next_key(&mut self.live)?;
        let saved = next_key(&mut self.saved)?.map(|key| key.slice_ref(keys::row_of_saved_row(&key)));
        let keys = live.iter().chain(&saved);
        let Some(row) = if self.reverse { keys.max() } else { keys.min() }.cloned() else {
            return Ok(None);
        };

        let mut current = None;
        if live.as_ref() == Some(&row) {
            current = self.live.next().transpose()?.map(|(_, value)| value);
            self.keys_read += 1;
        }

        let value = self.take_versions(&row)?.unwrap_or(current);
        let value = self.view.without_volumes(&row, value)?;
        Ok(Some((row, value)))
    }

    /// Consumes all saved versions of a row. Returns the one that the snapshot shows, or `None` if it shows
    /// the live row.
    fn take_versions(&mut self, row: &[u8]) -> Result<Option<SavedValue>, KvError> {
        let is_version = |pair: &Result<Pair, KvError>| match pair {
            Ok((key, _)) => keys::row_of_saved_row(key) == row,
            // The scan must end with the error, since the lost row may be the right version.
            Err(_) => true,
        };
        // The row can have versions both for its volume's snapshots and for those of the plain directories.
        // The two kinds have separate ranges of numbers, and only this snapshot's kind counts.
        let numbers = self.view.snapshot..HistoryKind::of(self.view.snapshot).numbers().end;
        let mut shown = None;
        while let Some(pair) = self.saved.next_if(is_version) {
            let (key, coded) = pair?;
            self.keys_read += 1;
            // The lowest number in the range counts. It comes first in a forward scan, and last in a reverse
            // one.
            if numbers.contains(&last_project(&key)?) && (self.reverse || shown.is_none()) {
                shown = Some(coded);
            }
        }

        shown
            .map(|coded| value::decode("a saved row", &coded))
            .transpose()
    }
}

/// The next key of a scan, without consuming its row.
fn next_key(scan: &mut Peekable<Scan<'_>>) -> Result<Option<Bytes>, KvError> {
    scan.next_if(Result::is_err).transpose()?;
    Ok(scan.peek().and_then(|pair| Some(pair.as_ref().ok()?.0.clone())))
}
