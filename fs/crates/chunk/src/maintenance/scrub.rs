//! Scrubbing: reads all of this node's chunks regularly, to find damage while other nodes still have good
//! copies.
//!
//! An ordinary read verifies only the copy that answers, and much data is never read. So a *pass* reads each
//! chunk from the device, bypassing the page cache, and has a bad one repaired at once. It then reads the
//! live payloads, the data of small writes that is still in the journal (Raft's log). The pass keeps to a low
//! rate, and gives way to applications before each chunk.
//!
//! The store verifies the checksums in each read, and marks a copy that fails as damaged. Repair then fetches
//! the chunk from another node. If that fails, the pass goes on, and the repair loop keeps trying.
//!
//! A pass can take days, and a node can restart more often than a pass is due. So the store saves the
//! position of the pass, and the time waited for the next one. Only the daemon's running time counts, because
//! the wall clock may be wrong.
//!
//! The position is a chunk's name, and the pass goes in the order of names, so moving chunks between the
//! store's files does not disturb it. A new chunk with a lower name waits for the next pass. If the saved
//! position is lost, the node waits for a whole interval, and begins again.
//!
//! The metadata is not scrubbed here. It is read when the nodes compare their checksums of it, in the crate
//! `cluster`.

use std::sync::Arc;
use std::time::Duration;

use raftstore::compression::DecodedSize;
use raftstore::kv::KvError;
use raftstore::meta::ChunkId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::Maintainer;
use crate::store::ReadError;

/// Chunks or payloads that are listed together.
const PAGE_ITEMS: usize = 256;
/// How often the progress is saved. A restart repeats no more than this.
const SAVE_EVERY: Duration = Duration::from_hours(1);

/// Results of a pass over all chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubPass {
    /// Chunks and payloads read.
    pub read: u64,
    /// Their bytes.
    pub read_bytes: u64,
    /// Of these, bad.
    pub bad: u64,
    /// Of the bad ones, repaired.
    pub repaired: u64,
    /// How long it took. Only time in which the daemon runs counts.
    pub seconds: u64,
}

/// Progress of scrubbing, which the store keeps over restarts. Only time in which the daemon runs counts,
/// since the machine's wall clock may be wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubProgress {
    /// Seconds since the last pass ended.
    pub waited_s: u64,
    /// The last chunk that this pass has read: the two numbers of its `ChunkId`.
    pub after: Option<(u64, u64)>,
    /// A pass has begun.
    pub begun: bool,
    /// Results of this pass so far.
    pub pass: ScrubPass,
    /// Results of the last complete pass.
    pub last: Option<ScrubPass>,
}

impl ScrubProgress {
    /// Whether a pass is under way.
    #[must_use]
    pub fn is_under_way(&self) -> bool {
        self.begun || self.after.is_some()
    }
}

impl Maintainer {
    pub(super) async fn scrub_loop(self: Arc<Self>) {
        let store = Arc::clone(&self.replicator.store);
        let note = tokio::task::spawn_blocking(move || store.scrub_note()).await;
        let note = note.ok().flatten();
        if let Some(known) = note.and_then(|note| serde_json::from_slice(&note).ok()) {
            self.change_scrub(|progress| *progress = known);
        }

        loop {
            self.wait_for_scrub().await;
            match self.scrub().await {
                Ok(pass) => tracing::info!(pass.read, pass.bad, pass.repaired, "scrubbed all chunks"),
                Err(error) => {
                    tracing::warn!(%error, "scrubbing was interrupted; it continues later");
                    tokio::time::sleep(SAVE_EVERY).await;
                }
            }
        }
    }

    /// Starts the next pass. Returns false if one is running already.
    pub(super) fn scrub_now(&self) -> bool {
        let is_idle = !self.scrub_progress().is_under_way();
        if is_idle {
            self.scrub_wanted.notify_one();
        }
        is_idle
    }

    pub(super) fn scrub_progress(&self) -> ScrubProgress {
        *self.scrub.lock()
    }

    fn change_scrub(&self, change: impl FnOnce(&mut ScrubProgress)) -> ScrubProgress {
        let mut progress = self.scrub.lock();
        change(&mut progress);
        *progress
    }

    /// Waits until the next pass is due. Returns at once if a pass was interrupted.
    async fn wait_for_scrub(&self) {
        loop {
            let progress = self.scrub_progress();
            let waited = Duration::from_secs(progress.waited_s);
            let left = self.options.scrub_every.saturating_sub(waited);
            if progress.is_under_way() || left.is_zero() {
                return;
            }

            let wait = left.min(SAVE_EVERY);
            tokio::select! {
                () = tokio::time::sleep(wait) => {
                    self.change_scrub(|progress| progress.waited_s += wait.as_secs().max(1));
                }
                () = self.scrub_wanted.notified() => {
                    self.change_scrub(|progress| progress.begun = true);
                }
            }
            self.save_scrub_progress().await;
        }
    }

