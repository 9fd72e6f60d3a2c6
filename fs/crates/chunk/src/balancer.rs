//! Estimates which node will answer a read of file data first. `balanced_read.rs` asks for each read that
//! could go to several copies.
//!
//! The reader keeps a `ReadQueue` for each node, itself included. It counts the bytes that it awaits from
//! that node, and measures the rate at which earlier bytes have arrived. That rate includes the node's
//! device, its link and all its other work, so nodes need not report anything. The estimate for a new read is
//! the time that the queue and the read take at this rate. It grows while the node gives no answer, because
//! SD cards stall.
//!
//! - The *nearest* copy is preferred: this node's own, or else the closest node that has one. Another node
//!   must be a quarter faster, unless the nearest queue is full.
//! - Syncs come first. An fsync needs the devices and links of a majority, and cannot overtake a read that
//!   has begun. So all queues are short. Within 2 s of a commit in the Raft log, each node but the nearest
//!   gets only one brief read at a time. A backup beside a busy database thus reads large extents from its
//!   own device only.
//! - A read for which an application waits is never held back: if no queue has capacity, the nearest copy
//!   gets it. Only read-ahead, which fetches bytes before an application asks for them, waits for capacity.
//! - After a failed read, a node is paused for up to a minute, unless it has the nearest copy.
//!
//! The balancer also judges whether the local device is slow enough to need help (`LocalSpeed`), and when a
//! read is so late that a second copy should be asked ([`Balancer::late_after`]). A wrong estimate costs only
//! time, because all copies have the same bytes.

use std::collections::BTreeMap;
use std::time::Duration;

use bramble_base::backoff::next_backoff;
use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::meta::NodeId;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The fixed cost of a read: a card or stick needs as long to begin one as to send this many bytes. A read's
/// *work bytes* are its length plus this cost.
const REQUEST_BYTES: u64 = 24 << 10;
/// The rate of a fast device. It needs no help, because a link of 1 Gbit/s would add little.
const FAST_BYTES_PER_S: f64 = (100 << 20) as f64;
/// The local device is slow once it is this far behind a fast one, and until it has caught up.
const SLOW_LAG: Duration = Duration::from_millis(50);
/// Limits the lag that is remembered, so that a device can catch up after a long stall.
const LAG_MAX: Duration = Duration::from_millis(300);
/// A rate is the mean of about this much work. Less work does not prove that the local device is slow.
const SAMPLE_BYTES: u64 = 6 << 20;
/// Limits of a node's queue. A sync that arrives waits for this queue on the device and on the link.
const QUEUE_READS_MAX: usize = 4;
const QUEUE_TIME_MAX: Duration = Duration::from_millis(60);
/// After a commit, more syncs are likely for this long.
const SYNCS_LIKELY_FOR: Duration = Duration::from_secs(2);
/// Limits of a read that goes to another node while syncs are likely.
const BESIDE_SYNCS_BYTES_MAX: u32 = 32 << 10;
const BESIDE_SYNCS_TIME_MAX: Duration = Duration::from_millis(2);
/// An unused node is measured again after this time, or after `PROBE_SPACING` times the estimated duration of
/// a read if that is longer. So measuring a slow node takes only a small share of the time.
const PROBE_AFTER: Duration = Duration::from_secs(1);
const PROBE_SPACING: u32 = 20;
/// How long a node gets no reads after one has failed. The pause doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_mins(1);
/// A read is late after `LATE_AFTER_MIN` plus this many times its usual duration.
const LATE_FACTOR: u32 = 3;
/// A card can take this long for one write, and so can a busy processor.
const LATE_AFTER_MIN: Duration = Duration::from_millis(120);
/// The rate of a node that no read has measured yet.
const PRESUMED_BYTES_PER_S: u64 = 10 << 20;
/// With more queues than this, the idle ones are forgotten. That removes those of former nodes.
const NODES_MAX: usize = 256;

/// Whether an application waits for a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// An application waits for the bytes.
    Now,
    /// Read-ahead. It waits until a queue has capacity.
    Ahead,
}

/// How a read has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    Delivered,
    Failed,
}

