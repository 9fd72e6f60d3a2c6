//! Remembers the sizes of the chunks that were written in the last seconds: the store's *intake*.
//!
//! A node judges the cluster's free space by the reports of the devices, which are seconds old. So it
//! subtracts the intake since a report, or fast writers would be promised space that is already gone. The
//! intake also shows how much the present data shrinks, which turns a rate limit in stored bytes into one in
//! the applications' bytes.
//!
//! Both are estimates. The store's writer adds each new chunk, but no copy of an old one that it repairs or
//! moves. Only the last 1,024 chunks are kept, so the intake can be too low. Even then, new chunks cannot
//! overfill a device, because each store checks its real free space before it writes one.

use std::collections::VecDeque;
use std::time::Duration;

use raftstore::compression::{DecodedSize, StoredSize};
use raftstore::meta::ChunkId;
use tokio::time::Instant;

use super::ChunkStore;
use super::files::bytes_of_blocks;
use super::format::RecordSize;

const INTAKE_CHUNKS_MAX: usize = 1024;
/// The chunks of this time show how much the bytes of the present writers shrink.
const SAMPLE_TIME: Duration = Duration::from_secs(10);

/// The newest chunks with the times of their writes, oldest first.
#[derive(Default)]
pub(super) struct Intake(VecDeque<(Instant, ChunkId, RecordSize)>);

impl Intake {
    pub(super) fn add(&mut self, id: ChunkId, size: RecordSize) {
        if self.0.len() >= INTAKE_CHUNKS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((Instant::now(), id, size));
    }

    /// The stored and the decoded size of the chunks of the last `time`.
    fn within(&self, time: Duration) -> (StoredSize, DecodedSize) {
        let now = Instant::now();
        let mut stored = StoredSize(0);
        let mut decoded = DecodedSize(0);
        for (.., size) in self.0.iter().rev().take_while(|(at, ..)| now - *at < time) {
            stored.0 += bytes_of_blocks(size.blocks());
            decoded.0 += u64::from(size.len);
        }
        (stored, decoded)
    }
}

impl ChunkStore {
    /// Call this if the cluster has refused a chunk. The next attempt has another name, and would count again.
    pub(crate) fn forget_intake(&self, refused: ChunkId) {
        self.shared.intake.lock().0.retain(|(_, id, _)| *id != refused);
    }

    /// The space that new chunks have taken in the last `time`.
    #[must_use]
    pub fn stored_within(&self, time: Duration) -> StoredSize {
        self.shared.intake.lock().within(time).0
    }

    /// Estimates how many bytes the applications can write until they have taken `space`, if their data
    /// shrinks as it recently did. The result is at least `space`.
    #[must_use]
    pub fn expected_to_fill(&self, space: StoredSize) -> DecodedSize {
        let (stored, decoded) = self.shared.intake.lock().within(SAMPLE_TIME);
        // `weighted` counts at least a quarter of the decoded size, so the factor is at most about 4.
        let factor = decoded.0 as f64 / stored.weighted(decoded).0.max(1) as f64;
        DecodedSize((space.0 as f64 * factor.max(1.0)) as u64)
    }
}
