//! Copies live bytes into new chunks, and proposes that the files use those.
//!
//! Two tasks do this. The *merger* moves small writes out of Raft's log, and the *cleaner* empties partly
//! overwritten chunks. The cleaner borrows the node's [`Merger`] for it, so the methods are on that type.
//! Both only make a plan: a list of new chunks, each a list of *survivors*, which are ranges of old chunks
//! that files still use. For each new chunk, this module reads the survivors, replicates the chunk, and
//! proposes the op `Op::Relocate` to the log. That op redirects *extents*, the files' pointers to ranges of
//! chunks.
//!
//! - A move needs no lease or lock on the file, because it changes no byte that a reader sees. The op names
//!   each extent as the plan has seen it, and the state machine moves only the parts that still point to the
//!   same offset of the same chunk. Chunks never change, so those parts still have the copied bytes. A write
//!   that comes in between wins, and so does the first of two moves.
//! - The new chunk is durable before the op is proposed. After a crash or an error in between, the files keep
//!   their old chunks, and the nodes drop the new one for lack of references.
//! - Nothing is deleted here. An old chunk loses its references through the op, and each node drops it later
//!   (`maintenance/reclaim.rs`).
//! - A survivor that cannot be read any more is left out. Its extents stay as they are.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use bramble_backend::BackendError;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, stream};
use raftstore::compression::{DecodedSize, StoredSize};
use raftstore::kv::KvError;
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId, Ino, MetaError, Op, Relocation};

use crate::merger::Merger;
use crate::rate_limit::Budget;
use crate::store::ChunkOrigin;

/// The rate limit counts at least this many bytes for a chunk, since even a small one costs a sync on three
/// nodes and a log entry.
pub(super) const CHUNK_COST_BYTES: u64 = 64 << 10;
/// Limits the memory of a plan.
pub(super) const PLAN_EXTENTS_MAX: usize = 32_768;
/// Extents that one log entry moves. The limit is low, because each fsync waits while the nodes apply the
/// entry. It is just enough for a full chunk of 4 KiB pages.
const OP_EXTENTS_MAX: usize = 256;
/// One chunk is read while the other is written. With more, the syncs of applications would wait longer.
const CHUNKS_AT_A_TIME: usize = 2;
/// Survivors that are read at the same time for one new chunk.
const READS_AT_A_TIME: usize = 2;

/// Contiguous live bytes of an old chunk.
pub(super) struct Survivor {
    pub(super) chunk: ChunkId,
    pub(super) range: Range<u32>,
    /// The extents that show these bytes, with their offsets in the old chunk. There are several if snapshots
    /// or clones share the bytes.
    pub(super) extents: Vec<Relocation>,
}

impl Survivor {
    pub(super) fn new(chunk: ChunkId, moved: Relocation) -> Self {
        Self {
            chunk,
            range: moved.offset..moved.offset + moved.expected.len as u32,
            extents: vec![moved],
        }
    }
}

/// How the next chunk is written.
#[derive(Clone, Copy)]
pub(super) struct MoveTerms {
    /// Decides how much of the devices' reserve the chunk may use.
    pub(super) origin: ChunkOrigin,
    /// If true, files may use the chunk only once all its replicas (the nodes that should store it) have it.
    /// If false, as many copies as an fsync needs are enough.
    pub(super) needs_all_replicas: bool,
    /// The rate limit counts each byte this many times.
    pub(super) cost_factor: f64,
}

/// The result of following a plan.
#[derive(Debug, Default)]
pub(crate) struct MovedData {
    /// Bytes that were copied into new chunks.
    pub(crate) bytes: u64,
    /// Chunks of which no reachable node has a good copy, each with a file that uses it.
    pub(crate) lost: BTreeSet<(ChunkId, Ino)>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RelocationError {
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error(transparent)]
    Metadata(#[from] KvError),
    #[error("a node did not store its copy of the new chunk")]
    MissingCopy,
}

/// Divides `survivors` among new chunks, and keeps their order.
pub(super) fn into_chunks(survivors: Vec<Survivor>) -> Vec<Vec<Survivor>> {
    let mut chunks: Vec<Vec<Survivor>> = Vec::new();
    // The contents of the last chunk so far.
    let mut bytes = 0;
    let mut extents = 0;
    for survivor in survivors {
        bytes += survivor.range.len();
        extents += survivor.extents.len();
        let fits = bytes <= CHUNK_BYTES_MAX as usize && extents <= OP_EXTENTS_MAX;
        if fits && let Some(chunk) = chunks.last_mut() {
            chunk.push(survivor);
        } else {
            bytes = survivor.range.len();
            extents = survivor.extents.len();
            chunks.push(vec![survivor]);
        }
    }
    chunks
}

impl Merger {
    /// Follows a plan. `terms` is asked before each new chunk, and ends the plan early with `None`. After an
    /// error, no further chunk begins, and what was moved before stays moved.
    pub(super) async fn move_chunks(
        &self,
        chunks: Vec<Vec<Survivor>>,
        budget: &Budget,
        terms: impl Fn() -> Option<MoveTerms> + Sync,
    ) -> Result<MovedData, RelocationError> {
        let has_failed = AtomicBool::new(false);
        let moves = chunks.into_iter().map_while(|survivors| {
            let terms = terms()?;
            if has_failed.load(Ordering::Relaxed) {
                return None;
            }
            Some(self.move_survivors(survivors, budget, terms))
        });
        let mut moves = stream::iter(moves).buffer_unordered(CHUNKS_AT_A_TIME);

        let mut all = MovedData::default();
        let mut failure = None;
        // A move that has begun must finish. Otherwise its chunk would take space, and free none.
        while let Some(moved) = moves.next().await {
            match moved {
                Ok(moved) => {
                    all.bytes += moved.bytes;
                    all.lost.extend(moved.lost);
                }
                Err(error) => {
                    has_failed.store(true, Ordering::Relaxed);
                    failure = Some(error);
                }
            }
        }

        match failure {
            // If the node's session with the cluster has expired, that is no failure of the move. The next
            // plan uses the new session.
            None | Some(RelocationError::Backend(BackendError::Meta(MetaError::SessionExpired(_)))) => {
                Ok(all)
            }
            Some(error) => Err(error),
        }
    }

