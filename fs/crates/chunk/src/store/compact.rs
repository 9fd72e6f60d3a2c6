//! Compaction: frees the space of dead chunks in packs that also have live ones.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use raftstore::meta::ChunkId;

use super::error::{ChunkStoreError, ReadError};
use super::recover::listed;
use super::writer::Purpose;
use super::{ChunkStore, Location};

/// The device is tight if programs can write fewer packs than this.
const TIGHT_PACKS: u64 = 4;
/// It stays tight until programs can write one part in this many of its capacity. Otherwise a program that
/// writes much would fail after a few packs.
const ROOMY_PART: u64 = 4;
/// While the device is tight, packs with at most this percentage in use are compacted. Each freed byte then
/// costs up to nine copied ones.
const TIGHT_LIVE_PERCENT_MAX: u32 = 90;
/// The same once programs cannot write any more. Deleting files must make room then, whatever that costs.
const FULL_LIVE_PERCENT_MAX: u32 = 98;

/// What [`ChunkStore::compact_step`] did.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CompactStep {
    /// Bytes of chunks that were copied. If this is 0 and `damaged` is empty, there is nothing to compact.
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
    /// The device is short of room.
    is_tight: bool,
    /// The pack that is being emptied.
    pack: u32,
    /// The chunks that are still to be moved to another pack.
    left: VecDeque<(ChunkId, Location)>,
}

impl ChunkStore {
    /// Copies up to about `bytes_max` bytes of chunks out of the emptiest pack that is worth compacting. A
    /// pack's file is removed once no chunk in it is in use.
    ///
    /// # Errors
    /// [`ChunkStoreError::NoSpace`] or [`ChunkStoreError::Poisoned`]. No chunk is lost then.
    pub async fn compact_step(self: &Arc<Self>, bytes_max: u64) -> Result<CompactStep, ChunkStoreError> {
        let mut compaction = self.compacting.lock().await;
        let mut step = CompactStep::default();
        while step == CompactStep::default() {
            if compaction.left.is_empty() {
                let Some(pack) = self.next_pack(&mut compaction) else {
                    break;
                };
                let store = Arc::clone(self);
                let in_use = tokio::task::spawn_blocking(move || store.in_use(pack)).await;
                compaction.pack = pack;
                compaction.left = in_use.map_err(|_| ChunkStoreError::Closed)?.into();
            }
            while step.copied_bytes < bytes_max {
                let Some((id, location)) = compaction.left.pop_front() else {
                    break;
                };
                match self.move_chunk(id, location).await {
                    Ok(()) => step.copied_bytes += u64::from(location.len()),
                    Err(MoveError::Damaged) => step.damaged.push(id),
                    Err(MoveError::Gone) => {}
                    Err(MoveError::Store(error)) => {
                        compaction.left.clear();
                        return Err(error);
                    }
                }
            }
            if compaction.left.is_empty() {
                // Chunks that are still in use in this pack cannot be moved now.
                let pack = compaction.pack;
                let live_blocks = self.shared.index().live_blocks(pack);
                compaction.stuck.extend(live_blocks.map(|blocks| (pack, blocks)));
            }
        }
        Ok(step)
    }

    /// The emptiest pack that is worth compacting; `None` if there is none.
    fn next_pack(&self, compaction: &mut Compaction) -> Option<u32> {
        let live_percent_max = self.live_percent_max(&mut compaction.is_tight);
        let index = self.shared.index();
        let sparse = index.sparse_packs(live_percent_max);
        let stuck = &mut compaction.stuck;
        stuck.retain(|number, _| sparse.iter().any(|(sparse, _)| sparse == number));
        let candidate = sparse
            .iter()
            .find(|(number, pack)| stuck.get(number) != Some(&pack.live_blocks));
        candidate.map(|(number, _)| *number)
    }

    /// The live chunks of a sealed pack, as its directory lists them. Blocks. A pack that was sealed on a
    /// full device may have no directory: then all chunks of the store are searched.
    fn in_use(&self, pack: u32) -> Vec<(ChunkId, Location)> {
        let file = self.shared.files.get(pack).ok();
        let directory = file.and_then(|file| listed(&*file, self.shared.identity, pack));
        let index = self.shared.index();
        match directory {
            Some(directory) => index.in_directory(pack, &directory),
            None => index.in_pack(pack),
        }
    }

    /// Packs with at most this percentage in use are compacted. It is higher when the device is nearly full.
    fn live_percent_max(&self, is_tight: &mut bool) -> u32 {
        let options = &self.shared.options;
        let Some((spare_bytes, capacity_bytes)) = self.spare_of_capacity() else {
            return options.compact_live_percent_max;
        };
        let tight_bytes = TIGHT_PACKS * options.pack_bytes;
        let enough = if *is_tight {
            tight_bytes.max(capacity_bytes / ROOMY_PART)
        } else {
            tight_bytes
        };
        *is_tight = spare_bytes < enough;
        let wanted = match spare_bytes {
            0 => FULL_LIVE_PERCENT_MAX,
            _ if *is_tight => TIGHT_LIVE_PERCENT_MAX,
            _ => 0,
        };
        options.compact_live_percent_max.max(wanted)
    }

    /// Whether programs cannot write any more since this device is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.spare_bytes() == 0
    }

    /// Bytes that programs can still write on this device; [`u64::MAX`] if its free space cannot be read.
    #[must_use]
    pub fn spare_bytes(&self) -> u64 {
        self.spare_of_capacity()
            .map_or(u64::MAX, |(spare_bytes, _)| spare_bytes)
    }

    /// Bytes that programs can still write, and the capacity of the device; `None` if they cannot be read.
    fn spare_of_capacity(&self) -> Option<(u64, u64)> {
        let space = self.shared.files.space().ok()?;
        let options = &self.shared.options;
        let share = space.capacity_bytes / 100 * u64::from(options.reserve_percent);
        let spare_bytes = space
            .available_bytes
            .saturating_sub(share.max(options.reserve_bytes));
        Some((spare_bytes, space.capacity_bytes))
    }

    async fn move_chunk(self: &Arc<Self>, id: ChunkId, location: Location) -> Result<(), MoveError> {
        let store = Arc::clone(self);
        let data = match tokio::task::spawn_blocking(move || store.read(id, 0, 0)).await {
            Ok(Ok(data)) => data,
            Ok(Err(ReadError::Bad(_))) => return Err(MoveError::Damaged),
            Ok(Err(ReadError::Missing(_) | ReadError::Range { .. })) => return Err(MoveError::Gone),
            Err(_) => return Err(MoveError::Store(ChunkStoreError::Closed)),
        };
        self.write(id, data, Purpose::Move(location))
            .await
            .map_err(MoveError::Store)
    }
}

enum MoveError {
    Store(ChunkStoreError),
    Damaged,
    Gone,
}
