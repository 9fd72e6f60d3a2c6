//! Snapshots that copy nothing: their records, and how to find the version of a row that one shows.
//!
//! A snapshot of a volume must take one small log entry, whatever the volume's size. So it is only a new
//! number in the volume's *history*, the list of its snapshots. Before `apply` first changes a row (an inode,
//! a name, an extended attribute or an extent) after a snapshot, it saves the old value under the newest
//! snapshot's number, in the same transaction (`apply/saved_rows.rs`). A saved value can also say that the
//! row did not exist.
//!
//! A snapshot shows the first saved version of a row whose number is at least its own. If there is none, the
//! row has not changed since, and the snapshot shows the volume's present row. For example, with the
//! snapshots 5, 6 and 7 and one version saved under 6, the snapshots 5 and 6 show that version, and 7 shows
//! the present row. That is right for 5, because a change between 5 and 6 would have saved a version under 5.
//! There is none, so the row was the same at both times.
//!
//! A volume is a *project*: a directory tree with a number, which each of its inodes stores. Its snapshots
//! take their numbers from the same counter as projects. The plain directories, which are *outside* of all
//! volumes, have a history of their own under project 0, with a separate range of numbers. A snapshot that
//! cannot use this method (see `can_share_rows`) is a *full copy*, with inodes of its own. A [`TreeCopy`] is
//! something else: an unfinished clone or restore.
//!
//! # Invariants
//! - The numbers in a history grow, and are never reused.
//! - The number of an inode in a snapshot contains the snapshot's number. So the kernel and the leases keep
//!   it apart from the volume's inode.
//! - A removed snapshot stays in its history until the *snapshot GC* (`apply/row_scans.rs`) has passed its
//!   saved rows on to the next older snapshot, or has deleted them.
//!
//! docs/design/volumes.md describes what other crates build on this.

mod keepers;
mod view;

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::keys::{self, Table};
use super::levels::{SAVED_ROWS_LEVEL, UNDO_LEVEL};
use super::tables::{self, get, prefixed};
use super::types::*;
use super::volume::*;
use super::{Reader, value};
use crate::kv::{KvError, Read};
pub use keepers::{Keeper, Keepers, SnapshotSpan};
pub(super) use view::{RowPage, SnapshotView};

/// The number of an inode in a snapshot has the volume's inode number in these low bits.
const INO_BITS: u32 = 39;
/// Highest inode number outside of snapshots.
pub(super) const LIVE_INO_MAX: Ino = (1 << INO_BITS) - 1;
/// The numbers of the snapshots of the plain directories. No other project has one.
///
/// A snapshot's number has 24 bits in an inode number: those between the `INO_BITS` and the highest bit,
/// which the keys of leases need. This range is the top eighth of these numbers. Its last one is never given
/// out, for two reasons. The search for the next version of a row begins at a snapshot's number plus one,
/// which must be in the same range. And the inode numbers that would contain it serve as the keys of other
/// leases.
pub(super) const OUTSIDE_NUMBERS: Range<ProjectId> = 7 << (60 - INO_BITS)..1 << (63 - INO_BITS);

/// Which of the two histories of a file is meant.
///
/// A file is in both if its directory has become a volume, or has ceased to be one. Each history has its own
/// range of numbers, and never reads a version of the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HistoryKind {
    /// That of the file's project.
    Volume,
    /// That of the files outside of volumes. It is stored under [`NO_PROJECT`].
    Outside,
}

impl HistoryKind {
    pub(super) const ALL: [Self; 2] = [Self::Volume, Self::Outside];

    pub(super) fn of(snapshot: ProjectId) -> Self {
        if snapshot < OUTSIDE_NUMBERS.start {
            Self::Volume
        } else {
            Self::Outside
        }
    }

    pub(super) fn numbers(self) -> Range<ProjectId> {
        match self {
            Self::Volume => 0..OUTSIDE_NUMBERS.start,
            Self::Outside => OUTSIDE_NUMBERS,
        }
    }
}

/// The number under which a snapshot shows the inode `ino` of its volume.
#[must_use]
pub fn snapshot_ino(snapshot: ProjectId, ino: Ino) -> Ino {
    u64::from(snapshot) << INO_BITS | ino
}

/// For an inode that a snapshot shows: the snapshot's number, and the inode's number in the volume. `None`
/// for an inode that has rows of its own.
pub(super) fn split_ino(ino: Ino) -> Option<(ProjectId, Ino)> {
    let snapshot = ProjectId::try_from(ino >> INO_BITS).ok()?;
    (snapshot != NO_PROJECT).then_some((snapshot, ino & LIVE_INO_MAX))
}

/// The number of the snapshot that shows this inode, unless that snapshot is a full copy.
#[must_use]
pub fn snapshot_number(ino: Ino) -> Option<ProjectId> {
    split_ino(ino).map(|(snapshot, _)| snapshot)
}

