//! Reads from the running journal (the write-ahead log): Raft entries for replication and the state machine,
//! and an entry's *payload* (the data of small writes) for reads of files.
//!
//! A read has two steps, so that a slow device never blocks the journal's lock. Under the lock, it *finds*
//! each entry: in the cache of the newest entries, or at an offset in a *segment*, one of the journal's
//! reusable files. Without the lock, it *fetches* the bytes and verifies their checksums. In between it holds
//! an `Arc` of the segment, and the journal does not reuse a segment that is held. So it is harmless if Raft
//! *purges* the entry between the two steps, which drops it from the log. `Core` is the state under the lock.
//!
//! Damage in an entry that Raft wants makes the node's log unreliable, which [`Journal::poisoned`] reports.
//! Damage that a read of a payload finds is only counted and returned, because other nodes have that payload.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;

use super::cache::put_payload;
use super::core::{Core, SharedJournal};
use super::log::{EntryInfo, RecordLocation};
use super::segment::Segment;
use super::{Journal, JournalError};
use crate::raft::Entry;

/// An entry from the cache, or its location on the device.
pub(super) enum Found {
    Cached(Box<Entry>),
    Stored {
        index: u64,
        info: EntryInfo,
        segment: Arc<Segment>,
        offset: u32,
    },
}

impl Journal {
    /// Returns the log's entries in `range`, in order and without gaps. If `range` starts before the log, the
    /// result starts with the log's first entry. It has at least one entry if the log has any in `range`, and
    /// then as many as fit into `bytes_max`.
    ///
    /// # Errors
    /// [`JournalError::Damaged`] if a record is not intact. [`JournalError::Io`] if the device fails.
    pub async fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, JournalError> {
        let found = self.find(range, bytes_max);
        if found.iter().all(|found| matches!(found, Found::Cached(_))) {
            return self.fetch(found);
        }

        let shared = Arc::clone(&self.shared);
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => runtime
                .spawn_blocking(move || read_found(&shared, found))
                .await
                .map_err(|error| JournalError::Io {
                    what: "read".into(),
                    error: error.to_string(),
                })?,
            // Without a runtime, there are no other tasks that this thread could delay.
            Err(_) => self.fetch(found),
        }
    }

    /// The first step of [`Journal::read`]: locates the entries under the lock, without I/O.
    pub(super) fn find(&self, range: Range<u64>, bytes_max: usize) -> Vec<Found> {
        let core = self.shared.lock();
        let mut found = Vec::new();
        let mut bytes = 0_usize;
        for index in range.start.max(core.bounds().first)..range.end.min(core.bounds().next) {
            let Some(info) = core.log.info(index) else { break };
            bytes = bytes.saturating_add(info.bytes());
            if !found.is_empty() && bytes > bytes_max {
                break;
            }
            match (core.cache.get(index), core.stored(index, info)) {
                (Some(entry), _) => found.push(Found::Cached(Box::new(entry.clone()))),
                (None, Some(stored)) => found.push(stored),
                // This does not happen: an entry of the log stays in the cache until it is in a segment.
                (None, None) => break,
            }
        }
        found
    }

    /// The second step of [`Journal::read`], on the caller's thread.
    pub(super) fn fetch(&self, found: Vec<Found>) -> Result<Vec<Entry>, JournalError> {
        read_found(&self.shared, found)
    }

    /// Returns the payload of a committed entry, even if the entry was purged. It is empty if the entry has
    /// no payload. Returns `None` if the journal does not have the payload any more, or does not know that
    /// the entry is committed (see [`Journal::note_committed`]). It also returns `None` for the moment in
    /// which an entry is purged, but its record is not written yet. Blocks, and verifies bytes from the
    /// device.
    ///
    /// # Errors
    /// [`JournalError::Damaged`] if the record is not intact. Other nodes still have the payload.
    /// [`JournalError::Io`] if the device fails.
    pub fn payload(&self, index: u64) -> Result<Option<Bytes>, JournalError> {
        let stored = {
            let core = self.shared.lock();
            let Some(info) = core.log.payload_info(index) else {
                return Ok(None);
            };
            if let Some(payload) = core.payload_in_cache(index) {
                return Ok(Some(payload));
            }
            core.stored(index, info)
        };

        let Some(Found::Stored {
            index,
            info,
            segment,
            offset,
        }) = stored
        else {
            return Ok(None);
        };
        let result = segment.read_entry(index, &info, offset, |_, payload| Ok(payload));
        count_damage(&self.shared, &result);
        result.map(Some)
    }

    /// As [`Journal::payload`], but only if the entry is still in memory. Does not block.
    #[must_use]
    pub fn cached_payload(&self, index: u64) -> Option<Bytes> {
        let core = self.shared.lock();
        core.log.payload_info(index)?;
        core.payload_in_cache(index)
    }

    /// Whether the journal keeps the payload of this entry, and knows that the entry is committed. Does not
    /// read from the device. So [`Journal::payload`] can still find damage, or a record that is not written
    /// yet.
    #[must_use]
    pub fn has_payload(&self, index: u64) -> bool {
        self.shared.lock().log.payload_info(index).is_some()
    }
}

impl Core {
    /// The payload of an entry that is cached and not purged. The caller checks that it is committed.
    fn payload_in_cache(&self, index: u64) -> Option<Bytes> {
        self.log.info(index)?;

        // openraft calls all contents of an entry its `payload`. The file data is the `payload` of a
        // proposal.
        match &self.cache.get(index)?.payload {
            EntryPayload::Normal(proposal) => Some(proposal.payload.clone()),
            _ => Some(Bytes::new()),
        }
    }

    /// Where an entry's record is, if it is on the device. A *generation* is the number of a segment until
    /// its next reuse, and `live` has the segments that are still needed.
    pub(super) fn stored(&self, index: u64, info: &EntryInfo) -> Option<Found> {
        let RecordLocation::At { generation, offset } = info.location else {
            return None;
        };
        let segment = Arc::clone(self.live.get(&generation)?);
        Some(Found::Stored {
            index,
            info: *info,
            segment,
            offset,
        })
    }
}

/// Reads and decodes the entries that are not cached. Blocks.
fn read_found(shared: &SharedJournal, found: Vec<Found>) -> Result<Vec<Entry>, JournalError> {
    let entry = |found| match found {
        Found::Cached(entry) => Ok(*entry),
        Found::Stored {
            index,
            info,
            segment,
            offset,
        } => segment.read_entry(index, &info, offset, |record, payload| {
            let mut entry: Entry = postcard::from_bytes(record.body).map_err(|error| {
                segment.damaged(
                    u64::from(offset),
                    format!("entry {index} cannot be decoded: {error:?}"),
                )
            })?;
            // The record has the payload apart from the rest of the entry.
            put_payload(&mut entry, payload);
            Ok(entry)
        }),
    };

    let result = found.into_iter().map(entry).collect();
    count_damage(shared, &result);
    if let Err(error @ JournalError::Damaged { .. }) = &result {
        // This sets `Journal::poisoned`.
        shared.report(error);
    }
    result
}

/// Logs and counts `result` if it is damage.
fn count_damage<T>(shared: &SharedJournal, result: &Result<T, JournalError>) {
    if let Err(error @ JournalError::Damaged { .. }) = result {
        tracing::error!(%error, "a record of the journal is damaged");
        shared.lock().damaged_reads += 1;
    }
}