impl ReadOutcome {
    /// The outcome of a read that has returned these bytes, or none.
    pub(super) fn of(bytes: Option<&Bytes>) -> Self {
        if bytes.is_some() {
            Self::Delivered
        } else {
            Self::Failed
        }
    }
}

/// The nodes that have a chunk.
pub(super) struct Candidates {
    /// Gets the read unless its queue is full or another node is clearly faster. It is this node, if this
    /// node has a good copy.
    pub(super) nearest: NodeId,
    pub(super) others: Vec<NodeId>,
}

pub(super) struct Balancer {
    node: NodeId,
    state: Mutex<BalancerState>,
    /// Keeps read-ahead in the order of its arrival.
    turn: tokio::sync::Mutex<()>,
    /// Wakes the read-ahead that waits for capacity.
    read_ended: Notify,
}

#[derive(Default)]
struct BalancerState {
    queues: BTreeMap<NodeId, ReadQueue>,
    local: LocalSpeed,
    /// The applied log index at the last choice, and the time of that choice.
    last_choice: Option<(u64, Instant)>,
    /// The earliest time at which the last commit that this node has noticed can have happened.
    committed_at: Option<Instant>,
}

/// Compares local reads with those of a fast device.
#[derive(Default)]
struct LocalSpeed {
    /// All local work so far.
    work_bytes: u64,
    /// How much longer the recent reads took than they would on a fast device. Faster reads reduce it.
    lag: Duration,
    is_slow: bool,
}

impl LocalSpeed {
    fn record(&mut self, work_bytes: u64, time: Duration) {
        let fast_time = Duration::from_secs_f64(work_bytes as f64 / FAST_BYTES_PER_S);
        self.work_bytes = self.work_bytes.saturating_add(work_bytes);
        self.lag = (self.lag + time).saturating_sub(fast_time).min(LAG_MAX);
        // Two limits keep the verdict from flapping: slow above `SLOW_LAG`, and fast again only at no lag.
        let limit = if self.is_slow { Duration::ZERO } else { SLOW_LAG };
        self.is_slow = self.lag > limit && self.work_bytes >= SAMPLE_BYTES;
    }
}

/// This node's running reads from one node, and the rate of earlier ones.
struct ReadQueue {
    reads: usize,
    /// Those of `reads` that are read-ahead.
    ahead_reads: usize,
    /// The work bytes of the running reads.
    queued_bytes: u64,
    /// When a read last ended, or began in the empty queue.
    moved_at: Instant,
    /// Recent reads have delivered these work bytes in `sample_time`. 0 means that the rate is unknown.
    sample_bytes: u64,
    sample_time: Duration,
    /// The length of the last pause after a failure. A successful read resets it.
    pause: Duration,
    paused_until: Instant,
}

impl ReadQueue {
    fn new(now: Instant) -> Self {
        Self {
            reads: 0,
            ahead_reads: 0,
            queued_bytes: 0,
            moved_at: now,
            sample_bytes: 0,
            sample_time: Duration::ZERO,
            pause: Duration::ZERO,
            paused_until: now,
        }
    }

    /// The time until a further read would end. For an idle node without a recent rate, this forgets the old
    /// rate and returns zero, so that the node gets one read that measures it again.
    fn estimate(&mut self, work_bytes: u64, now: Instant) -> Duration {
        // While the rate is unknown, `sample_time` is zero, and so is this time.
        let share = (self.queued_bytes + work_bytes) as f64 / self.sample_bytes.max(1) as f64;
        let time = self.sample_time.mul_f64(share);
        let still_for = now - self.moved_at;

        if self.reads > 0 {
            // A card can stall at any time. The longer it has been stalled, the longer it will probably stay
            // so.
            return time + still_for;
        }
        if still_for < PROBE_AFTER.max(time * PROBE_SPACING) {
            return time;
        }

        self.sample_bytes = 0;
        self.sample_time = Duration::ZERO;
        Duration::ZERO
    }

    /// Whether the queue can take a read with this estimate. A node of unknown rate gets one read at a time.
    fn has_capacity(&self, estimate: Duration) -> bool {
        let reads_max = if self.sample_bytes == 0 {
            1
        } else {
            QUEUE_READS_MAX
        };
        self.reads < reads_max && estimate <= QUEUE_TIME_MAX
    }

