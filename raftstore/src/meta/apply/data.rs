//! Applies the operations that change a range of a file: write, fallocate and copy_file_range.
//!
//! No file data passes through here. The bytes are already durable, in a chunk or in the log entry itself
//! (its *payload*), and an operation only makes the file's extents refer to them (`extents.rs`). So
//! copy_file_range shares chunks, and fallocate adds extents of zeros that have no chunk. Sharing is safe,
//! because chunks never change, and each stays while any file refers to it. Most writes do not reach the log
//! in this form: their node collects them in memory, and commits them as a flush (`flush.rs`).
//!
//! A [`Step`] is the transaction of one operation. One log entry may change only a limited number of extents,
//! so the step's `overwrite`, `cut` and `fill_holes` return the offset that they have reached. If that is
//! before the range's end, fallocate answers how far it came (its node then proposes the rest),
//! copy_file_range copies less than was asked, and a write is refused. `apply` rolls back all changes of a
//! refused operation.

use crate::meta::types::*;
use crate::meta::{Data, Fallocate, MetaError, Refusal, Reply, WriteAt, tables};

use super::sessions;
use super::step::{Fail, Step, malformed};

/// Most extents that one [`crate::meta::Op::CopyRange`] shares. With more, it copies only a part and returns
/// its length.
const COPY_EXTENTS_MAX: usize = 4096;

/// The end of `offset..offset + len`. EFBIG if a file cannot be that long.
fn end_of(offset: u64, len: u64) -> Result<u64, Fail> {
    let end = offset.checked_add(len).filter(|end| *end <= FILE_BYTES_MAX);
    end.ok_or_else(|| Refusal::TooLarge.into())
}

pub(super) fn write(
    step: &mut Step<'_, '_>,
    ino: Ino,
    at: WriteAt,
    data: Data,
    kill_suid_sgid: bool,
) -> Result<Reply, Fail> {
    let (source, len) = source_of(step, data)?;
    let inode = step.file(ino)?;
    step.check_writable(&inode)?;
    let size = inode.size;
    let offset = match at {
        WriteAt::Offset(offset) => offset,
        WriteAt::Append => size,
    };
    if len > 0 {
        let end = end_of(offset, len)?;
        if step.overwrite(ino, Extent { offset, len, source })? < end {
            // The answer to a write cannot say that only a part is done. The answer to a flush can, and nodes
            // commit most writes that way.
            return Err(MetaError::TooCostly.into());
        }
        step.contents_changed(ino)?;
        let inode = step.edit(ino)?;
        inode.size = inode.size.max(end);
        if kill_suid_sgid {
            step.kill_suid_sgid(ino)?;
        }
    }

    Ok(Reply::Written {
        offset,
        inode: step.inode(ino)?,
    })
}

/// Location and number of the bytes to write.
fn source_of(step: &Step<'_, '_>, data: Data) -> Result<(Source, u64), Fail> {
    let payload_len = step.context.payload_len;
    match data {
        Data::Inline if payload_len > u64::from(CHUNK_BYTES_MAX) => {
            Err(malformed("the payload is larger than a chunk"))
        }
        Data::Inline => Ok((
            Source::Chunk {
                id: ChunkId::payload(step.context.log_index),
                offset: 0,
            },
            payload_len,
        )),
        Data::Chunk { .. } if payload_len > 0 => Err(malformed("a write has a payload and a chunk")),
        Data::Chunk { id, offset, len } => {
            if offset.checked_add(len).is_none_or(|end| end > CHUNK_BYTES_MAX) {
                return Err(malformed("a write's bytes lie outside of any chunk"));
            }
            // A node stores a chunk before it proposes the write. Other nodes may delete a chunk without
            // references once its writer has declared that it will not use it, or once the writer's
            // *session*, its connection to the cluster, has ended. This check refuses such a chunk, so no
            // file refers to deleted bytes.
            sessions::check_chunk(step.txn, id)?;
            Ok((Source::Chunk { id, offset }, u64::from(len)))
        }
    }
}

pub(super) fn fallocate(
    step: &mut Step<'_, '_>,
    ino: Ino,
    what: Fallocate,
    offset: u64,
    len: u64,
) -> Result<Reply, Fail> {
    if len == 0 {
        return Err(Refusal::Invalid.into());
    }

    let inode = step.file(ino)?;
    step.check_writable(&inode)?;
    let size = inode.size;
    let end = end_of(offset, len)?;
    let reached = match what {
        Fallocate::Allocate | Fallocate::AllocateKeepSize => step.fill_holes(ino, offset, end)?,
        Fallocate::PunchHole => step.cut(ino, offset, end)?,
        Fallocate::ZeroRange | Fallocate::ZeroRangeKeepSize => {
            let source = Source::Zero;
            step.overwrite(ino, Extent { offset, len, source })?
        }
    };

    let size = match what {
        Fallocate::Allocate | Fallocate::ZeroRange => size.max(reached),
        Fallocate::AllocateKeepSize | Fallocate::PunchHole | Fallocate::ZeroRangeKeepSize => size,
    };

    // An allocation that keeps the size, also one beyond the end of the file, changes no byte that a reader
    // sees, so mtime stays.
    let reads_the_same = matches!(what, Fallocate::Allocate | Fallocate::AllocateKeepSize);
    if reads_the_same && step.inode(ino)?.size == size {
        step.attributes_changed(ino)?;
    } else {
        step.edit(ino)?.size = size;
        step.contents_changed(ino)?;
    }

    if reached < end {
        return Ok(Reply::Partial { reached });
    }
    Ok(Reply::Inode(step.inode(ino)?))
}

pub(super) fn copy_range(
    step: &mut Step<'_, '_>,
    (source, source_offset): (Ino, u64),
    (target, target_offset): (Ino, u64),
    len: u64,
) -> Result<Reply, Fail> {
    let source_size = step.file(source)?.size;
    let target_inode = step.file(target)?;
    step.check_writable(&target_inode)?;
    let len = len.min(source_size.saturating_sub(source_offset));
    if len == 0 {
        return Ok(Reply::Copied {
            len,
            inode: target_inode,
        });
    }

    end_of(target_offset, len)?;
    if source == target && source_offset.abs_diff(target_offset) < len {
        return Err(Refusal::Invalid.into());
    }

    // The length shrinks twice: to the extents that one operation may share, and then to the part of the
    // target that it could clear. Holes of the source stay holes.
    let source_end = source_offset + len;
    let shared = tables::extents(step.txn, source, source_offset, source_end, COPY_EXTENTS_MAX)?;
    let copied_end = match shared.last() {
        Some(last) if shared.len() == COPY_EXTENTS_MAX => last.end().min(source_end),
        _ => source_end,
    };
    let target_end = target_offset + (copied_end - source_offset);
    let len = step.cut(target, target_offset, target_end)? - target_offset;
    let source_end = source_offset + len;

    // An extent beyond the new `source_end` is clipped to the length 0, and `insert` ignores it.
    for extent in shared {
        let extent = extent.clip(source_offset, source_end);
        let offset = target_offset + (extent.offset - source_offset);
        step.insert(target, Extent { offset, ..extent })?;
    }

    step.contents_changed(target)?;
    let inode = step.edit(target)?;
    inode.size = inode.size.max(target_offset + len);
    Ok(Reply::Copied {
        len,
        inode: step.inode(target)?,
    })
}
