//! Reads the sizes of volumes, snapshots and deleted files from the metadata, for `bramble df`.
//!
//! Nothing here walks a directory. The metadata keeps a running total for the whole cluster, and one for each
//! *project*: a directory tree whose use is counted, such as a volume. The files outside of volumes have no
//! total of their own, so their size is what remains of the cluster's.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raftstore::kv::KvError;
use raftstore::meta::{Ino, ProjectKind, Reader};
use serde::{Deserialize, Serialize};

use super::growth::FileSizes;

/// A node reports only its largest deleted files.
const DELETED_FILES_MAX: usize = 256;
/// A project's total counts at least this for each name. The cluster's total counts only data.
const NAME_CHARGE_BYTES_MIN: u64 = 130;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FilesUse {
    pub now: FileSizes,
    /// The sizes `growth_s` ago. Both are `null` in a node's first hours.
    pub earlier: Option<FileSizes>,
    pub growth_s: Option<u64>,
    /// By volume: removing all its snapshots frees at most this.
    pub snapshots_bytes_max: BTreeMap<String, u64>,
}

/// A file without a name that an application has open.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeletedFile {
    pub inode: Ino,
    pub volume: Option<String>,
    pub bytes: u64,
}

/// The size of each volume, and an estimate for the files outside of volumes.
pub(super) fn sizes(reader: &Reader) -> Result<FileSizes, KvError> {
    let mut sizes = FileSizes {
        volumes: BTreeMap::new(),
        outside_bytes: reader.usage()?.allocated_bytes,
    };
    let mut names: BTreeMap<_, _> = reader
        .volumes()?
        .into_iter()
        .map(|volume| (volume.project, volume.name))
        .collect();

    // Most snapshots share the rows of their volume, and so add nothing to the cluster's total. Only a
    // snapshot that is a copy has rows of its own.
    let mut without_rows = BTreeSet::new();
    for snapshot in reader.snapshots(None)? {
        without_rows.extend(reader.snapshot_saved_bytes(&snapshot)?.map(|_| snapshot.project));
    }

    for project in reader.projects()? {
        let usage = project.usage;
        sizes.volumes.extend(
            names
                .remove(&project.id)
                .map(|name| (name, usage.allocated_bytes)),
        );

        // Take the project's data off the cluster's total. Its names are not in that total, and its root has
        // no name in it.
        if project.kind != ProjectKind::Directory && !without_rows.contains(&project.id) {
            let names_bytes = usage
                .inodes
                .saturating_sub(1)
                .saturating_mul(NAME_CHARGE_BYTES_MIN);
            let data_bytes = usage.allocated_bytes.saturating_sub(names_bytes);
            sizes.outside_bytes = sizes.outside_bytes.saturating_sub(data_bytes);
        }
    }
    Ok(sizes)
}

/// For each volume, the most that removing all its snapshots frees. A snapshot that is a copy counts with its
/// whole size.
pub(super) fn saved_bytes_by_volume(reader: &Reader) -> Result<BTreeMap<String, u64>, KvError> {
    let mut saved = BTreeMap::<String, u64>::new();
    for snapshot in reader.snapshots(None)? {
        let bytes = match reader.snapshot_saved_bytes(&snapshot)? {
            Some(bytes) => bytes,
            None => reader
                .project(snapshot.project)?
                .map_or(0, |copy| copy.usage.allocated_bytes),
        };
        let total = saved.entry(snapshot.volume).or_default();
        *total = total.saturating_add(bytes);
    }
    Ok(saved)
}

/// The largest deleted files among the `open` ones. It does not scan the list of orphans, because that scan
/// would pass a row for each recently deleted file.
pub(super) fn deleted_among(reader: &Reader, open: &[Ino]) -> Result<Vec<DeletedFile>, KvError> {
    let mut found = Vec::new();
    for ino in open {
        let deleted = reader
            .inode(*ino)?
            .filter(|inode| inode.nlink == 0 && inode.allocated_bytes > 0);
        found.extend(deleted.map(|inode| (Reverse(inode.allocated_bytes), *ino, inode.project)));
    }
    found.sort_unstable();
    found.truncate(DELETED_FILES_MAX);

    let volumes = reader.volumes()?;
    let file = |(Reverse(bytes), inode, project)| {
        let volume = volumes.iter().find(|volume| volume.project == project);
        DeletedFile {
            inode,
            volume: volume.map(|volume| volume.name.clone()),
            bytes,
        }
    };
    Ok(found.into_iter().map(file).collect())
}
