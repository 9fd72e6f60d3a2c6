//! The flusher: the task that commits this node's pending changes.
//!
//! The node has acknowledged these changes from memory. The flusher wakes when a call waits for them, when
//! the leader recalls the lease under which they were made, when there are many, and at each tick. It asks
//! [`super::schedule`] for the next step until there is none, and runs each step as a task of its own:
//! - A *batch* commits the front of the node's queue of changes through Raft. It carries small amounts of
//!   data in its log entry.
//! - A *store operation* writes larger amounts as *chunks*, immutable pieces on the devices of several nodes.
//!   A later batch commits the references to them. Batches continue meanwhile. Each chunk takes as many
//!   ranges of as many files as fit.
//!
//! If too few devices take a chunk, the log carries its bytes instead. From that refusal on, the cluster
//! counts as full, so that applications get errors, and the flusher offers the devices only a small test
//! chunk now and then. Once they take that, all is as before.
//!
//! # Invariants
//! - One batch commits at a time, so changes commit in the order of the queue.
//! - Acknowledged bytes are never dropped for lack of space.
//! - Each step belongs to the *session* (the node's connection to the cluster) under which it was planned.
//!   The end of a session drops all pending changes, so a step that ends later does not touch them.
//! - The mount log, which outlives the daemon, has each proposal before the cluster does. So the next daemon
//!   can find out whether the proposal has committed, and makes no change twice.

use std::sync::Arc;
use std::time::Duration;

use bramble_backend::BackendError;
use bramble_backend::mount_log::for_batch;
use bramble_base::task;
use bytes::{Bytes, BytesMut};
use futures::stream::{self, FuturesUnordered, StreamExt};
use raftstore::meta::{ChunkId, Ino, MetaError, Op, PieceData, Reply, SessionId};
use tokio::task::{JoinError, JoinHandle};

use super::backend::{LeasedBackend, WriteBehindShared};
use super::dirty_file::{Contents, StoredBytes};
use super::log_entries::{BatchProposal, assemble, piece_of};
use super::pending::{Batch, Entry, StoreJob};
use super::refusals;
use super::schedule::{FlushPlan, RunningTasks};

/// How often the flusher checks the age of pending changes and the memory of the process.
const TICK: Duration = Duration::from_millis(500);

/// While the devices refuse chunks, the flusher offers them this chunk at each [`PROBE_INTERVAL`].
const PROBE_CHUNK: Bytes = Bytes::from_static(&[0; 4096]);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A batch waits this long for the chunk of its closed files, and then carries them in the log. The whole
/// queue waits meanwhile, and the refusal of a chunk can take 30 seconds.
const BULK_WAIT_MAX: Duration = Duration::from_secs(2);

/// Tasks that run while the flusher plans the next one.
#[derive(Default)]
struct FlushTasks {
    committing: Option<FlushTask>,
    storing_files: FuturesUnordered<FlushTask>,
}

impl FlushTasks {
    fn running(&self) -> RunningTasks {
        RunningTasks {
            committing: self.committing.is_some(),
            storing_files: self.storing_files.len(),
        }
    }

    fn is_idle(&self) -> bool {
        self.committing.is_none() && self.storing_files.is_empty()
    }

    /// Waits until one of the tasks has ended. Without any task, it waits forever.
    async fn next_finished(&mut self) -> Result<(), BackendError> {
        let ended = tokio::select! {
            ended = join_task(&mut self.committing) => ended,
            Some(ended) = self.storing_files.next() => ended,
        };
        ended.map_err(BackendError::stopped)?
    }
}

type FlushTask = JoinHandle<Result<(), BackendError>>;

/// Waits for the end of a task. Without a task, it waits forever.
async fn join_task(task: &mut Option<FlushTask>) -> Result<Result<(), BackendError>, JoinError> {
    let Some(running) = task else {
        return std::future::pending().await;
    };
    let ended = running.await;
    *task = None;
    ended
}

impl LeasedBackend {
    /// Commits pending changes for as long as the node runs, and adapts the memory limits to the size of the
    /// process, which `resident_bytes` returns. Ends only if changes cannot be committed any more. Then the
    /// daemon must stop.
    pub async fn run(self: Arc<Self>, resident_bytes: fn() -> u64) {
        tokio::select! {
            () = self.push_when_due() => {}
            () = self.watch_memory(resident_bytes) => {}
            () = self.watch_free_space() => {}
        }
    }

    /// Finds out when the devices take chunks again. Never returns.
    async fn watch_free_space(&self) {
        let shared = self.shared();
        loop {
            shared.wait_for_refusal().await;
            tokio::time::sleep(PROBE_INTERVAL).await;

            let has_free_space = shared
                .inner
                .space()
                .await
                .is_ok_and(|space| space.available_bytes > 0);
            if has_free_space && shared.inner.write_chunk(PROBE_CHUNK).await.is_ok() {
                tracing::info!("the devices take chunks again");
                shared.refuses_chunks.send_replace(false);
            }
        }
    }

