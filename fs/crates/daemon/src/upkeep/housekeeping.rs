//! Keeps the journal within its limits, by purging old entries from Raft's log.
//!
//! The journal holds Raft's log, and its entries also carry the bytes of small writes, their *payload*. So an
//! entry may be purged only when two things hold:
//!
//! - The metadata engine has the entry's changes on the device. A flush of the engine achieves that. It is
//!   what Raft calls a snapshot here, so `metrics.snapshot` is the last flushed entry.
//! - No file uses payload at or below it. The leader's *merger* achieves that, by copying old payload into
//!   chunks. The functions at the end of this file tell it how far to go.
//!
//! So a node that installs a Raft snapshot finds the data of that snapshot's files either in chunks, which
//! are replicated and repaired, or in the log that follows the snapshot.
//!
//! Each node runs [`Housekeeping`] for its own journal. It begins a purge at three quarters of the limit in
//! bytes, or at the limit in entries, and leaves half. It holds back for a node that is receiving a snapshot,
//! unless the journal has reached twice its limit.
//!
//! There is one exception to the second rule. The leader purges early for a node that has missed many
//! changes, so that Raft sends it a snapshot ([`super::absences`]). The journal then keeps the payload of the
//! purged entries, and that node fetches it as it fetches missing chunks.

use std::sync::Arc;
use std::time::Duration;

use bramble_base::device::DeviceSpeed;
use bramble_base::task;
use bramble_base::timing::FOLLOWS_WITHIN;
use bramble_chunk::store::ChunkStore;
use bramble_cluster::checksums::MetaChecksums;
use bramble_cluster::client::transfers::Transfers;
use bramble_cluster::raft::Raft;
use bramble_data_dir::config::{ResourceLimits, SEGMENTS_MIN};
use bramble_data_dir::layout::Layout;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics};
use parking_lot::Mutex;
use raftstore::TypeConfig;
use raftstore::clock::Moment;
use raftstore::journal::{Journal, JournalStats, SpaceCondition};
use raftstore::kv::KvError;
use raftstore::meta::MetaStore;

use super::absences::{Absences, ChangeCounter, LogProgress};
use super::leftovers::bytes_of;

/// How often a node checks its journal.
pub const INTERVAL: Duration = Duration::from_secs(2);
/// Purging fewer entries is seldom worth a flush of the engine.
const PURGE_ENTRIES_MIN: u64 = 64;

/// Voters begin the flush for a purge this long after each other.
const FLUSH_TURN: Duration = Duration::from_secs(2);
/// The voters are spread over this many turns.
const FLUSH_TURNS: usize = 3;

/// The background task that purges this node's log.
pub struct Housekeeping {
    pub raft: Raft,
    pub meta: Arc<MetaStore>,
    pub journal: Arc<Journal>,
    pub chunks: Arc<ChunkStore>,
    /// The Raft snapshots that this node is sending. Their receivers will need the entries that follow them.
    pub transfers: Arc<Transfers>,
    /// Each purge also triggers a comparison of the metadata with that of the other nodes.
    pub checksums: Arc<MetaChecksums>,
    pub layout: Layout,
    pub device: Option<DeviceSpeed>,
    pub limits: ResourceLimits,
    pub interval: Duration,
}

impl Housekeeping {
    /// Runs until it is dropped.
    pub async fn run(self) {
        let changes = Arc::new(ChangeCounter::default());
        self.meta.observe(changes.clone());
        let mut absences = Absences::default();
        let mut low_watermark = 0;

        loop {
            tokio::select! {
                () = task::next_round(self.interval) => {}
                // A node that catches up can write several times its limit within one interval.
                () = self.journal.grown() => {}
            }
            if let Err(error) = self.check(&mut low_watermark).await {
                tracing::warn!(%error, "journal housekeeping failed; it will be retried");
            }
            self.purge_for_absent(&mut absences, changes.get()).await;
        }
    }

    /// Purges an entry that an absent node lacks, if a snapshot is faster for that node than the log.
    async fn purge_for_absent(&self, absences: &mut Absences, changes: u64) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        // Only a leader knows when each node last answered. On other nodes, nobody counts as away.
        let answers = metrics.heartbeat.iter().flatten();
        let away = answers
            .filter(|(id, at)| **id != metrics.id && at.is_none_or(|at| at.elapsed() >= FOLLOWS_WITHIN))
            .map(|(id, _)| *id)
            .collect();

        let last_index = metrics.last_log_index.unwrap_or(0);
        let purged = metrics.purged.map_or(0, |id| id.index);
        let Some(missed) = absences.update(&away, LogProgress { last_index, changes }, purged) else {
            return;
        };

