//! Limits how many newly written chunks (pieces of file data) stay in the kernel's page cache. Several nodes
//! store each chunk, and each node decides for its own cache.
//!
//! An application often reads what it has written. So the node that has made a chunk leaves it to the kernel,
//! as a local filesystem does ([`ChunkCaching::Keep`]). The kernel evicts pages that were used only once
//! before those that are used often.
//!
//! The other nodes often read a small upload at once, but seldom a large copy. Caching that copy would
//! displace other files on all nodes, and the kernel would have to find a new page for each block. So the
//! chunks that other nodes send, and the copies that this node makes to repair or to free space, share a
//! budget: a token bucket of 16 MiB that refills in 16 s. After each sync, the store's writer evicts the
//! chunks that do not fit. So a node that stores a small upload can read it from memory, and a large copy
//! fills only one node's cache. An evicted chunk is durable already, so a wrong choice costs only a read of
//! the device.

use std::time::Duration;

use tokio::time::Instant;

/// So much of a burst of writes stays in the cache.
const BURST_BYTES_MAX: u64 = 16 << 20;
/// The time after which another whole burst may stay.
const REFILL_TIME: Duration = Duration::from_secs(16);

/// Whether a new chunk stays in the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkCaching {
    /// Until the kernel needs the memory.
    Keep,
    /// Only if the budget allows it.
    WithinBudget,
}

#[derive(Default)]
pub(super) struct CacheBudget {
    /// When the whole budget is available again. Each cached byte moves this time further into the future.
    refilled_at: Option<Instant>,
}

impl CacheBudget {
    /// Returns whether these bytes may stay in the cache, and charges them if so.
    pub(super) fn take(&mut self, bytes: u64, now: Instant) -> bool {
        // The bucket is kept as a time: it is empty when it needs all of `REFILL_TIME` to become full again.
        let cost = REFILL_TIME.mul_f64(bytes as f64 / BURST_BYTES_MAX as f64);
        let refilled_at = self.refilled_at.map_or(now, |at| at.max(now)) + cost;
        let fits = refilled_at <= now + REFILL_TIME;
        if fits {
            self.refilled_at = Some(refilled_at);
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_stays_in_part_and_a_trickle_as_a_whole() {
        let (mut budget, start) = (CacheBudget::default(), Instant::now());
        let mut kept_of_100 = |first: Instant, interval: Duration| {
            let is_kept = |number: &u32| budget.take(1 << 20, first + interval * *number);
            (0..100).filter(is_kept).count()
        };
        assert_eq!(kept_of_100(start, Duration::ZERO), 16);
        assert_eq!(kept_of_100(start + REFILL_TIME / 2, Duration::ZERO), 8);
        assert_eq!(kept_of_100(start + REFILL_TIME, Duration::from_secs(1)), 100);
    }
}