    fn record(&mut self, work_bytes: u64, time: Duration) {
        self.pause = Duration::ZERO;
        self.sample_bytes += work_bytes;
        self.sample_time += time;

        // Shrinking both sums keeps the rate, and gives later reads more weight.
        if self.sample_bytes > SAMPLE_BYTES {
            self.sample_bytes -= self.sample_bytes / 4;
            self.sample_time -= self.sample_time / 4;
        }
    }
}

impl BalancerState {
    fn queue(&mut self, node: NodeId, now: Instant) -> &mut ReadQueue {
        if self.queues.len() > NODES_MAX {
            self.queues.retain(|_, queue| queue.reads > 0);
        }
        self.queues.entry(node).or_insert_with(|| ReadQueue::new(now))
    }

    /// Whether the cluster has recently committed something. Each fsync on any node is a log entry, so this
    /// node sees it as a change of its own `applied` index between two choices.
    fn are_syncs_likely(&mut self, applied: u64, now: Instant) -> bool {
        if let Some((before, at)) = self.last_choice.replace((applied, now))
            && before != applied
        {
            // The commit came at some time after the earlier choice. Taking that choice's time keeps an old
            // commit from looking recent.
            self.committed_at = Some(at);
        }
        self.committed_at.is_some_and(|at| now - at < SYNCS_LIKELY_FOR)
    }

    /// The node that should get the read. `None` only for read-ahead, if no queue has capacity.
    fn best(&mut self, among: &Candidates, len: u32, urgency: Urgency, applied: u64) -> Option<NodeId> {
        let now = Instant::now();
        let are_syncs_likely = self.are_syncs_likely(applied, now);

        let queue = self.queue(among.nearest, now);
        let estimate = queue.estimate(work_bytes(len), now);
        // The nearest copy always takes one read of read-ahead. Otherwise random readers could fill its
        // queue, and starve a sequential reader.
        let has_own_slot = urgency == Urgency::Ahead && queue.ahead_reads == 0;
        let accepts = has_own_slot || queue.reads == 0 || queue.has_capacity(estimate);
        // A remote read costs processor time on two nodes, so it must be clearly faster.
        let mut best = accepts.then_some((estimate * 3 / 4, among.nearest));

        for &node in &among.others {
            let queue = self.queue(node, now);
            let estimate = queue.estimate(work_bytes(len), now);
            let is_brief =
                queue.reads == 0 && len <= BESIDE_SYNCS_BYTES_MAX && estimate <= BESIDE_SYNCS_TIME_MAX;
            let delays_syncs = are_syncs_likely && !is_brief;
            let accepts = queue.has_capacity(estimate) && now >= queue.paused_until && !delays_syncs;
            if accepts && best.is_none_or(|(shortest, _)| estimate < shortest) {
                best = Some((estimate, node));
            }
        }

        // If no queue accepts, an application's read still goes to the nearest copy.
        let without_capacity = (urgency == Urgency::Now).then_some(among.nearest);
        best.map(|(_, node)| node).or(without_capacity)
    }
}

/// The cost of a read of `len` bytes, with the fixed cost of its request.
fn work_bytes(len: u32) -> u64 {
    u64::from(len) + REQUEST_BYTES
}

