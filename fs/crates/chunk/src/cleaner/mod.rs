//! Empties sparse chunks. A chunk stays on the device while a file uses any of its bytes, so overwrites leave garbage.
//!
//! The cleaner copies the live bytes into new chunks, and proposes to use those. It deletes nothing itself.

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

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// With free space and under load, only nearly empty packs are worth the wear.
const BUSY_USED_PERCENT_MAX: u32 = 6;
/// At rest no more bytes die by themselves. This limits the store to twice its live bytes.
const RESTING_USED_PERCENT_MAX: u32 = 50;
/// With free space and under load, the cleaner gets this part of the merge rate. At rest it gets the whole rate.
const BUSY_RATE_PARTS: f64 = 8.0;
/// While cleaning can wait, the next plan begins after this many times the duration of planning.
const PLAN_PAUSE_FACTOR: u32 = 50;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(60);

/// What the cluster needs from the cleaner at this moment.
#[derive(Debug, Clone, PartialEq)]
pub struct CleaningNeed {
    /// This node leaves the placement groups of these nodes to them.
    pub earlier_cleaners: Vec<NodeId>,
    /// The worst shortage of the devices.
    pub shortage: Shortage,
    /// Their highest [urgency](crate::store::DeviceFreeSpace::urgency).
    pub urgency: f64,
    /// No application has written for a while.
    pub is_resting: bool,
}

impl CleaningNeed {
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

    /// Whether a plan that was made for this need is still worth its cost `now`.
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
        let budget = Budget::new(merger.options.merge_bytes_per_s_max);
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
    ) -> Result<CleanedPlan, RelocationError> {
        let mut done = CleanedPlan {
            moved_bytes: 0,
            planning: Duration::ZERO,
        };
        let Some(planned_for) = need() else {
            return Ok(done);
        };
        let (replicator, begun) = (Arc::clone(&self.merger.replicator), Instant::now());
        let planned = planned_for.clone();
        let chunks = blocking(move || plan::plan(&replicator, &planned)).await?;
        done.planning = begun.elapsed();
        if !chunks.is_empty() {
            tracing::debug!(new_chunks = chunks.len(), ?done.planning, ?planned_for, "emptying sparse chunks");
        }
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
