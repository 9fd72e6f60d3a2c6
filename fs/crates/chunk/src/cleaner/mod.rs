//! Empties sparse chunks. A chunk stays on the device while a file uses any of its bytes, so overwrites leave garbage.
//!
//! The cleaner copies the live bytes into new chunks, and proposes to use those. It deletes nothing itself.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use bramble_backend::BackendError;
use bramble_base::task;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, stream};
use raftstore::meta::{
    ChunkId, FileMerge, Merge, NodeId, Op, RELOCATIONS_LEVEL, Relocation, SHARED_CHUNKS_LEVEL,
};
use tokio::time::Instant;

use self::plan::{OP_EXTENTS_MAX, Survivor};
use crate::merger::{CHUNK_COST_BYTES, Merger, blocking};
use crate::rate_limit::Budget;
use crate::store::{ChunkOrigin, Shortage};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// With room and under load, only nearly empty packs are worth the wear.
const BUSY_USED_PERCENT_MAX: u32 = 6;
/// At rest no more bytes die by themselves. This limits the store to twice its live bytes.
const RESTING_USED_PERCENT_MAX: u32 = 50;
/// With room and under load, the cleaner gets this part of the merge rate. At rest it gets the whole rate.
const BUSY_RATE_PARTS: u64 = 8;
/// While cleaning can wait, the next plan begins after this many times the duration of planning.
const PLAN_PAUSE_FACTOR: u32 = 50;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(60);
/// One chunk is read while the other is written. With more, the syncs of programs would wait longer.
const CHUNKS_AT_A_TIME: usize = 2;
const READS_AT_A_TIME: usize = 2;

/// What the cluster needs from the cleaner at this moment.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CleaningNeed {
    pub leader: NodeId,
    /// The worst shortage of the devices.
    pub shortage: Shortage,
    /// Their highest [urgency](crate::store::DeviceRoom::urgency).
    pub urgency: f64,
    /// No program has written for a while.
    pub is_resting: bool,
}

impl CleaningNeed {
    fn used_percent_max(self) -> u32 {
        if self.is_resting {
            RESTING_USED_PERCENT_MAX
        } else {
            BUSY_USED_PERCENT_MAX
        }
    }

    fn can_wait(self) -> bool {
        self.shortage == Shortage::None
    }

    /// Whether a plan that was made for this need is still worth its cost `now`.
    fn lasts(self, now: Self) -> bool {
        self.leader == now.leader
            && (!self.can_wait() || (now.can_wait() && self.is_resting == now.is_resting))
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CleaningError {
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error("a node did not store its copy of the new chunk")]
    MissingCopy,
}

/// What [`Cleaner::clean_once`] did.
#[derive(Debug)]
pub(crate) struct CleanedPlan {
    pub(crate) moved_bytes: u64,
    planning: Duration,
}

/// Moves live bytes out of sparse chunks. It proposes under the session of a [`Merger`].
pub struct Cleaner<'a> {
    merger: &'a Merger,
    budget: Budget,
}

impl<'a> Cleaner<'a> {
    #[must_use]
    pub fn new(merger: &'a Merger) -> Self {
        let budget = Budget::new(merger.options.merge_bytes_per_s_max / BUSY_RATE_PARTS);
        Self { merger, budget }
    }

    /// Cleans while `need` returns something. Runs until it is dropped.
    pub async fn run(&self, need: impl Fn() -> Option<CleaningNeed> + Send + Sync) {
        let (mut paused_until, mut has_failed) = (Instant::now(), false);
        loop {
            let has_work = |now: CleaningNeed| {
                (!now.can_wait() || Instant::now() >= paused_until)
                    && self
                        .merger
                        .replicator
                        .store
                        .has_sparse_chunks(now.shortage, now.used_percent_max())
            };
            if need().is_some_and(has_work) {
                let result = self.clean_once(&need).await;
                let had_failed = std::mem::replace(&mut has_failed, result.is_err());
                match result {
                    Ok(done) => {
                        let is_resting = need().is_some_and(|now| now.is_resting);
                        if done.moved_bytes == 0 || !is_resting {
                            paused_until = Instant::now() + done.planning * PLAN_PAUSE_FACTOR;
                        }
                        if done.moved_bytes >= CHUNK_COST_BYTES {
                            continue;
                        }
                    }
                    Err(error) => {
                        if !had_failed {
                            tracing::warn!(%error, "cannot empty sparse chunks");
                        }
                        paused_until = Instant::now() + PAUSE_AFTER_FAILURE;
                    }
                }
            }
            task::next_round(CHECK_INTERVAL).await;
        }
    }

