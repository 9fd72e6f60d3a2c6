//! The interface of the journal, the write-ahead log with Raft's entries and votes. openraft changes the log
//! through `LogStore`. The daemon reads the statistics, and says which payload (file data in an entry) is
//! still needed. The methods that read entries are in `read.rs`. The journal's files are called *segments*.
//!
//! Each change takes the same path. Under one lock, it updates the log in memory and queues a record. Then it
//! queues a completion, a callback that the writer thread calls once all records before it are synced. So:
//!
//! - Readers see a change at once, but its caller is told of success only when it is durable. That is enough
//!   for Raft, which counts this node's copy of an entry only after the completion. The exception is `purge`,
//!   which drops the oldest entries: a crash that undoes it only leaves a longer log.
//! - Records reach the device in the order of the calls. So a crash loses only the newest ones, and an entry
//!   never survives without the truncation before it.
//! - Appends wait while too many bytes are queued, so a slow device cannot fill the memory.
//! - After a failed write or sync, the journal is *poisoned*: all waiting and later changes fail. The kernel
//!   may have dropped the bytes, so a second sync could report success without them.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::batch::{PurgeBody, STATE_RECORD_BYTES_MAX};
use super::cache::{put_payload, take_payload};
use super::core::{Completion, Core, LogChange, Queued, QueuedRecord, SharedJournal};
use super::format::{BLOCK_BYTES, FRAME_HEADER_BYTES, encode, record_bytes};
use super::log::{EntryInfo, RecordLocation};
use super::meter::Meter;
use super::recovery::{self, Recovery};
use super::segment::{Segment, SegmentFiles};
use super::stats::JournalStats;
use super::{JournalError, JournalOptions, StoreIdentity, preparer, writer};
use crate::clock::Clock;
use crate::disk::{Disk, Space};
use crate::latency::Latencies;
use crate::raft::{Entry, LogId, Vote};

