//! Small limits. With them, a few calls reach the branches that take gigabytes or hours on a real node.

use std::time::Duration;

use bramble_chunk::MaintenanceOptions;
use bramble_chunk::store::StoreOptions;
use bramble_daemon::embedded::Tuning;
use bramble_write_behind::WriteBehindOptions;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

/// That of the slowest device.
pub const BACKGROUND_BYTES_MIN: usize = 512 << 10;

#[derive(Debug, Clone, Copy)]
pub struct SmallLimits {
    pack_bytes: u64,
    inline_bytes_max: usize,
    chunk_bytes_max: usize,
    pub closed_bytes_max: usize,
    early_commits_max: u32,
    /// Divides the limits of memory for written bytes.
    pub memory_divisor: usize,
    /// Limits each number of files.
    files_max: usize,
    batch_changes_max: usize,
    file_stores_max: usize,
    leases_max: usize,
    grace: Duration,
    walk_every: Duration,
}

impl SmallLimits {
    pub fn random(rng: &mut StdRng) -> Self {
        Self {
            pack_bytes: *[256 << 10, 2 << 20].choose(rng).unwrap(),
            inline_bytes_max: *[4 << 10, 8 << 10, 32 << 10].choose(rng).unwrap(),
            chunk_bytes_max: *[64 << 10, 1 << 20].choose(rng).unwrap(),
            closed_bytes_max: *[4 << 10, 32 << 10, 256 << 10].choose(rng).unwrap(),
            early_commits_max: *[0, 2, 20].choose(rng).unwrap(),
            memory_divisor: *[1, 8, 64].choose(rng).unwrap(),
            files_max: *[2, 4, 1000].choose(rng).unwrap(),
            batch_changes_max: *[2, 1024, 1024].choose(rng).unwrap(),
            file_stores_max: *[1, 3].choose(rng).unwrap(),
            leases_max: *[32, 6144].choose(rng).unwrap(),
            grace: Duration::from_secs(rng.random_range(2..5)),
            walk_every: Duration::from_secs(rng.random_range(10..20)),
        }
    }

    /// Up to this estimated memory, one batch takes all changes of a node. `None` if batches are too short for that.
    pub fn moment_bytes_max(&self) -> Option<usize> {
        let background_bytes = BACKGROUND_BYTES_MIN / self.memory_divisor;
        let bytes = self
            .inline_bytes_max
            .min(self.closed_bytes_max)
            .min(background_bytes);
        (self.batch_changes_max == WriteBehindOptions::default().batch_changes_max).then_some(bytes)
    }
}

impl Tuning for SmallLimits {
    fn chunk_store(&self, options: &mut StoreOptions) {
        options.pack_bytes = self.pack_bytes;
    }

    fn maintenance(&self, options: &mut MaintenanceOptions) {
        (options.dead_grace, options.retry_after) = (self.grace, self.grace);
        (options.walk_every, options.compact_every) = (self.walk_every, self.walk_every / 2);
    }

    fn write_behind(&self, options: &mut WriteBehindOptions) {
        options.inline_bytes_max = self.inline_bytes_max;
        options.chunk_bytes_max = self.chunk_bytes_max;
        options.closed_bytes_max = self.closed_bytes_max;
        options.early_commits_max = self.early_commits_max;
        options.background_files = self.files_max;
        options.reserved_inodes = 8 * self.files_max as u32;
        options.batch_changes_max = self.batch_changes_max;
        options.queued_max = 8 * self.batch_changes_max;
        options.file_stores_max = self.file_stores_max;
        options.leases_max = self.leases_max;
        for bytes in [
            &mut options.dirty_bytes_min,
            &mut options.dirty_bytes_max,
            &mut options.logged_bytes_max,
            &mut options.synced_bytes_max,
            &mut options.large_bytes_max,
            &mut options.background_bytes,
            &mut options.queue_bytes_min,
            &mut options.queue_bytes_max,
        ] {
            *bytes /= self.memory_divisor;
        }
    }
}
