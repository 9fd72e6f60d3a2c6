//! Saves the rows that an operation replaces, for the snapshots that show them.

use std::collections::BTreeMap;

use crate::meta::history::{self, HistoryPoint, SavedValue, SnapshotTree, SweepKind};
use crate::meta::keys::{self, Counter, Table};
use crate::meta::*;

use super::namespace::FIRST_INO;
use super::step::{Fail, Step, add_to_total, signed, unfit};

/// Most snapshots in the history of a project, with removed ones whose rows are not swept yet.
const HISTORY_POINTS_MAX: usize = 4 * SNAPSHOTS_MAX;

/// The newest snapshot of a project that is not removed, followed by the removed ones after it.
pub(super) type HistoryTail = Vec<HistoryPoint>;

/// Whether the newest snapshot may contain the inode.
fn covers(tail: &[HistoryPoint], ino: Ino) -> bool {
    tail.first().is_some_and(|newest| ino < newest.next_ino)
}

impl Step<'_, '_> {
    fn history_tail(&self, project: ProjectId) -> Result<HistoryTail, Fail> {
        if project == NO_PROJECT || self.context.speculative || self.context.level < SAVED_ROWS_LEVEL {
            return Ok(Vec::new());
        }
        let mut points = history::points(self.txn, project)?;
        let newest = points.iter().rposition(|point| !point.is_removed);
        points.drain(..newest.unwrap_or(points.len()));
        Ok(points)
    }

    /// Whether a snapshot may show rows of the inode.
    pub(super) fn is_in_snapshot(&self, inode: &Inode) -> Result<bool, Fail> {
        Ok(covers(&self.history_tail(inode.project)?, inode.ino))
    }

    pub(super) fn put_history(&mut self, project: ProjectId, points: &[HistoryPoint]) -> Result<(), Fail> {
        let key = keys::of_project(Table::History, project).into();
        match points {
            [] => self.txn.delete(key),
            _ => self.txn.put(key, value::encode(&points)?),
        }
        Ok(())
    }

    /// Begins a snapshot of a volume under an unused project number. Returns the snapshot's top directory.
    pub(super) fn begin_snapshot(
        &mut self,
        snapshot: ProjectId,
        volume: &Volume,
        parent: Ino,
    ) -> Result<Ino, Fail> {
        let mut points = history::points(self.txn, volume.project)?;
        if points.len() >= HISTORY_POINTS_MAX {
            return Err(Refusal::Busy.into());
        }
        points.push(HistoryPoint {
            snapshot,
            next_ino: tables::counter(self.txn, Counter::NextIno)?.unwrap_or(FIRST_INO),
            is_removed: false,
        });
        self.put_history(volume.project, &points)?;
        let tree = SnapshotTree {
            source: volume.project,
            root: volume.root,
            parent,
            saved_bytes: 0,
        };
        let key = keys::of_project(Table::SnapshotTree, snapshot);
        self.txn.put(key.into(), value::encode(&tree)?);
        Ok(history::snapshot_ino(snapshot, volume.root))
    }

    /// Makes a snapshot unreadable, and schedules its saved rows for a sweep.
    pub(super) fn end_snapshot(&mut self, snapshot: ProjectId) -> Result<(), Fail> {
        let tree = history::tree(self.txn, snapshot)?;
        let source = tree
            .ok_or_else(|| unfit(format!("snapshot {snapshot} has no tree")))?
            .source;
        let mut points = history::points(self.txn, source)?;
        for point in &mut points {
            point.is_removed |= point.snapshot == snapshot;
        }
        self.put_history(source, &points)?;
        self.txn
            .delete(keys::of_project(Table::SnapshotTree, snapshot).into());
        self.begin_sweep(snapshot, SweepKind::Snapshot { source })
    }

