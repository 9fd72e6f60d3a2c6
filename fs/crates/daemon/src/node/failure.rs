//! Watches for failures that end a node.
//!
//! The journal and the chunk store never repeat a failed write or sync, because a second attempt could
//! succeed although the data is lost. They are *poisoned* instead, and refuse further writes. The metadata
//! store and Raft stop in a similar way. One task for each part turns that into a [`DaemonFailure`], and
//! `lifecycle.rs` then ends the daemon.
//!
//! One failure causes others: a poisoned journal soon stops Raft. The daemon needs the cause, because that
//! decides between a repair and giving up the device. So only the first failure is kept, and Raft's own error
//! counts only if neither the metadata nor the journal has failed.

use std::time::Duration;

use bramble_base::task::{self, SpawnBoxed as _};
use bramble_cluster::journal_check::{JournalCheck, StopReason};
use openraft::async_runtime::watch::WatchReceiver;
use raftstore::journal::JournalError;
use raftstore::kv::KvError;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::parts::NodeParts;

/// Between two checks whether Raft has stopped.
const RAFT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why a running node cannot continue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DaemonFailure {
    /// This node has left the quorum, for a reason that needs no special treatment.
    Fatal(String),
    /// Like [`DaemonFailure::Fatal`], because the device refused a write of the journal.
    JournalUnwritable(String),
    /// Like [`DaemonFailure::Fatal`], because the device refused a chunk.
    ChunksUnwritable(String),
    /// The key-value store is damaged. The node must restart, which repairs it.
    MetadataDamaged(String),
    /// The store is an older copy, such as a restored disk image, and has forgotten votes. The node must
    /// restart, and rejoins under a new id.
    JournalOutdated(String),
    /// The cluster has removed this node while it was off.
    Removed,
}

/// Reports every failure that ends the node.
pub(crate) fn watch_failures(
    tasks: &mut JoinSet<()>,
    shared: &NodeParts,
    failure: &watch::Sender<Option<DaemonFailure>>,
) {
    report_failure(tasks, failure, shared.journal.poisoned(), journal_failure);
    report_failure(tasks, failure, shared.chunks.store().poisoned(), |error| {
        DaemonFailure::ChunksUnwritable(format!("the chunk store has stopped: {error}"))
    });
    report_failure(tasks, failure, shared.meta.failure(), metadata_failure);

    let sender = failure.clone();
    let metrics = shared.raft.metrics();
    let meta_failure = shared.meta.failure();
    let poisoned = shared.journal.poisoned();
    tasks.spawn_boxed(async move {
        loop {
            let state = metrics.borrow_watched().running_state.clone();
            if let Err(error) = state {
                let metadata = meta_failure.borrow().as_ref().map(metadata_failure);
                let journal = poisoned.borrow().as_ref().map(journal_failure);
                let what = metadata.or(journal);
                let what = what.unwrap_or_else(|| DaemonFailure::Fatal(error.to_string()));
                report(&sender, what);
                return;
            }
            // Polling is enough, because the other parts report their own failures at once. Waiting for a
            // change of the metrics would wake this task very often.
            task::next_round(RAFT_CHECK_INTERVAL).await;
        }
    });
}

/// Runs `check`, which starts Raft once the other nodes have confirmed that the journal is not an older copy.
/// The check returns only if the node must stop, and this reports why.
pub(crate) fn watch_journal(
    tasks: &mut JoinSet<()>,
    check: JournalCheck,
    failure: &watch::Sender<Option<DaemonFailure>>,
) {
    let failure = failure.clone();
    tasks.spawn_boxed(async move {
        let what = match check.run().await {
            StopReason::Outdated(why) => DaemonFailure::JournalOutdated(why),
            StopReason::Unmarked(why) => DaemonFailure::Fatal(why),
            StopReason::Removed => DaemonFailure::Removed,
        };
        report(&failure, what);
    });
}

/// Keeps only the first failure.
fn report(failure: &watch::Sender<Option<DaemonFailure>>, what: DaemonFailure) {
    failure.send_if_modified(|known| {
        let first = known.is_none();
        if first {
            tracing::error!(?what, "this node stops taking part in the cluster");
            *known = Some(what);
        }
        first
    });
}

/// Reports the failure of `part`, once it has one.
fn report_failure<T: Clone + Send + Sync + 'static>(
    tasks: &mut JoinSet<()>,
    failure: &watch::Sender<Option<DaemonFailure>>,
    mut part: watch::Receiver<Option<T>>,
    what: impl Fn(&T) -> DaemonFailure + Send + 'static,
) {
    let failure = failure.clone();
    tasks.spawn_boxed(async move {
        let failed = part.wait_for(Option::is_some).await.map(|failed| failed.clone());
        if let Ok(Some(failed)) = failed {
            report(&failure, what(&failed));
        }
    });
}

fn journal_failure(error: &JournalError) -> DaemonFailure {
    match error {
        JournalError::Poisoned(what) => DaemonFailure::JournalUnwritable(what.clone()),
        other => DaemonFailure::Fatal(other.to_string()),
    }
}

/// A restart repairs damaged metadata, but not a failing device.
fn metadata_failure(error: &KvError) -> DaemonFailure {
    match error {
        KvError::Damaged(why) => DaemonFailure::MetadataDamaged(why.clone()),
        other => DaemonFailure::Fatal(other.to_string()),
    }
}
