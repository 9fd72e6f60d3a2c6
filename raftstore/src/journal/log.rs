//! What the journal (the write-ahead log) knows in memory about Raft's log: the term, size and location of
//! each entry. It does no I/O. The running journal changes it with each call, and recovery rebuilds it with
//! the same methods.
//!
//! It also decides which *segments*, the journal's files, are still needed. A segment is overwritten again
//! and again, and gets a new, higher number each time, its *generation*. [`Log`] counts the entries that it
//! keeps in each generation. No segment before the oldest generation with an entry is needed. But a crash can
//! undo a purge or a truncation that this log already shows, and recovery would then need the segment again.
//! So the journal's writer thread records the oldest needed generation with each write, and an older segment
//! is reused only after that write is synced.
//!
//! An entry has a *body*, the serialised change, and can carry *payload*, the data of small writes. The
//! users' files refer to that data by the entry's index, and may still do so when Raft *purges* the entry,
//! which drops it from the beginning of the log. So a purged entry is *retained*, and keeps its segment,
//! until the *low watermark* passes it: the index below which no user's file refers to payload.
//!
//! Invariants:
//!
//! - Only the payload of a committed entry is handed out or retained. An uncommitted entry may differ from
//!   the one that the cluster has committed at that index, so a reader would get wrong bytes.
//! - `generations` counts exactly those entries of `entries` and `retained` that are on the device.

use std::collections::{BTreeMap, VecDeque};

use openraft::alias::CommittedLeaderIdOf;

use super::JournalError;
use super::bounds::Bounds;
use super::format::RecordHeader;
use crate::TypeConfig;
use crate::raft::LogId;

/// Where an entry's record is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordLocation {
    /// Not on the device yet. The number is a *ticket*, which is unique for each appended entry. A truncation
    /// and an append can give the index to another entry while the writer still writes this one, and the
    /// ticket keeps that entry from getting this one's location.
    Pending(u64),
    /// In the segment of this generation, at this byte.
    At { generation: u64, offset: u32 },
}

/// Term, location and size of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntryInfo {
    pub(super) term: u64,
    pub(super) location: RecordLocation,
    pub(super) body_bytes: u32,
    /// Size of the payload without compression.
    pub(super) decoded_payload_bytes: u32,
    /// Size of the payload on the device, where it may be compressed. 0 while the entry is pending.
    pub(super) stored_payload_bytes: u32,
}

impl EntryInfo {
    /// The entry in the record with this header.
    pub(super) fn of_record(term: u64, location: RecordLocation, header: &RecordHeader) -> Self {
        Self {
            term,
            location,
            body_bytes: header.body_bytes,
            decoded_payload_bytes: header.decoded_bytes.unwrap_or(header.stored_payload_bytes),
            stored_payload_bytes: header.stored_payload_bytes,
        }
    }

    /// Size in memory and on the network.
    pub(super) fn bytes(&self) -> usize {
        self.body_bytes as usize + self.decoded_payload_bytes as usize
    }
}

/// The log's entries, and purged entries whose payload is kept.
#[derive(Debug, Clone, Default)]
pub(super) struct Log {
    bounds: Bounds,
    /// The entries from the index `bounds.first` up to, but without, `bounds.next`. During recovery, the
    /// oldest of them may be missing, because their segment was reused. That is right only if they were
    /// purged, and the replay then meets that purge later. [`Log::first_missing`] checks at the end that none
    /// is missing any more.
    entries: VecDeque<EntryInfo>,
    /// Purged entries whose payload is kept, by ascending index.
    retained: VecDeque<(u64, EntryInfo)>,
    /// This log's entries below this index are committed. One committed entry with the term that it has here
    /// proves that for all entries before it, by Raft's log matching property.
    committed_end: u64,
    /// Payload below this index is not needed. The journal does not store this index, so it is 0 after a
    /// start. That is safe, because a lower value only retains more.
    low_watermark: u64,
    /// The entries in `entries` and `retained` that each generation contains.
    generations: BTreeMap<u64, GenerationEntries>,
}

