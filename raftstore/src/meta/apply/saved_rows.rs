//! The writing side of snapshots: saves the old value of each row that an operation changes, if a snapshot
//! shows it.
//!
//! A *project* is a directory tree, such as a volume. Each of its inodes stores the project's id. A snapshot
//! copies nothing: it is only a new, higher number in the project's *history*, the list of its snapshots.
//! These numbers have the type [`ProjectId`] too.
//!
//! Old versions of a row are saved under the numbers of snapshots. Snapshot N shows the first version that is
//! saved under N or higher, or else the present row (`history/mod.rs`). With the snapshots 5, 6 and 7 and one
//! version under 6, both 5 and 6 show that version, and 7 shows the present row. So a row must be saved once
//! after each snapshot, at its first change. The old value is saved in the same transaction as that change,
//! so neither a crash nor a reader can find one without the other.
//!
//! Single operations need not know that. At the end of each, [`Step::save_replaced_rows`] takes the changed
//! inodes, names, extended attributes and extents from the transaction's undo list. It saves their old values
//! under the number of the *keeper*, unless that has a version already. The keeper is the newest snapshot
//! that needs the row: simply the newest one, except for a deleted file. A saved extent refers to its chunk,
//! and so keeps it alive. A version can also say that the row did not exist. After a snapshot's removal, the
//! *snapshot GC* (`row_scans.rs`) passes its versions on to the next older one, or deletes them.
//!
//! The plain directories, *outside* of all volumes, have a history of their own, the *outside history*, which
//! is stored under `NO_PROJECT` (0). A file can be in both histories: if its directory became a volume later,
//! or through a hard link. Each history has its own range of numbers, and never reads a version of the other.
//! So the rule above is applied to each separately.
//!
//! The constants `*_LEVEL` are *feature levels*. The cluster's level says which rules all its nodes know, so
//! each newer rule applies only from its level on. `UNDO_LEVEL` has brought the outside history, and has
//! nothing to do with the undo list.
//!
//! These rules keep the saved rows few:
//!
//! - Inodes that are newer than the snapshot cost nothing.
//! - A row that comes and goes between two snapshots leaves nothing.
//! - The rows of a deleted file that was still open (an *orphan*) are saved only for the newest snapshot that
//!   shows it with a name. No path in a later snapshot leads to that file.
//! - A move of bytes to another chunk saves nothing. A snapshot that shows the present row finds the same
//!   bytes at their new location. A saved version stays as it is, and keeps its own chunk alive.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;

use crate::meta::history::{
    self, HistoryKind, HistoryPoint, RowScanKind, SavedValue, SnapshotTree, VersionOrder,
};
use crate::meta::keys::{self, Counter, Table};
use crate::meta::txn::PreviousChange;
use crate::meta::*;

use super::namespace::FIRST_INO;
use super::step::{Fail, Step, add_to_total, signed, unfit};

/// Most snapshots in the history of a project, with removed ones whose rows still wait for the snapshot GC.
const HISTORY_POINTS_MAX: usize = 4 * SNAPSHOTS_MAX;

/// The newest snapshot of a history that is not removed, followed by the removed ones after it. The removed
/// ones still matter: until the snapshot GC has run, versions remain under their numbers, and the first
/// snapshot of the tail shows those.
pub(super) type HistoryTail = Vec<HistoryPoint>;

/// What decides which snapshots need the old rows of an inode that an operation has touched.
#[derive(Clone, Copy)]
pub(super) struct RowInode {
    pub(super) project: ProjectId,
    /// The inode had no name before the operation.
    pub(super) was_orphan: bool,
    /// The file belongs to a project, and may have a hard link in a plain directory.
    pub(super) may_have_outside_name: bool,
}

impl RowInode {
    pub(super) fn of(inode: &Inode, was_orphan: bool) -> Self {
        Self {
            project: inode.project,
            was_orphan,
            may_have_outside_name: inode.may_have_outside_name(),
        }
    }

