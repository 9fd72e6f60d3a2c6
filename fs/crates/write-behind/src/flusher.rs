//! The flusher: commits pending changes in the order that [`super::schedule`] chooses.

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

/// While the devices refuse chunks, the flusher offers them a chunk of this size at this interval.
const PROBE_CHUNK: Bytes = Bytes::from_static(&[0; 4096]);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The queue waits so long for the chunk of a batch. A refusal can take 30 seconds.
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

    /// Never returns.
    async fn watch_memory(&self, resident_bytes: fn() -> u64) {
        loop {
            self.shared().state().update_budget(resident_bytes());
            task::next_round(TICK).await;
        }
    }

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
            let delay = {
                let state = self.state();
                let is_free = tasks.committing.is_none() && !state.pending.has_stored();
                state.flush_requests.batch_delay(self.now()).filter(|_| is_free)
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

    async fn wait_for_refusal(&self) {
        // The sender lives as long as `self`, so this cannot fail.
        let _ = self.refuses_chunks.subscribe().wait_for(|refuses| *refuses).await;
    }

    /// Stores files' bytes as chunks. The result is empty if too few devices take them. Then the log must carry them.
    ///
    /// # Errors
    /// If this daemon cannot go on, and another one will follow. The bytes stay uncommitted, so the next daemon stores
    /// them.
    async fn offer_chunks(
        &self,
        session: SessionId,
        files: &[FileRuns],
    ) -> Result<Vec<StoredBytes>, BackendError> {
        let stored = tokio::select! {
            biased;
            // Beside an absent node, a refusal takes long. No call should wait for a second one.
            () = self.wait_for_refusal() => Err(BackendError::NoSpace),
            stored = self.store_chunks(files) => stored,
        };
        let state = self.state();
        match stored {
            Ok(stored) => return Ok(stored),
            // Its changes are lost already.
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

    /// Stores the bytes of the batch's small files as chunks, if they are too many for the log.
    async fn store_bulk(&self, session: SessionId, batch: &mut Batch) -> Result<(), BackendError> {
        let (mut files, mut locations) = (Vec::<FileRuns>::new(), Vec::new());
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
        // A batch with chunks shares the devices with the next ones, so its duration says little about the queue.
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
                    // Other nodes can see the new files now, so the leader must know who has their leases.
                    if let Some(claim) = state.leases.claim() {
                        state.send_to_leader(claim);
                    }
                    // New files come with leases that nobody has requested, so there may be too many now.
                    self.evict(&mut state);
                }
                state.commit_time = (3 * state.commit_time + now.since(began)) / 4;
                state.queue_limit.note_batch(measured_changes, now.since(began));
                let completed = state.complete_flushes();
                if completed > 0 {
                    state
                        .flush_requests
                        .note_completed(completed, now.since(began), now);
                }
            }
            // The cluster has applied nothing of this batch, and never will.
            Err(BackendError::Meta(MetaError::SessionExpired(_))) => self.end_session(session),
            Err(error) => return Err(error),
        }
        self.changed.notify_waiters();
        Ok(())
    }

    async fn propose_all(
        &self,
        session: SessionId,
        proposals: Vec<BatchProposal>,
    ) -> Result<(), BackendError> {
        let mut committed = None;
        for proposal in proposals {
            // The mount's log keeps only the last proposal.
            if let Some(upto) = committed.replace(proposal.logged.upto) {
                self.log.queue_committed(upto);
            }
            self.propose(session, proposal).await?;
        }
        Ok(())
    }

    /// If the items do not fit into one log entry, the rest follows in further ones. All of them were acknowledged,
    /// so none may be left out and the order must stay.
    async fn propose(&self, session: SessionId, proposal: BatchProposal) -> Result<(), BackendError> {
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
            if let Some(committed) = logged.items.drain(..done).max().filter(|_| !items.is_empty()) {
                self.log.queue_committed(committed);
            }
        }
        Ok(())
    }

    /// Stores the bytes as chunks. Returns where each file's bytes are, in the order of `files`.
    async fn store_chunks(&self, files: &[FileRuns]) -> Result<Vec<StoredBytes>, BackendError> {
        let (packs, locations) = pack(files, self.options.chunk_bytes_max);
        let mut writes = Vec::new();
        for pack in packs {
            writes.push(self.inner.write_chunk(pack));
        }
        let mut storing = stream::iter(writes).buffered(self.options.chunk_writes_max);
        let mut chunks = Vec::new();
        while let Some(chunk) = storing.next().await {
            chunks.push(chunk?);
        }
        let chunks = Arc::new(chunks);
        let mut locations = locations.into_iter();
        let stored = files.iter().map(|(_, runs)| {
            let pieces = runs.iter().map(|run| {
                let (pack, offset) = locations.next().unwrap_or_default();
                let id = chunks
                    .get(pack)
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

/// A file's runs of bytes by offset.
type FileRuns = (Ino, Vec<(u64, Bytes)>);

/// Joins the runs of all files into packs of at most `bytes_max`. Returns the packs, and the pack and offset
/// of each run. A run that does not fit begins a new pack. A run that fills a pack alone is not copied.
fn pack(files: &[FileRuns], bytes_max: usize) -> (Vec<Bytes>, Vec<(usize, u32)>) {
    let mut packs: Vec<Bytes> = Vec::new();
    let mut locations = Vec::new();
    let mut filling = BytesMut::new();
    for (_, run) in files.iter().flat_map(|(_, runs)| runs) {
        if !filling.is_empty() && filling.len() + run.len() > bytes_max {
            packs.push(std::mem::take(&mut filling).freeze());
        }
        locations.push((packs.len(), u32::try_from(filling.len()).unwrap_or(u32::MAX)));
        if run.len() >= bytes_max {
            packs.push(run.clone());
        } else {
            filling.extend_from_slice(run);
        }
    }
    if !filling.is_empty() {
        packs.push(filling.freeze());
    }
    (packs, locations)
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
        let (packs, locations) = pack(&files, 4);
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