/// Raft's log and votes, and the payload of entries, on a device. See the [module](super).
///
/// Methods that change the log or the vote are async, and return once the change is durable.
/// [`Journal::append`] and usually [`Journal::purge`] return earlier. They need no particular runtime. Only
/// one caller at a time may change the journal, as openraft does. Any number may read it.
pub struct Journal {
    pub(super) shared: Arc<SharedJournal>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl Journal {
    /// Opens the journal in `dir`, or creates one if there is none. Blocks while it reads the whole journal.
    /// All entries and the vote that it has recovered are durable when it returns.
    ///
    /// # Errors
    /// [`JournalError::Damaged`] if acknowledged records may be lost. [`JournalError::NewerVersion`] if a
    /// later release wrote the journal. [`JournalError::OtherStore`] if it belongs to another store.
    /// [`JournalError::Io`] if the device fails. The recorded entries and the vote are unchanged in all these
    /// cases.
    pub fn open(
        disk: Arc<dyn Disk>,
        clock: Arc<dyn Clock>,
        dir: PathBuf,
        identity: StoreIdentity,
        options: JournalOptions,
    ) -> Result<(Arc<Self>, Recovery), JournalError> {
        options.check(&identity)?;

        let meter = Arc::new(Meter::new(clock));
        let files = SegmentFiles {
            disk,
            dir,
            identity,
            meter,
            unfinished_bytes: AtomicU64::new(0),
        };
        let recovered = recovery::recover(&files, &options)?;
        let report = recovered.report.clone();

        let shared = Arc::new(SharedJournal::new(recovered.core, files, options));
        let journal = Self {
            shared: Arc::clone(&shared),
            threads: Mutex::new(Vec::new()),
        };

        let spawn = |name: &str, run: Box<dyn FnOnce() + Send>| {
            std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(run)
                .map_err(|error| JournalError::io("start a thread", &error))
        };
        let writer = writer::Writer::new(Arc::clone(&shared), recovered.tail);
        journal.keep(spawn("journal-write", Box::new(move || writer.run()))?);
        journal.keep(spawn(
            "journal-prepare",
            Box::new(move || preparer::run(&shared)),
        )?);
        Ok((Arc::new(journal), report))
    }

    /// Remembers a thread, so that `shutdown` joins it.
    fn keep(&self, thread: JoinHandle<()>) {
        self.threads.lock().push(thread);
    }

    /// Appends entries. Waits while too many bytes are pending. The entries are readable when this returns.
    /// `done` is called once they are durable, by the writer's thread, or here after an error.
    ///
    /// # Errors
    /// Nothing was appended, and `done` has received the same error.
    pub async fn append(
        &self,
        entries: impl IntoIterator<Item = Entry>,
        done: Completion,
    ) -> Result<(), JournalError> {
        let encoded: Result<Vec<_>, _> = entries.into_iter().map(|entry| self.encode(entry)).collect();
        let result = match encoded {
            Ok(encoded) => self.append_encoded(encoded).await,
            Err(error) => Err(error),
        };

        match result {
            Ok(()) => {
                self.complete(done);
                Ok(())
            }
            Err(error) => {
                done(Err(error.clone()));
                Err(error)
            }
        }
    }

    /// Adds entries to the log in memory, and queues their records. Each tuple has an entry, its encoded body
    /// and its payload.
    async fn append_encoded(&self, encoded: Vec<(Entry, Vec<u8>, Bytes)>) -> Result<(), JournalError> {
        self.wait_for_capacity().await?;
        let mut core = self.shared.lock();
        core.check_open()?;

        // Check all indexes on a copy first, so that a gap leaves the log unchanged.
        let mut bounds = *core.bounds();
        for (entry, ..) in &encoded {
            bounds.push(entry.log_id.index)?;
        }

        for (entry, body, payload) in encoded {
            let index = entry.log_id.index;
            let term = entry.log_id.leader_id.term;
            let ticket = core.next_ticket;
            core.next_ticket += 1;
            let info = EntryInfo {
                term,
                location: RecordLocation::Pending(ticket),
                body_bytes: length(body.len())?,
                decoded_payload_bytes: length(payload.len())?,
                // Known only once the writer has compressed the payload.
                stored_payload_bytes: 0,
            };
            core.log.push(index, info)?;
            core.cache.push(entry, info.bytes());
            core.enqueue(QueuedRecord {
                change: LogChange::Entry(ticket),
                index,
                body,
                payload,
            });
        }
        Ok(())
    }

    /// Encodes an entry separately from its payload, and checks that both fit into a segment.
    fn encode(&self, mut entry: Entry) -> Result<(Entry, Vec<u8>, Bytes), JournalError> {
        let payload = take_payload(&mut entry);
        let body = encode(&entry)?;
        put_payload(&mut entry, payload.clone());

        let bytes = record_bytes(body.len(), payload.len());
        // A segment needs one block for its header, and one for the seal that ends it. The entry may also
        // have to share the first frame with that frame's header and the record of the log's state.
        let bytes_max = usize::try_from(self.shared.options.segment_bytes - 2 * BLOCK_BYTES)
            .unwrap_or(usize::MAX)
            - FRAME_HEADER_BYTES
            - STATE_RECORD_BYTES_MAX;
        if bytes > bytes_max {
            return Err(JournalError::TooLarge { bytes, bytes_max });
        }
        Ok((entry, body, payload))
    }

    /// Waits until fewer than `pending_bytes_max` bytes wait for the device. Fails if the journal has
    /// stopped.
    async fn wait_for_capacity(&self) -> Result<(), JournalError> {
        loop {
            // Register for the signal before the check, so that a signal between the two is not lost.
            let mut freed = std::pin::pin!(self.shared.capacity_freed.notified());
            freed.as_mut().enable();
            {
                let core = self.shared.lock();
                core.check_open()?;
                // With a limit of 0, `max(1)` still admits an append when nothing is pending.
                if core.pending_bytes < self.shared.options.pending_bytes_max.max(1) {
                    return Ok(());
                }
            }
            freed.await;
        }
    }

    /// Calls `done` once everything that is queued now is durable.
    fn complete(&self, done: Completion) {
        let failure = {
            let mut core = self.shared.lock();
            match core.failure.clone() {
                None => {
                    core.queue.push_back(Queued::Done(done));
                    drop(core);
                    self.shared.work.notify_one();
                    return;
                }
                Some(failure) => failure,
            }
        };

        // The journal has stopped. The callback runs outside of the lock.
        done(Err(failure));
    }

    /// Queues the record that `change` returns, and waits until it is durable.
    async fn submit(
        &self,
        change: impl FnOnce(&mut Core) -> Result<Option<QueuedRecord>, JournalError>,
    ) -> Result<(), JournalError> {
        {
            let mut core = self.shared.lock();
            core.check_open()?;
            if let Some(record) = change(&mut core)? {
                core.enqueue(record);
            }
        }
        self.sync().await
    }

    /// Waits until everything that is queued now is durable.
    pub async fn sync(&self) -> Result<(), JournalError> {
        let (tx, rx) = oneshot::channel();
        self.complete(Box::new(move |result| {
            let _ = tx.send(result);
        }));
        rx.await.unwrap_or(Err(JournalError::Closed))
    }

    /// Saves a vote. It is durable when this returns.
    pub async fn save_vote(&self, vote: Vote) -> Result<(), JournalError> {
        let body = encode(&vote)?;
        self.submit(move |core| {
            core.vote = Some(vote);
            Ok(Some(record(LogChange::Vote(vote), body)))
        })
        .await
    }

    /// Removes the entries after `last`, or all entries if it is `None`. The removal is durable when this
    /// returns.
    pub async fn truncate_after(&self, last: Option<u64>) -> Result<(), JournalError> {
        let body = encode(&last)?;
        self.submit(move |core| {
            core.log.truncate_after(last);
            let next = core.bounds().next;
            core.cache.truncate(next);
            Ok(Some(record(LogChange::TruncateAfter(last), body)))
        })
        .await
    }

    /// Removes the entries up to `upto` from the log. Their payload stays readable if it is at or above the
    /// low watermark (see [`Journal::set_payload_low_watermark`]).
    ///
    /// Usually, this returns before the purge is durable. It waits for the device only if the log lacks the
    /// entry `upto`, as after a Raft snapshot, the leader's copy of the whole state.
    pub async fn purge(&self, upto: LogId) -> Result<(), JournalError> {
        {
            let mut core = self.shared.lock();
            core.check_open()?;
            if core
                .bounds()
                .purged
                .is_none_or(|purged| purged.index < upto.index)
            {
                // Ask before the purge removes the entry.
                let has_entry = core.log.has(upto);
                let trusted_end = core.log.trusted_end(upto);
                let body = encode(&PurgeBody { upto, trusted_end })?;
                core.log.purge(upto, trusted_end);
                core.trim_cache(self.shared.options.cache_bytes_max);
                core.enqueue(record(LogChange::Purge(upto), body));

                if has_entry {
                    // Do not wait for the sync. Raft stands still during this call, so a stalled device would
                    // stop the node's applications. A crash that undoes this purge only leaves a longer log.
                    self.shared.work.notify_one();
                    return Ok(());
                }
            }
        }

        self.sync().await
    }

    /// Records that the cluster has committed this entry, and so all entries before it. The journal does not
    /// write this at once, but with its next sync. A crash may thus forget it, and the leader then says it
    /// again. [`Journal::payload`] returns the payload of committed entries only. In a running node, Raft
    /// calls this through `LogStore`. Code that applies entries without Raft must call it by itself.
    pub fn note_committed(&self, id: LogId) {
        let mut core = self.shared.lock();
        if core.log.note_committed(id) && core.committed.is_none_or(|known| known.index < id.index) {
            core.committed = Some(id);
        }
    }

    /// The last committed entry that the journal knows of.
    #[must_use]
    pub fn committed(&self) -> Option<LogId> {
        self.shared.lock().committed
    }

    /// The last saved vote.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.shared.lock().vote
    }