    /// The arguments for `history_tail`. For the outside history, a file with a name in a plain directory
    /// counts as a plain file.
    fn tail_key(self, kind: HistoryKind) -> (HistoryKind, ProjectId) {
        match kind {
            HistoryKind::Outside if self.may_have_outside_name => (kind, NO_PROJECT),
            _ => (kind, self.project),
        }
    }
}

/// Whether the newest snapshot may contain the inode. Inode numbers only rise, so an inode from `next_ino` on
/// was created after the snapshot.
fn covers(tail: &[HistoryPoint], ino: Ino) -> bool {
    tail.first().is_some_and(|newest| ino < newest.next_ino)
}

impl Step<'_, '_> {
    /// The snapshots of one history that may show the inodes of a project.
    fn history_of(&mut self, (kind, project): (HistoryKind, ProjectId)) -> Result<Vec<HistoryPoint>, Fail> {
        let mut points = match kind {
            // A node also runs operations speculatively, in its memory, before they are in the log. That
            // saves nothing. Nor do the feature levels at which each snapshot was a full copy.
            _ if self.context.speculative || self.context.level < SAVED_ROWS_LEVEL => return Ok(Vec::new()),
            HistoryKind::Volume if project == NO_PROJECT => return Ok(Vec::new()),
            HistoryKind::Volume => return Ok(history::points(self.txn, project)?),
            HistoryKind::Outside => history::points(self.txn, NO_PROJECT)?,
        };

        // Snapshots of the plain directories include directories with quotas, and projects that are being
        // turned back into plain directories (`Dissolving`). They show any other project only if they were
        // taken while it was still a plain directory.
        if !points.is_empty()
            && project != NO_PROJECT
            && let Some(record) = self.projects.record(self.txn, project)?
            && !matches!(record.kind, ProjectKind::Directory | ProjectKind::Dissolving)
        {
            let last = history::last_outside(self.txn, project)?;
            points.retain(|point| Some(point.snapshot) <= last);
        }
        Ok(points)
    }

    fn history_tail(&mut self, key: (HistoryKind, ProjectId)) -> Result<HistoryTail, Fail> {
        let mut points = self.history_of(key)?;
        let newest = points.iter().rposition(|point| !point.is_removed);
        points.drain(..newest.unwrap_or(points.len()));
        Ok(points)
    }