impl Balancer {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            state: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            read_ended: Notify::new(),
        }
    }

    /// Whether recent local reads were so slow that other nodes can help.
    pub(super) fn is_local_slow(&self) -> bool {
        self.state.lock().local.is_slow
    }

    /// After this time, a new read from `node` is unusually late.
    pub(super) fn late_after(&self, node: NodeId, len: u32) -> Duration {
        let mut state = self.state.lock();
        let queue = state.queue(node, Instant::now());
        let (time, bytes) = match queue.sample_bytes {
            0 => (Duration::from_secs(1), PRESUMED_BYTES_PER_S),
            bytes => (queue.sample_time, bytes),
        };
        // Not their sum, because the caller may have queued this read already.
        let share = queue.queued_bytes.max(work_bytes(len)) as f64 / bytes as f64;
        LATE_AFTER_MIN + time.mul_f64(share) * LATE_FACTOR
    }

    /// Counts a read from memory as local work that took no time.
    pub(super) fn count_cache_hit(&self, len: u32) {
        // A hit counts only a quarter. So slow misses among many hits still mark the device as slow.
        self.state
            .lock()
            .local
            .record(work_bytes(len) / 4, Duration::ZERO);
    }

    /// Queues a read on the node that will answer first. `applied` returns this node's applied log index.
    pub(super) async fn choose(
        &self,
        among: &Candidates,
        len: u32,
        urgency: Urgency,
        applied: impl Fn() -> u64,
    ) -> QueuedRead<'_> {
        // Only the holder of the turn waits for `read_ended`. `notify_one` keeps a permit if nobody waits, so
        // a read that ends between the choice and the wait is not missed.
        let _turn = match urgency {
            Urgency::Now => None,
            Urgency::Ahead => Some(self.turn.lock().await),
        };
        loop {
            let applied = applied();
            let best = self.state.lock().best(among, len, urgency, applied);
            match best {
                Some(node) => return self.enqueue(node, len, urgency),
                None => self.read_ended.notified().await,
            }
        }
    }

    /// Counts a read in the queue of `node`, whether that has capacity or not.
    pub(super) fn enqueue(&self, node: NodeId, len: u32, urgency: Urgency) -> QueuedRead<'_> {
        let mut state = self.state.lock();
        let now = Instant::now();
        let queue = state.queue(node, now);
        if queue.reads == 0 {
            queue.moved_at = now;
        }
        queue.reads += 1;
        queue.ahead_reads += usize::from(urgency == Urgency::Ahead);
        queue.queued_bytes += work_bytes(len);

        QueuedRead {
            balancer: self,
            node,
            work_bytes: work_bytes(len),
            urgency,
            outcome: None,
            device_time: Duration::MAX,
        }
    }
}

/// A running read. When it is dropped, it leaves its node's queue, and updates that node's rate or pause.
pub(super) struct QueuedRead<'a> {
    balancer: &'a Balancer,
    pub(super) node: NodeId,
    work_bytes: u64,
    urgency: Urgency,
    /// `None` if the read was cancelled.
    outcome: Option<ReadOutcome>,
    /// The local device has worked at most this long for the read. `Duration::MAX` if that is unknown.
    device_time: Duration,
}

impl QueuedRead<'_> {
    pub(super) fn finish(mut self, outcome: ReadOutcome) {
        self.outcome = Some(outcome);
    }

    /// As [`QueuedRead::finish`], for a local read during which the device was busy for `device_time`. Only
    /// that time can make the device count as slow. The rest went to this node's processor, and a read from
    /// another node would need even more of the processor.
    pub(super) fn finish_local(mut self, outcome: ReadOutcome, device_time: Duration) {
        self.device_time = device_time;
        self.finish(outcome);
    }
}

impl Drop for QueuedRead<'_> {
    fn drop(&mut self) {
        let mut state = self.balancer.state.lock();
        let now = Instant::now();
        let queue = state.queue(self.node, now);
        queue.reads -= 1;
        queue.ahead_reads -= usize::from(self.urgency == Urgency::Ahead);
        queue.queued_bytes -= self.work_bytes;

        // Reads overlap, so each one counts only the time since the queue last moved.
        let time = now - std::mem::replace(&mut queue.moved_at, now);
        match self.outcome {
            Some(ReadOutcome::Delivered) => {
                queue.record(self.work_bytes, time);
                if self.node == self.balancer.node {
                    state.local.record(self.work_bytes, time.min(self.device_time));
                }
            }
            // Reads that fail during a pause do not double it again.
            Some(ReadOutcome::Failed) if now >= queue.paused_until => {
                queue.pause = next_backoff(queue.pause, PAUSE_MIN, PAUSE_MAX);
                queue.paused_until = now + queue.pause;
            }
            _ => {}
        }

        self.balancer.read_ended.notify_one();
    }
}

#[cfg(test)]
mod tests;
