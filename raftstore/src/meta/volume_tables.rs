//! Typed reads of the rows about volumes, for `Reader` and for `apply`.
//!
//! A *project* is a directory tree whose use is counted, such as a volume. A *hold* records a user of a
//! volume, such as a container. The other rows are the positions of work that takes many log entries: the
//! removal of *doomed* directories (`apply/prune.rs`), the *adoption* of a large directory as a project
//! (`apply/adoption.rs`), and the *recount* that charges a project for rows that it began with
//! (`apply/row_charges.rs`).
//!
//! Applications change the tree between these entries. The functions `awaits_*` tell an operation whether the
//! background work will still reach a row. If so, that work charges the row, and otherwise the operation
//! does. Both run in `apply`, one after the other, and read the same position, so each row is charged once.

use std::ops::{Bound, Range};

use serde::{Deserialize, Serialize};

use super::keys::{self, Counter, Table};
use super::tables::{get, number, prefixed};
use super::types::*;
use super::value;
use super::volume::*;
use crate::kv::{KvError, Read, prefix_range};

pub(crate) fn project(kv: &dyn Read, id: ProjectId) -> Result<Option<Project>, KvError> {
    get(kv, "a project", &keys::project(id))
}

pub(crate) fn projects(kv: &dyn Read) -> Result<Vec<Project>, KvError> {
    prefixed(kv, &keys::table(Table::Project))
        .map(|pair| value::decode("a project", &pair?.1))
        .collect()
}

pub(crate) fn volume(kv: &dyn Read, name: &str) -> Result<Option<Volume>, KvError> {
    get(kv, "a volume", &keys::volume(name))
}

pub(crate) fn removed_volume(kv: &dyn Read, name: &str) -> Result<Option<Volume>, KvError> {
    get(kv, "a removed volume", &keys::removed_volume(name))
}

pub(crate) fn volumes(kv: &dyn Read) -> Result<Vec<Volume>, KvError> {
    prefixed(kv, &keys::table(Table::Volume))
        .map(|pair| value::decode("a volume", &pair?.1))
        .collect()
}

pub(crate) fn snapshot(kv: &dyn Read, volume: &str, name: &str) -> Result<Option<Snapshot>, KvError> {
    get(kv, "a snapshot", &keys::snapshot(volume, name))
}

/// The snapshots of one volume, or of all volumes.
pub(crate) fn snapshots(kv: &dyn Read, volume: Option<&str>) -> Result<Vec<Snapshot>, KvError> {
    let prefix = volume.map_or_else(
        || keys::table(Table::Snapshot),
        |volume| keys::snapshot(volume, ""),
    );
    prefixed(kv, &prefix)
        .map(|pair| value::decode("a snapshot", &pair?.1))
        .collect()
}

/// The users of a volume.
pub(crate) fn holds(kv: &dyn Read, volume: &str) -> Result<Vec<VolumeHold>, KvError> {
    prefixed(kv, &keys::holds(volume))
        .map(|pair| value::decode("a hold", &pair?.1))
        .collect()
}

pub(crate) fn hold(
    kv: &dyn Read,
    volume: &str,
    node: NodeId,
    id: &str,
) -> Result<Option<VolumeHold>, KvError> {
    get(kv, "a hold", &keys::hold(volume, node, id))
}

/// Up to `inodes_max` directories whose trees are being removed, with inode numbers above `after`.
pub(crate) fn doomed(kv: &dyn Read, after: Ino, inodes_max: usize) -> Result<Vec<Ino>, KvError> {
    let (_, end) = prefix_range(&keys::table(Table::Doomed));
    let range = (Bound::Excluded(keys::doomed(after)), end);
    kv.scan(range, false)
        .take(inodes_max)
        .map(|pair| number("a doomed directory", &pair?.0, 1))
        .collect()
}

