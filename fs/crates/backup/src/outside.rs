//! Finds out whether the filesystem has files that belong to no volume, such as those of bind mounts.
//!
//! Such files get a backup of their own, under the name `/`. The daemon asks before each run and for each
//! `status`. So the search reads only its local metadata, enters only the directories that lead to a volume
//! or to an ignored path, and stops after a few results.

use std::path::Path;

use raftstore::kv::KvError;
pub use raftstore::meta::OUTSIDE_NAME;
use raftstore::meta::{FileKind, ROOT_INO, Reader, VOLUMES_DIRECTORY, Volume};

/// Bramble's own directories at the top of the mount. No backup has them.
pub(super) const OWN_DIRECTORIES: [&str; 2] = [".snapshots", ".bramble"];
const FOUND_MAX: usize = 8;
/// Names to read in one directory. Each `status` searches, so a directory of any size must cost little.
const ENTRIES_MAX: usize = 8192;

/// The name of a volume or [`OUTSIDE_NAME`], for a sentence.
#[must_use]
pub fn shown_backup_name(name: &str) -> &str {
    if name == OUTSIDE_NAME {
        "the tree outside of volumes"
    } else {
        name
    }
}

/// Returns up to [`FOUND_MAX`] of the highest paths that lead to no volume, relative to the mount point.
/// `ignored` are the paths that the administrator has excluded from backups.
///
/// An empty directory counts, because Swarm starts no container whose bind mount is missing.
pub(super) fn find(reader: &Reader, volumes: &[Volume], ignored: &[String]) -> Result<Vec<String>, KvError> {
    let roots: std::collections::BTreeSet<_> = volumes.iter().map(|volume| volume.root).collect();
    // The search enters the directories on the way to these paths, and reports what else they contain.
    let paths = volumes.iter().map(|volume| volume.options.path_for(&volume.name));
    let paths: Vec<_> = paths
        .chain(ignored.iter().cloned())
        .chain([VOLUMES_DIRECTORY.into()])
        .collect();

    let mut found = Vec::new();
    let mut directories = vec![(ROOT_INO, String::new())];
    while let Some((directory, prefix)) = directories.pop() {
        for item in reader.list(directory, 0, ENTRIES_MAX)? {
            let ino = item.entry.ino;
            let path = format!("{prefix}{}", String::from_utf8_lossy(&item.name));
            if roots.contains(&ino) || OWN_DIRECTORIES.contains(&path.as_str()) || ignored.contains(&path) {
                continue;
            }

            let is_directory = item.entry.kind == FileKind::Directory;
            if is_directory && paths.iter().any(|below| Path::new(below).starts_with(&path)) {
                directories.push((ino, path + "/"));
            } else {
                found.push(path);
            }
            if found.len() == FOUND_MAX {
                return Ok(found);
            }
        }
    }
    Ok(found)
}