/// Number, decoded size and highest index of the entries in a generation.
#[derive(Debug, Clone, Copy, Default)]
struct GenerationEntries {
    count: u64,
    decoded_bytes: u64,
    last_index: u64,
}

impl Log {
    /// The log at the beginning of recovery's oldest segment. It has these bounds, but none of the entries
    /// within them, because those were in older segments.
    pub(super) fn resume(bounds: Bounds, committed_end: u64) -> Self {
        Self {
            bounds,
            committed_end,
            ..Self::default()
        }
    }

    pub(super) fn bounds(&self) -> &Bounds {
        &self.bounds
    }

    pub(super) fn committed_end(&self) -> u64 {
        self.committed_end
    }

    /// Id of the last entry, or of the last purged one if the log is empty.
    pub(super) fn last(&self) -> Option<LogId> {
        let last = self.bounds.next.checked_sub(1)?;
        match self.info(last) {
            Some(info) => Some(log_id(info.term, last)),
            None => self.bounds.purged,
        }
    }

    /// The entry at `index`, unless it is purged.
    pub(super) fn info(&self, index: u64) -> Option<&EntryInfo> {
        if index < self.bounds.first || index >= self.bounds.next {
            return None;
        }
        // Count from the end, because the first entries can be missing during recovery.
        let from_end = usize::try_from(self.bounds.next - index).ok()?;
        self.entries.get(self.entries.len().checked_sub(from_end)?)
    }

    pub(super) fn push(&mut self, index: u64, info: EntryInfo) -> Result<(), JournalError> {
        self.bounds.push(index)?;
        self.count_entry(index, &info);
        self.entries.push_back(info);
        Ok(())
    }

    /// Removes the entries after `last`, or all entries if it is `None`.
    pub(super) fn truncate_after(&mut self, last: Option<u64>) {
        let before = self.bounds.next;
        self.bounds.truncate_after(last);

        // The bounds are *anchored* while the index of the next entry is fixed. If the truncation has emptied
        // a log that was never purged, they are reset to 0 and lose that anchor, so that the next entry may
        // have any index. All entries go then.
        let dropped = if self.bounds.anchored {
            before - self.bounds.next
        } else {
            u64::MAX
        };
        let keep = self
            .entries
            .len()
            .saturating_sub(usize::try_from(dropped).unwrap_or(usize::MAX));
        for info in self.entries.split_off(keep) {
            self.uncount_entry(&info);
        }
    }

    /// Returns the index below which a purge up to `upto` may retain payload. Raft purges only committed
    /// entries. So if the log has exactly this entry, all entries up to it are committed. Otherwise a
    /// snapshot was installed over a log that is behind or different, and only the entries known to be
    /// committed can be trusted.
    pub(super) fn trusted_end(&self, upto: LogId) -> u64 {
        if self.has(upto) {
            upto.index + 1
        } else {
            self.committed_end
        }
    }

    /// Whether the log has exactly this entry.
    pub(super) fn has(&self, id: LogId) -> bool {
        self.info(id.index)
            .is_some_and(|info| info.term == id.leader_id.term)
    }

    /// Removes entries up to `upto`. It retains those with payload whose index is below `trusted_end` (see
    /// [`Log::trusted_end`]), and not below the low watermark.
    pub(super) fn purge(&mut self, upto: LogId, trusted_end: u64) {
        let mut index = self.bounds.next - self.entries.len() as u64;
        while index <= upto.index
            && let Some(info) = self.entries.pop_front()
        {
            if info.decoded_payload_bytes > 0 && index < trusted_end && index >= self.low_watermark {
                self.retained.push_back((index, info));
            } else {
                self.uncount_entry(&info);
            }
            index += 1;
        }

        self.bounds.purge(upto);
        // Raft purges only up to a committed index. This exposes no doubtful payload, because the loop has
        // retained no entry from `trusted_end` on.
        self.committed_end = self.committed_end.max(self.bounds.first);
    }

    /// Records that the cluster has committed this entry. Returns false if the log does not have it.
    pub(super) fn note_committed(&mut self, id: LogId) -> bool {
        let ours = self.has(id);
        if ours {
            self.committed_end = self.committed_end.max(id.index + 1);
        }
        ours
    }