/// The doomed directory with which the removal continues, and the last cookie that it has removed there. A
/// scan from the start would pass all deleted rows again.
pub(crate) fn prune_position(kv: &dyn Read) -> Result<Option<(Ino, u64)>, KvError> {
    get(
        kv,
        "the position of a removal",
        &keys::counter(Counter::PrunePosition),
    )
}

/// Unfinished work for projects whose use does not contain all of their names and extents yet.
///
/// The table of `next_key` tells the phase:
///
/// - `UnreadDirectory`: an adoption is still assigning inodes to the project.
/// - `UncountedFile`: the recount reads the extents of the files that this table lists.
/// - `EntryByName` or `Extent`: a recount from before feature level 8 reads these two tables as a whole. The
///   use contains the rows with lower keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recount {
    pub(crate) projects: Range<ProjectId>,
    /// The key at which the work continues.
    pub(crate) next_key: Vec<u8>,
}

impl Recount {
    /// Whether the recount reads only the extents of the files in [`Table::UncountedFile`], now or after its
    /// adoption.
    pub(crate) fn has_list(&self) -> bool {
        self.next_key.first() == Some(&(Table::UncountedFile as u8)) || self.is_adoption()
    }

    /// Whether an adoption is still assigning inodes to the project. The counting of extents waits for its
    /// end.
    pub(crate) fn is_adoption(&self) -> bool {
        self.next_key.first() == Some(&(Table::UnreadDirectory as u8))
    }
}

/// The projects whose adoption has not ended.
pub(crate) fn adoptions(kv: &dyn Read) -> Result<Vec<ProjectId>, KvError> {
    let adoptions = recounts(kv)?.into_iter().filter(Recount::is_adoption);
    Ok(adoptions.map(|recount| recount.projects.start).collect())
}

/// Whether the adoption of `project` will still read the entry of `directory` with this cookie (its position
/// in the listing).
pub(crate) fn awaits_adoption(
    kv: &dyn Read,
    project: ProjectId,
    directory: Ino,
    cookie: u64,
) -> Result<bool, KvError> {
    let read: Option<u64> = get(
        kv,
        "an unread directory",
        &keys::unread_directory(project, directory),
    )?;
    Ok(read.is_some_and(|read| cookie > read))
}

/// Whether one of the `recounts` will still reach the name or extent of `project` with this key. Operations
/// must not charge or refund such a row, because the recount charges what it finds.
pub(crate) fn awaits_recount(
    kv: &dyn Read,
    recounts: &[Recount],
    project: ProjectId,
    key: &[u8],
) -> Result<bool, KvError> {
    match recounts
        .iter()
        .find(|recount| recount.projects.contains(&project))
    {
        Some(recount) if !recount.has_list() => Ok(*key >= *recount.next_key),
        // The list has the offset up to which each file is counted. Such a recount reads no names: these are
        // charged when their directory joins the project.
        Some(_) if key.first() == Some(&(Table::Extent as u8)) => {
            let ino = number("an extent", key, 1)?;
            let end = number("an extent", key, 9)?;
            let counted: Option<u64> = get(kv, "an uncounted file", &keys::uncounted_file(project, ino))?;
            Ok(counted.is_some_and(|counted| end > counted))
        }
        _ => Ok(false),
    }
}

/// The unfinished recounts, oldest first. A project is in at most one of them.
pub(crate) fn recounts(kv: &dyn Read) -> Result<Vec<Recount>, KvError> {
    Ok(get(kv, "the recounts", &keys::counter(Counter::Recounts))?.unwrap_or_default())
}

/// The directories on the path of a volume, with its own as the last. `None` if the path leads elsewhere.
pub(crate) fn volume_directories(kv: &dyn Read, volume: &Volume) -> Result<Option<Vec<Ino>>, KvError> {
    let mut at = ROOT_INO;
    let mut directories = Vec::new();
    for name in volume.options.path_for(&volume.name).split('/') {
        let Some(entry) = super::tables::entry(kv, at, name.as_bytes())? else {
            return Ok(None);
        };
        at = entry.ino;
        directories.push(at);
    }
    Ok((at == volume.root).then_some(directories))
}
