//! Implements openraft's state machine on the metadata store. Raft calls it to apply committed log entries,
//! to take a snapshot of the metadata, and to install one from another node. What an entry does is up to
//! [`MetaStore::apply`]. This module decides in which groups and on which thread entries are applied.
//!
//! The store's key-value engine may block on the device: a read may miss the cache, and a write may wait for
//! a flush. So entries are usually applied on tokio's blocking threads. That costs switches between threads,
//! so a few small entries are applied on the task's own thread, if no write has to wait. A read may then
//! still delay that thread by one access to the device.
//!
//! Invariants:
//!
//! - An entry is answered only after readers can see its changes. These need not be durable in the engine
//!   yet. The entry is in Raft's log, and the store writes its id atomically with its changes. So after a
//!   crash, Raft applies exactly the entries that the engine has lost.
//! - openraft treats every error as final. So on [`KvError::Full`], applying entries, building a snapshot and
//!   installing a received one wait and try again. (The engine sled cannot go on after a full device, and
//!   reports another error.)
//! - The engine *flushes*, which makes its changes durable, only in the background. But Raft deletes its log
//!   up to a snapshot, and so takes that snapshot for durable. So `build_snapshot` flushes first, and so does
//!   `get_current_snapshot` during Raft's start.
//! - A group of entries ends at a *checkpoint*, an entry after which all nodes compare their states.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use tokio::task::spawn_blocking;