    /// Raises the low watermark, and drops the retained entries below it.
    pub(super) fn set_low_watermark(&mut self, low_watermark: u64) {
        self.low_watermark = self.low_watermark.max(low_watermark);
        while let Some((index, info)) = self.retained.front().copied()
            && index < self.low_watermark
        {
            self.retained.pop_front();
            self.uncount_entry(&info);
        }
    }

    /// Records the location of the entry that was appended under `ticket`. Does nothing if the entry was
    /// removed since.
    pub(super) fn set_location(
        &mut self,
        index: u64,
        ticket: u64,
        location: RecordLocation,
        stored_payload_bytes: u32,
    ) {
        // An index before the first of `entries` was purged while the writer wrote it, and may be retained.
        let position = index.checked_sub(self.bounds.next - self.entries.len() as u64);
        let info = match position {
            Some(at) => usize::try_from(at).ok().and_then(|at| self.entries.get_mut(at)),
            None => match self.retained.binary_search_by_key(&index, |(index, _)| *index) {
                Ok(at) => self.retained.get_mut(at).map(|(_, info)| info),
                Err(_) => None,
            },
        };

        if let Some(info) = info
            && info.location == RecordLocation::Pending(ticket)
        {
            info.location = location;
            info.stored_payload_bytes = stored_payload_bytes;
            let info = *info;
            self.count_entry(index, &info);
        }
    }

    /// Returns the entry at `index` if it is known to be committed, and is in the log or retained.
    pub(super) fn payload_info(&self, index: u64) -> Option<&EntryInfo> {
        if index >= self.committed_end {
            return None;
        }

        match self.info(index) {
            Some(info) => Some(info),
            None => {
                let at = self
                    .retained
                    .binary_search_by_key(&index, |(index, _)| *index)
                    .ok()?;
                self.retained.get(at).map(|(_, info)| info)
            }
        }
    }

    /// The oldest generation that contains an entry.
    pub(super) fn oldest_generation(&self) -> Option<u64> {
        self.generations.keys().next().copied()
    }

    /// The oldest index whose payload or entry is kept.
    pub(super) fn oldest_index(&self) -> Option<u64> {
        match self.retained.front() {
            Some((index, _)) => Some(*index),
            None => (!self.bounds.is_empty()).then_some(self.bounds.first),
        }
    }

    /// After recovery: the log's first index, if the replay has not found all entries within the bounds. Only
    /// the first ones can be missing.
    pub(super) fn first_missing(&self) -> Option<u64> {
        let at_hand = self.entries.len() as u64;
        (self.bounds.next - self.bounds.first != at_hand).then_some(self.bounds.first)
    }

    /// The highest index that the oldest generation has ever contained.
    pub(super) fn oldest_generation_last_index(&self) -> Option<u64> {
        self.generations.values().next().map(|counts| counts.last_index)
    }

    /// Decoded size of the bodies and payloads of all entries on the device, the retained ones included.
    pub(super) fn decoded_bytes(&self) -> u64 {
        self.generations.values().map(|counts| counts.decoded_bytes).sum()
    }

    /// Adds an entry to the counts of its generation. A pending entry counts only once it has a location.
    fn count_entry(&mut self, index: u64, info: &EntryInfo) {
        if let RecordLocation::At { generation, .. } = info.location {
            let counts = self.generations.entry(generation).or_default();
            counts.count += 1;
            counts.decoded_bytes += info.bytes() as u64;
            counts.last_index = counts.last_index.max(index);
        }
    }

    /// Removes an entry from the counts of its generation, and forgets a generation without entries.
    fn uncount_entry(&mut self, info: &EntryInfo) {
        if let RecordLocation::At { generation, .. } = info.location
            && let Some(counts) = self.generations.get_mut(&generation)
        {
            counts.count -= 1;
            counts.decoded_bytes -= info.bytes() as u64;
            if counts.count == 0 {
                self.generations.remove(&generation);
            }
        }
    }
}

pub(super) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderIdOf::<TypeConfig>::new(term), index)
}
