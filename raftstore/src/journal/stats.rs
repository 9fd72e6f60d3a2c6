//! The statistics of the journal (the write-ahead log). `status` shows them, and the daemon decides by them
//! when to *purge* Raft's log, which drops its oldest entries, and when to move payload into chunks, the
//! lasting form of file data.
//!
//! A *segment* is one of the journal's reusable files. *Payload* is the data of small writes in a log entry.
//! The journal keeps it even after the entry's purge, until the *low watermark* says that no file uses it.

use std::time::Duration;

use crate::compression::{DecodedSize, StoredSize};

/// Whether there is free space for another segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SpaceCondition {
    /// No attempt to prepare a segment has met a full device since the last one was prepared.
    Ok,
    /// The device was too full for another segment. While that lasts, appends use up the existing segments,
    /// and then wait.
    NoSpace {
        /// The system's error.
        error: String,
    },
}

/// Statistics for `status`, and for the task that moves payload into chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalStats {
    /// Number of segments that are needed, including the current one.
    pub live_segments: usize,
    /// Number of segments that are free or prepared.
    pub free_segments: usize,
    /// Total size of the needed segments, including their unwritten parts.
    pub live_bytes: u64,
    /// Size of the entries and payloads in them, after decoding.
    pub decoded_bytes: u64,
    /// Total size of all segments.
    pub total_bytes: u64,
    /// The oldest index whose entry or payload is kept. The oldest needed segment starts there or earlier. It
    /// can be reused after its entries are purged and the payload low watermark has risen above them.
    pub oldest_retained_index: Option<u64>,
    /// The oldest needed segment can be reused once nothing up to this index is needed. `None` if that
    /// segment is the current one.
    pub oldest_segment_last_index: Option<u64>,
    /// Index of the first entry that was not purged.
    pub first_index: Option<u64>,
    /// Index of the last entry.
    pub last_index: Option<u64>,
    /// Bytes that have not reached the device.
    pub pending_bytes: usize,
    /// Estimated memory of cached entries.
    pub cache_bytes: usize,
    /// Bytes written to the device since the journal was opened.
    pub written_bytes: u64,
    /// Writes since the journal was opened.
    pub writes: u64,
    /// Syncs since the journal was opened.
    pub syncs: u64,
    /// Duration of an fdatasync, smoothed over about the last ten.
    pub sync_latency: Duration,
    /// Number of reads that found a damaged record.
    pub damaged_reads: u64,
    /// Whether the device has free space for another segment.
    pub space: SpaceCondition,
}

impl JournalStats {
    /// The size that the journal's limit counts: that of the needed segments, but at least a quarter of the
    /// decoded bytes. Those still cross the network, however well they shrink on the device.
    #[must_use]
    pub fn weighted_bytes(&self) -> u64 {
        StoredSize(self.live_bytes)
            .weighted(DecodedSize(self.decoded_bytes))
            .0
    }
}