    /// Adapts the memory limits to the size of the process. Never returns.
    async fn watch_memory(&self, resident_bytes: fn() -> u64) {
        loop {
            self.shared().state().update_budget(resident_bytes());
            task::next_round(TICK).await;
        }
    }

    /// The flusher's main loop. Returns only after an error with which this daemon cannot commit any more.
    /// The end of a session is no such error.
    async fn push_when_due(&self) {
        let shared = self.shared();
        let mut was_valid = false;
        loop {
            tokio::select! {
                () = shared.wake_flusher.notified() => {}
                () = task::next_round(TICK) => {}
            }

            let is_valid = shared.state().is_valid(shared.now());
            if was_valid && !is_valid {
                // The leases are not valid any more, so other nodes may change what the kernel has cached.
                if let Some(kernel_cache) = shared.kernel_cache() {
                    kernel_cache.drop_all_pages();
                }
            }
            was_valid = is_valid;

            if let Err(error) = shared.push_all().await {
                tracing::error!(%error, "this node can no longer commit changes");
                shared.state().flusher_failed(error);
                shared.changed.notify_waiters();
                return;
            }
        }
    }
}

impl WriteBehindShared {
    /// Starts batches and store operations until nothing must be committed.
    async fn push_all(self: &Arc<Self>) -> Result<(), BackendError> {
        let mut tasks = FlushTasks::default();
        loop {
            // Threads that the last batch has released get a moment to sync again, and to join the next one.
            // There is no such delay while a batch runs, or while stored bytes wait for one.
            let delay = {
                let state = self.state();
                let may_delay = tasks.committing.is_none() && !state.pending.has_stored();
                let delay = state.flush_requests.batch_delay(self.now());
                if may_delay { delay } else { None }
            };
            if let Some(time) = delay {
                tokio::select! {
                    () = self.wake_flusher.notified() => {}
                    () = tokio::time::sleep(time) => {}
                    ended = tasks.next_finished() => ended?,
                }
                continue;
            }

            let plan = self.state().plan(self.now(), tasks.running())?;
            let this = Arc::clone(self);
            match plan {
                FlushPlan::StoreFiles(session, job) => {
                    tasks.storing_files.push(task::spawn(this.store(session, job)));
                }
                FlushPlan::Commit(session, batch) => {
                    tasks.committing = Some(task::spawn(this.commit(session, batch)));
                }
                FlushPlan::Idle => {
                    self.state().complete_flushes();
                    if tasks.is_idle() {
                        return Ok(());
                    }
                    tokio::select! {
                        ended = tasks.next_finished() => ended?,
                        () = self.wake_flusher.notified() => {}
                        // Other changes become old while a device takes long to store chunks.
                        () = task::next_round(TICK), if tasks.committing.is_none() => {}
                    }
                }
            }
        }
    }

    /// Returns as soon as the devices are known to refuse chunks.
    async fn wait_for_refusal(&self) {
        // The sender lives as long as `self`, so this cannot fail.
        let _ = self.refuses_chunks.subscribe().wait_for(|refuses| *refuses).await;
    }

    /// Stores files' bytes as chunks. The result is empty if too few devices take them. Then the log must
    /// carry them.
    ///
    /// # Errors
    /// If this daemon cannot go on, and another one will follow. The bytes stay uncommitted, so the next
    /// daemon stores them.
    async fn offer_chunks(
        &self,
        session: SessionId,
        files: &[FileRuns],
    ) -> Result<Vec<StoredBytes>, BackendError> {
        let stored = tokio::select! {
            biased;
            // While a node is silent, a refusal takes long. So once any chunk has been refused, the other
            // ones count as refused without waiting.
            () = self.wait_for_refusal() => Err(BackendError::NoSpace),
            stored = self.store_chunks(files) => stored,
        };

        let state = self.state();
        match stored {
            Ok(stored) => return Ok(stored),
            // The session has ended, so these bytes are lost already.
            Err(_) if state.session != Some(session) => {}
            Err(error) if state.is_for_successor(&error) => return Err(error),
            Err(error) => {
                if !self.refuses_chunks.send_replace(true) {
                    tracing::warn!(%error, "too few devices take chunks: the journal takes the accepted bytes");
                }
            }
        }
        Ok(Vec::new())
    }

    /// Runs a store operation, and puts its result into the queue.
    async fn store(self: Arc<Self>, session: SessionId, job: StoreJob) -> Result<(), BackendError> {
        let stored = self.offer_chunks(session, &job.files).await?;
        {
            let mut state = self.state();
            if state.session == Some(session) {
                state.pending.change().end_store(&job, stored)?;
                state.complete_flushes();
            }
        }
        self.changed.notify_waiters();
        Ok(())
    }