        // The purge must not take entries that a present node or the receiver of a snapshot still needs.
        let present = metrics
            .replication
            .iter()
            .flatten()
            .filter(|(id, _)| !away.contains(id));
        let received = present.map(|(_, last)| last.map_or(0, |id| id.index));
        if received
            .chain(self.transfers.purge_limit())
            .any(|last| last < missed.index)
        {
            // Another node would need a snapshot, too.
            return;
        }

        let layout = self.layout.clone();
        let state_bytes = tokio::task::spawn_blocking(move || bytes_of(&**layout.disk(), &layout.meta()));
        if let Ok(state_bytes) = state_bytes.await
            && missed.is_snapshot_faster(state_bytes, self.device.as_ref())
            && self.purge(missed.index).await == missed.index
        {
            tracing::info!(
                node = missed.node,
                state_bytes,
                "a node has missed many changes: it will get a snapshot"
            );
        }
    }

    /// Purges as far as the limits ask and the rules allow. `low_watermark` is the log index below which no
    /// file uses payload, as the last check has found it.
    async fn check(&self, low_watermark: &mut u64) -> Result<(), KvError> {
        *low_watermark = payload_low_watermark(&self.meta, *low_watermark)?;
        self.journal.set_payload_low_watermark(*low_watermark);

        let stats = self.journal.stats();
        let limits = limits_within(self.chunks.free_space().free_bytes(), &stats, &self.limits);
        let Some(wanted) = purge_target(&stats, &limits) else {
            return Ok(());
        };

        // Keep the payload that files use, and then the entries that the receiver of a snapshot needs.
        let wanted = wanted.min(low_watermark.saturating_sub(1));
        self.await_flush_turn(wanted).await;
        let held = self.transfers.purge_limit();
        let target = wanted.min(transfer_limit(held, &stats, &self.limits));

        let purged = self
            .raft
            .metrics()
            .borrow_watched()
            .purged
            .map_or(0, |id| id.index);
        if is_worth_purging(purged, target, &stats, &limits) {
            let reached = self.purge(target).await;
            self.checksums.log_is_cut();
            if is_far_over(&stats, &self.limits) {
                // Raft itself keeps entries that it is still sending to a slow node. This ends those streams.
                self.transfers.set_overdue(reached);
            }
        }
        Ok(())
    }

    /// Delays the flush for a purge up to `target`, so that the voters do not all flush at once.
    ///
    /// All journals have the same entries, so they are due together. A flush slows its device's journal, and
    /// commits stay fast only while a majority does not flush. Each voter derives its turn from its position
    /// in the membership, without a message. It stops waiting as soon as its journal is full.
    async fn await_flush_turn(&self, target: u64) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let turn = metrics
            .membership_config
            .voter_ids()
            .position(|id| id == metrics.id)
            .unwrap_or(0)
            % FLUSH_TURNS;

        let has_free_space = |stats: JournalStats| {
            stats.space == SpaceCondition::Ok && stats.weighted_bytes() < self.limits.journal_bytes_max
        };
        if turn > 0 && metrics.snapshot.map_or(0, |id| id.index) < target {
            let until_full = async {
                while has_free_space(self.journal.stats()) {
                    self.journal.grown().await;
                }
            };
            let _ = tokio::time::timeout(FLUSH_TURN * turn as u32, until_full).await;
        }
    }

    /// Flushes the engine if need be, and purges the log up to `target`, or as far as the flush has come.
    /// Returns the index up to which it has asked Raft to purge.
    async fn purge(&self, target: u64) -> u64 {
        let flushed = |metrics: &RaftMetrics<TypeConfig>| metrics.snapshot.map_or(0, |id| id.index);
        let flushed_now = || flushed(&self.raft.metrics().borrow_watched());
        let trigger = self.raft.trigger();
        let target = target.min(self.meta.applied_index());
        if flushed_now() < target && trigger.snapshot().await.is_ok() {
            // The wait is limited. On a full device, the flush needs the space of segments that only the next
            // check frees.
            let wait = self.raft.wait(Some(self.interval));
            let _ = wait
                .metrics(|metrics| flushed(metrics) >= target, "a flush")
                .await;
        }

        // Purge what is flushed, even if that is less than `target`. Under steady writes, the target can stay
        // ahead of each slow flush, and nothing would ever be purged.
        let reached = flushed_now().min(target);
        if let Err(error) = trigger.purge_log(reached).await {
            tracing::debug!(%error, "Raft has stopped");
        }
        reached
    }
}

/// The log index below which no file uses payload. It never falls, so the search begins at the `last` result.
/// That matters: below it, the search would have to skip a deleted row for each synced write.
fn payload_low_watermark(meta: &MetaStore, last: u64) -> Result<u64, KvError> {
    // Read before the payloads: one that is applied in between has a higher index.
    let applied = meta.applied_index();
    let oldest = meta
        .reader()
        .live_payloads(last, 1)?
        .first()
        .map(|payload| payload.log_index);
    Ok(oldest.unwrap_or(applied + 1))
}

