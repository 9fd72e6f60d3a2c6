//! Limits of write-behind, and how they depend on the device.
//!
//! A node keeps changes in memory (they are *pending*), and its flusher commits them in batches. Small
//! amounts of written bytes travel *inline*, in the batch's entry of Raft's log. Larger amounts first become
//! *chunks*, immutable pieces of up to 1 MiB, in a *store operation*. Changes of names and attributes wait in
//! a *queue*, and an *overlay* of rows shows them to reads. The options say how much may be pending, when the
//! flusher begins, and which of the two ways it takes. The daemon derives them from the speed of its device,
//! and the simulation makes them small.
//!
//! An fsync commits all that it covers, whatever these values are. They decide the speed, the memory, the
//! wear of the devices, and how many unsynced changes the death of a node can lose. A *lease* is the leader's
//! permission to use an inode without asking.

use std::time::Duration;

use bramble_base::device::DeviceSpeed;
use raftstore::meta::CHUNK_BYTES_MAX;

/// A batch for which nobody waits has as many bytes as the device writes in this time. Its two syncs, one for
/// the chunks and one for the log, are meant to be a small part of this.
const BATCH_TIME: Duration = Duration::from_millis(150);
/// The smallest such batch, for slow devices.
const BATCH_BYTES_MIN: usize = 512 << 10;
/// The largest such batch, for fast devices. While one batch is being committed, there is always memory for
/// the next.
const BATCH_BYTES_MAX: usize = 2 << 20;
/// Memory that a batch takes in addition to its bytes, if each write has at least a page.
const BATCH_OVERHEAD_BYTES: usize = 128 << 10;
/// The least and the most that `inline_bytes_max` can be.
pub(super) const INLINE_BYTES: std::ops::RangeInclusive<usize> = 64 << 10..=512 << 10;
/// Data that is synced in small amounts is often overwritten soon. About one byte in this many still exists
/// when the leader would move it from the log to a chunk, and only that byte is written twice.
const OVERWRITTEN_PARTS: u32 = 2;

/// Store operations that run at a time with a fast device. The network then carries the next bytes of a file
/// while the devices sync the last ones.
const OVERLAPPING_STORES: usize = 3;

/// The limits of one node's pending changes and leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteBehindOptions {
    /// Written bytes that may be pending, however large the process is.
    pub dirty_bytes_min: usize,
    /// Written bytes that may be pending if memory allows. Beyond that, writers wait.
    pub dirty_bytes_max: usize,
    /// Limit for all pending writes, including those that later ones have replaced: the mount log, from which
    /// the next daemon would repeat them, keeps each write until its commit. At half of this, the flusher
    /// commits them. Beyond it, writers wait.
    pub logged_bytes_max: usize,
    /// Written bytes that a file may have pending even if the other limits are reached, if an application
    /// syncs it. So a database does not wait for memory that other applications have filled.
    pub synced_bytes_max: usize,
    /// The most bytes that one store operation takes, and that may gather in one file for the next one.
    pub large_bytes_max: usize,
    /// From this number of pending bytes on, the flusher commits them although nobody waits.
    pub background_bytes: usize,
    /// From this number of files with waiting bytes on, the flusher commits them although nobody waits. It
    /// visits all such files each time it plans a step, so thousands of them would slow down every fsync.
    /// With three times as many, further changes wait.
    pub background_files: usize,
    /// Inode numbers that a node reserves at a time.
    pub reserved_inodes: u32,
    /// Entries of the queue in one batch. An entry with many ranges of a file becomes several ops, so this
    /// must stay far below `BATCH_ITEMS_MAX`, the limit of ops in one log entry.
    pub batch_changes_max: usize,
    /// Changes that may wait in the queue, if the cluster commits them quickly.
    pub queued_max: usize,
    /// Memory that the queue and the overlay's rows may always take.
    pub queue_bytes_min: usize,
    /// Memory that the queue and the overlay's rows may take while the process is small.
    pub queue_bytes_max: usize,
    /// The size that the whole process should not pass. Pending changes get what the rest of the process
    /// leaves of it, but at least `dirty_bytes_min` and `queue_bytes_min`.
    pub memory_bytes_aim: usize,
    /// A pending change is committed at this age, although nobody waits.
    pub age_max: Duration,
    /// Bytes that a batch can carry in the log. If there are more, they are stored as chunks. If an fsync or
    /// another call waits for the batch, bytes that compress well count less.
    pub inline_bytes_max: usize,
    /// Estimated memory for the uncommitted bytes of a closed file. Beyond that, its close waits for the
    /// commit. The limit also holds for all closed files together, which may have four times as much while no
    /// application syncs.
    pub closed_bytes_max: usize,
    /// After a quiet time, a node makes this many commits in a row only because tiny files were closed or
    /// renamed. See `closed_files.rs`.
    pub early_commits_max: u32,
    /// The size up to which a store operation fills one chunk.
    pub chunk_bytes_max: usize,
    /// Chunks that one store operation writes in parallel.
    pub chunk_writes_max: usize,
    /// Store operations that run at a time.
    pub file_stores_max: usize,
    /// With more leases than this, the node releases unused ones.
    pub leases_max: usize,
    /// The kernel may cache a name or attributes for at most this time, if the node can make it forget them
    /// earlier.
    pub cache_ttl_max: Duration,
    /// The kernel may cache any other answer for at most this time. When another node needs the lease, it has
    /// to wait until such an answer has expired.
    pub unrecorded_ttl_max: Duration,
}

