//! The parameters of opening a journal: whose store it belongs to, and the limits of its files and its
//! memory.

use std::fmt;
use std::time::Duration;

use super::JournalError;
use super::format::{BLOCK_BYTES, CLUSTER_ID_BYTES_MAX};
use crate::meta::NodeId;

/// The cluster and node that own the store. Every checksum includes them, so a node never accepts the journal
/// of another cluster or node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreIdentity {
    /// The cluster's id, 1 to 64 bytes.
    pub cluster_id: String,
    /// The node's Raft id.
    pub node_id: NodeId,
}

impl fmt::Display for StoreIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} of cluster {}", self.node_id, self.cluster_id)
    }
}

/// Sizes and limits of a journal. A *segment* is one of its files, which it prepares in advance and reuses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalOptions {
    /// Size of new segments: a multiple of 4 KiB from 64 KiB to 1 GiB. Existing segments keep their size.
    /// Smaller ones are deleted once they are free.
    pub segment_bytes: u64,
    /// Maximum size of the records that are written and synced together. A larger record is written alone.
    pub batch_bytes_max: usize,
    /// Appends wait while at least this many bytes have not reached the device.
    pub pending_bytes_max: usize,
    /// Memory for the newest entries. Replication and apply read them from there. Entries that are not on the
    /// device yet stay in memory even beyond this limit.
    pub cache_bytes_max: usize,
    /// Number of segments that are prepared in advance, at least 1.
    pub spare_segments: usize,
    /// Number of further free segments that are kept for reuse. The journal deletes the rest.
    pub free_segments_max: usize,
    /// Minimum number of segments, in use or not. The journal creates missing ones while nothing is appended.
    pub segments_min: usize,
    /// Maximum number of segments of an idle journal. A burst of appends can take more. The journal deletes
    /// the excess once it is free and nothing is appended.
    pub segments_max: usize,
    /// How long nothing must be appended before the journal creates a segment for `segments_min`, or deletes
    /// one for `segments_max`.
    pub quiet: Duration,
    /// Fail instead of creating a journal if there is none. For a store that is known to have one.
    pub must_exist: bool,
}

impl Default for JournalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            batch_bytes_max: 1 << 20,
            pending_bytes_max: 8 << 20,
            cache_bytes_max: 8 << 20,
            spare_segments: 1,
            free_segments_max: 3,
            segments_min: 0,
            segments_max: usize::MAX,
            quiet: Duration::from_secs(1),
            must_exist: false,
        }
    }
}

const SEGMENT_BYTES_MIN: u64 = 64 << 10;
/// Offsets in a segment must fit into 32 bits.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// Whether a segment may have this size.
pub(super) fn is_segment_size(bytes: u64) -> bool {
    (SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&bytes) && bytes.is_multiple_of(BLOCK_BYTES)
}

impl JournalOptions {
    pub(super) fn check(&self, identity: &StoreIdentity) -> Result<(), JournalError> {
        let fail = |what: &str| Err(JournalError::Options(what.to_owned()));
        if !is_segment_size(self.segment_bytes) {
            return fail("segment_bytes must be a multiple of 4 KiB from 64 KiB to 1 GiB");
        }
        if self.spare_segments == 0 {
            return fail("spare_segments must be at least 1");
        }
        if identity.cluster_id.is_empty() || identity.cluster_id.len() > CLUSTER_ID_BYTES_MAX {
            return fail("a cluster id has 1 to 64 bytes");
        }
        Ok(())
    }
}