    /// Stores the bytes that the batch has in memory as chunks, if they are too many for the log. These are
    /// mostly small closed files (*bulk*), which the leader would otherwise write a second time, when it
    /// moves them from the log to chunks. After a refusal or a timeout, the batch stays as it is.
    async fn store_bulk(&self, session: SessionId, batch: &mut Batch) -> Result<(), BackendError> {
        let mut files = Vec::<FileRuns>::new();
        let mut locations = Vec::new();
        for entry in &mut batch.entries {
            if let Entry::Bytes(flush) = entry
                && let Contents::InMemory(runs) = &flush.contents
            {
                files.push((flush.ino, runs.clone()));
                locations.push(&mut flush.contents);
            }
        }

        let runs = files.iter().flat_map(|(_, runs)| runs);
        let bytes: usize = runs.map(|(_, run)| run.len()).sum();
        if bytes <= self.options.inline_bytes_max {
            return Ok(());
        }

        match tokio::time::timeout(BULK_WAIT_MAX, self.offer_chunks(session, &files)).await {
            Ok(stored) => {
                for (contents, stored) in locations.into_iter().zip(stored?) {
                    *contents = Contents::Stored(stored);
                }
            }
            Err(_) => self.state().pause_bulk(self.now()),
        }
        Ok(())
    }

    /// Commits a batch, and completes the flushes that waited for it.
    async fn commit(self: Arc<Self>, session: SessionId, mut batch: Batch) -> Result<(), BackendError> {
        let began = self.now();
        if self.state().allows_bulk(began) {
            self.store_bulk(session, &mut batch).await?;
        }

        let proposals = assemble(batch);
        // The limit of the queue follows the time that its changes take to commit. A batch with chunks shares
        // the devices with the next chunks, so its duration says little about that. `note_batch` ignores a
        // batch with the count 0.
        let measured_changes = match &proposals[..] {
            [only] if only.chunks.is_empty() => only.items.len(),
            _ => 0,
        };

        match self.propose_all(session, proposals).await {
            Ok(()) => {
                let now = self.now();
                let mut state = self.state();
                if state.session == Some(session) {
                    state.pending.change().commit();
                    // This node gave itself the leases of the files that it created. These files are in the
                    // state of other nodes now, so the node *claims* the leases: it tells the leader of them.
                    if let Some(claim) = state.leases.claim() {
                        state.send_to_leader(claim);
                    }
                    // New files come with leases that nobody has requested, so there may be too many now.
                    self.evict(&mut state);
                }

                // A moving average, in which the newest batch counts for a quarter.
                state.commit_time = (3 * state.commit_time + now.since(began)) / 4;
                state.queue_limit.note_batch(measured_changes, now.since(began));

                let completed = state.complete_flushes();
                if completed > 0 {
                    state
                        .flush_requests
                        .note_completed(completed, now.since(began), now);
                }
            }
            // The cluster has not applied this proposal, and never will. Earlier proposals of the batch may
            // have committed, but all its changes count as lost.
            Err(BackendError::Meta(MetaError::SessionExpired(_))) => self.end_session(session),
            Err(error) => return Err(error),
        }
        self.changed.notify_waiters();
        Ok(())
    }

    /// Commits the proposals of one batch, one after the other.
    async fn propose_all(
        &self,
        session: SessionId,
        proposals: Vec<BatchProposal>,
    ) -> Result<(), BackendError> {
        let mut committed = None;
        for proposal in proposals {
            // The mount log keeps only the last proposal. So it must first learn that the previous one has
            // committed.
            if let Some(upto) = committed.replace(proposal.logged.upto) {
                self.log.queue_committed(upto);
            }
            self.propose(session, proposal).await?;
        }
        Ok(())
    }

