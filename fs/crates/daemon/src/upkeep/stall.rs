//! Withdraws a node whose device hangs or is full, until the device works again.
//!
//! A card that is about to fail, or that another process keeps busy, may block a call for minutes. The other
//! nodes can commit without it, because a majority of devices is enough. But a node that cannot apply entries
//! returns no leases, and answers nobody if it leads. A full device has the same effect, once the metadata
//! that waits for it has filled its space in memory. The node still answers on the network, so the others
//! would not notice.
//!
//! So [`watch`] checks twice a second how long the journal and `apply` have waited, and the node withdraws in
//! steps:
//!
//! | condition | after | the node |
//! |---|---|---|
//! | The leader's device is full, or stalls both its journal and `apply` | 4 s | transfers leadership |
//! | Only the leader's journal is stalled, and 4 MiB wait for it | 4 s | transfers leadership |
//! | A hanging or full device stalls `apply`, on any node | 8 s | stops its keep-alives |
//! | A follower's journal is stalled, or waits for space | 15 s | stops its keep-alives |
//!
//! Without keep-alives, the node's leases run out, and the leader ends its session if another node wants its
//! files. That can lose unsynced changes, so the conditions are narrow:
//!
//! - A slow `apply` alone is no stall, because a single batch may take long just by its size.
//! - A leader's stalled journal alone delays no commit, because the followers' journals are a majority. But
//!   when 8 MiB wait for it, it accepts no more entries, and Raft stands still. So the leader gives way at
//!   half of that.
//! - A follower gets no more entries once the queue of its journal is full. It then seems to have applied
//!   everything, and cannot tell how far behind it is. So for a follower, the journal alone counts too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_base::task;
use bramble_cluster::leader::transfer::{LeadershipTransfer, OwnFitness};
use bramble_cluster::raft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use raftstore::clock::{Clock, Moment};
use raftstore::journal::Journal;
use raftstore::meta::MetaStore;

use super::drain::Drain;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// After this time without a response from its device, a leader gives leadership away.
const LEADER_STALL_MAX: Duration = Duration::from_secs(4);
/// After this time, a node stops its keep-alives if applying stands still, too.
const APPLYING_STALL_MAX: Duration = Duration::from_secs(8);
/// After this time, a follower stops its keep-alives even if only its journal stands still. It waits longer
/// because its applications can still read, and its uncommitted changes may be lost with its session.
const JOURNAL_STALL_MAX: Duration = Duration::from_secs(15);

/// Measures for how long the node's device has not responded.
pub struct StallDetector {
    journal: Arc<Journal>,
    meta: Arc<MetaStore>,
    raft: Raft,
    clock: Arc<dyn Clock>,
    /// The last applied entry, and since when it has been the last one. `None` if the last check found all
    /// entries applied.
    behind: Mutex<Option<(u64, Moment)>>,
    /// Since when the device has been too full for metadata or for the journal.
    full_since: Mutex<Option<Moment>>,
    /// The result of the last check.
    stalled: AtomicBool,
}

/// For how long each part has been waiting for the device.
struct StallTimes {
    /// The journal's current write or sync.
    journal: Duration,
    /// Metadata or the journal, because the device has no space for them.
    full: Duration,
    /// The time in which no entry was applied although one waits, but at most the longer of the two above. So
    /// it counts only while the device is the reason.
    applying: Duration,
}

impl StallDetector {
    /// The detector reports no stall unless [`watch`] runs.
    #[must_use]
    pub fn new(journal: Arc<Journal>, meta: Arc<MetaStore>, raft: Raft, clock: Arc<dyn Clock>) -> Self {
        Self {
            journal,
            meta,
            raft,
            clock,
            behind: Mutex::new(None),
            full_since: Mutex::new(None),
            stalled: AtomicBool::new(false),
        }
    }

    /// Whether this node should stop its keep-alives, so that other nodes can end its session.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    /// Whether the device is too full for metadata or for the journal.
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        self.meta.lacks_space() || !self.journal.waited_for_space().is_zero()
    }

    /// For how long the device has lacked space.
    fn full(&self, now: Moment) -> Duration {
        let mut since = self.full_since.lock();
        *since = self.lacks_space().then(|| since.unwrap_or(now));
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Measures the waits, and updates [`StallDetector::is_stalled`]. `leads` says whether this node is the
    /// leader.
    fn check(&self, leads: bool) -> StallTimes {
        let now = self.clock.monotonic();
        let applied = self.meta.applied_index();
        let is_behind = self.raft.metrics().borrow_watched().last_log_index > Some(applied);

        // `since` starts again whenever an entry is applied, or none is waiting.
        let mut behind = self.behind.lock();
        let since = behind
            .filter(|(seen, _)| *seen == applied)
            .map_or(now, |(_, since)| since);
        *behind = is_behind.then_some((applied, since));

        let journal = self.journal.waited();
        let full = self.full(now);
        let applying = now.since(since).min(journal.max(full));
        let appending = journal.max(self.journal.waited_for_space());
        let stalled = applying >= APPLYING_STALL_MAX || (appending >= JOURNAL_STALL_MAX && !leads);

        if !self.stalled.swap(stalled, Ordering::Relaxed) && stalled {
            tracing::error!(
                "this node stops its heartbeats, so that other nodes get its files: its device hangs or is full"
            );
        }

        StallTimes {
            journal,
            full,
            applying,
        }
    }
}

/// Checks the device regularly. In each round, a leader also considers giving its role to a better node:
/// because of its device, because it is draining, or for the reasons that [`LeadershipTransfer`] knows
/// itself.
pub async fn watch(stall: Arc<StallDetector>, drain: Arc<Drain>, transfer: LeadershipTransfer) {
    let mut warned = false;
    loop {
        task::next_round(CHECK_INTERVAL).await;
        let waited = stall.check(transfer.leads());

        let hangs = waited.journal >= LEADER_STALL_MAX;
        if hangs && !warned {
            tracing::error!(
                seconds = waited.journal.as_secs(),
                "the device does not respond; it may be about to fail"
            );
        } else if warned && !hangs {
            tracing::warn!("the device responds again");
        }
        warned = hangs;

        let may_block_raft = hangs && stall.journal.has_backlog();
        let fitness = OwnFitness {
            is_failing: may_block_raft || waited.applying.max(waited.full) >= LEADER_STALL_MAX,
            is_draining: drain.is_on(),
        };
        transfer.review(fitness).await;
    }
}
