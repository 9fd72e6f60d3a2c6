//! Compaction: frees the space of dropped chunks in packs that also have live ones.
//!
//! A pack is an append-only file with one *record* for each chunk, and frees its space only when it is
//! removed. Only the *active* pack takes new records, and all others are *sealed*. Here, a chunk is *live*
//! while the store's index has it. The blocks of a dropped chunk are *dead*.
//!
//! So compaction chooses a pack with much garbage, and appends its live chunks to the active pack, whole and
//! under the same names. Only this node's index changes. The *cleaner* is different: it frees unused bytes
//! *inside* of chunks, which needs new chunks and a change of the metadata. `maintenance/compaction.rs` calls
//! [`ChunkStore::compact_step`], and limits its rate.
//!
//! - The index points to a chunk's new record only once that is durable, and only if the chunk is still at
//!   its old place. The old pack is removed when the index has no chunk in it. So a crash at worst leaves a
//!   chunk twice. Both records then have the same bytes, and the next start takes the later one.
//! - A reader that has looked up the old record either has its pack open, and can finish, or fails and looks
//!   the chunk up again.
//! - Compaction verifies each chunk before it copies it, so damage never gets a new, valid checksum. A
//!   damaged chunk stays where it is, and is reported for repair.
//! - A pack whose chunks the cleaner will probably empty waits for the cleaner, so that its bytes move only
//!   once. The exception is an *exhausted* device, which has hardly any space left.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use raftstore::meta::ChunkId;

use super::cache_budget::ChunkCaching;
use super::error::{ChunkStoreError, ReadError};
use super::garbage::NEGLIGIBLE_GARBAGE_DIVISOR;
use super::index::Pack;
use super::recover::listed;
use super::writer::Purpose;
use super::{ChunkStore, Location, Shortage};

/// A pack waits for the cleaner until it has this many blocks of dropped chunks for each unused block inside
/// its live chunks. Otherwise compaction would move bytes that the cleaner then moves again.
const DEAD_PER_UNUSED_MIN: u64 = 8;

/// What [`ChunkStore::compact_step`] did.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CompactStep {
    /// Bytes of chunks that were copied, as a rate limit counts them. If this is 0 and `damaged` is empty,
    /// there is nothing to compact at the moment.
    pub copied_bytes: u64,
    /// Chunks that could not be copied since they are damaged. Repair writes them to another pack.
    pub damaged: Vec<ChunkId>,
}

/// State of compaction between two steps.
#[derive(Default)]
pub(super) struct Compaction {
    /// Packs that could not be emptied, with their remaining blocks in use. They are not tried again before
    /// that number changes.
    stuck: HashMap<u32, u32>,
    /// The pack that is being emptied.
    pack: u32,
    /// The chunks that are still to be moved to another pack. An outdated entry does no harm, because the
    /// store's writer checks each move against the index.
    left: VecDeque<(ChunkId, Location)>,
}

impl ChunkStore {
    /// Copies up to about `bytes_max` bytes of chunks out of the best pack that is worth compacting. A
    /// pack's file is removed once no chunk in it is in use.
    ///
    /// # Errors
    /// [`ChunkStoreError::NoSpace`] or [`ChunkStoreError::Poisoned`]. No chunk is lost then.
    pub async fn compact_step(self: &Arc<Self>, bytes_max: u64) -> Result<CompactStep, ChunkStoreError> {
        let mut compaction = self.compacting.lock().await;
        let mut step = CompactStep::default();
        // Go on until there is something to report, because an empty result tells the caller to stop.
        while step == CompactStep::default() {
            if compaction.left.is_empty() {
                let Some(pack) = self.next_pack(&mut compaction) else {
                    break;
                };
                let store = Arc::clone(self);
                let live_chunks = tokio::task::spawn_blocking(move || store.live_chunks_in(pack)).await;
                compaction.pack = pack;
                compaction.left = live_chunks.map_err(|_| ChunkStoreError::Closed)?.into();
            }

            while step.copied_bytes < bytes_max {
                let Some((id, location)) = compaction.left.pop_front() else {
                    break;
                };
                match self.move_chunk(id, location).await {
                    Ok(()) => step.copied_bytes += location.weighted_size().0,
                    Err(MoveError::Damaged) => step.damaged.push(id),
                    Err(MoveError::Gone) => {}
                    Err(MoveError::Store(error)) => {
                        // The next step chooses a pack anew. Each chunk that has not moved is still in its
                        // old record.
                        compaction.left.clear();
                        return Err(error);
                    }
                }
            }

            if compaction.left.is_empty() {
                // If the pack still exists, its remaining chunks cannot be moved now. Remember that, or the
                // next step would choose the same pack again.
                let pack = compaction.pack;
                let live_blocks = self.shared.index().live_blocks(pack);
                compaction.stuck.extend(live_blocks.map(|blocks| (pack, blocks)));
            }
        }
        Ok(step)
    }