    /// Saves the progress in the store. A failure is only logged.
    async fn save_scrub_progress(&self) {
        let store = Arc::clone(&self.replicator.store);
        let progress = self.scrub_progress();
        let saved = tokio::task::spawn_blocking(move || {
            let note = serde_json::to_vec(&progress).map_err(std::io::Error::other)?;
            store.note_scrub(&note)
        });
        if let Ok(Err(error)) = saved.await {
            tracing::warn!(%error, "cannot save the progress of scrubbing");
        }
    }

    /// Reads all chunks on this node and all live payloads in its journal, and repairs the damaged ones.
    /// Continues an interrupted pass.
    pub(crate) async fn scrub(self: &Arc<Self>) -> Result<ScrubPass, KvError> {
        let earlier_s = self.change_scrub(|progress| progress.begun = true).pass.seconds;
        let began = Instant::now();
        let mut saved = began;
        loop {
            let after = self.scrub_progress().after;
            let after = after.map(|(session, seq)| ChunkId { session, seq });
            let page = self.replicator.store.chunks(after, PAGE_ITEMS);
            if page.is_empty() {
                break;
            }
            for (id, len) in page {
                let size = self.replicator.store.weighted_size(id, DecodedSize(len.into()));
                self.scrub_budget.take(size).await;
                self.yield_to_applications().await;
                let is_bad = matches!(self.replicator.read_device(id).await, Err(ReadError::Bad(_)));
                self.scrub_read(id, u64::from(len), is_bad).await;
                self.change_scrub(|progress| {
                    progress.after = Some((id.session, id.seq));
                    progress.pass.seconds = earlier_s.saturating_add(began.elapsed().as_secs());
                });
                if is_bad || saved.elapsed() >= SAVE_EVERY {
                    saved = Instant::now();
                    self.save_scrub_progress().await;
                }
            }
        }

        self.scrub_payloads().await?;

        let pass = self.scrub_progress().pass;
        self.change_scrub(|progress| {
            *progress = ScrubProgress {
                last: Some(pass),
                ..ScrubProgress::default()
            };
        });
        self.save_scrub_progress().await;
        Ok(pass)
    }

    /// Reads each live payload in the journal. The saved position does not cover this part, so a restart
    /// repeats it.
    async fn scrub_payloads(self: &Arc<Self>) -> Result<(), KvError> {
        let mut from = 0;
        loop {
            let page = self
                .blocking(move |maintainer| maintainer.replicator.view.live_payloads(from, PAGE_ITEMS))
                .await?;
            let Some(last) = page.last() else { return Ok(()) };
            let mut indexes: Vec<_> = page.iter().map(|item| item.log_index).collect();
            from = last.log_index + 1;
            // A payload is listed once for each file that uses it.
            indexes.dedup();
            for log_index in indexes {
                let payloads = Arc::clone(&self.replicator.payloads);
                let read = self.blocking(move |_| Ok(payloads.payload(log_index))).await?;
                let id = ChunkId::payload(log_index);
                let mut len = 0;
                if let Ok(Some(bytes)) = &read {
                    len = bytes.len() as u64;
                    // This charges the decoded size, although the journal may be compressed. The journal is
                    // small, so that costs little time.
                    self.scrub_budget.take(DecodedSize(len).if_raw()).await;
                }

                // Repair puts a damaged payload into the chunk store, and the journal's copy stays damaged. A
                // payload that the journal lacks is not damage: repair's own pass finds it.
                let is_bad = read.is_err() && !self.replicator.store.is_good(id);
                self.scrub_read(id, len, is_bad).await;
            }
        }
    }

    /// Counts a chunk that was read, and repairs it if it is damaged.
    async fn scrub_read(self: &Arc<Self>, id: ChunkId, len: u64, is_bad: bool) {
        let is_repaired = is_bad && self.repair_one(id).await && self.replicator.store.is_good(id);
        if is_bad && !is_repaired {
            self.replicator.request_repair(id);
        }
        self.change_scrub(|ScrubProgress { pass, .. }| {
            pass.read += 1;
            pass.read_bytes += len;
            pass.bad += u64::from(is_bad);
            pass.repaired += u64::from(is_repaired);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_the_file() {
        bramble_fuzz::json::<ScrubProgress>(r#"{"waited_s": 1, "after": [1, 2], "last": {"read": 3}}"#);
    }
}