    /// Saves the earlier values of the rows that this operation has changed. `owners` has the project of each inode
    /// that these rows belong to.
    pub(super) fn save_replaced_rows(&mut self, owners: &BTreeMap<Ino, ProjectId>) -> Result<(), Fail> {
        let mut tails = BTreeMap::new();
        for project in owners.values() {
            if !tails.contains_key(project) {
                tails.insert(*project, self.history_tail(*project)?);
            }
        }
        if tails.values().all(Vec::is_empty) {
            return Ok(());
        }
        for (row, previous) in self.txn.changed_since(self.start) {
            let tail = keys::owner_of(&row).and_then(|ino| {
                let tail = tails.get(owners.get(&ino)?)?;
                covers(tail, ino).then_some(tail)
            });
            let Some(tail @ [newest, ..]) = tail.map(Vec::as_slice) else {
                continue;
            };
            let new = self.txn.get(&row)?;
            match self.first_saved(&row, tail)? {
                // The row has come and gone since the last snapshot. Otherwise each temporary file would leave rows.
                Some((point, None)) if new.is_none() && tail.last() == Some(&point) => {
                    self.delete_saved(&row, point.snapshot, &None)?;
                }
                Some(_) => {}
                // The snapshot shows the same bytes, and need not keep their old place.
                None if self.only_moves_bytes => {}
                None => {
                    let old = self.txn.value_before(&row, previous)?;
                    if old != new {
                        self.put_saved(&row, newest.snapshot, &old)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn first_saved(
        &self,
        row: &[u8],
        points: &[HistoryPoint],
    ) -> Result<Option<(HistoryPoint, SavedValue)>, Fail> {
        for point in points {
            if let Some(saved) = history::saved(self.txn, row, point.snapshot)? {
                return Ok(Some((*point, saved)));
            }
        }
        Ok(None)
    }

    /// The number of the newest snapshot that does not show the volume's version of a row.
    pub(super) fn last_saved_for(&self, row: &[u8]) -> Result<Option<ProjectId>, Fail> {
        let last = self.txn.scan(keys::saved_since(row, NO_PROJECT), true).next();
        let last = last.transpose()?.map(|(key, _)| history::last_project(&key));
        Ok(last.transpose()?)
    }

    pub(super) fn put_saved(
        &mut self,
        row: &[u8],
        snapshot: ProjectId,
        saved: &SavedValue,
    ) -> Result<(), Fail> {
        self.txn
            .put(keys::saved_row(row, snapshot).into(), value::encode(saved)?);
        self.txn
            .put(keys::saved_key(snapshot, row).into(), value::encode(&())?);
        self.count_saved(row, snapshot, saved, 1)
    }

    pub(super) fn delete_saved(
        &mut self,
        row: &[u8],
        snapshot: ProjectId,
        saved: &SavedValue,
    ) -> Result<(), Fail> {
        self.txn.delete(keys::saved_row(row, snapshot).into());
        self.txn.delete(keys::saved_key(snapshot, row).into());
        self.count_saved(row, snapshot, saved, -1)
    }

    /// Counts the size and the chunk reference of a saved row. `rows` is 1 for a new row, and -1 for a deleted one.
    fn count_saved(
        &mut self,
        row: &[u8],
        snapshot: ProjectId,
        saved: &SavedValue,
        rows: i64,
    ) -> Result<(), Fail> {
        let mut bytes = signed(2 * row.len() + saved.as_ref().map_or(0, |value| value.len()));
        if let Some(extent) = history::extent_in(row, saved)?
            && let Source::Chunk { id, .. } = extent.source
            && let Some(ino) = keys::owner_of(row)
        {
            let len = i64::try_from(extent.len).unwrap_or(i64::MAX);
            self.refs
                .change(id, history::snapshot_ino(snapshot, ino), rows * len);
            bytes = bytes.saturating_add(len);
        }
        let total = self.saved_bytes.entry(snapshot).or_default();
        *total = total.saturating_add(rows * bytes);
        Ok(())
    }

    /// Writes the collected changes of the snapshots' sizes.
    pub(super) fn put_saved_bytes(&mut self) -> Result<(), Fail> {
        for (snapshot, bytes) in std::mem::take(&mut self.saved_bytes) {
            if let Some(mut tree) = history::tree(self.txn, snapshot)? {
                tree.saved_bytes = add_to_total("bytes of a snapshot", tree.saved_bytes, bytes);
                let key = keys::of_project(Table::SnapshotTree, snapshot);
                self.txn.put(key.into(), value::encode(&tree)?);
            }
        }
        Ok(())
    }
}
