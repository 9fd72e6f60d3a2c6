//! Row scans: background passes over many rows of the metadata. A *project* is a directory tree with an id,
//! such as a volume or a directory with a quota. The kinds of scan are:
//!
//! - `SnapshotGc` cleans up after a removed snapshot.
//! - `Copy` deletes the working rows (`CopyWork`) of a clone or restore that has ended.
//! - `Project` clears the id of a project that has ended from its inodes, so that they are plain again.
//!
//! The other kinds bring old rows up to a new *feature level*, the version of the rules that all nodes apply:
//!
//! - `CrossProjectFiles` and `CrossProjectNames` find hard links from one project to files of another. They
//!   do the same work, but only the first makes all new snapshots full copies while it runs.
//! - `Reservations` counts the bytes that files have allocated and not written.
//! - `NeedlessRows` deletes saved versions that no snapshot needs.
//!
//! Such work can touch any number of rows, and a node applies nothing else during a log entry. So the
//! operation that causes it only stores a [`RowScan`], with its kind and its next key. The leader proposes
//! [`scan_rows`] until none is left, and each entry handles a limited number of rows. The entry stores the
//! next key together with its changes, and the proposal names no position. So a new leader continues there,
//! and a repeated proposal only does the next step.
//!
//! Other operations run between the steps, and a scan never returns to a key. It still misses nothing.
//! `apply` saves no more rows under a removed snapshot, and an ended copy gets no more working rows. New
//! inodes do not get the id of a project that has ended. The operations on names record new hard links
//! between projects themselves, and those on extents count the reservations at keys that the scan has passed.
//! `NeedlessRows` only saves space, so no result depends on it.
//!
//! A scan is stored under the number of its snapshot or project. Those come from one counter, or from a
//! separate range, so different snapshots and projects do not collide. A `Project` scan can replace the
//! `Copy` scan of the same project, and `dissolution.rs` then deletes the remaining working rows. The scans
//! for feature levels have fixed numbers: 0, and the two highest.
//!
//! The most important kind is the *snapshot GC*. A snapshot copies nothing: when a row changes, its old
//! version is saved under the number of the newest snapshot, and older snapshots that have no version of
//! their own show that one, too. So the rows of a removed snapshot cannot simply be deleted. Each goes to the
//! next older snapshot (the *heir*) if that shows it, and is deleted otherwise.

use std::ops::Bound;

use crate::kv::{Pair, prefix_range};
use crate::meta::history::{self, HistoryPoint, RowScan, RowScanKind};
use crate::meta::keys::{self, Table};
use crate::meta::*;

use super::step::{Fail, Step, unfit};

/// The prefix of the rows that a row scan reads.
fn prefix_of(id: ProjectId, kind: RowScanKind) -> Vec<u8> {
    match kind {
        RowScanKind::CrossProjectFiles | RowScanKind::CrossProjectNames => keys::table(Table::EntryByName),
        // The snapshot's list of its saved rows. The table `SavedRow` has the versions themselves.
        RowScanKind::SnapshotGc { .. } => keys::saved_key(id, b""),
        RowScanKind::Copy => keys::of_project(Table::CopyWork, id),
        RowScanKind::Reservations => keys::table(Table::Extent),
        RowScanKind::NeedlessRows => keys::table(Table::SavedRow),
        RowScanKind::Project => keys::table(Table::Inode),
    }
}

impl Step<'_, '_> {
    pub(super) fn begin_row_scan(&mut self, id: ProjectId, kind: RowScanKind) -> Result<(), Fail> {
        self.put_row_scan(id, kind, prefix_of(id, kind))
    }

    /// Begins a row scan for a new feature level, unless it would find no rows.
    pub(super) fn begin_upgrade_scan(&mut self, id: ProjectId, kind: RowScanKind) -> Result<(), Fail> {
        if history::has_rows(self.txn, &prefix_of(id, kind))? {
            self.begin_row_scan(id, kind)?;
        }
        Ok(())
    }

    fn put_row_scan(&mut self, id: ProjectId, kind: RowScanKind, next_key: Vec<u8>) -> Result<(), Fail> {
        let key = keys::of_project(Table::RowScan, id);
        self.txn
            .put(key.into(), value::encode(&RowScan { kind, next_key })?);
        Ok(())
    }