    /// The best pack to compact; `None` if none is worth it, or if the best one must be sealed first.
    fn next_pack(&self, compaction: &mut Compaction) -> Option<u32> {
        let shortage = self.free_space().shortage();
        let mut packs = self.victims(shortage, self.shared.options.compact_live_percent_max);

        let index = self.shared.index();
        compaction
            .stuck
            .retain(|number, blocks| index.live_blocks(*number) == Some(*blocks));
        drop(index);
        packs.retain(|(number, _)| !compaction.stuck.contains_key(number));

        // The share of dropped chunks in the pack, in 32nds. So it is 0 for a share that is not worth the
        // work.
        let dead_parts = |pack: &Pack| {
            u64::from(pack.dead_blocks()) * u64::from(NEGLIGIBLE_GARBAGE_DIVISOR)
                / u64::from(pack.record_blocks.max(1))
        };
        let needs_no_cleaner = |pack: &Pack| {
            u64::from(pack.dead_blocks()) >= u64::from(pack.inner_garbage_blocks) * DEAD_PER_UNUSED_MIN
        };
        let (number, pack) = match shortage {
            // An exhausted device cannot wait for the cleaner, which may be unable to work, or may prefer
            // other packs.
            Shortage::Exhausted => packs
                .iter()
                .filter(|(_, pack)| needs_no_cleaner(pack) || dead_parts(pack) > 0)
                .max_by_key(|(_, pack)| (pack.sealed, dead_parts(pack)))?,
            _ => packs.iter().find(|(_, pack)| needs_no_cleaner(pack))?,
        };

        // The active pack cannot be emptied while it takes chunks. Have it sealed, and leave it to a later
        // step.
        if !pack.sealed {
            self.shared.queue.seal(*number);
        }
        pack.sealed.then_some(*number)
    }

    /// The chunks whose present record is in this pack. Blocks while it reads the pack's directory. The
    /// active pack has no directory, nor may one that was sealed on a full device: then the whole index is
    /// searched.
    pub(super) fn live_chunks_in(&self, pack: u32) -> Vec<(ChunkId, Location)> {
        let file = self.shared.files.get(pack).ok();
        let directory = file.and_then(|file| listed(&*file, self.shared.identity, pack));
        let index = self.shared.index();
        match directory {
            Some(directory) => index.in_directory(pack, &directory),
            None => index.in_pack(pack),
        }
    }

    /// Copies the chunk at `location` into the active pack.
    async fn move_chunk(self: &Arc<Self>, id: ChunkId, location: Location) -> Result<(), MoveError> {
        if self.used_bytes(id).is_none() {
            // The chunk has been dropped, or counts as unused by all files and soon will be. If that count is
            // wrong, nothing is lost: the chunk stays in its pack, and so keeps the pack from being removed.
            return Err(MoveError::Gone);
        }

        let store = Arc::clone(self);
        // A length of 0 reads the whole chunk.
        let data = match tokio::task::spawn_blocking(move || store.read(id, 0, 0)).await {
            Ok(Ok(data)) => data,
            Ok(Err(ReadError::Bad(_))) => return Err(MoveError::Damaged),
            Ok(Err(ReadError::Missing(_) | ReadError::Range { .. })) => return Err(MoveError::Gone),
            Err(_) => return Err(MoveError::Store(ChunkStoreError::Closed)),
        };
        self.write(id, data, Purpose::Move(location), ChunkCaching::WithinBudget)
            .await
            .map_err(MoveError::Store)
    }
}

/// Why a chunk was not moved.
enum MoveError {
    Store(ChunkStoreError),
    Damaged,
    /// The chunk needs no move any more.
    Gone,
}