    /// Number of frames (synced groups of records) on the device, counted since the journal was created.
    /// Nodes report it to each other: if it is lower than before, the files are an older copy of the journal.
    #[must_use]
    pub fn frames(&self) -> u64 {
        self.shared.lock().frames
    }

    /// The last purged log id and the last log id. They are equal if the log has no entries.
    #[must_use]
    pub fn ends(&self) -> (Option<LogId>, Option<LogId>) {
        let core = self.shared.lock();
        (core.bounds().purged, core.log.last())
    }

    /// Lets the writer compress the payloads of later entries. A release that knows no compression could not
    /// read them, so the caller must first make sure that no such release will open this store again.
    pub fn start_compression(&self) {
        self.shared.compresses.store(true, Ordering::Relaxed);
    }

    /// Tells the journal that no file uses the payload of an entry below `index`, so that it may drop such
    /// payload once the entry is purged. The low watermark only rises, and a restart resets it to 0. That is
    /// the safe side, because the journal then drops no such payload until the next call.
    pub fn set_payload_low_watermark(&self, index: u64) {
        self.shared.lock().log.set_low_watermark(index);
    }

    /// Waits until the journal has taken another segment since the last call. Only one task may wait.
    pub async fn grown(&self) {
        self.shared.segment_begun.notified().await;
    }