    /// Takes a saved row from a removed snapshot. `heir` gets it unless the row's inode is newer than the
    /// heir, or the heir has a version of its own. In both cases the heir does not show this version.
    /// Snapshots before the heir could show it only if the heir does, so it can go. The caller's log entry
    /// deletes and saves it at once, and no reader finds it missing in between.
    fn pass_on(&mut self, row: &[u8], snapshot: ProjectId, heir: Option<HistoryPoint>) -> Result<(), Fail> {
        let saved = history::saved(self.txn, row, snapshot)?;
        let saved = saved.ok_or_else(|| unfit(format!("a saved row of snapshot {snapshot} is gone")))?;
        self.spend_for_value(saved.as_ref().map_or(0, |value| value.len()));
        self.delete_saved(row, snapshot, &saved)?;

        if let Some(heir) = heir
            && keys::inode_of(row).is_some_and(|ino| ino < heir.next_ino)
        {
            let own = history::saved(self.txn, row, heir.snapshot)?;
            if own.is_none() {
                self.put_saved(row, heir.snapshot, &saved)?;
            }
            // The heir's version may now equal the next one, as for a name that has come and gone. Without
            // this, a snapshot that stays for a year would inherit, from each removed hourly snapshot, the
            // directory entries of short-lived files.
            if self.context.level >= MINIMAL_HISTORY_LEVEL {
                self.delete_if_repeated(row, heir.snapshot, &own.unwrap_or(saved))?;
            }
        }
        Ok(())
    }
}

/// Continues the row scan with the lowest number, for up to `rows_max` rows. `Reply::Done` means only that
/// this step is done. The scan has ended once its row is gone.
///
/// A snapshot GC is stored under its snapshot's number, and later snapshots have higher numbers. So removed
/// snapshots are cleaned up oldest first, and the heir is never a removed one. It is looked up again for each
/// log entry.
pub(super) fn scan_rows(step: &mut Step<'_, '_>, rows_max: u32) -> Result<Reply, Fail> {
    let Some((id, RowScan { kind, next_key })) = history::first_row_scan(step.txn)? else {
        return Ok(Reply::Done);
    };

    step.budget = step.budget.min(usize::try_from(rows_max).unwrap_or(usize::MAX));
    let mut points = match kind {
        RowScanKind::SnapshotGc { source } => history::points(step.txn, source)?,
        _ => Vec::new(),
    };
    let heir = points.iter().rfind(|point| point.snapshot < id).copied();

    // Reads one row more than the budget allows, to tell whether the scan ends here.
    let (_, end) = prefix_range(&prefix_of(id, kind));
    let scan = step.txn.scan((Bound::Included(next_key), end), false);
    let rows: Vec<Pair> = scan
        .take(step.budget.saturating_add(1))
        .collect::<Result<_, _>>()?;
    let mut last_row = None;
    for pair @ (key, _) in &rows {
        if !step.has_budget() {
            step.put_row_scan(id, kind, key.to_vec())?;
            return Ok(Reply::Done);
        }
        step.spend(1);
        match kind {
            RowScanKind::CrossProjectFiles | RowScanKind::CrossProjectNames => {
                step.check_for_cross_project_name(pair)?
            }
            RowScanKind::SnapshotGc { .. } => step.pass_on(keys::row_of_saved_key(key), id, heir)?,
            RowScanKind::Copy => step.txn.delete(key.clone()),
            RowScanKind::Reservations => step.count_old_reservation(pair)?,
            RowScanKind::Project => step.release_inode(id, pair)?,
            RowScanKind::NeedlessRows => {
                let row = keys::row_of_saved_row(key);
                // The versions of a row follow each other, and one call handles them all.
                if last_row.replace(row) != Some(row) {
                    step.delete_needless_versions(row)?;
                }
            }
        }
    }

    // The scan has reached its end.
    match kind {
        RowScanKind::CrossProjectFiles | RowScanKind::CrossProjectNames => step.end_cross_project_search()?,
        RowScanKind::SnapshotGc { source } => {
            points.retain(|point| point.snapshot != id);
            step.put_history(source, &points)?;
        }
        RowScanKind::Copy | RowScanKind::Reservations | RowScanKind::NeedlessRows | RowScanKind::Project => {}
    }
    step.txn.delete(keys::of_project(Table::RowScan, id).into());
    Ok(Reply::Done)
}