use self::checkpoint::is_checkpoint;
use crate::journal::LogStore;
use crate::kv::KvError;
use crate::meta::{MetaStore, Op};
use crate::raft::{Answer, Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::snapshot::{LiveSnapshot, SnapshotData, SnapshotError, receive};

mod checkpoint;
#[cfg(test)]
mod tests;

pub use checkpoint::{Checkpoint, Checkpoints, StateSum};

/// Maximum number of entries that are applied together.
const GROUP_ENTRIES_MAX: usize = 256;
/// Maximum number of entries that are applied on the thread of their task.
const QUICK_ENTRIES_MAX: usize = 8;
/// Maximum number of changes in each of those entries.
const QUICK_ITEMS_MAX: usize = 32;
/// Maximum number of written ranges in each of them. Their length does not matter, because `apply` never
/// reads the written bytes.
const QUICK_PIECES_MAX: usize = 32;
/// Interval between attempts on a full device.
const SPACE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// openraft's type for a snapshot.
pub type RaftSnapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// openraft's state machine on a [`MetaStore`]. A clone is another handle for the same store.
///
/// It waits while the device is full. See the [module](self).
#[derive(Clone)]
pub struct StateMachine {
    store: Arc<MetaStore>,
    /// See [`StateMachine::with_log`].
    log: Option<LogStore>,
    checkpoints: Checkpoints,
    /// The last log id and the membership that were on the device when the store was opened. Opening the
    /// store flushes it.
    state_at_open: SnapshotMeta,
    is_raft_running: Arc<AtomicBool>,
}

impl StateMachine {
    /// Creates a state machine. `store` must have just been opened.
    #[must_use]
    pub fn new(store: Arc<MetaStore>) -> Self {
        Self {
            state_at_open: store.applied_state().to_meta(),
            store,
            log: None,
            checkpoints: Checkpoints::default(),
            is_raft_running: Arc::default(),
        }
    }

    /// Lets this state machine read the contents of entries from `log`. A running Raft needs this: to save
    /// memory, [`LogStore`] hands openraft blank placeholders for the proposals that are to be applied.
    #[must_use]
    pub fn with_log(mut self, log: LogStore) -> Self {
        self.log = Some(log);
        self
    }

    /// Must be called once Raft has read its state. After that, Raft calls `get_current_snapshot` only to
    /// send the snapshot to another node, so it need not be durable on this node. Also from then on, a gap
    /// between applied entries is an error.
    pub fn set_raft_running(&self) {
        self.is_raft_running.store(true, Ordering::Release);
    }

    /// Returns the checkpoints at which nodes compare their metadata.
    #[must_use]
    pub fn checkpoints(&self) -> &Checkpoints {
        &self.checkpoints
    }

    /// Runs `call` on one of tokio's blocking threads.
    async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&MetaStore) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Failure> {
        let store = self.store.clone();
        spawn_blocking(move || call(&store))
            .await
            .map_err(|error| Failure::Other(io::Error::other(error)))?
            .map_err(Failure::from)
    }

    /// Returns the first entries of `due` that are applied together: at least one. If any of them is blank,
    /// it may be a placeholder, so they are read from the log.
    async fn next_group(&self, due: &VecDeque<EntryResponder<TypeConfig>>) -> Result<Vec<Entry>, io::Error> {
        let entries = due.iter().take(GROUP_ENTRIES_MAX).map(|(entry, _)| entry);
        let mut group = match &self.log {
            Some(log)
                if entries
                    .clone()
                    .any(|entry| matches!(entry.payload, EntryPayload::Blank)) =>
            {
                let first = due[0].0.log_id.index;
                log.read_committed_entries(first..first + entries.len() as u64)
                    .await?
            }
            _ => entries.cloned().collect(),
        };

        // The checksum needs the state right after the checkpoint, so no later entry may be in its group.
        if let Some(at) = group.iter().position(is_checkpoint) {
            group.truncate(at + 1);
        }
        Ok(group)
    }

    /// Whether the entries can be applied without a thread of their own.
    fn is_quick(&self, group: &[Entry]) -> bool {
        group.len() <= QUICK_ENTRIES_MAX && group.iter().all(is_small_batch) && !self.store.must_wait()
    }

    /// Applies all entries of `group`. Waits while the device is full.
    async fn apply_group(&self, mut group: Vec<Entry>) -> Result<Vec<Answer>, io::Error> {
        if self.is_raft_running.load(Ordering::Acquire) {
            check_order(self.store.applied_state().last.as_ref(), &group)?;
        }

        let mut answers = Vec::with_capacity(group.len());
        loop {
            let is_quick = self.is_quick(&group);
            let checkpoints = self.checkpoints.clone();
            let mut apply = move |store: &MetaStore| {
                let answers = match store.apply(&group) {
                    Err(KvError::Full(_)) => Vec::new(),
                    answers => answers?,
                };

                // On a full device, the store answers only the first entries, or none. After the split,
                // `group` has those, and `rest` is left for another attempt.
                let rest = group.split_off(answers.len());
                if let Some(last) = group.last().filter(|last| is_checkpoint(last)) {
                    checkpoints.offer(last.log_id.index, || store.view())?;
                }
                Ok((answers, rest))
            };

            let applied = if is_quick {
                apply(&self.store).map_err(Failure::from)
            } else {
                self.blocking(apply).await
            };
            let (done, rest) = applied?;
            answers.extend(done);
            if rest.is_empty() {
                return Ok(answers);
            }
            group = rest;
            tokio::time::sleep(SPACE_RETRY_INTERVAL).await;
        }
    }
}

/// Whether an entry is a *batch*, the collected changes of one node, with few changes and few written ranges,
/// so that applying it takes little time. An `Op::Flush` commits the written ranges (*pieces*) of one file,
/// and has nothing to do with a flush of the engine.
fn is_small_batch(entry: &Entry) -> bool {
    let EntryPayload::Normal(proposal) = &entry.payload else {
        return false;
    };
    let Op::Batch { items } = &proposal.op else {
        return false;
    };

    let pieces = items.iter().map(|item| match &item.op {
        Op::Flush { pieces, .. } => pieces.len(),
        _ => 0,
    });
    items.len() <= QUICK_ITEMS_MAX && pieces.sum::<usize>() <= QUICK_PIECES_MAX
}

/// Why a call to the store failed.
enum Failure {
    /// The call succeeds once the device has space.
    Full(KvError),
    Other(io::Error),
}

