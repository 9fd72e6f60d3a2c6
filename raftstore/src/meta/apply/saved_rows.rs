//! Saves the rows that an operation replaces, for the snapshots that show them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;

use crate::meta::history::{self, HistoryPoint, SavedValue, SnapshotTree, SweepKind};
use crate::meta::keys::{self, Counter, Table};
use crate::meta::txn::PreviousChange;
use crate::meta::*;

use super::namespace::FIRST_INO;
use super::step::{Fail, Step, add_to_total, signed, unfit};

/// Most snapshots in the history of a project, with removed ones whose rows are not swept yet.
const HISTORY_POINTS_MAX: usize = 4 * SNAPSHOTS_MAX;

/// The newest snapshot of a project that is not removed, followed by the removed ones after it.
pub(super) type HistoryTail = Vec<HistoryPoint>;

/// An inode whose rows an operation may have changed.
#[derive(Clone, Copy)]
pub(super) struct RowOwner {
    pub(super) project: ProjectId,
    /// The inode had no name before the operation.
    pub(super) was_orphan: bool,
}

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

    /// Saves the earlier values of the rows that this operation has changed.
    pub(super) fn save_replaced_rows(&mut self, owners: &BTreeMap<Ino, RowOwner>) -> Result<(), Fail> {
        let (mut tails, mut keepers) = (BTreeMap::new(), BTreeMap::new());
        for (ino, owner) in owners {
            let tail = match tails.entry(owner.project) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(self.history_tail(owner.project)?),
            };
            if let Some(last) = tail.last().filter(|_| covers(tail, *ino)) {
                let keeper = if owner.was_orphan && self.context.level >= MINIMAL_HISTORY_LEVEL {
                    self.keeper_of_deleted(*ino)?
                } else {
                    tail.first().map(|newest| newest.snapshot)
                };
                keepers.insert(*ino, (keeper, last.snapshot));
            }
        }
        if keepers.is_empty() {
            return Ok(());
        }
        for (row, previous) in self.txn.changed_since(self.start) {
            if let Some((keeper, last)) = keys::owner_of(&row).and_then(|ino| keepers.get(&ino)) {
                self.save_row(&row, previous, *keeper, *last)?;
            }
        }
        Ok(())
    }

    /// `keeper` is the newest snapshot that needs the row. `last` is the highest number in the history.
    fn save_row(
        &mut self,
        row: &[u8],
        previous: PreviousChange,
        keeper: Option<ProjectId>,
        last: ProjectId,
    ) -> Result<(), Fail> {
        let new = self.txn.get(row)?;
        let first = match keeper {
            // The usual case needs no scan, which would visit every level of the engine.
            Some(keeper) if keeper == last => history::saved(self.txn, row, last)?.map(|saved| (last, saved)),
            Some(keeper) => history::versions(self.txn, row, keeper, false)
                .next()
                .transpose()?,
            None => None,
        };
        let newest = match (first, keeper) {
            // After a move, the snapshot shows the same bytes, and need not keep their old place.
            (None, Some(keeper)) if !self.only_moves_bytes => {
                let old = self.txn.value_before(row, previous)?;
                if old != new {
                    self.put_saved(row, keeper, &old)?;
                }
                return Ok(());
            }
            _ if new.is_some() => return Ok(()),
            (Some(version), _) if version.0 == last => Some(version),
            _ if self.context.level < MINIMAL_HISTORY_LEVEL => return Ok(()),
            _ => history::versions(self.txn, row, NO_PROJECT, true)
                .next()
                .transpose()?,
        };
        // The row has come and gone, and no snapshot shows it. Otherwise each temporary file would leave rows.
        if let Some((snapshot, None)) = newest {
            self.delete_saved(row, snapshot, &None)?;
        }
        Ok(())
    }

    /// The newest snapshot that may show an inode which has no name now. An inode that has lost its names never gets one again.
    fn keeper_of_deleted(&self, ino: Ino) -> Result<Option<ProjectId>, Fail> {
        for version in history::versions(self.txn, &keys::inode(ino), NO_PROJECT, true) {
            let (named_until, saved) = version?;
            let inode = saved.map(|coded| value::decode_inode(&coded)).transpose()?;
            if let Some(inode) = inode.filter(|inode| inode.nlink > 0) {
                let keeper = history::points(self.txn, inode.project)?
                    .into_iter()
                    .rfind(|point| {
                        !point.is_removed && point.snapshot <= named_until && ino < point.next_ino
                    });
                return Ok(keeper.map(|point| point.snapshot));
            }
        }
        Ok(None)
    }

    /// Deletes a version if the snapshot shows the same without it.
    pub(super) fn delete_if_repeated(
        &mut self,
        row: &[u8],
        snapshot: ProjectId,
        saved: &SavedValue,
    ) -> Result<(), Fail> {
        if history::shown(self.txn, row, snapshot.saturating_add(1))? == *saved {
            self.delete_saved(row, snapshot, saved)?;
        }
        Ok(())
    }

    /// Applies the rules of [`MINIMAL_HISTORY_LEVEL`] to the versions that earlier levels have saved of a row.
    pub(super) fn delete_needless_versions(&mut self, row: &[u8]) -> Result<(), Fail> {
        let mut versions: Vec<_> =
            history::versions(self.txn, row, NO_PROJECT, false).collect::<Result<_, _>>()?;
        self.spend_for_value(versions.iter().flat_map(|(_, saved)| saved).map(Bytes::len).sum());
        if let Some(ino) = keys::owner_of(row)
            && self.find(ino)?.is_none_or(|inode| inode.nlink == 0)
        {
            let keeper = self.keeper_of_deleted(ino)?;
            let later = versions.split_off(versions.partition_point(|(number, _)| Some(*number) <= keeper));
            for (snapshot, saved) in later {
                self.delete_saved(row, snapshot, &saved)?;
                if let Some(keeper) = keeper
                    && versions.last().is_none_or(|(number, _)| *number < keeper)
                {
                    self.put_saved(row, keeper, &saved)?;
                    versions.push((keeper, saved));
                }
            }
        }
        for (snapshot, saved) in versions {
            self.delete_if_repeated(row, snapshot, &saved)?;
        }
        Ok(())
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
