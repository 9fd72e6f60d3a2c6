//! Moves the data of small writes out of the journal into chunks, so that old journal segments can be reused.
//!
//! A small write commits as the *payload* of a Raft log entry, and the file's *extent* (its pointer to a
//! range of bytes) points into that entry. The *journal* stores the log in files, the *segments*. A segment
//! must stay while any file points into it. So the daemon gives the leader's merger a *target*: a log index
//! below which no payload should be in use.
//!
//! Each round takes the files with the oldest live payloads, and collects their extents below the target in
//! the order of each file. So scattered small writes become contiguous, small files share a chunk, and
//! overwritten bytes are never copied. `mover.rs` then writes the new chunks, and proposes to use them.
//!
//! - The merger deletes nothing. A payload stays in use until the change that moves its extents is committed,
//!   and the new chunk is durable before that. The state machine moves only the parts of a file that still
//!   point to the payload. So a write that comes in between wins, and an old and a new leader may merge at
//!   the same time.
//! - The merger keeps no position. Each round plans from the metadata, so after a crash it finds the same
//!   payloads again. A new chunk that no file has come to use is dropped.
//! - An extent that is longer than a chunk (1 MiB) is not moved.
//! - A payload of which no reachable node has a good copy is *lost*. The merger reports its files as damaged,
//!   and goes on with the other payloads. The segment of a lost payload stays.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::Propose;
use bramble_base::device::DeviceSpeed;
use raftstore::kv::KvError;
use raftstore::meta::{CHUNK_BYTES_MAX, ChunkId, Ino, Relocation, Source};

use super::ids::ChunkNamer;
use super::mover::{MoveTerms, MovedData, PLAN_EXTENTS_MAX, RelocationError, Survivor, into_chunks};
use super::rate_limit::Budget;
use super::replicator::ChunkReplicator;
use super::store::ChunkOrigin;
use super::view::PAGE_EXTENTS;

/// Live payloads for each read of the metadata.
const PAGE_ITEMS: usize = 4096;

/// Limits and intervals of a [`Merger`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergerOptions {
    /// Bytes that are merged per second.
    pub merge_bytes_per_s_max: u64,
    /// Bytes that are merged before [`Merger::run`] checks its target again.
    pub round_bytes_max: u64,
    /// Time between two checks for work.
    pub every: Duration,
}

impl Default for MergerOptions {
    fn default() -> Self {
        Self {
            merge_bytes_per_s_max: 8 << 20,
            round_bytes_max: 4 << 20,
            every: Duration::from_secs(2),
        }
    }
}

/// Bounds of the merge rate. The lower one makes the journal shrink on any device. The upper one leaves the
/// processor to other work.
const MERGE_BYTES_PER_S: RangeInclusive<u64> = 1 << 20..=32 << 20;

impl MergerOptions {
    /// Merges at half of the device's write rate. So merging keeps up with a log that uses the other half,
    /// and never takes more than the log does.
    #[must_use]
    pub fn for_device(device: &DeviceSpeed) -> Self {
        Self {
            merge_bytes_per_s_max: device.share(2, MERGE_BYTES_PER_S),
            ..Self::default()
        }
    }
}

/// Returns the namer of the node's current session (its connection to the cluster), which names new chunks.
pub type NamerSource = Arc<dyn Fn() -> Arc<ChunkNamer> + Send + Sync>;

/// Moves live payloads into chunks. Only the leader needs to run it, but it does no harm on other nodes.
pub struct Merger {
    pub(super) replicator: Arc<ChunkReplicator>,
    pub(super) propose: Arc<dyn Propose>,
    pub(super) namer: NamerSource,
    pub(super) options: MergerOptions,
    budget: Budget,
}

impl Merger {
    /// `namer` must return the namer of the session that `propose` uses.
    #[must_use]
    pub fn new(
        replicator: Arc<ChunkReplicator>,
        propose: Arc<dyn Propose>,
        namer: NamerSource,
        options: MergerOptions,
    ) -> Self {
        let budget = Budget::new(options.merge_bytes_per_s_max);
        Self {
            replicator,
            propose,
            namer,
            options,
            budget,
        }
    }