/// Lowers the journal's limit to its present size plus the device's `free_bytes`. On a full device, the
/// journal then reuses the segments that it has, and does not grow into the device's reserve.
fn limits_within(free_bytes: u64, stats: &JournalStats, limits: &ResourceLimits) -> ResourceLimits {
    let fitting_bytes = stats.total_bytes.saturating_add(free_bytes);
    ResourceLimits {
        journal_bytes_max: fitting_bytes
            .max(SEGMENTS_MIN * limits.journal_segment_bytes)
            .min(limits.journal_bytes_max),
        ..limits.clone()
    }
}

/// The last entry to purge so that the journal keeps within its limits; `None` if it does already. Leaves
/// half of what is allowed, so that the engine is flushed rarely.
#[must_use]
pub fn purge_target(stats: &JournalStats, limits: &ResourceLimits) -> Option<u64> {
    let first = stats.first_index?;
    let last = stats.last_index?;
    let entries = last.saturating_sub(first) + 1;
    let over_entries = entries > limits.journal_entries_max;
    let over_bytes = stats.weighted_bytes() > limits.journal_bytes_max / 4 * 3;

    let keep_entries = limits.journal_entries_max / 2;
    let mut keep = entries;
    if over_entries {
        keep = keep.min(keep_entries);
    }
    if over_bytes {
        // Assume that all entries have the same size.
        let half = u128::from(limits.journal_bytes_max / 2);
        let share = u128::from(entries) * half / u128::from(stats.weighted_bytes().max(1));
        keep = keep.min(u64::try_from(share).unwrap_or(u64::MAX));
    }

    (keep < entries).then(|| last.saturating_sub(keep))
}

/// Whether a purge of the entries after `purged` and up to `target` is worth a flush of the engine.
fn is_worth_purging(purged: u64, target: u64, stats: &JournalStats, limits: &ResourceLimits) -> bool {
    // A purge usually waits for many entries. But a few large ones can fill several segments, which would
    // keep the journal above its limit until more entries follow.
    let is_over = stats.total_bytes > limits.journal_bytes_max;
    let frees_segment = stats
        .oldest_segment_last_index
        .is_some_and(|last| purged < last && last <= target);
    target >= purged + PURGE_ENTRIES_MIN || (is_over && frees_segment)
}

/// The last entry that may be purged while another node receives a snapshot that ends at entry `held`. A log
/// that has grown to twice its limit is purged all the same; the other node then needs another snapshot.
fn transfer_limit(held: Option<u64>, stats: &JournalStats, limits: &ResourceLimits) -> u64 {
    match held {
        Some(last) if !is_far_over(stats, limits) => last,
        _ => u64::MAX,
    }
}

fn is_far_over(stats: &JournalStats, limits: &ResourceLimits) -> bool {
    stats.weighted_bytes() > limits.journal_bytes_max.saturating_mul(2)
}

/// [`idle_merge_target`] leaves 1/32 of the journal's limit, and does nothing while the journal holds less
/// than 1/16 of it.
const IDLE_KEEP_PART: u64 = 32;
const IDLE_MIN_PART: u64 = 16;

/// The last entry whose payload should move into chunks while applications do not need the device. This makes
/// space in the journal for when they do. `None` if the journal holds little.
#[must_use]
pub fn idle_merge_target(stats: &JournalStats, limits: &ResourceLimits) -> Option<u64> {
    let first = stats.first_index?;
    let last = stats.last_index?;
    if stats.weighted_bytes() <= limits.journal_bytes_max / IDLE_MIN_PART {
        return None;
    }

    let entries = u128::from(last.saturating_sub(first) + 1);
    let keep =
        entries * u128::from(limits.journal_bytes_max / IDLE_KEEP_PART) / u128::from(stats.weighted_bytes());
    last.checked_sub(u64::try_from(keep).ok()?)
        .filter(|cut| *cut >= first)
}

/// Chooses the merger's target on nearly full devices. `df` counts payload only once it is in a chunk, so it
/// could offer space that the payload in the journal will need. All payload then moves early.
#[derive(Default)]
pub struct EarlyMerge {
    /// The target, and the time until which it stays.
    chosen: Mutex<(Option<u64>, Moment)>,
}

