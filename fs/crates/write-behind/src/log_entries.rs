//! Turns a batch into the *proposals* that commit it. Each proposal is meant to become one entry of Raft's
//! log.
//!
//! A batch is the front of the queue in which a node keeps what it has acknowledged and not committed:
//! changes of names, attributes and locks, and written bytes of files. Each change becomes one item of a
//! proposal. The bytes of a file become `Op::Flush` items, whose *pieces* each say where one range of the
//! file is: in a *chunk*, an immutable piece of data that is stored already, or in the proposal's own
//! payload.
//!
//! A log entry carries at most `CHUNK_BYTES_MAX` of payload, and an op at most `PROPOSED_PIECES_MAX` pieces.
//! So a batch can need several proposals, and a file several ops. The *flusher*, the task that commits,
//! proposes them in their order. A range in memory has at most 1 MiB, so it always fits into an empty
//! payload.
//!
//! The proposals of a batch are not atomic together: if the node dies between two, a file can have its new
//! size and only some of its new bytes. No fsync has confirmed those bytes, because the flusher answers
//! waiting calls only after the last proposal.
//!
//! # Invariants
//! - The items keep the order of the batch.
//! - Only the first op for a file's bytes has their truncation (`cut`). A second one would cut off the pieces
//!   before it.
//! - Each proposal has a note for the *mount log*, the memory that outlives the daemon, from which the next
//!   daemon learns what it must repeat after a crash. Only the note of the last proposal counts the bytes of
//!   the batch's files as committed, because a file can span several proposals. After an earlier proposal,
//!   the next daemon thus repeats all those writes, which puts the same bytes at the same offsets.

use std::sync::Arc;

use bramble_backend::ChunkGuard;
use bramble_backend::mount_log::LoggedBatch;
use bytes::{Bytes, BytesMut};
use raftstore::meta::{BatchItem, CHUNK_BYTES_MAX, Op, PROPOSED_PIECES_MAX, Piece, PieceData};

use super::dirty_file::{Contents, FileFlush};
use super::pending::{Batch, Entry};

/// The contents of a proposal that commits a batch, or a part of it.
#[derive(Default)]
pub(super) struct BatchProposal {
    pub(super) items: Vec<BatchItem>,
    pub(super) payload: BytesMut,
    /// What the next daemon must know if this one ends before the answer.
    pub(super) logged: LoggedBatch,
    /// Keeps the chunks to which the items refer from being deleted as unused before the commit.
    pub(super) chunks: Vec<Arc<Vec<ChunkGuard>>>,
}

impl BatchProposal {
    /// Adds the ops that commit these pieces of a file.
    fn add_flush(&mut self, flush: &mut FileFlush, pieces: &[Piece]) {
        self.items.extend(flush_ops(flush, pieces));
        // `logged.items` has the number of each item's change in the queue. 0 stands for bytes of a file.
        self.logged.items.resize(self.items.len(), 0);
        // If further pieces follow in the next proposal, they must not repeat the truncation.
        flush.cut = None;
    }
}

/// The proposals for `batch`, in their order. There are several only if its bytes exceed the payload of a log
/// entry.
pub(super) fn assemble(batch: Batch) -> Vec<BatchProposal> {
    let mut proposals = Vec::new();
    let mut last = BatchProposal::default();
    for entry in batch.entries {
        let mut flush = match entry {
            Entry::Change(number, item) => {
                last.items.push(item);
                last.logged.items.push(number);
                last.logged.upto = number;
                continue;
            }
            Entry::Bytes(flush) => flush,
        };

        let mut pieces = Vec::new();
        match std::mem::replace(&mut flush.contents, Contents::InMemory(Vec::new())) {
            Contents::Stored(stored) => {
                last.chunks.push(stored.chunks);
                pieces = stored.pieces;
            }
            Contents::InMemory(runs) => {
                for run in &runs {
                    // The payload is full: end this proposal with the pieces that the file has in it so far.
                    if last.payload.len() + run.1.len() > CHUNK_BYTES_MAX as usize {
                        if !pieces.is_empty() {
                            last.add_flush(&mut flush, &std::mem::take(&mut pieces));
                        }
                        proposals.push(std::mem::take(&mut last));
                    }

                    let offset = u32::try_from(last.payload.len()).unwrap_or(u32::MAX);
                    last.payload.extend_from_slice(&run.1);
                    pieces.push(piece_of(run, PieceData::Inline { offset }));
                }
            }
        }
        last.add_flush(&mut flush, &pieces);
    }

    last.logged.upto = batch.upto;
    last.logged.files = batch.files;
    proposals.push(last);
    proposals
}

/// Describes a run, which is a file's offset and the bytes there. `data` says where these bytes are kept.
pub(super) fn piece_of((offset, run): &(u64, Bytes), data: PieceData) -> Piece {
    Piece {
        offset: *offset,
        len: u32::try_from(run.len()).unwrap_or(u32::MAX),
        data,
    }
}

/// The operations that commit a file's bytes. A file with many pieces needs several.
fn flush_ops(file: &FileFlush, pieces: &[Piece]) -> Vec<BatchItem> {
    let mut cut = file.cut;
    let mut items = Vec::new();
    let mut rest = pieces;
    loop {
        let (now, later) = rest.split_at(rest.len().min(PROPOSED_PIECES_MAX));
        items.push(BatchItem {
            time: file.state.mtime.max(file.state.ctime),
            op: Op::Flush {
                ino: file.ino,
                cut: cut.take(),
                pieces: now.to_vec(),
                state: file.state,
            },
        });

        rest = later;
        if rest.is_empty() {
            return items;
        }
    }
}
