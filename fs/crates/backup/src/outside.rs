//! Finds files that belong to no volume.

use std::path::Path;

use raftstore::kv::KvError;
pub use raftstore::meta::OUTSIDE_NAME;
use raftstore::meta::{FileKind, ROOT_INO, Reader, VOLUMES_DIRECTORY, Volume};

/// Bramble's own directories.
pub(super) const OWN_DIRECTORIES: [&str; 2] = [".snapshots", ".bramble"];
const FOUND_MAX: usize = 8;
/// Each `status` searches, so a directory of any size must cost little.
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

/// Returns the highest paths that lead to no volume, relative to the mount point. An empty directory counts, because
/// Swarm starts no container whose bind mount is missing.
pub(super) fn find(reader: &Reader, volumes: &[Volume], ignored: &[String]) -> Result<Vec<String>, KvError> {
    let roots: std::collections::BTreeSet<_> = volumes.iter().map(|volume| volume.root).collect();
    let paths = volumes.iter().map(|volume| volume.options.path_for(&volume.name));
    let paths: Vec<_> = paths
        .chain(ignored.iter().cloned())
        .chain([VOLUMES_DIRECTORY.into()])
        .collect();
    let (mut found, mut directories) = (Vec::new(), vec![(ROOT_INO, String::new())]);
    while let Some((directory, prefix)) = directories.pop() {
        for item in reader.list(directory, 0, ENTRIES_MAX)? {
            let (ino, path) = (
                item.entry.ino,
                format!("{prefix}{}", String::from_utf8_lossy(&item.name)),
            );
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
