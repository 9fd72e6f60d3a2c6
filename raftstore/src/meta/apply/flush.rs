//! Applies a flush: commits everything that a node has written to one file under its lease.
//!
//! The node has acknowledged these writes from memory. It does not log them one by one, but only their
//! result: the lowest length to which the file was truncated (`cut`), the ranges with new bytes (`pieces`),
//! and the attributes that its applications have seen (`state`). The bytes are in chunks, or in the log entry
//! itself (its *payload*). A flush first drops the old bytes after the cut, then overwrites the pieces in the
//! order of their offsets, and then sets the attributes.
//!
//! One log entry may change only a limited number of extents. A flush that needs more stops, and answers
//! `Partial`. The file then has a length up to which its bytes are valid, and the node proposes the same
//! flush again. That is safe, because a flush sets absolute values: the part that is done gets the same bytes
//! again. The node keeps its lease until then, so the repeat overwrites no change of another node.

use crate::meta::types::*;
use crate::meta::{FLUSH_PIECES_MAX, FileState, Piece, PieceData, Reply};

use super::sessions;
use super::step::{Fail, Step, check_time, malformed};

pub(super) fn flush(
    step: &mut Step<'_, '_>,
    ino: Ino,
    cut: Option<u64>,
    pieces: &[Piece],
    state: &FileState,
) -> Result<Reply, Fail> {
    if step.context.payload_len > u64::from(CHUNK_BYTES_MAX) {
        return Err(malformed("the payload is larger than a chunk"));
    }

    // The writing node has checked the quota before it acknowledged these bytes.
    step.context.enforces_limits = false;
    check_state(state)?;
    check_order(pieces, state.size)?;
    let old_size = step.file(ino)?.size;

    // Old bytes go from `cut` on, and after the new end if the file has shrunk. A file that has not shrunk
    // keeps the zeros that fallocate has allocated after its end.
    let shrunk = (state.size < old_size).then_some(state.size);
    let mut size = old_size;
    if let Some(start) = cut.into_iter().chain(shrunk).min() {
        let reached = step.cut_tail(ino, start)?;
        size = size.min(reached);
        if reached > start {
            return flushed_partly(step, ino, state, (size, reached));
        }
    }

    for piece in pieces {
        let extent = Extent {
            offset: piece.offset,
            len: u64::from(piece.len),
            source: source_of(step, piece)?,
        };
        let reached = step.overwrite(ino, extent)?;
        size = size.max(reached);
        if reached < extent.end() {
            return flushed_partly(step, ino, state, (size, reached));
        }
    }
    step.contents_flushed(ino, state)?;
    Ok(Reply::Inode(step.inode(ino)?))
}

/// Ends a flush that would change too many extents at once. The node proposes the same flush again, which
/// then comes further: the old extents that this entry has freed cost nothing again, and each piece that it
/// has written is only one extent. A node puts at most `PROPOSED_PIECES_MAX` pieces into a flush, which is
/// half of the limit, so the other half is left for new work. `size` is the length up to which the bytes are
/// valid now.
fn flushed_partly(
    step: &mut Step<'_, '_>,
    ino: Ino,
    state: &FileState,
    (size, reached): (u64, u64),
) -> Result<Reply, Fail> {
    step.contents_flushed(ino, &FileState { size, ..*state })?;
    Ok(Reply::Partial { reached })
}

fn check_state(state: &FileState) -> Result<(), Fail> {
    if state.size > FILE_BYTES_MAX {
        return Err(malformed("a flushed file is larger than any can be"));
    }
    if state.mode > 0o7777 {
        return Err(malformed("a flushed file has more than permission bits"));
    }
    [state.mtime, state.ctime, state.contents_time]
        .into_iter()
        .try_for_each(check_time)
}

/// Refuses pieces that are too many, empty, out of order, overlapping, or beyond the file's new `size`.
fn check_order(pieces: &[Piece], size: u64) -> Result<(), Fail> {
    if pieces.len() > FLUSH_PIECES_MAX {
        return Err(malformed("a flush has too many pieces"));
    }

    let mut end = 0;
    for piece in pieces {
        if piece.len == 0 || piece.offset < end {
            return Err(malformed("the pieces of a flush are empty or out of order"));
        }
        let piece_end = piece.offset.checked_add(u64::from(piece.len));
        end = piece_end
            .filter(|end| *end <= size)
            .ok_or_else(|| malformed("a piece of a flush is behind the end of the file"))?;
    }
    Ok(())
}

/// Location of a piece's bytes.
fn source_of(step: &Step<'_, '_>, piece: &Piece) -> Result<Source, Fail> {
    let (id, offset, bytes_max) = match piece.data {
        PieceData::Inline { offset } => {
            let payload = ChunkId::payload(step.context.log_index);
            (payload, offset, step.context.payload_len)
        }
        PieceData::Chunk { id, offset } => {
            // Refuses a chunk that its writer has given up, or whose writer's session has ended. Nodes may
            // have deleted such a chunk.
            sessions::check_chunk(step.txn, id)?;
            (id, offset, u64::from(CHUNK_BYTES_MAX))
        }
    };

    if u64::from(offset) + u64::from(piece.len) > bytes_max {
        return Err(malformed("a piece of a flush is not where its bytes are"));
    }
    Ok(Source::Chunk { id, offset })
}