    /// Whether a snapshot may show rows of the inode.
    pub(super) fn is_in_snapshot(&mut self, inode: &Inode) -> Result<bool, Fail> {
        for kind in HistoryKind::ALL {
            if covers(
                &self.history_tail(RowInode::of(inode, false).tail_key(kind))?,
                inode.ino,
            ) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Call this when a plain directory becomes a volume, or is replaced by a restore. It records the last
    /// snapshot of the plain directories that shows the project's files, so that no rows are saved for later
    /// ones.
    pub(super) fn leave_outside_history(&mut self, project: ProjectId) -> Result<(), Fail> {
        if let Some(last) = history::points(self.txn, NO_PROJECT)?.last() {
            let key = keys::of_project(Table::LastOutside, project);
            self.txn.put(key.into(), value::encode(&last.snapshot)?);
        }
        Ok(())
    }

    /// The field `parent` for a plain inode that joins a project. A file with several names may keep one of
    /// them outside, so it gets the mark for that. Only directories need `parent`, so files store the mark
    /// there.
    pub(super) fn parent_in_project(&self, inode: &Inode) -> Ino {
        if inode.kind != FileKind::Directory && inode.nlink > 1 && self.context.level >= UNDO_LEVEL {
            OUTSIDE_NAME_MARK
        } else {
            inode.parent
        }
    }

    /// Marks the file `ino` as having a name outside of its project, if `directory`, which has a name for it,
    /// belongs to another project or to none.
    pub(super) fn mark_outside_name(&mut self, directory: Ino, ino: Ino) -> Result<(), Fail> {
        if self.context.level >= UNDO_LEVEL
            && let Some(file) = self.find(ino)?
            && file.kind != FileKind::Directory
            && file.project != NO_PROJECT
            && self
                .find(directory)?
                .is_some_and(|host| host.project != file.project)
        {
            self.edit(ino)?.parent = OUTSIDE_NAME_MARK;
        }
        Ok(())
    }

    pub(super) fn put_history(&mut self, project: ProjectId, points: &[HistoryPoint]) -> Result<(), Fail> {
        let key = keys::of_project(Table::History, project).into();
        match points {
            [] => self.txn.delete(key),
            _ => self.txn.put(key, value::encode(&points)?),
        }
        Ok(())
    }

    /// Adds the unused number `snapshot` to the history of the project `source`, whose top directory is
    /// `root`. `parent` is the directory in which the snapshot will appear, or 0. Returns the inode number of
    /// the snapshot's top directory.
    pub(super) fn begin_snapshot(
        &mut self,
        snapshot: ProjectId,
        (source, root): (ProjectId, Ino),
        parent: Ino,
    ) -> Result<Ino, Fail> {
        let mut points = history::points(self.txn, source)?;
        if points.len() >= HISTORY_POINTS_MAX {
            return Err(Refusal::Busy.into());
        }

        points.push(HistoryPoint {
            snapshot,
            next_ino: tables::counter(self.txn, Counter::NextIno)?.unwrap_or(FIRST_INO),
            is_removed: false,
        });
        self.put_history(source, &points)?;
        self.events.push(Event::Snapshots);
        let tree = SnapshotTree {
            source,
            root,
            parent,
            saved_bytes: 0,
        };

        let key = keys::of_project(Table::SnapshotTree, snapshot);
        self.txn.put(key.into(), value::encode(&tree)?);
        if self.context.level >= FIRST_CHANGES_LEVEL {
            self.put_first_change(snapshot, history::NO_CHANGE)?;
        }
        Ok(history::snapshot_ino(snapshot, root))
    }

    fn put_first_change(&mut self, snapshot: ProjectId, log_index: u64) -> Result<(), Fail> {
        let key = keys::of_project(Table::FirstChange, snapshot);
        self.txn.put(key.into(), value::encode(&log_index)?);
        Ok(())
    }

    /// Records this log entry as the first change after `snapshot`, whose saved rows have just grown from 0
    /// bytes. That can happen again after deletions, but an entry that is recorded already stays. Older
    /// snapshots without a change so far get the same. The schedules for automatic snapshots use this to skip
    /// a volume that has not changed.
    fn note_first_change(&mut self, source: ProjectId, snapshot: ProjectId) -> Result<(), Fail> {
        let mut points = history::points(self.txn, source)?;
        points.retain(|point| !point.is_removed && point.snapshot <= snapshot);
        for point in points.iter().rev() {
            if history::first_change(self.txn, point.snapshot)? != Some(history::NO_CHANGE) {
                break;
            }
            self.put_first_change(point.snapshot, self.context.log_index)?;
        }
        Ok(())
    }

    /// Makes a snapshot unreadable, and schedules its saved rows for the snapshot GC.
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
        if history::first_change(self.txn, snapshot)?.is_some() {
            self.txn
                .delete(keys::of_project(Table::FirstChange, snapshot).into());
        }

        self.events.push(Event::Snapshots);
        if source == NO_PROJECT {
            // The list of the directories that this snapshot hides.
            self.txn.delete(keys::of_project(Table::LeftOut, snapshot).into());
        }
        self.begin_row_scan(snapshot, RowScanKind::SnapshotGc { source })
    }

    /// Saves the earlier values of the rows that this operation has changed. It covers only the rows of
    /// `row_inodes`, which are all inodes that the operation has loaded, created or removed through its
    /// `Step`.
    pub(super) fn save_replaced_rows(&mut self, row_inodes: &BTreeMap<Ino, RowInode>) -> Result<(), Fail> {
        for kind in HistoryKind::ALL {
            self.save_for_history(kind, row_inodes)?;
        }
        Ok(())
    }

    fn save_for_history(
        &mut self,
        kind: HistoryKind,
        row_inodes: &BTreeMap<Ino, RowInode>,
    ) -> Result<(), Fail> {
        // For each inode that a snapshot may show: its keeper, and the highest number in its history.
        let mut tails = BTreeMap::new();
        let mut keepers = BTreeMap::new();
        for (ino, row_inode) in row_inodes {
            let tail = match tails.entry(row_inode.tail_key(kind)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(self.history_tail(row_inode.tail_key(kind))?),
            };
            if covers(tail, *ino)
                && let Some(last) = tail.last()
            {
                let keeper = if row_inode.was_orphan && self.context.level >= MINIMAL_HISTORY_LEVEL {
                    self.keeper_of_deleted(*ino, kind)?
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
            if let Some((keeper, last)) = keys::inode_of(&row).and_then(|ino| keepers.get(&ino)) {
                self.save_row(&row, previous, *keeper, *last)?;
            }
        }
        Ok(())
    }

    /// Saves the old value of a changed row if `keeper` has no version of it yet. If the row was deleted,
    /// this may instead drop a version that has become needless.
    ///
    /// `previous` leads to the value before the operation. `keeper` is the newest snapshot that needs the
    /// row, if any does. `last` is the highest number in the history, which can be that of a removed
    /// snapshot.
    fn save_row(
        &mut self,
        row: &[u8],
        previous: PreviousChange,
        keeper: Option<ProjectId>,
        last: ProjectId,
    ) -> Result<(), Fail> {
        let new = self.txn.get(row)?;
        // The version that the keeper shows, if one is saved: the first one from the keeper's number on.
        let first = match keeper {
            // The usual case: no higher number exists, so it reads one key. A scan would visit every level of
            // the engine's LSM tree.
            Some(keeper) if keeper == last => history::saved(self.txn, row, last)?.map(|saved| (last, saved)),
            Some(keeper) => history::versions(self.txn, row, keeper, VersionOrder::OldestFirst)
                .next()
                .transpose()?,
            None => None,
        };

        // There are three outcomes. The keeper needs the old value, so it is saved. Or the row still exists,
        // and there is nothing to do. Or the row was deleted, and `newest` becomes its newest saved version,
        // which may be needless now.
        let newest = match (first, keeper) {
            // The first change since the snapshot. A move of bytes is exempt: the snapshot shows the same
            // bytes at their new location.
            (None, Some(keeper)) if !self.only_moves_bytes => {
                let old = self.txn.value_before(row, previous)?;
                if old != new {
                    self.put_saved(row, keeper, &old)?;
                }
                return Ok(());
            }
            // No version needs to be saved. If the row was deleted, the remaining arms find its newest
            // version.
            _ if new.is_some() => return Ok(()),
            // No version can be newer than one under the highest number.
            (Some(version), _) if version.0 == last => Some(version),
            // Older feature levels look no further. Newer ones search all numbers of this history.
            _ if self.context.level < MINIMAL_HISTORY_LEVEL => return Ok(()),
            _ => history::versions(
                self.txn,
                row,
                HistoryKind::of(last).numbers().start,
                VersionOrder::NewestFirst,
            )
            .next()
            .transpose()?,
        };

        // That version says that the row did not exist, and now the present state says the same. Without this
        // deletion, each temporary file would leave rows.
        if let Some((snapshot, None)) = newest {
            self.delete_saved(row, snapshot, &None)?;
        }
        Ok(())
    }

    /// The newest snapshot that may show an inode which has no name now.
    ///
    /// An inode that has lost its names never gets one again. So the newest saved version of the inode that
    /// has links tells up to which snapshot it had a name.
    fn keeper_of_deleted(&self, ino: Ino, kind: HistoryKind) -> Result<Option<ProjectId>, Fail> {
        for version in history::versions(
            self.txn,
            &keys::inode(ino),
            kind.numbers().start,
            VersionOrder::NewestFirst,
        ) {
            let (named_until, saved) = version?;
            let inode = saved.map(|coded| value::decode_inode(&coded)).transpose()?;
            if let Some(inode) = inode.filter(|inode| inode.nlink > 0) {
                let source = match kind {
                    HistoryKind::Volume => inode.project,
                    HistoryKind::Outside => NO_PROJECT,
                };
                let keeper = history::points(self.txn, source)?.into_iter().rfind(|point| {
                    !point.is_removed && point.snapshot <= named_until && ino < point.next_ino
                });
                return Ok(keeper.map(|point| point.snapshot));
            }
        }
        Ok(None)
    }

    /// Deletes the version `saved` of a row if it equals what comes after it: the next version, or the
    /// present row. The snapshot then shows the same without it.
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

    /// Deletes the versions of a row that feature levels before [`MINIMAL_HISTORY_LEVEL`] have saved
    /// needlessly: those that repeat the next version, and those of a deleted file after its keeper.
    pub(super) fn delete_needless_versions(&mut self, row: &[u8]) -> Result<(), Fail> {
        // `NO_PROJECT` is the lowest number, so this reads all versions. Their size counts against the budget
        // of the log entry.
        let mut versions: Vec<_> = history::versions(self.txn, row, NO_PROJECT, VersionOrder::OldestFirst)
            .collect::<Result<_, _>>()?;
        self.spend_for_value(versions.iter().flat_map(|(_, saved)| saved).map(Bytes::len).sum());

        // For a deleted file, the versions after its keeper go. The keeper gets the first of them if it has
        // none of its own.
        if let Some(ino) = keys::inode_of(row)
            && self.find(ino)?.is_none_or(|inode| inode.nlink == 0)
        {
            let keeper = self.keeper_of_deleted(ino, HistoryKind::Volume)?;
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

    /// For each history, the number of the newest snapshot that does not show the present version of a row.
    pub(super) fn last_saved_for(&self, row: &[u8]) -> Result<[Option<ProjectId>; 2], Fail> {
        let [of_volume, outside] = HistoryKind::ALL.map(|kind| {
            let last = self
                .txn
                .scan(keys::saved_since(row, kind.numbers().start), true)
                .next();
            // The key of a saved row ends with its snapshot's number.
            last.map(|pair| history::last_project(&pair?.0)).transpose()
        });
        Ok([of_volume?, outside?])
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

    /// Counts the size and the chunk reference of a saved row. `rows` is 1 for a new row, and -1 for a
    /// deleted one.
    fn count_saved(
        &mut self,
        row: &[u8],
        snapshot: ProjectId,
        saved: &SavedValue,
        rows: i64,
    ) -> Result<(), Fail> {
        // The key is stored twice: with the value, and in the snapshot's list.
        let mut bytes = signed(2 * row.len() + saved.as_ref().map_or(0, |value| value.len()));
        if let Some(extent) = history::extent_in(row, saved)?
            && let Source::Chunk { id, .. } = extent.source
            && let Some(ino) = keys::inode_of(row)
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
                if tree.saved_bytes == 0 && bytes > 0 && self.context.level >= FIRST_CHANGES_LEVEL {
                    self.note_first_change(tree.source, snapshot)?;
                }
                tree.saved_bytes = add_to_total("bytes of a snapshot", tree.saved_bytes, bytes);
                let key = keys::of_project(Table::SnapshotTree, snapshot);
                self.txn.put(key.into(), value::encode(&tree)?);
            }
        }
        Ok(())
    }
}