/// The number in the keys of an inode's rows. For an inode of a snapshot, that is its number in the volume.
#[must_use]
pub fn row_ino(ino: Ino) -> Ino {
    split_ino(ino).map_or(ino, |(_, ino)| ino)
}

/// One snapshot in the history of a project.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HistoryPoint {
    pub(super) snapshot: ProjectId,
    /// The snapshot contains no inode from this number on, so their rows are not saved.
    pub(super) next_ino: Ino,
    /// The snapshot is removed. Older ones may still need its rows, until the snapshot GC, a [`RowScan`], has
    /// moved them.
    pub(super) is_removed: bool,
}

/// The snapshots of a project, oldest first.
pub(super) fn points(kv: &dyn Read, project: ProjectId) -> Result<Vec<HistoryPoint>, KvError> {
    Ok(get(kv, "a history", &keys::of_project(Table::History, project))?.unwrap_or_default())
}

/// Whether a snapshot shows rows of the project's inodes. These inodes must then stay in the project, because
/// `apply` finds their snapshots through it.
pub(super) fn has_snapshots(kv: &dyn Read, project: ProjectId) -> Result<bool, KvError> {
    Ok(points(kv, project)?.iter().any(|point| !point.is_removed))
}

/// A snapshot that can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotTree {
    /// The project whose history contains the snapshot.
    pub(super) source: ProjectId,
    /// The top directory of that project.
    pub(super) root: Ino,
    /// The directory that contains the snapshot. 0 if the snapshot is only the source of a [`TreeCopy`].
    pub(super) parent: Ino,
    /// Size of the rows that are saved under its number, with the file data that they refer to.
    pub(super) saved_bytes: u64,
}

pub(super) fn tree(kv: &dyn Read, snapshot: ProjectId) -> Result<Option<SnapshotTree>, KvError> {
    let key = keys::of_project(Table::SnapshotTree, snapshot);
    get(kv, "a snapshot's tree", &key)
}

/// Stands for the first change while there is none.
pub(super) const NO_CHANGE: u64 = u64::MAX;

/// The index of the first log entry after a snapshot that has changed the files which it shows. `None` for a
/// snapshot that is a full copy, or is older than
/// [`FIRST_CHANGES_LEVEL`](super::levels::FIRST_CHANGES_LEVEL).
pub(super) fn first_change(kv: &dyn Read, snapshot: ProjectId) -> Result<Option<u64>, KvError> {
    let key = keys::of_project(Table::FirstChange, snapshot);
    get(kv, "the first change after a snapshot", &key)
}

/// The directories that a snapshot of the files outside of volumes does not show: the volumes and the
/// snapshots.
pub(super) fn left_out(kv: &dyn Read, snapshot: ProjectId) -> Result<Vec<Ino>, KvError> {
    let key = keys::of_project(Table::LeftOut, snapshot);
    Ok(get(kv, "the volumes of a snapshot", &key)?.unwrap_or_default())
}

/// For a project that was a plain directory before it became a volume or was replaced: the newest snapshot of
/// the plain directories that may show its files.
pub(super) fn last_outside(kv: &dyn Read, project: ProjectId) -> Result<Option<ProjectId>, KvError> {
    let key = keys::of_project(Table::LastOutside, project);
    get(kv, "the last snapshot before a volume", &key)
}

/// The value that a row had at the time of a snapshot. `None` if the row did not exist.
pub(super) type SavedValue = Option<Bytes>;

/// The version of a row that is saved under exactly this snapshot's number.
pub(super) fn saved(kv: &dyn Read, row: &[u8], snapshot: ProjectId) -> Result<Option<SavedValue>, KvError> {
    get(kv, "a saved row", &keys::saved_row(row, snapshot))
}

/// The order in which [`versions`] returns the versions of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum VersionOrder {
    OldestFirst,
    NewestFirst,
}

/// The saved versions of a row from a snapshot's number on, each with the number that it is saved under.
pub(super) fn versions<'a>(
    kv: &'a dyn Read,
    row: &[u8],
    from: ProjectId,
    order: VersionOrder,
) -> impl Iterator<Item = Result<(ProjectId, SavedValue), KvError>> + use<'a> {
    let reverse = order == VersionOrder::NewestFirst;
    kv.scan(keys::saved_since(row, from), reverse).map(|pair| {
        let (key, coded) = pair?;
        Ok((last_project(&key)?, value::decode("a saved row", &coded)?))
    })
}

/// The value of a row as the snapshot with this number shows it.
pub(super) fn shown(kv: &dyn Read, row: &[u8], snapshot: ProjectId) -> Result<SavedValue, KvError> {
    match versions(kv, row, snapshot, VersionOrder::OldestFirst)
        .next()
        .transpose()?
    {
        Some((_, saved)) => Ok(saved),
        None => kv.get(row),
    }
}