impl Default for WriteBehindOptions {
    fn default() -> Self {
        Self {
            dirty_bytes_min: 2 * (BATCH_BYTES_MAX + BATCH_OVERHEAD_BYTES),
            dirty_bytes_max: 12 << 20,
            logged_bytes_max: 32 << 20,
            synced_bytes_max: 256 << 10,
            large_bytes_max: 4 << 20,
            background_bytes: 3 << 19,
            background_files: 1000,
            reserved_inodes: 4096,
            batch_changes_max: 1024,
            queued_max: 8192,
            queue_bytes_min: 4 << 20,
            queue_bytes_max: 8 << 20,
            memory_bytes_aim: 80 << 20,
            age_max: Duration::from_secs(5),
            inline_bytes_max: 256 << 10,
            closed_bytes_max: 256 << 10,
            early_commits_max: 20,
            chunk_bytes_max: CHUNK_BYTES_MAX as usize,
            chunk_writes_max: 3,
            file_stores_max: 1,
            leases_max: 6_144,
            cache_ttl_max: Duration::from_secs(4),
            unrecorded_ttl_max: Duration::from_millis(250),
        }
    }
}

impl WriteBehindOptions {
    /// Options with batches that suit `device`.
    #[must_use]
    pub fn for_device(device: &DeviceSpeed) -> Self {
        let mut options = Self::default();
        let bytes_in = |time| usize::try_from(device.bytes_in(time)).unwrap_or(usize::MAX);

        // A slow device is busy with one store operation, and other applications' syncs would have to wait
        // for more chunks.
        if bytes_in(BATCH_TIME) >= 2 * BATCH_BYTES_MAX {
            options.file_stores_max = OVERLAPPING_STORES;
            // The chunks in flight need the memory, and a fast device takes a burst as quickly as it comes.
            options.dirty_bytes_max = OVERLAPPING_STORES * (BATCH_BYTES_MAX + BATCH_OVERHEAD_BYTES);
        }

        Self {
            background_bytes: bytes_in(BATCH_TIME).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX),
            // Data in the log is written a second time if it survives, and data in a chunk costs one more
            // sync. The limit is where both take the device equally long.
            inline_bytes_max: bytes_in(device.sync_latency * OVERWRITTEN_PARTS)
                .clamp(*INLINE_BYTES.start(), *INLINE_BYTES.end()),
            ..options
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_follow_the_device_within_bounds() {
        let sizes = |sync_us, write_bytes_per_s| {
            let sync_latency = Duration::from_micros(sync_us);
            let options = WriteBehindOptions::for_device(&DeviceSpeed {
                sync_latency,
                write_bytes_per_s,
            });
            assert!(options.background_bytes * 2 <= options.dirty_bytes_min);
            (options.background_bytes >> 10, options.inline_bytes_max >> 10)
        };
        // On a USB stick syncs are expensive, on an SD card bytes are.
        assert_eq!(sizes(33_000, 10 << 20), (1536, 512));
        assert_eq!(sizes(4_000, 15 << 20), (2048, 122));
        // A worn-out card, a disk, and speeds that no device has.
        assert_eq!(sizes(200_000, 1 << 19), (512, 204));
        assert_eq!(sizes(100, 400 << 20), (2048, 81));
        assert_eq!(sizes(1, 1), (512, 64));
        assert_eq!(sizes(600_000_000, u64::MAX), (2048, 512));
    }
}
