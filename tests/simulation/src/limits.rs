//! Small limits. With them, a few calls reach the branches that take gigabytes or hours on a real node.

use std::time::Duration;

use bramble_chunk::MaintenanceOptions;
use bramble_chunk::store::StoreOptions;
use bramble_daemon::embedded::Tuning;
use bramble_write_behind::WriteBehindOptions;
use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

#[derive(Debug, Clone, Copy)]
pub struct SmallLimits {
    pack_bytes: u64,
    inline_bytes_max: usize,
    chunk_bytes_max: usize,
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
            leases_max: *[32, 6144].choose(rng).unwrap(),
            grace: Duration::from_secs(rng.random_range(2..5)),
            walk_every: Duration::from_secs(rng.random_range(10..20)),
        }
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
        options.leases_max = self.leases_max;
    }
}