    /// Commits one proposal. The state machine limits the work of one log entry, and refuses the items beyond
    /// that with `EntryFull`. Those follow in further entries. All items were acknowledged, so none may be
    /// left out and the order must stay.
    ///
    /// The first item with `EntryFull` may be done in part, if it carries bytes of a file. Proposing it again
    /// is safe, because it sets absolute offsets and attributes, and the node's lease has kept other writers
    /// away. The loop ends, because the first item of an entry is always decided, or comes further than
    /// before.
    ///
    /// The inner backend commits each entry exactly once, even if the leader changes, and answers only after
    /// this node has applied it.
    async fn propose(&self, session: SessionId, proposal: BatchProposal) -> Result<(), BackendError> {
        // `_guards` lives until the last entry is answered. The cluster may delete a chunk that has neither a
        // guard nor a file that refers to it.
        let BatchProposal {
            mut items,
            payload,
            mut logged,
            chunks: _guards,
        } = proposal;
        let payload = payload.freeze();

        while !items.is_empty() {
            let op = Op::Batch { items: items.clone() };
            self.log.batch(logged.clone());
            let submission = self.inner.submit_within(Some(session), op, payload.clone());
            let refused = match for_batch(submission).await? {
                Reply::Batch { refused } => refused,
                other => {
                    let why = format!("unexpected answer to a batch: {other:?}");
                    return Err(BackendError::Meta(MetaError::Malformed(why)));
                }
            };

            // `done` counts the items that are decided. One that is refused for any other reason is not
            // repeated, and may be a loss that fsync must report.
            let mut done = items.len();
            for (index, error) in refused {
                let index = index as usize;
                if error == MetaError::EntryFull {
                    done = index.min(done);
                    break;
                }
                if let Some(item) = items.get(index) {
                    refusals::note(&self.losses, &self.inner.reader(), &item.op, error);
                }
            }

            items.drain(..done);
            // The next round replaces the mount log's record of this proposal, so note how far it has
            // committed.
            let committed = logged.items.drain(..done).max();
            if let Some(committed) = committed
                && !items.is_empty()
            {
                self.log.queue_committed(committed);
            }
        }
        Ok(())
    }

    /// Stores the bytes as chunks. Returns where each file's bytes are, in the order of `files`.
    async fn store_chunks(&self, files: &[FileRuns]) -> Result<Vec<StoredBytes>, BackendError> {
        let (buffers, locations) = fill_chunks(files, self.options.chunk_bytes_max);
        let mut writes = Vec::new();
        for buffer in buffers {
            writes.push(self.inner.write_chunk(buffer));
        }

        let mut storing = stream::iter(writes).buffered(self.options.chunk_writes_max);
        let mut chunks = Vec::new();
        while let Some(chunk) = storing.next().await {
            chunks.push(chunk?);
        }

        let chunks = Arc::new(chunks);
        // There is one location for each run and one chunk for each buffer, so the defaults below are never
        // used.
        let mut locations = locations.into_iter();
        let stored = files.iter().map(|(_, runs)| {
            let pieces = runs.iter().map(|run| {
                let (buffer, offset) = locations.next().unwrap_or_default();
                let id = chunks
                    .get(buffer)
                    .map_or(ChunkId { session: 0, seq: 0 }, |chunk| chunk.id);
                piece_of(run, PieceData::Chunk { id, offset })
            });
            let pieces = pieces.collect();
            let chunks = Arc::clone(&chunks);
            StoredBytes { pieces, chunks }
        });
        Ok(stored.collect())
    }
}

/// A file with its runs of consecutive bytes, by offset.
type FileRuns = (Ino, Vec<(u64, Bytes)>);

/// Joins the runs of all files into buffers of at most `bytes_max`, one for each chunk. Returns the buffers,
/// and for each run the index of its buffer and its offset there. A run that does not fit begins a new
/// buffer. A run that fills a buffer alone is not copied.
fn fill_chunks(files: &[FileRuns], bytes_max: usize) -> (Vec<Bytes>, Vec<(usize, u32)>) {
    let mut buffers: Vec<Bytes> = Vec::new();
    let mut locations = Vec::new();
    let mut filling = BytesMut::new();
    for (_, run) in files.iter().flat_map(|(_, runs)| runs) {
        if !filling.is_empty() && filling.len() + run.len() > bytes_max {
            buffers.push(std::mem::take(&mut filling).freeze());
        }
        locations.push((buffers.len(), u32::try_from(filling.len()).unwrap_or(u32::MAX)));
        if run.len() >= bytes_max {
            buffers.push(run.clone());
        } else {
            filling.extend_from_slice(run);
        }
    }
    if !filling.is_empty() {
        buffers.push(filling.freeze());
    }
    (buffers, locations)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packs_hold_the_runs_of_all_files_where_they_are_said_to_be() {
        let file = |runs: &[&'static [u8]]| {
            let runs = runs.iter().map(|run| (0, Bytes::from_static(run)));
            (7, runs.collect::<Vec<_>>())
        };
        let files = [file(&[b"abc", b"0123"]), file(&[b"de", b"4567", b"f"])];
        let (packs, locations) = fill_chunks(&files, 4);
        assert!(packs.iter().all(|pack| (1..=4).contains(&pack.len())));
        let runs = files.iter().flat_map(|(_, runs)| runs);
        let mut found = 0;
        for ((_, run), (index, offset)) in runs.zip(locations) {
            assert!(packs[index][offset as usize..].starts_with(run));
            found += run.len();
        }
        assert_eq!(found, packs.iter().map(Bytes::len).sum::<usize>());
    }
}
