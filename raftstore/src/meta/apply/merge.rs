//! Makes extents refer to a new chunk into which their bytes were copied. The contents of the file do not
//! change. This file calls that a *move*.
//!
//! Two background tasks propose this. The *merger* copies small writes from the log into chunks, and the
//! *cleaner* copies the used bytes out of chunks that are mostly garbage. Both work without *leases*, the
//! permissions that would keep others from changing a file, so applications can overwrite a range between the
//! copy and this operation. So each operation lists the extents that were copied (`expected`), and only the
//! parts that still refer to the same offset in the same chunk move. Chunks are immutable, so these parts
//! still have the copied bytes. Skipping a part is always safe: it keeps its old chunk. So a move may also
//! stop when it has spent its *budget*, the number of extents that one log entry may handle. A repeated
//! operation skips the parts that have moved, because they no longer match.
//!
//! The task stores the new chunk before it proposes the move. `sessions::check_chunk` refuses a move that
//! comes so late that nodes may have deleted that chunk as unused.
//!
//! A snapshot shows its volume's present rows, and usually `apply` saves the old version of a row for the
//! snapshot before the row changes. A move saves none, or each snapshot would keep the old chunk. It rewrites
//! the row in place, for all snapshots that show it.
//!
//! An extent's key is its file and the offset of its *end*, so moving only a part would add rows under new
//! keys. A snapshot may have an older version saved under such a key, and would show that version in place of
//! the new row. So an extent that a snapshot may show moves only as a whole, which keeps its key.

use crate::meta::tables::ExtentValue;
use crate::meta::types::*;
use crate::meta::{FileMerge, Merge, ProjectId, Relocation, Reply, history, keys, value};

use super::sessions;
use super::step::{Fail, Step, malformed};

/// Extents that are read at once.
const PAGE_EXTENTS: usize = 256;

/// Where the extents of a file are stored.
enum MergedFile {
    /// In the table of extents. Snapshots may show the rows of a file that `is_shared`.
    Live { inode: Inode, is_shared: bool },
    /// In the old versions of rows that are saved for a snapshot. `ino` is the file's number in the volume.
    /// Snapshots take their numbers from the counter of projects, hence the type.
    Saved { snapshot: ProjectId, ino: Ino },
}

/// Finds the file whose bytes move. `None` if it is gone. Also marks the operation as one that saves no rows
/// for snapshots.
fn find(step: &mut Step<'_, '_>, ino: Ino) -> Result<Option<MergedFile>, Fail> {
    step.only_moves_bytes = true;
    // The number of a snapshot's inode contains the snapshot's number.
    if let Some((snapshot, ino)) = history::split_ino(ino) {
        return Ok(Some(MergedFile::Saved { snapshot, ino }));
    }
    let Some(inode) = step.find(ino)? else {
        return Ok(None);
    };
    let is_shared = step.is_in_snapshot(&inode)?;
    Ok(Some(MergedFile::Live { inode, is_shared }))
}

/// Moves extents of one file. Each run names a new chunk, in which the bytes of its extents follow each
/// other. If the file is gone, there is nothing to move, and the operation succeeds.
pub(super) fn merge(step: &mut Step<'_, '_>, ino: Ino, runs: &[Merge]) -> Result<Reply, Fail> {
    let Some(file) = find(step, ino)? else {
        return Ok(Reply::Done);
    };
    for run in runs {
        sessions::check_chunk(step.txn, run.chunk)?;
        check_fits(bytes_of(&run.expected)?)?;
        replace_all(step, &file, &run.expected, run.chunk, 0)?;
    }
    Ok(Reply::Done)
}

/// As [`merge`], for a chunk with the bytes of several files. Skips files that are gone.
pub(super) fn merge_files(
    step: &mut Step<'_, '_>,
    chunk: ChunkId,
    files: &[FileMerge],
) -> Result<Reply, Fail> {
    sessions::check_chunk(step.txn, chunk)?;
    let mut end: u64 = 0;
    for file in files {
        end = end.saturating_add(bytes_of(&file.expected)?);
    }

    check_fits(end)?;
    let mut offset: u32 = 0;
    for file in files {
        if let Some(found) = find(step, file.ino)? {
            replace_all(step, &found, &file.expected, chunk, offset)?;
        }
        let len = bytes_of(&file.expected)?;
        offset = offset.saturating_add(u32::try_from(len).unwrap_or(u32::MAX));
    }
    Ok(Reply::Done)
}

