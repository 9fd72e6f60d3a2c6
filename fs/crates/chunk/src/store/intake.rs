//! Remembers the sizes of the newest chunks. The reports of the devices are seconds old, and lack them.

use std::collections::VecDeque;
use std::time::Duration;

use raftstore::compression::{DecodedSize, StoredSize};
use raftstore::meta::ChunkId;
use tokio::time::Instant;

use super::ChunkStore;
use super::files::at_block;
use super::format::RecordSize;

const INTAKE_CHUNKS_MAX: usize = 1024;
/// The chunks of this time show how much the bytes of the present writers shrink.
const SAMPLE_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Intake(VecDeque<(Instant, ChunkId, RecordSize)>);

impl Intake {
    pub(super) fn add(&mut self, id: ChunkId, size: RecordSize) {
        if self.0.len() >= INTAKE_CHUNKS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((Instant::now(), id, size));
    }

    fn within(&self, time: Duration) -> (StoredSize, DecodedSize) {
        let now = Instant::now();
        let (mut stored, mut decoded) = (StoredSize(0), DecodedSize(0));
        for (.., size) in self.0.iter().rev().take_while(|(at, ..)| now - *at < time) {
            stored.0 += at_block(size.blocks());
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

    /// An estimate for rates: the bytes of the present writers that take `space`.
    #[must_use]
    pub fn expected_to_fill(&self, space: StoredSize) -> DecodedSize {
        let (stored, decoded) = self.shared.intake.lock().within(SAMPLE_TIME);
        let factor = decoded.0 as f64 / stored.weighted(decoded).0.max(1) as f64;
        DecodedSize((space.0 as f64 * factor.max(1.0)) as u64)
    }
}