    /// Writes one new chunk, and proposes to move the survivors' extents into it.
    async fn move_survivors(
        &self,
        survivors: Vec<Survivor>,
        budget: &Budget,
        terms: MoveTerms,
    ) -> Result<MovedData, RelocationError> {
        if terms.needs_all_replicas && !self.replicator.silent.list().is_empty() {
            // A node that has recently not answered would miss its copy, so no op would refer to the new
            // chunk. It would be written for nothing.
            return Err(RelocationError::MissingCopy);
        }

        // The stored size is not known yet, so pay the rate limit as if the bytes did not shrink.
        let bytes: usize = survivors.iter().map(|survivor| survivor.range.len()).sum();
        let cost_of =
            |size: StoredSize| StoredSize((size.0.max(CHUNK_COST_BYTES) as f64 * terms.cost_factor) as u64);
        let cost = cost_of(DecodedSize(bytes as u64).if_raw());
        budget.take(cost).await;

        let mut lost = BTreeSet::new();
        let (data, extents) = self.read_survivors(survivors, bytes, &mut lost).await?;
        let bytes = data.len() as u64;
        if bytes > 0 {
            let (guard, is_on_all_replicas) = self
                .replicator
                .replicate(&(self.namer)(), data, terms.origin)
                .await?;

            // Get back what compression has saved. The journal takes data faster if it shrinks, and the
            // merger must keep up with the journal.
            let real_cost = cost_of(self.replicator.store.weighted_size(guard.id, DecodedSize(bytes)));
            // This cannot overflow: `cost` was for at least as many bytes, without compression.
            budget.give_back(StoredSize(cost.0 - real_cost.0)).await;

            if !is_on_all_replicas && terms.needs_all_replicas {
                // The old chunks have more copies than the new one, so the files keep using them.
                return Err(RelocationError::MissingCopy);
            }

            // One survivor alone can have more extents than an op takes. Until the last op is answered,
            // `guard` keeps the nodes from dropping the new chunk for lack of references.
            for extents in extents.chunks(OP_EXTENTS_MAX) {
                let chunk = guard.id;
                let extents = extents.to_vec();
                self.propose
                    .submit(Op::Relocate { chunk, extents }, Bytes::new())
                    .await?;
            }
        }
        Ok(MovedData { bytes, lost })
    }

    /// Returns the bytes of a new chunk, and the extents with their offsets in that chunk. Adds the survivors
    /// without a good copy to `lost`.
    async fn read_survivors(
        &self,
        survivors: Vec<Survivor>,
        bytes: usize,
        lost: &mut BTreeSet<(ChunkId, Ino)>,
    ) -> Result<(Bytes, Vec<Relocation>), BackendError> {
        let mut data = BytesMut::with_capacity(bytes);
        let mut extents = Vec::new();
        let mut reads = stream::iter(survivors)
            .map(async |survivor| {
                let start = survivor.range.start;
                let len = survivor.range.len() as u32;
                (self.replicator.read(survivor.chunk, start, len).await, survivor)
            })
            .buffered(READS_AT_A_TIME);

        while let Some((read, survivor)) = reads.next().await {
            let bytes = match read {
                // Applications have overwritten these bytes meanwhile.
                Err(BackendError::ChunkGone(_)) => continue,
                Err(BackendError::ChunkLost(_)) => {
                    lost.extend(survivor.extents.iter().map(|moved| (survivor.chunk, moved.ino)));
                    continue;
                }
                read => read?,
            };
            assert_eq!(
                bytes.len(),
                survivor.range.len(),
                "a read of chunk {} is short",
                survivor.chunk
            );

            // Each extent keeps its position within the survivor, which now begins at the end of `data`.
            for mut moved in survivor.extents {
                moved.offset = data.len() as u32 + (moved.offset - survivor.range.start);
                extents.push(moved);
            }
            data.extend_from_slice(&bytes);
        }
        Ok((data.freeze(), extents))
    }
}