/// As [`merge_files`], with an offset of its own in the chunk for each extent. The background tasks propose
/// this form.
pub(super) fn relocate(
    step: &mut Step<'_, '_>,
    chunk: ChunkId,
    extents: &[Relocation],
) -> Result<Reply, Fail> {
    sessions::check_chunk(step.txn, chunk)?;
    for moved in extents {
        check_fits(bytes_of(&[moved.expected])?.saturating_add(moved.offset.into()))?;
        if let Some(file) = find(step, moved.ino)? {
            replace_all(step, &file, &[moved.expected], chunk, moved.offset)?;
        }
    }
    Ok(Reply::Done)
}

/// Makes extents of a file refer to a chunk, in which their bytes follow each other from `offset` on. The
/// caller has checked that they fit into the chunk.
fn replace_all(
    step: &mut Step<'_, '_>,
    file: &MergedFile,
    extents: &[Extent],
    id: ChunkId,
    mut offset: u32,
) -> Result<(), Fail> {
    for expected in extents {
        let source = Source::Chunk { id, offset };
        match file {
            MergedFile::Live { inode, is_shared } => replace(step, (inode, *is_shared), *expected, source)?,
            MergedFile::Saved { snapshot, ino } => replace_saved(step, (*snapshot, *ino), *expected, source)?,
        }
        offset = offset.saturating_add(u32::try_from(expected.len).unwrap_or(u32::MAX));
    }
    Ok(())
}

fn check_fits(bytes: u64) -> Result<(), Fail> {
    if bytes > u64::from(CHUNK_BYTES_MAX) {
        return Err(malformed("a merge is larger than a chunk"));
    }
    Ok(())
}

/// The total length of the extents. Refuses extents that are empty or out of order.
fn bytes_of(extents: &[Extent]) -> Result<u64, Fail> {
    let mut end = 0;
    let mut bytes: u64 = 0;
    for extent in extents {
        if extent.len == 0 || extent.offset < end || extent.offset.checked_add(extent.len).is_none() {
            return Err(malformed("the extents of a merge are out of order"));
        }
        end = extent.end();
        bytes = bytes.saturating_add(extent.len);
    }
    Ok(bytes)
}

/// Makes the unchanged parts of `expected` refer to `source`.
///
/// A part is unchanged if it still refers to the same offset in the same chunk, also if its extent was cut or
/// split. Nothing after the end of the file is replaced, because only allocated zeros may be there. If the
/// operation has spent its budget, the rest stays for the next merge.
fn replace(
    step: &mut Step<'_, '_>,
    (file, is_shared): (&Inode, bool),
    expected: Extent,
    source: Source,
) -> Result<(), Fail> {
    let target = Extent { source, ..expected };
    let end = expected.end().min(file.size);
    let mut at = expected.offset;
    loop {
        let found = step.extents(file.ino, (at, end), PAGE_EXTENTS)?;
        let is_last_page = found.len() < PAGE_EXTENTS;
        let last_end = found.last().map(Extent::end);
        step.spend(found.len());
        for whole in found {
            let now = whole.clip(expected.offset, end);
            if now != expected.clip(now.offset, now.end()) {
                continue;
            }
            let new = target.clip(now.offset, now.end());
            if !is_shared {
                // Without budget, this replaces nothing, and the extent keeps its old chunk.
                step.overwrite(file.ino, new)?;
            } else if now == whole {
                step.repoint(file.ino, whole, new)?;
            }
        }
        match last_end {
            Some(end) if !is_last_page && step.has_budget() => at = end,
            _ => return Ok(()),
        }
    }
}

/// As [`replace`], for an extent that is saved for a snapshot. Such a row is never cut. But if the snapshot
/// was removed, its saved rows may have passed to the next older snapshot, which shows them too. The row is
/// then not found here, and is skipped.
fn replace_saved(
    step: &mut Step<'_, '_>,
    (snapshot, ino): (ProjectId, Ino),
    expected: Extent,
    source: Source,
) -> Result<(), Fail> {
    let row = keys::extent(ino, expected.end());
    // `None` if no version is saved, or if the saved version says that the row did not exist.
    let saved = history::saved(step.txn, &row, snapshot)?.flatten();
    if history::extent_in(&row, &saved)? == Some(expected) {
        // The deletion takes the old value out of the counts, and `put_saved` adds the new one.
        step.delete_saved(&row, snapshot, &saved)?;
        let len = expected.len;
        step.put_saved(
            &row,
            snapshot,
            &Some(value::encode(&ExtentValue { len, source })?),
        )?;
    }
    Ok(())
}