impl EarlyMerge {
    /// The last entry whose payload should move. `None` while the whole journal fits into the cluster's `free_bytes`.
    pub fn target(&self, stats: &JournalStats, free_bytes: u64, now: Moment) -> Option<u64> {
        let (target, until) = &mut *self.chosen.lock();
        // The target stays for a while. One that followed each write would make a tiny chunk for each.
        if now >= *until {
            *target = if stats.live_bytes > free_bytes {
                stats.last_index
            } else {
                None
            };
            *until = now + INTERVAL / 2;
        }
        *target
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(first: u64, last: u64, live_bytes: u64) -> JournalStats {
        JournalStats {
            live_segments: 1,
            free_segments: 0,
            live_bytes,
            decoded_bytes: live_bytes,
            total_bytes: live_bytes,
            oldest_retained_index: Some(first),
            oldest_segment_last_index: None,
            first_index: Some(first),
            last_index: Some(last),
            pending_bytes: 0,
            cache_bytes: 0,
            written_bytes: 0,
            writes: 0,
            syncs: 0,
            sync_latency: Duration::ZERO,
            damaged_reads: 0,
            space: SpaceCondition::Ok,
        }
    }

    #[test]
    fn an_idle_log_keeps_a_thirty_second_part() {
        let limits = ResourceLimits {
            journal_bytes_max: 128 << 20,
            ..ResourceLimits::default()
        };
        assert_eq!(idle_merge_target(&stats(1, 1000, 8 << 20), &limits), None);
        assert_eq!(idle_merge_target(&stats(1, 1000, 16 << 20), &limits), Some(750));
        assert_eq!(idle_merge_target(&stats(1, 1000, 64 << 20), &limits), Some(938));
        assert_eq!(
            idle_merge_target(&stats(1000, 1001, 1 << 30), &limits),
            Some(1001)
        );
    }

    #[test]
    fn a_few_entries_are_purged_only_if_that_shrinks_a_journal_above_its_limit() {
        let limits = ResourceLimits::default();
        let is_worth = |target, bytes| {
            let stats = JournalStats {
                oldest_segment_last_index: Some(110),
                ..stats(101, 200, bytes)
            };
            is_worth_purging(100, target, &stats, &limits)
        };
        assert!(is_worth(100 + PURGE_ENTRIES_MIN, 0));
        assert!(!is_worth(110, limits.journal_bytes_max));
        assert!(is_worth(110, limits.journal_bytes_max + 1));
        assert!(!is_worth(109, limits.journal_bytes_max + 1));
    }

    #[test]
    fn payload_moves_in_rounds_while_it_may_not_fit() {
        let early = EarlyMerge::default();
        let target = |last, free_mib: u64, time| {
            early.target(&stats(1, last, 16 << 20), free_mib << 20, Moment::START + time)
        };
        assert_eq!(target(100, 16, Duration::ZERO), None);
        assert_eq!(target(200, 15, INTERVAL), Some(200));
        assert_eq!(target(201, 15, INTERVAL + INTERVAL / 4), Some(200));
        assert_eq!(target(300, 15, 2 * INTERVAL), Some(300));
        assert_eq!(target(400, 16, 3 * INTERVAL), None);
    }

    #[test]
    fn a_log_is_held_for_a_snapshots_receiver_up_to_twice_its_limit() {
        let limits = ResourceLimits {
            journal_bytes_max: 100 << 20,
            ..ResourceLimits::default()
        };
        assert_eq!(transfer_limit(Some(70), &stats(1, 1000, 200 << 20), &limits), 70);
        assert_eq!(
            transfer_limit(Some(70), &stats(1, 1000, 201 << 20), &limits),
            u64::MAX
        );
        assert_eq!(transfer_limit(None, &stats(1, 1000, 1 << 20), &limits), u64::MAX);
    }

    #[test]
    fn the_log_of_a_full_device_is_cut_before_its_limit() {
        let target = |live_mib: u64, free_mib: u64| {
            let stats = stats(1, 1000, live_mib << 20);
            purge_target(
                &stats,
                &limits_within(free_mib << 20, &stats, &ResourceLimits::default()),
            )
        };
        assert_eq!((target(48, 16), target(48, 0)), (None, Some(500)));
        assert_eq!((target(24, 0), target(32, 0)), (None, Some(500)));
    }

    #[test]
    fn the_log_is_cut_by_entries_and_by_bytes() {
        let limits = ResourceLimits {
            journal_entries_max: 1000,
            journal_bytes_max: 100 << 20,
            ..ResourceLimits::default()
        };
        assert_eq!(purge_target(&stats(1, 1000, 1 << 20), &limits), None);
        assert_eq!(purge_target(&stats(1, 1001, 1 << 20), &limits), Some(501));
        assert_eq!(purge_target(&stats(101, 200, 100 << 20), &limits), Some(150));
        assert_eq!(purge_target(&stats(101, 200, 60 << 20), &limits), None);
        let blank = JournalStats {
            first_index: None,
            last_index: None,
            ..stats(0, 0, 0)
        };
        assert_eq!(purge_target(&blank, &limits), None);
    }
}
