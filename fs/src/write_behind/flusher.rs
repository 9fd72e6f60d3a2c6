//! The flusher: commits pending changes in the order that [`super::schedule`] chooses.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::{self, FuturesUnordered, StreamExt};
use raftstore::meta::{
    BatchItem, ChunkId, FLUSH_PIECES_MAX, Ino, MetaError, Op, Piece, PieceData, Reply, SessionId,
};
use tokio::task::{JoinError, JoinHandle};

use super::backend::{LeasedBackend, WriteBehindShared};
use super::dirty_file::{Contents, FileFlush, StoredBytes};
use super::pending::{Batch, Entry, StoreJob};
use super::refusals;
use super::schedule::{FlushPlan, RunningTasks};
use crate::backend::{BackendError, ChunkGuard};
use crate::mount_log::{LoggedBatch, for_batch};
use crate::task;

/// How often the flusher checks the age of pending changes and the memory of the process.
const TICK: Duration = Duration::from_millis(500);

/// Tasks that run while the flusher plans the next one.
#[derive(Default)]
struct FlushTasks {
    committing: Option<FlushTask>,
    storing_files: FuturesUnordered<FlushTask>,
    storing_names: Option<FlushTask>,
}

impl FlushTasks {
    fn running(&self) -> RunningTasks {
        RunningTasks {
            committing: self.committing.is_some(),
            storing_files: self.storing_files.len(),
            storing_names: self.storing_names.is_some(),
        }
    }

    fn is_idle(&self) -> bool {
        self.committing.is_none() && self.storing_files.is_empty() && self.storing_names.is_none()
    }

