//! The journal's cache of the newest Raft entries. Replication and the state machine read an entry soon after
//! it was appended, and find it here without a read of the device. An entry that is not written yet can be
//! read only here.
//!
//! The cache has no gaps, so an entry's position follows from its index. It evicts nothing by itself:
//! `Core::trim_cache` does that, because it knows which entries are on the device. The journal changes the
//! log and this cache under one lock, and truncates both together. So the cache never returns an entry whose
//! index Raft has given to another one.

use std::collections::VecDeque;

use openraft::EntryPayload;

use crate::meta::Op;
use crate::raft::Entry;

/// Estimated memory of a cached entry beyond its encoded size.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// The newest entries of the log, without gaps up to its end.
#[derive(Debug, Default)]
pub(super) struct Cache {
    /// Each entry with the memory that `bytes` counts for it.
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
}

impl Cache {
    /// Adds the next entry. `encoded_bytes` is its size in the journal. If it does not follow the last cached
    /// entry, the cache starts again with it. That loses no unwritten entry: the journal accepts only
    /// consecutive entries, so a gap can only follow a purge, which has removed the older ones from the log.
    pub(super) fn push(&mut self, entry: Entry, encoded_bytes: usize) {
        if self
            .entries
            .back()
            .is_some_and(|(last, _)| last.log_id.index + 1 != entry.log_id.index)
        {
            self.clear();
        }

        let cost = encoded_bytes + ENTRY_OVERHEAD_BYTES + items_bytes(&entry);
        self.bytes += cost;
        self.entries.push_back((entry, cost));
    }

    pub(super) fn get(&self, index: u64) -> Option<&Entry> {
        let first = self.first()?;
        let at = usize::try_from(index.checked_sub(first)?).ok()?;
        self.entries.get(at).map(|(entry, _)| entry)
    }

    /// Index of the oldest cached entry.
    pub(super) fn first(&self) -> Option<u64> {
        self.entries.front().map(|(entry, _)| entry.log_id.index)
    }

    pub(super) fn pop_first(&mut self) {
        if let Some((_, cost)) = self.entries.pop_front() {
            self.bytes -= cost;
        }
    }

    /// Drops entries at and after `next`.
    pub(super) fn truncate(&mut self, next: u64) {
        while let Some((last, cost)) = self.entries.back()
            && last.log_id.index >= next
        {
            self.bytes -= cost;
            self.entries.pop_back();
        }
    }

    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Memory of the operations in an entry that carries a batch of them. It is counted in addition to the
/// encoded size, because an operation can take four times as much in memory as it does encoded.
fn items_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => match &proposal.op {
            Op::Batch { items } => size_of_val(items.as_slice()),
            _ => 0,
        },
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

/// Takes the payload, the file data of small writes, out of an entry. The journal stores the two separately.
/// (openraft also says `payload`, for all contents of an entry.)
pub(super) fn take_payload(entry: &mut Entry) -> bytes::Bytes {
    match &mut entry.payload {
        EntryPayload::Normal(proposal) => std::mem::take(&mut proposal.payload),
        EntryPayload::Blank | EntryPayload::Membership(_) => bytes::Bytes::new(),
    }
}

/// The inverse of [`take_payload`].
pub(super) fn put_payload(entry: &mut Entry, payload: bytes::Bytes) {
    if let EntryPayload::Normal(proposal) = &mut entry.payload {
        proposal.payload = payload;
    }
}
