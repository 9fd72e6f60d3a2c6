//! Collects the statistics that this node reports to the leader with each keep-alive of its session.
//!
//! The leader passes them on to all nodes. They decide where chunks are placed, how much space `df` offers,
//! and which node should lead.
//!
//! Reading them has side effects, because this is the regular moment at which the device's space is read. The
//! chunk store learns how much the journal plans to grow, and whether other processes share the device. The
//! write rate and the device's weight get a new sample.

use std::sync::{Arc, OnceLock};

use bramble_base::device::weight::DeviceWeight;
use bramble_chunk::ChunkMaintenance;
use bramble_chunk::store::ChunkStore;
use bramble_cluster::checksums::MetaChecksums;
use bramble_cluster::session::StatsSource;
use bramble_data_dir::layout::Layout;
use bramble_proto::NodeStats;
use bramble_status::process::{WriteRate, memory_resident_bytes, written_bytes};
use parking_lot::Mutex;
use raftstore::clock::Clock;
use raftstore::disk::Space;
use raftstore::journal::Journal;

use crate::upkeep::drain::Drain;
use crate::upkeep::stall::StallDetector;

/// The parts of the node from which the statistics come.
pub struct ProcessStats {
    pub layout: Layout,
    pub feature_level: u32,
    pub journal: Arc<Journal>,
    pub chunks: Arc<ChunkStore>,
    /// Chunk maintenance, once it has started.
    pub maintenance: Arc<OnceLock<Arc<ChunkMaintenance>>>,
    pub clock: Arc<dyn Clock>,
    /// Gets a sample whenever the statistics are read, which is with each keep-alive.
    pub rate: Arc<WriteRate>,
    pub drain: Arc<Drain>,
    pub stall: Arc<StallDetector>,
    /// Has the checksum of this node's metadata.
    pub checksums: Arc<MetaChecksums>,
    /// The size by which this device gets its share of the chunks.
    pub weight: Mutex<DeviceWeight>,
}

/// The used bytes that a device may have beside packs and journal, and still count as Bramble's alone. The
/// first term covers the 5 % that ext4 reserves, and the second one the metadata.
fn overhead_bytes_max(capacity_bytes: u64) -> u64 {
    capacity_bytes / 18 + (capacity_bytes / 18).min(1 << 30)
}

impl StatsSource for ProcessStats {
    fn stats(&self) -> NodeStats {
        let device = self.layout.device_space();
        self.chunks.set_planned_bytes(self.journal.planned_bytes(device));
        let Space {
            capacity_bytes,
            available_bytes,
        } = self.chunks.steady_space(device);

        let written_bytes = written_bytes(&self.journal, &self.chunks);
        self.rate.sample(self.clock.monotonic(), written_bytes);
        let sum = self.checksums.newest();

        // The usable bytes are free, or used by this node. If much more is missing from the capacity, other
        // processes use the device too.
        let chunks = self.chunks.stats();
        let usable_bytes =
            device.available_bytes + chunks.live_bytes + chunks.dead_bytes + self.journal.stats().total_bytes;
        let is_shared = capacity_bytes.saturating_sub(usable_bytes) > overhead_bytes_max(capacity_bytes);
        self.chunks.set_shared(is_shared);

        NodeStats {
            is_shared,
            memory_resident_bytes: memory_resident_bytes(),
            device_written_bytes: written_bytes,
            capacity_bytes,
            available_bytes,
            garbage_log_index: self.chunks.garbage_log_index(),
            garbage_bytes: self.chunks.garbage_bytes(),
            expiring_bytes: self.chunks.expiring_bytes(),
            pack_bytes: Some(chunks.live_bytes + chunks.dead_bytes),
            draining: self.drain.is_on(),
            full: self
                .maintenance
                .get()
                .is_some_and(|maintenance| maintenance.repair_progress().full),
            chunks_complete: self
                .maintenance
                .get()
                .is_some_and(|maintenance| maintenance.is_clean()),
            chunks_missing: self
                .maintenance
                .get()
                .map_or(0, |maintenance| maintenance.repair_progress().pending()),
            state_log_index: sum.map_or(0, |sum| sum.log_index),
            state_sum: sum.map_or(0, |sum| sum.sum),
            lacks_space: self.stall.lacks_space(),
            handoff_copies: self
                .maintenance
                .get()
                .map_or(0, |maintenance| maintenance.handoff_copies()),
            weight_bytes: self
                .weight
                .lock()
                .update(self.clock.monotonic(), capacity_bytes, usable_bytes),
        }
    }

    fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// While this is true, the node sends no keep-alives, so that others can take its leases.
    fn is_stalled(&self) -> bool {
        self.stall.is_stalled()
    }
}
