//! Finds the directory outside of volumes whose old files fill the snapshots, so that `status` can report it.
//!
//! All files outside of volumes share their snapshots. So one application that writes and deletes much, such
//! as a camera's recorder, can cost all of them their history. This search runs when such snapshots are
//! removed early for lack of space. It names the directory at the top of the tree that holds most of the old
//! bytes.
//!
//! A file does not know its directory. So the search walks the snapshot from above, with a limit for each top
//! directory. The result is an estimate.

use std::collections::VecDeque;

use raftstore::kv::KvError;
use raftstore::meta::{FileKind, Ino, OUTSIDE_NAME, Reader, Snapshot};

const TOP_DIRECTORIES_MAX: usize = 256;
/// Names that the search reads in all top directories together. Large files decide, and these are few.
const NAMES_MAX: usize = 16_384;
/// Extents of one file that count.
const EXTENTS_MAX: usize = 1024;

/// The top directory in which most bytes were overwritten or deleted after the fullest of these snapshots.
/// Snapshots of volumes are ignored.
pub(super) fn busiest_directory<'a>(
    reader: &Reader,
    snapshots: impl Iterator<Item = &'a Snapshot>,
) -> Result<Option<String>, KvError> {
    let mut fullest = None;
    for snapshot in snapshots.filter(|snapshot| snapshot.volume == OUTSIDE_NAME) {
        fullest = fullest.max(Some((reader.snapshot_saved_bytes(snapshot)?, snapshot.root)));
    }
    let Some((_, root)) = fullest else {
        return Ok(None);
    };

    let mut tops = reader.list(root, 0, TOP_DIRECTORIES_MAX)?;
    tops.retain(|item| item.entry.kind == FileKind::Directory);
    let names_max = NAMES_MAX / tops.len().max(1);

    let mut busiest = None;
    for top in tops {
        let bytes = saved_bytes_below(reader, top.entry.ino, names_max)?;
        if bytes > 0 {
            busiest = busiest.max(Some((bytes, top.name)));
        }
    }
    Ok(busiest.map(|(_, name)| String::from_utf8_lossy(&name).into_owned()))
}

/// The bytes below `top` that the snapshot has saved because the live files have lost them. Reads at most
/// `names_left` names. Listings begin with the oldest names, which are those that a recorder deletes.
fn saved_bytes_below(reader: &Reader, top: Ino, mut names_left: usize) -> Result<u64, KvError> {
    let mut bytes = 0;
    let mut directories = VecDeque::from([top]);
    while names_left > 0
        && let Some(directory) = directories.pop_front()
    {
        let items = reader.list(directory, 0, names_left)?;
        names_left -= items.len();
        for item in items {
            if item.entry.kind == FileKind::Directory {
                directories.push_back(item.entry.ino);
            } else {
                let extents = reader.own_extents(item.entry.ino, 0, EXTENTS_MAX)?;
                bytes += extents.iter().map(|extent| extent.len).sum::<u64>();
            }
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests;