impl From<KvError> for Failure {
    fn from(error: KvError) -> Self {
        match error {
            KvError::Full(_) => Self::Full(error),
            KvError::Damaged(_) => Self::Other(io::Error::new(io::ErrorKind::InvalidData, error)),
            _ => Self::Other(io::Error::other(error)),
        }
    }
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Full(error) => Self::new(io::ErrorKind::StorageFull, error),
            Failure::Other(error) => error,
        }
    }
}

/// Fails unless the entries follow `last` and each other without a gap. This detects entries that the journal
/// has lost.
fn check_order(last: Option<&LogId>, entries: &[Entry]) -> Result<(), io::Error> {
    let first = last.map_or(0, |last| last.index + 1);
    let found = entries.iter().map(|entry| entry.log_id.index);
    let Some((due, found)) = (first..).zip(found).find(|(due, found)| due != found) else {
        return Ok(());
    };
    let text = format!("log entry {found} was to be applied where entry {due} must follow");
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

fn to_snapshot(live: LiveSnapshot) -> RaftSnapshot {
    RaftSnapshot {
        meta: live.meta().clone(),
        snapshot: SnapshotData::Live(live),
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.store.applied_state();
        Ok((applied.last, applied.membership))
    }

    /// Applies the entries in groups, and answers each group after it was written. So readers see a
    /// change before its proposer gets the answer.
    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut due: VecDeque<_> = entries.try_collect().await?;
        while !due.is_empty() {
            let answers = self.apply_group(self.next_group(&due).await?).await?;
            for ((_, responder), answer) in due.drain(..answers.len()).zip(answers) {
                if let Some(responder) = responder {
                    responder.send(answer);
                }
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<Self> {
        Some(self.clone())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let received = match snapshot {
            SnapshotData::Received(received) => received,
            // A snapshot that was not sent: it is from another store in this process.
            SnapshotData::Live(live) => self.receive_live(&live).await.map_err(io::Error::other)?,
        };
        if received.meta() != meta {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the snapshot's metadata is not its contents'",
            ));
        }

        let received = Arc::new(received);
        loop {
            let snapshot = Arc::clone(&received);
            match self.blocking(move |store| store.install(&snapshot)).await {
                Err(Failure::Full(error)) => {
                    tracing::warn!(%error, "a snapshot waits until the device has room for it");
                    tokio::time::sleep(SPACE_RETRY_INTERVAL).await;
                }
                installed => return Ok(installed?),
            }
        }
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<RaftSnapshot>, io::Error> {
        if self.store.applied_state().last.is_none() {
            return Ok(None);
        }

        // Take the view before the flush, so that the flush covers all of it.
        let mut snapshot = to_snapshot(self.blocking(MetaStore::view).await?);
        if !self.is_raft_running.load(Ordering::Acquire) {
            // During its start, Raft takes this snapshot for durable, and may purge its log up to there. If a
            // full device prevents the flush, report only what was durable when the store was opened.
            match self.blocking(MetaStore::flush).await {
                Err(Failure::Full(_)) => snapshot.meta = self.state_at_open.clone(),
                flushed => flushed?,
            }
        }
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

impl StateMachine {
    /// Copies the snapshot of another store in this process, through the same frames that the network
    /// carries.
    async fn receive_live(
        &self,
        live: &LiveSnapshot,
    ) -> Result<crate::snapshot::ReceivedSnapshot, SnapshotError> {
        receive(self.store.receiver()?, live.frames()).await
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;

    /// Flushes the state, so that Raft can purge its log. The snapshot is a view of the state and not a copy.
    async fn build_snapshot(&mut self) -> Result<RaftSnapshot, io::Error> {
        loop {
            match self.blocking(MetaStore::live_snapshot).await {
                Err(Failure::Full(_)) => tokio::time::sleep(SPACE_RETRY_INTERVAL).await,
                live => return Ok(to_snapshot(live?)),
            }
        }
    }
}