    /// Becomes `Some` once this node's log is unreliable. Either a write or sync has failed
    /// ([`JournalError::Poisoned`]), and the journal accepts no more changes. Or an entry that Raft requested
    /// is [`JournalError::Damaged`].
    #[must_use]
    pub fn poisoned(&self) -> watch::Receiver<Option<JournalError>> {
        self.shared.health.subscribe()
    }

    /// How long the current write and sync have taken so far. Zero if none is in progress.
    #[must_use]
    pub fn waited(&self) -> Duration {
        self.shared.files.meter.waited()
    }

    /// Whether more than half of `pending_bytes_max` waits for the device. This is an early warning: at the
    /// full amount, appends wait, and Raft stands still on this node.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        self.shared.lock().pending_bytes > self.shared.options.pending_bytes_max / 2
    }

    /// How long appends have waited for free space on the device. Zero if none is waiting.
    #[must_use]
    pub fn waited_for_space(&self) -> Duration {
        self.shared.files.meter.waited_for_space()
    }

    /// Durations of the syncs that appends have waited for since the journal was opened.
    #[must_use]
    pub fn sync_times(&self) -> Latencies {
        self.shared.files.meter.sync_times.read()
    }

    /// Free space that the journal is going to take without any append: it creates segments while it is idle,
    /// until it has `segments_min` or the `device` is nearly full.
    #[must_use]
    pub fn planned_bytes(&self, device: Space) -> u64 {
        let options = &self.shared.options;
        let missing = options.segments_min.saturating_sub(self.shared.lock().segments());
        (missing as u64 * options.segment_bytes)
            .saturating_sub(self.shared.files.unfinished_bytes.load(Ordering::Relaxed))
            .min(preparer::bytes_for_extra_segments(device))
    }

    /// Current statistics of the journal.
    #[must_use]
    pub fn stats(&self) -> JournalStats {
        let metered = self.shared.files.meter.read();
        let core = self.shared.lock();

        let bytes = |segments: &mut dyn Iterator<Item = &Arc<Segment>>| {
            segments.map(|segment| segment.capacity_bytes).sum::<u64>()
        };
        let live_bytes = bytes(&mut core.live.values());
        let has_entries = !core.bounds().is_empty();
        let oldest = core.log.oldest_generation();

        // The writer appends to the last of the live segments, which cannot be reused.
        let oldest_is_finished = oldest.is_some() && oldest != core.live.keys().next_back().copied();

        JournalStats {
            live_segments: core.live.len(),
            free_segments: core.free.len() + core.prepared.len(),
            live_bytes,
            decoded_bytes: core.log.decoded_bytes(),
            total_bytes: live_bytes + bytes(&mut core.free.iter().chain(&core.prepared)),
            oldest_retained_index: core.log.oldest_index(),
            oldest_segment_last_index: oldest_is_finished
                .then(|| core.log.oldest_generation_last_index())
                .flatten(),
            first_index: has_entries.then_some(core.bounds().first),
            last_index: has_entries.then(|| core.bounds().next - 1),
            pending_bytes: core.pending_bytes,
            cache_bytes: core.cache.bytes(),
            written_bytes: metered.written_bytes,
            writes: metered.writes,
            syncs: metered.syncs,
            sync_latency: metered.sync_latency,
            damaged_reads: core.damaged_reads,
            space: core.space.clone(),
        }
    }

    /// Writes and syncs all queued records, writes the mark of a clean shutdown, and ends the threads. If the
    /// device fails, or is too full for a segment that they need, the queued changes fail instead. Blocks.
    /// Later changes fail with [`JournalError::Closed`]. A second call does nothing.
    pub fn shutdown(&self) {
        self.shared.lock().closing = true;
        self.shared.work.notify_all();
        self.shared.prepare.notify_all();
        self.shared.capacity_freed.notify_waiters();

        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a thread of the journal panicked");
            }
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.shutdown();
    }
}

fn length(len: usize) -> Result<u32, JournalError> {
    u32::try_from(len).map_err(|_| JournalError::TooLarge {
        bytes: len,
        bytes_max: u32::MAX as usize,
    })
}

/// A record that is not an entry, and so has no index and no payload.
fn record(change: LogChange, body: Vec<u8>) -> QueuedRecord {
    QueuedRecord {
        change,
        index: 0,
        body,
        payload: Bytes::new(),
    }
}