/// The extent in a saved row. `None` for the rows of other tables.
pub(super) fn extent_in(row: &[u8], saved: &SavedValue) -> Result<Option<Extent>, KvError> {
    let is_extent = row.first() == Some(&(Table::Extent as u8));
    match saved {
        Some(coded) if is_extent => tables::extent(row, coded).map(Some),
        _ => Ok(None),
    }
}

/// A pass over many rows, which the leader continues with one [`VolumeOp::ScanRows`] after another. It is
/// stored under the number of the project that it works on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RowScan {
    pub(super) kind: RowScanKind,
    /// The first key that is left. A scan from the start would pass all deleted rows again.
    pub(super) next_key: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RowScanKind {
    /// Finds the projects that have hard links to files of other projects. Until it ends, each new snapshot
    /// is a full copy. Stored under [`NO_PROJECT`].
    CrossProjectFiles,
    /// Moves or deletes the saved rows of a removed snapshot of the project `source`.
    SnapshotGc { source: ProjectId },
    /// Deletes the working rows of a [`TreeCopy`] that has ended.
    Copy,
    /// As `CrossProjectFiles`, but an earlier scan has found the projects, and this one only adds details. So
    /// the snapshots of all other projects need not be full copies meanwhile.
    CrossProjectNames,
    /// Counts the bytes that files had allocated and not written before the feature level that counts them.
    /// Stored under [`RESERVATIONS_SCAN`].
    Reservations,
    /// Deletes the saved rows of earlier feature levels that no snapshot needs. Stored under
    /// [`NEEDLESS_ROWS_SCAN`].
    NeedlessRows,
    /// Clears the number of a project that is being ended (dissolved) from all inodes, so that they are plain
    /// again.
    Project,
}

/// The row scan with the lowest number runs first. These two have the highest numbers, so that they do not
/// delay the freeing of a removed snapshot's space.
pub(super) const RESERVATIONS_SCAN: ProjectId = ProjectId::MAX - 1;
pub(super) const NEEDLESS_ROWS_SCAN: ProjectId = ProjectId::MAX;

pub(super) fn row_scan(kv: &dyn Read, id: ProjectId) -> Result<Option<RowScan>, KvError> {
    get(kv, "a row scan", &keys::of_project(Table::RowScan, id))
}

/// The row scan with the lowest number, and that number.
pub(super) fn first_row_scan(kv: &dyn Read) -> Result<Option<(ProjectId, RowScan)>, KvError> {
    let Some((key, coded)) = prefixed(kv, &keys::table(Table::RowScan)).next().transpose()? else {
        return Ok(None);
    };
    Ok(Some((last_project(&key)?, value::decode("a row scan", &coded)?)))
}

/// The number of a project or a snapshot with which a key ends.
pub(super) fn last_project(key: &[u8]) -> Result<ProjectId, KvError> {
    let number = key.last_chunk().map(|bytes| ProjectId::from_be_bytes(*bytes));
    number.ok_or_else(|| KvError::Damaged(format!("a key of a snapshot has {} bytes", key.len())))
}

/// Whether a snapshot of the project can share the project's rows. If not, it must be a full copy.
///
/// `apply` saves a row only for the snapshots of its inode's own project. If this project has a hard link to
/// a file of another project, its snapshots would see that file's later changes. So it must be known that
/// there is none. The snapshot's number and its successor must also lie below [`OUTSIDE_NUMBERS`].
pub(super) fn can_share_rows(kv: &dyn Read, project: ProjectId) -> Result<bool, KvError> {
    let next = tables::counter(kv, keys::Counter::NextProject)?.unwrap_or(1);
    Ok(tables::feature_level(kv)? >= SAVED_ROWS_LEVEL
        && next + 1 < u64::from(OUTSIDE_NUMBERS.start)
        && !is_searching_cross_project_files(kv)?
        && !has_rows(kv, &keys::of_project(Table::CrossProjectFiles, project))?)
}

/// Whether any project may still have an unknown name for a file of another one.
pub(super) fn is_searching_cross_project_files(kv: &dyn Read) -> Result<bool, KvError> {
    Ok(row_scan(kv, NO_PROJECT)?.is_some_and(|scan| scan.kind == RowScanKind::CrossProjectFiles))
}

pub(super) fn has_rows(kv: &dyn Read, prefix: &[u8]) -> Result<bool, KvError> {
    Ok(prefixed(kv, prefix).next().transpose()?.is_some())
}

/// The clones and restores whose trees have neither got a name nor been dropped.
pub(super) fn copies(kv: &dyn Read) -> Result<Vec<TreeCopy>, KvError> {
    prefixed(kv, &keys::table(Table::TreeCopy))
        .map(|pair| value::decode("a copy", &pair?.1))
        .collect()
}