    /// Merges until it is dropped.
    ///
    /// `target` returns the log index below which no payload should be in use, and the origin of the new
    /// chunks, which decides how much of the devices' reserve they may take. It returns `None` if there is
    /// nothing to do: this node does not lead, or the journal is small.
    pub async fn run(&self, target: impl Fn() -> Option<(u64, ChunkOrigin)> + Send + Sync) {
        loop {
            let mut idle = true;
            if let Some((target, origin)) = target() {
                match self
                    .merge_once(target, self.options.round_bytes_max, origin)
                    .await
                {
                    Ok(progress) => {
                        idle = progress.bytes == 0;
                        for (id, _) in &progress.lost {
                            tracing::error!(chunk = %id, "no reachable node has a good copy of this payload");
                        }
                        self.replicator
                            .set_damaged_files(progress.lost.iter().map(|(_, ino)| *ino).collect());
                    }
                    Err(error) => tracing::warn!(%error, "cannot move payloads into chunks"),
                }
            }

            if idle {
                tokio::time::sleep(self.options.every).await;
            }
        }
    }

    /// Moves payloads below `target` into chunks, oldest first, file by file, until about `bytes_max` bytes
    /// were moved. The journal segments of lost payloads cannot be deleted.
    pub(crate) async fn merge_once(
        &self,
        target: u64,
        bytes_max: u64,
        origin: ChunkOrigin,
    ) -> Result<MovedData, RelocationError> {
        let terms = MoveTerms {
            origin,
            needs_all_replicas: false,
            cost_factor: 1.0,
        };

        let mut lost = BTreeSet::new();
        loop {
            let replicator = Arc::clone(&self.replicator);
            let skipped = lost.clone();
            let chunks = blocking(move || plan_merge(&replicator, target, bytes_max, &skipped)).await?;
            let moved = self.move_chunks(chunks, &self.budget, || Some(terms)).await?;

            // If the plan had only lost payloads, plan again without them. Otherwise they would fill each
            // plan, and no later payload would ever move.
            let is_done = moved.bytes > 0 || moved.lost.is_empty();
            lost.extend(moved.lost);
            if is_done {
                return Ok(MovedData { lost, ..moved });
            }
        }
    }
}

/// The contents of the next new chunks: about `bytes_max` bytes of the payloads below `target`, without those
/// in `skipped`. Blocks while it reads the metadata.
fn plan_merge(
    replicator: &ChunkReplicator,
    target: u64,
    bytes_max: u64,
    skipped: &BTreeSet<(ChunkId, Ino)>,
) -> Result<Vec<Vec<Survivor>>, KvError> {
    let view = &replicator.view;

    // Keep the oldest payload of each file. That orders the files by the age of their oldest data. Only the
    // first page counts: further files get their turn when these payloads have moved.
    let mut files = BTreeSet::new();
    let mut payloads = view.live_payloads(0, PAGE_ITEMS)?;
    payloads.retain(|payload| payload.log_index < target && files.insert(payload.ino));

    let mut survivors = Vec::new();
    let mut bytes = 0;
    for ino in payloads.into_iter().map(|payload| payload.ino) {
        // `expected` is the extent as it is now. The move takes effect only where the file still has it.
        let mut page = view.extents(ino, 0, PAGE_EXTENTS)?;
        while let Some(end) = page.last().map(|last| last.end()) {
            for expected in page {
                // An extent that is too long for a chunk stays: it is contiguous and large already.
                if let Source::Chunk { id, offset } = expected.source
                    && id.payload_index().is_some_and(|index| index < target)
                    && expected.len <= u64::from(CHUNK_BYTES_MAX)
                    && !skipped.contains(&(id, ino))
                {
                    survivors.push(Survivor::new(
                        id,
                        Relocation {
                            ino,
                            expected,
                            offset,
                        },
                    ));
                    bytes += expected.len;
                }

                if bytes > bytes_max || survivors.len() > PLAN_EXTENTS_MAX {
                    // The last chunk is probably not full. Unless it is the only one, leave its bytes to the
                    // next round, which can fill it.
                    let mut chunks = into_chunks(survivors);
                    chunks.truncate((chunks.len() - 1).max(1));
                    return Ok(chunks);
                }
            }
            page = view.extents(ino, end, PAGE_EXTENTS)?;
        }
    }
    Ok(into_chunks(survivors))
}

/// Reads the metadata on a blocking thread, since that may read the device.
pub(super) async fn blocking<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, KvError> + Send + 'static,
) -> Result<T, KvError> {
    let done = tokio::task::spawn_blocking(read).await;
    done.unwrap_or_else(|error| Err(KvError::Io(error.to_string())))
}