    /// Waits until one of the tasks has ended. Without any task, it waits forever.
    async fn next_finished(&mut self) -> Result<(), BackendError> {
        let ended = tokio::select! {
            ended = join_task(&mut self.committing) => ended,
            Some(ended) = self.storing_files.next() => ended,
            ended = join_task(&mut self.storing_names) => ended,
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
                FlushPlan::StoreNames(session, job) => {
                    tasks.storing_names = Some(task::spawn(this.store(session, job)));
                }
                FlushPlan::Commit(session, batch) => {
                    tasks.committing = Some(task::spawn(this.commit(session, batch)));
                }
                FlushPlan::Idle => {
                    self.complete_flushes();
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

    fn complete_flushes(&self) {
        self.state().complete_flushes();
    }

    /// Stores files' bytes as chunks. If the cluster cannot store them, the bytes are lost.
    ///
    /// # Errors
    /// If this daemon cannot go on, and another one will follow. The bytes stay uncommitted, so the next daemon stores
    /// them.
    async fn store(self: Arc<Self>, session: SessionId, job: StoreJob) -> Result<(), BackendError> {
        let stored = self.store_chunks(&job.files).await;
        let is_lost = stored.is_err();
        {
            let mut state = self.state();
            // If the session has ended, its changes are lost already.
            if state.session == Some(session) {
                match stored {
                    Ok(stored) => state.pending.stored(job.number, stored),
                    Err(error) if state.is_for_successor(&error) => return Err(error),
                    Err(error) => {
                        tracing::error!(
                            files = job.files.len(),
                            %error,
                            "written data could not be stored and is lost"
                        );
                        let named = state.pending.lost(job.number);
                        let names = !named.is_empty();
                        let files = job.files.iter().map(|(ino, _)| *ino);
                        self.losses.add(files.chain(named), names, error);
                    }
                }
                state.complete_flushes();
            }
        }
        if let Some(kernel_cache) = self.kernel_cache().filter(|_| is_lost) {
            // The kernel may have cached a name that will not be committed.
            kernel_cache.drop_all_pages();
        }
        self.changed.notify_waiters();
        Ok(())
    }

    /// Commits a batch, and completes the flushes that waited for it.
    async fn commit(self: Arc<Self>, session: SessionId, batch: Batch) -> Result<(), BackendError> {
        let began = self.now();
        let BatchProposal {
            items,
            changes,
            payload,
            chunks,
        } = assemble(batch.entries);
        // A batch with chunks shares the devices with the next ones, so its duration says little about the queue.
        let measured_changes = if chunks.is_empty() { items.len() } else { 0 };
        let logged = LoggedBatch {
            items: changes,
            upto: batch.upto,
            files: batch.files,
        };
        let answer = self.propose(session, items, payload, logged).await;
        drop(chunks);
        match answer {
            Ok(()) => {
                let now = self.now();
                let mut state = self.state();
                if state.session == Some(session) {
                    state.pending.commit(batch.number, batch.upto);
                    // Other nodes can see the new files now, so the leader must know who has their leases.
                    if let Some(claim) = state.leases.claim() {
                        state.send_to_leader(claim);
                    }
                    // New files come with leases that nobody has requested, so there may be too many now.
                    self.evict(&mut state);
                }
                state
                    .queue_limit
                    .note_batch(measured_changes, now.saturating_sub(began));
                let completed = state.complete_flushes();
                if completed > 0 {
                    state
                        .flush_requests
                        .note_completed(completed, now.saturating_sub(began), now);
                }
            }
            // The cluster has applied nothing of this batch, and never will. `session_over` records the loss.
            Err(BackendError::Meta(MetaError::SessionExpired(_))) => {
                self.state().end_session(session);
                if let Some(kernel_cache) = self.kernel_cache() {
                    kernel_cache.drop_all_pages();
                }
            }
            Err(error) => return Err(error),
        }
        self.changed.notify_waiters();
        Ok(())
    }

    /// Proposes a batch. If it does not fit into one log entry, the rest follows in further ones. All of it
    /// was acknowledged, so nothing may be left out and the order must stay.
    async fn propose(
        &self,
        session: SessionId,
        mut items: Vec<BatchItem>,
        payload: Bytes,
        mut logged: LoggedBatch,
    ) -> Result<(), BackendError> {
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
    async fn store_chunks(&self, files: &[FileRuns]) -> Result<Vec<(Ino, StoredBytes)>, BackendError> {
        let (packs, places) = pack(files, self.options.chunk_bytes_max);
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
        let mut places = places.into_iter();
        let stored = files.iter().map(|(ino, runs)| {
            let pieces = pieces_of(runs, |_| {
                let (pack, offset) = places.next().unwrap_or_default();
                let id = chunks.get(pack).map(|chunk| chunk.id);
                PieceData::Chunk {
                    id: id.unwrap_or(ChunkId { session: 0, seq: 0 }),
                    offset,
                }
            });
            let chunks = Arc::clone(&chunks);
            (*ino, StoredBytes { pieces, chunks })
        });
        Ok(stored.collect())
    }
}

/// A file's runs of bytes by offset.
type FileRuns = (Ino, Vec<(u64, Bytes)>);

/// The contents of a proposal that commits a batch.
#[derive(Default)]
struct BatchProposal {
    items: Vec<BatchItem>,
    /// The number of the queued change in each item. 0 for a flush.
    changes: Vec<u64>,
    payload: Bytes,
    /// Protects the chunks to which the items refer.
    chunks: Vec<Arc<Vec<ChunkGuard>>>,
}

fn assemble(entries: Vec<Entry>) -> BatchProposal {
    let mut items = Vec::with_capacity(entries.len());
    let mut changes = Vec::with_capacity(entries.len());
    let mut payload = BytesMut::new();
    let mut chunks = Vec::new();
    for entry in entries {
        let mut flush = match entry {
            Entry::Change(number, item) => {
                items.push(item);
                changes.push(number);
                continue;
            }
            Entry::Bytes(flush) => flush,
        };
        let pieces = match std::mem::replace(&mut flush.contents, Contents::InMemory(Vec::new())) {
            Contents::InMemory(runs) => pieces_of(&runs, |run| {
                let offset = u32::try_from(payload.len()).unwrap_or(u32::MAX);
                payload.extend_from_slice(run);
                PieceData::Inline { offset }
            }),
            Contents::Stored(stored) => {
                chunks.push(stored.chunks);
                stored.pieces
            }
        };
        items.extend(flush_ops(&flush, &pieces));
        changes.resize(items.len(), 0);
    }
    BatchProposal {
        items,
        changes,
        payload: payload.freeze(),
        chunks,
    }
}

/// Describes where the bytes of each run are. `place` returns the location of a run.
fn pieces_of(runs: &[(u64, Bytes)], mut place: impl FnMut(&Bytes) -> PieceData) -> Vec<Piece> {
    let piece = |(offset, run): &(u64, Bytes)| Piece {
        offset: *offset,
        len: u32::try_from(run.len()).unwrap_or(u32::MAX),
        data: place(run),
    };
    runs.iter().map(piece).collect()
}

/// The operations that commit a file's bytes. A file with many pieces needs several.
fn flush_ops(file: &FileFlush, pieces: &[Piece]) -> Vec<BatchItem> {
    let mut cut = file.cut;
    let mut items = Vec::new();
    let mut rest = pieces;
    loop {
        let (now, later) = rest.split_at(rest.len().min(FLUSH_PIECES_MAX));
        items.push(BatchItem {
            time: file.state.mtime.max(file.state.ctime),
            op: Op::Flush {
                ino: file.ino,
                cut: cut.take(),
                pieces: now.to_vec(),
                state: file.state,
            },
        });
        rest = later;
        if rest.is_empty() {
            return items;
        }
    }
}

/// Joins the runs of all files into packs of at most `bytes_max`. Returns the packs, and the pack and offset
/// of each run. A run that does not fit begins a new pack. A run that fills a pack alone is not copied.
fn pack(files: &[FileRuns], bytes_max: usize) -> (Vec<Bytes>, Vec<(usize, u32)>) {
    let mut packs: Vec<Bytes> = Vec::new();
    let mut places = Vec::new();
    let mut filling = BytesMut::new();
    for (_, run) in files.iter().flat_map(|(_, runs)| runs) {
        if !filling.is_empty() && filling.len() + run.len() > bytes_max {
            packs.push(std::mem::take(&mut filling).freeze());
        }
        places.push((packs.len(), u32::try_from(filling.len()).unwrap_or(u32::MAX)));
        if run.len() >= bytes_max {
            packs.push(run.clone());
        } else {
            filling.extend_from_slice(run);
        }
    }
    if !filling.is_empty() {
        packs.push(filling.freeze());
    }
    (packs, places)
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
        let (packs, places) = pack(&files, 4);
        assert!(packs.iter().all(|pack| (1..=4).contains(&pack.len())));
        let runs = files.iter().flat_map(|(_, runs)| runs);
        let mut found = 0;
        for ((_, run), (index, offset)) in runs.zip(places) {
            assert!(packs[index][offset as usize..].starts_with(run));
            found += run.len();
        }
        assert_eq!(found, packs.iter().map(Bytes::len).sum::<usize>());
    }
}