    /// Makes one plan, and follows it while the need lasts. After an error, what was moved before stays moved.
    pub(crate) async fn clean_once(
        &self,
        need: &(impl Fn() -> Option<CleaningNeed> + Sync),
    ) -> Result<CleanedPlan, CleaningError> {
        let mut done = CleanedPlan {
            moved_bytes: 0,
            planning: Duration::ZERO,
        };
        let Some(planned_for) = need() else {
            return Ok(done);
        };
        let (replicator, begun) = (Arc::clone(&self.merger.replicator), Instant::now());
        let planned = blocking(move || {
            let level = replicator.view.feature_level()?;
            Ok((level, plan::plan(&replicator, planned_for, level)?))
        });
        let (level, chunks) = planned.await.map_err(BackendError::from)?;
        done.planning = begun.elapsed();
        if !chunks.is_empty() {
            tracing::debug!(new_chunks = chunks.len(), ?done.planning, ?planned_for, "emptying sparse chunks");
        }
        let moves = chunks.into_iter().map_while(|survivors| {
            let now = need().filter(|now| planned_for.lasts(*now))?;
            Some(self.move_survivors(survivors, now, level))
        });
        let mut moves = stream::iter(moves).buffer_unordered(CHUNKS_AT_A_TIME);
        while let Some(moved) = moves.next().await {
            done.moved_bytes += moved?;
        }
        Ok(done)
    }

    /// Writes one new chunk, and makes the files refer to it. Returns its length.
    async fn move_survivors(
        &self,
        survivors: Vec<Survivor>,
        need: CleaningNeed,
        level: u32,
    ) -> Result<u64, CleaningError> {
        let bytes: usize = survivors.iter().map(|survivor| survivor.range.len()).sum();
        let cost = (bytes as u64).max(CHUNK_COST_BYTES) / if need.is_resting { BUSY_RATE_PARTS } else { 1 };
        self.budget.take_urgently(cost, need.urgency).await;
        let (data, extents) = self.read(survivors, bytes).await?;
        if data.is_empty() {
            return Ok(0);
        }
        let (len, namer) = (data.len() as u64, (self.merger.namer)());
        let (guard, is_on_all_homes) = self
            .merger
            .replicator
            .replicate(&namer, data, ChunkOrigin::Cleaner)
            .await?;
        if !is_on_all_homes && need.can_wait() {
            // The old chunks have more copies, so they stay.
            return Err(CleaningError::MissingCopy);
        }
        for extents in extents.chunks(OP_EXTENTS_MAX) {
            self.merger
                .propose
                .submit(move_op(guard.id, extents, level), Bytes::new())
                .await?;
        }
        Ok(len)
    }

    /// The bytes of a new chunk, and the extents with their offsets in it.
    async fn read(
        &self,
        survivors: Vec<Survivor>,
        bytes: usize,
    ) -> Result<(Bytes, Vec<Relocation>), BackendError> {
        let (mut data, mut extents) = (BytesMut::with_capacity(bytes), Vec::new());
        let mut reads = stream::iter(survivors)
            .map(async |survivor| {
                let (start, len) = (survivor.range.start, survivor.range.len() as u32);
                (
                    self.merger.replicator.read(survivor.chunk, start, len).await,
                    survivor,
                )
            })
            .buffered(READS_AT_A_TIME);
        while let Some((read, survivor)) = reads.next().await {
            let bytes = match read {
                // Programs have overwritten these bytes meanwhile, or repair reports their loss.
                Err(BackendError::ChunkGone(_) | BackendError::ChunkLost(_)) => continue,
                read => read?,
            };
            assert_eq!(
                bytes.len(),
                survivor.range.len(),
                "a read of chunk {} is short",
                survivor.chunk
            );
            for mut moved in survivor.extents {
                moved.offset = data.len() as u32 + (moved.offset - survivor.range.start);
                extents.push(moved);
            }
            data.extend_from_slice(&bytes);
        }
        Ok((data.freeze(), extents))
    }
}

/// The op that all nodes of this feature level know.
fn move_op(chunk: ChunkId, extents: &[Relocation], level: u32) -> Op {
    if level >= RELOCATIONS_LEVEL {
        return Op::Relocate {
            chunk,
            extents: extents.to_vec(),
        };
    }
    // The older ops have no offsets.
    let end = extents.iter().try_fold(0, |at, moved| {
        (at == u64::from(moved.offset)).then_some(at + moved.expected.len)
    });
    assert!(
        end.is_some(),
        "the extents do not follow each other in chunk {chunk}"
    );
    if level >= SHARED_CHUNKS_LEVEL {
        let file = |moved: &Relocation| FileMerge {
            ino: moved.ino,
            expected: vec![moved.expected],
        };
        return Op::MergeFiles {
            chunk,
            files: extents.iter().map(file).collect(),
        };
    }
    let expected = extents.iter().map(|moved| moved.expected).collect();
    Op::Merge {
        ino: extents[0].ino,
        runs: vec![Merge { expected, chunk }],
    }
}
