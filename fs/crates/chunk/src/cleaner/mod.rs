//! The cleaner frees the garbage that overwrites leave in chunks, as in a log-structured filesystem.
//!
//! Chunks are immutable, and a chunk stays on the device while a file uses any of its bytes. So the cleaner
//! copies the live bytes of such *sparse* chunks into new chunks, and proposes to use those (`plan.rs`, then
//! `mover.rs`). It deletes nothing itself. Each node later drops the chunks without references, and with them
//! the *packs*, the large files that hold the chunks.
//!
//! The cleaner needs no lock on the files. The state machine redirects only those parts of a file that still
//! point to the copied bytes, and the new chunk is durable by then. So an application's write in between
//! wins, and so does the first of two nodes that move the same bytes. That, or a crash, leaves at worst a new
//! chunk that no file uses, which the nodes drop.
//!
//! Each copy wears the devices, and bytes that wait may still die by themselves. So the cleaner does as
//! little as the free space allows. Each second, it asks the daemon for the cluster's [`CleaningNeed`].
//! *Spare* bytes are those that a device has free above its *reserve*, the part that `df` never offers
//! (`store/free_space.rs`).
//!
//! | condition | the cleaner empties | part of the device's rate |
//! |---|---|---|
//! | Enough space, applications write | packs with at most 6 % in use | 1/16 |
//! | Enough space, no write for 10 s | packs with at most 50 % in use | 1/2 |
//! | Garbage is over twice the spare bytes | the packs with the cheaper half of the garbage | rising from 1/16 |
//! | Garbage is over three times the spare bytes | the same, and writers slow down | no limit |
//! | Less than four packs are spare | the packs with the cheaper half of the garbage | no limit |
//! | Less than two packs are spare | all packs with garbage | no limit |
//!
//! While there is enough space, cleaning never costs redundancy: files use a new chunk only once all its
//! *replicas*, the nodes that should store it, have it. So while such a node is full or does not answer, the
//! cleaner works only if space is short. Then a new chunk needs as many copies as an fsync.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use raftstore::meta::NodeId;
use tokio::time::Instant;

use crate::merger::{Merger, blocking};
use crate::mover::{CHUNK_COST_BYTES, MoveTerms, RelocationError};
use crate::rate_limit::Budget;
use crate::store::{ChunkOrigin, Shortage};

/// Time between two checks for work.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// With free space and under load, only nearly empty packs are worth the wear.
const BUSY_USED_PERCENT_MAX: u32 = 6;
/// While no application writes, no more bytes die by themselves, so waiting gains nothing. Emptying the packs
/// up to this use limits the store to twice its live bytes.
const RESTING_USED_PERCENT_MAX: u32 = 50;
/// With free space and under load, the cleaner gets one part in this many of its full rate, which is half of
/// the device's. While no application writes (*at rest*), it gets the full rate.
const BUSY_RATE_PARTS: f64 = 8.0;
/// While cleaning can wait, the next plan begins after this many times the duration of planning.
const PLAN_PAUSE_FACTOR: u32 = 50;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_mins(1);

/// What the cluster needs from the cleaner at this moment.
#[derive(Debug, Clone, PartialEq)]
pub struct CleaningNeed {
    /// The nodes that clean before this one. This node leaves to them all chunks that they store, so that two
    /// nodes do not move the same bytes.
    pub earlier_cleaners: Vec<NodeId>,
    /// The worst shortage of the devices.
    pub shortage: Shortage,
    /// The highest [urgency](crate::store::DeviceFreeSpace::urgency) of the devices, from 0 to 1.
    pub urgency: f64,
    /// No application has written for a while.
    pub is_resting: bool,
}

impl CleaningNeed {
    /// Without a shortage, only packs with at most this percentage in use are worth emptying.
    fn used_percent_max(&self) -> u32 {
        if self.is_resting {
            RESTING_USED_PERCENT_MAX
        } else {
            BUSY_USED_PERCENT_MAX
        }
    }

    fn can_wait(&self) -> bool {
        self.shortage == Shortage::None
    }

    /// Whether a plan that was made for this need is still worth following `now`. It is not if a further node
    /// cleans before this one. A plan from a time of free space also ends when space gets short, or when the
    /// applications begin or stop writing, because other packs are then the right ones.
    fn lasts(&self, now: &Self) -> bool {
        now.earlier_cleaners
            .iter()
            .all(|node| self.earlier_cleaners.contains(node))
            && (!self.can_wait() || (now.can_wait() && self.is_resting == now.is_resting))
    }
}

/// What [`Cleaner::clean_once`] did.
#[derive(Debug)]
pub(crate) struct CleanedPlan {
    pub(crate) moved_bytes: u64,
    /// How long it took to make the plan.
    planning: Duration,
}

/// Moves live bytes out of sparse chunks. It borrows the node's [`Merger`], which moves small writes out of
/// the log in the same way, but has a rate limit of its own.
pub struct Cleaner<'a> {
    merger: &'a Merger,
    budget: Budget,
}

impl<'a> Cleaner<'a> {
    #[must_use]
    pub fn new(merger: &'a Merger) -> Self {
        let budget = Budget::new(merger.options.merge_bytes_per_s_max);
        Self { merger, budget }
    }

    /// Cleans while `need` returns something. Runs until it is dropped.
    pub async fn run(&self, need: impl Fn() -> Option<CleaningNeed> + Send + Sync) {
        // A pause holds only while no device is short of space.
        let mut paused_until = Instant::now();
        let mut has_failed = false;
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
                        // A plan reads much metadata, so pause after it, unless it has made progress on a
                        // resting cluster.
                        let is_resting = need().is_some_and(|now| now.is_resting);
                        if done.moved_bytes == 0 || !is_resting {
                            paused_until = Instant::now() + done.planning * PLAN_PAUSE_FACTOR;
                        }
                        // After real progress, check for more work at once.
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
    ) -> Result<CleanedPlan, RelocationError> {
        let mut done = CleanedPlan {
            moved_bytes: 0,
            planning: Duration::ZERO,
        };
        let Some(planned_for) = need() else {
            return Ok(done);
        };

        let replicator = Arc::clone(&self.merger.replicator);
        let begun = Instant::now();
        let planned = planned_for.clone();
        let chunks = blocking(move || plan::plan(&replicator, &planned)).await?;
        done.planning = begun.elapsed();
        if !chunks.is_empty() {
            tracing::debug!(new_chunks = chunks.len(), ?done.planning, ?planned_for, "emptying sparse chunks");
        }

        // The need is read again before each new chunk, so the rate follows it. At an urgency of 1, bytes
        // cost nothing, and the rate has no limit.
        let terms = || {
            let now = need().filter(|now| planned_for.lasts(now))?;
            let rate_parts = if now.is_resting { 1.0 } else { BUSY_RATE_PARTS };
            Some(MoveTerms {
                origin: ChunkOrigin::Cleaner,
                needs_all_replicas: now.can_wait(),
                cost_factor: rate_parts * (1.0 - now.urgency),
            })
        };
        done.moved_bytes = self.merger.move_chunks(chunks, &self.budget, terms).await?.bytes;
        Ok(done)
    }
}