impl Reader {
    /// Whether a snapshot of the volume would copy nothing. If not, [`TREE_ROWS_MAX`] limits its size.
    pub fn has_instant_snapshots(&self, volume: &Volume) -> Result<bool, KvError> {
        can_share_rows(self.kv(), volume.project)
    }

    /// The directories that were volumes at the time of a snapshot of the files outside of volumes.
    pub fn directories_hidden_in(&self, snapshot: &Snapshot) -> Result<Vec<Ino>, KvError> {
        left_out(self.kv(), snapshot.project)
    }

    /// Whether the plain directories can get a snapshot. After an upgrade, the leader must first mark the
    /// files of volumes that have a hard link outside.
    pub fn has_outside_snapshots(&self) -> Result<bool, KvError> {
        Ok(self.feature_level()? >= UNDO_LEVEL && row_scan(self.kv(), NO_PROJECT)?.is_none())
    }

    /// Size of what has changed between a snapshot and the next one. Removing the snapshot frees at most
    /// this. `None` for a full copy.
    pub fn snapshot_saved_bytes(&self, snapshot: &Snapshot) -> Result<Option<u64>, KvError> {
        Ok(tree(self.kv(), snapshot.project)?.map(|tree| tree.saved_bytes))
    }

    /// Whether the snapshot is known to show its files as they were just after the log entry `log_index`.
    pub fn shows_state_at(&self, snapshot: &Snapshot, log_index: u64) -> Result<bool, KvError> {
        let changed_at = first_change(self.kv(), snapshot.project)?;
        Ok(changed_at.is_some_and(|changed_at| (snapshot.log_index..changed_at).contains(&log_index)))
    }

    /// Whether the snapshot is known to show what a new one would show.
    pub fn shows_present_state(&self, snapshot: &Snapshot) -> Result<bool, KvError> {
        if first_change(self.kv(), snapshot.project)? != Some(NO_CHANGE) {
            return Ok(false);
        }
        if snapshot.volume != OUTSIDE_NAME {
            let present = self.volume(&snapshot.volume)?.map(|volume| volume.project);
            return Ok(present == self.snapshot_source(snapshot)?);
        }

        // A volume can become a plain directory without a change of any row, and a new snapshot would then
        // show it. So the volumes must still be the hidden ones. The first hidden directory is `.snapshots`.
        let hidden = self.directories_hidden_in(snapshot)?;
        let roots = self.volumes()?.into_iter().map(|volume| volume.root);
        Ok(hidden.into_iter().skip(1).eq(roots))
    }

    /// The project whose rows the snapshot shows. `None` for a full copy.
    pub fn snapshot_source(&self, snapshot: &Snapshot) -> Result<Option<ProjectId>, KvError> {
        Ok(tree(self.kv(), snapshot.project)?.map(|tree| tree.source))
    }

    /// Whether a snapshot shows rows of the project's inodes. A full copy does not.
    pub fn has_snapshots_of(&self, project: ProjectId) -> Result<bool, KvError> {
        has_snapshots(self.kv(), project)
    }

    /// Whether [`VolumeOp::ScanRows`] has work to do.
    pub fn has_row_scans(&self) -> Result<bool, KvError> {
        Ok(first_row_scan(self.kv())?.is_some())
    }

    /// The clones and restores whose trees have neither got a name nor been dropped.
    pub fn copies(&self) -> Result<Vec<TreeCopy>, KvError> {
        copies(self.kv())
    }

    /// The numbers of the snapshots that these clones and restores read.
    pub fn copied_snapshots(&self) -> Result<Vec<ProjectId>, KvError> {
        Ok(copies(self.kv())?.into_iter().map(|copy| copy.source).collect())
    }

    /// Up to `extents_max` extents that end after `offset`, and whose chunk references name `ino`. For a file
    /// in a snapshot, these are only the extents that are saved under the snapshot's number.
    pub fn own_extents(&self, ino: Ino, offset: u64, extents_max: usize) -> Result<Vec<Extent>, KvError> {
        let Some((snapshot, ino)) = split_ino(ino) else {
            return self.extents(ino, offset, u64::MAX, extents_max);
        };

        let (start, end) = keys::extents_ending_after(ino, offset);
        let listed = |row: Vec<u8>| keys::saved_key(snapshot, &row);
        let mut found = Vec::new();
        for pair in self.kv().scan((start.map(listed), end.map(listed)), false) {
            if found.len() >= extents_max {
                break;
            }
            let (key, _) = pair?;
            let row = keys::row_of_saved_key(&key);
            // The snapshot GC may have moved the row meanwhile.
            found.extend(extent_in(row, &saved(self.kv(), row, snapshot)?.flatten())?);
        }
        Ok(found)
    }
}
