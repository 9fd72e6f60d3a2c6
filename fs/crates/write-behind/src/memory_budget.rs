//! How much may be pending on this node, depending on the memory that its process uses.
//!
//! A change is *pending* from its acknowledgement until its commit, and takes memory for that long. More
//! pending changes let a burst of writes go on without waiting for the device, but the daemon should stay
//! small. So the task that commits them measures the process twice a second, and pending changes get what the
//! rest of it leaves of `memory_bytes_aim`: three quarters for written bytes, and one for the queue of other
//! changes. Each share stays between a minimum and a maximum, so writers make progress however large the
//! process is. A change that would pass the budget waits for a commit. `state.rs` checks that, and makes two
//! exceptions: a single write of any size fits if no other bytes are pending, and files that applications
//! sync have a small allowance of their own.
//!
//! The budget only decides when writers wait, and when and in which amounts their changes commit. If it falls
//! below what is pending already, nothing is dropped, and further changes wait until commits have freed
//! enough.

use super::WriteBehindOptions;

/// Limits for pending changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MemoryBudget {
    /// Limit for written bytes.
    pub(super) dirty_bytes: usize,
    /// Limit for the queue, and for the rows of metadata that show its changes to reads.
    pub(super) queue_bytes: usize,
}

impl MemoryBudget {
    /// The limits that always apply, however large the process is.
    pub(super) fn minimum(options: &WriteBehindOptions) -> Self {
        Self {
            dirty_bytes: options.dirty_bytes_min,
            queue_bytes: options.queue_bytes_min,
        }
    }

    /// The limits for a process that uses `resident_bytes` of memory, of which `pending_bytes` are pending
    /// changes.
    pub(super) fn for_process(
        options: &WriteBehindOptions,
        resident_bytes: u64,
        pending_bytes: usize,
    ) -> Self {
        let resident_bytes = usize::try_from(resident_bytes).unwrap_or(usize::MAX);
        // Pending changes do not count against their own budget, or it would shrink as they use it.
        let others = resident_bytes.saturating_sub(pending_bytes);
        let left = options.memory_bytes_aim.saturating_sub(others);
        Self {
            dirty_bytes: (left / 4 * 3)
                .min(options.dirty_bytes_max)
                .max(options.dirty_bytes_min),
            queue_bytes: (left / 4)
                .min(options.queue_bytes_max)
                .max(options.queue_bytes_min),
        }
    }

    /// The most written bytes that leave memory together, in one operation that stores them as chunks. It is
    /// at most half of the budget, so that writers can fill the other half meanwhile.
    pub(super) fn large_bytes(&self, options: &WriteBehindOptions) -> usize {
        options.large_bytes_max.min(self.dirty_bytes / 2)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::dirty::RANGE_OVERHEAD_BYTES;
    use bramble_base::device::DeviceSpeed;

    #[test]
    fn more_may_wait_in_a_small_process_and_the_least_in_a_large_one() {
        let options = WriteBehindOptions::default();
        let minimum = MemoryBudget::minimum(&options);
        let most = MemoryBudget {
            dirty_bytes: options.dirty_bytes_max,
            queue_bytes: options.queue_bytes_max,
        };
        let aim = options.memory_bytes_aim as u64;
        assert_eq!(MemoryBudget::for_process(&options, 0, 0), most);
        assert_eq!(MemoryBudget::for_process(&options, aim, 0), minimum);
        assert_eq!(MemoryBudget::for_process(&options, u64::MAX, 0), minimum);
        // Pending changes do not count against themselves.
        assert_eq!(MemoryBudget::for_process(&options, aim, 40 << 20), most);
        let between = MemoryBudget::for_process(&options, aim - (8 << 20), 0);
        assert_eq!(between.dirty_bytes, 6 << 20);
        // While one part is stored, there is always memory for the next.
        for budget in [minimum, between, most] {
            assert!(budget.large_bytes(&options) * 2 <= budget.dirty_bytes);
        }
        // One file can have a whole batch of single pages.
        let device = DeviceSpeed {
            sync_latency: Duration::from_micros(100),
            write_bytes_per_s: 1 << 30,
        };
        let batch_bytes = WriteBehindOptions::for_device(&device).background_bytes;
        let pages_bytes = batch_bytes / 4096 * (4096 + RANGE_OVERHEAD_BYTES);
        assert!(pages_bytes <= minimum.large_bytes(&options));
    }
}
