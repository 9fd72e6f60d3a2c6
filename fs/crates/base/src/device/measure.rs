//! Measures the speed of a storage device, at a node's first start.
//!
//! It times the two kinds of writes that Bramble makes, in a temporary file:
//!
//! 1. Small writes over existing bytes, each with a sync, as the journal (the write-ahead log) makes them.
//!    Their mean time is the sync latency.
//! 2. Large sequential writes with one sync, as for chunks, the pieces of large files. Their size grows until
//!    one takes long enough to be timed well, and the last one gives the write rate.
//!
//! Both steps stop early on a slow device, so that the measurement neither delays the start nor wears the
//! flash. The data is random, so that a device which compresses does not seem faster than it is.

use std::io;
use std::path::Path;
use std::time::Duration;

use raftstore::clock::Clock;
use raftstore::disk::{Disk, DiskFile, Open};

use super::DeviceSpeed;

/// Bytes of a small write: the least that the journal writes.
const SMALL_BYTES: usize = 4096;
/// Limits of the number of small writes, each with a sync, and of their total time. Their mean counts, since
/// many devices take a few writes at once and then stall.
const SMALL_WRITES_MAX: usize = 64;
const SMALL_TIME_MAX: Duration = Duration::from_millis(500);
/// The small writes go round in this many bytes at the start of the file, which were written before. So their
/// syncs need not allocate space, as in the journal's recycled files.
const RECYCLED_BYTES: usize = 64 << 10;
/// Bytes of the large writes, each with one sync at its end. The next one runs only if the one before was too
/// short to measure.
const LARGE_WRITES: [usize; 4] = [256 << 10, 1 << 20, 4 << 20, 16 << 20];
/// A large write that takes this long is enough. The next one would take four times as long.
const LARGE_TIME_MIN: Duration = Duration::from_millis(250);
/// Bytes of each part of a large write.
const PIECE_BYTES: usize = 1 << 20;
/// No large write exceeds the free space divided by this. All of them together take up to a third more.
const FREE_SPACE_DIVISOR: u64 = 16;

/// Measures the device with a file at `trial`, and removes that file. It writes at most 22 MiB, and much less
/// on a slow device: 5 MiB within 1.5 seconds if the device does 60 requests and 10 MiB per second. Nothing
/// else should use the device meanwhile. Blocks.
///
/// # Errors
/// Those of the device; also `StorageFull` if there is too little space to measure anything.
pub fn measure(disk: &dyn Disk, clock: &dyn Clock, trial: &Path) -> io::Result<DeviceSpeed> {
    let dir = trial.parent().unwrap_or(Path::new("."));
    let budget_bytes = disk.space(dir)?.available_bytes / FREE_SPACE_DIVISOR;
    if budget_bytes < LARGE_WRITES[0] as u64 {
        return Err(io::ErrorKind::StorageFull.into());
    }

    let file = disk.open(trial, Open::Any)?;
    let tried = file
        .set_len(0)
        .and_then(|()| time_writes(&*file, clock, budget_bytes));
    drop(file);

    // Remove the file after a failure too, since it takes space.
    let removed = disk.remove(trial);
    let device = tried?;
    removed.map(|()| device)
}

/// Runs both steps in the empty `file`. No large write exceeds `budget_bytes`.
fn time_writes(file: &dyn DiskFile, clock: &dyn Clock, budget_bytes: u64) -> io::Result<DeviceSpeed> {
    let bytes = noise(PIECE_BYTES);
    file.write_all_at(&bytes[..RECYCLED_BYTES], 0)?;
    file.sync_data()?;

    // The result is never zero, because it becomes a divisor.
    let timed = |work: &dyn Fn() -> io::Result<()>| {
        let start = clock.monotonic();
        work()?;
        let took = clock.monotonic().since(start);
        Ok::<_, io::Error>(took.max(Duration::from_micros(1)))
    };

    let mut small_writes = 0;
    let mut took = Duration::ZERO;
    while small_writes < SMALL_WRITES_MAX && took < SMALL_TIME_MAX {
        let at = small_writes * SMALL_BYTES % RECYCLED_BYTES;
        took += timed(&|| {
            file.write_all_at(&bytes[RECYCLED_BYTES + at..][..SMALL_BYTES], at as u64)?;
            file.sync_data()
        })?;
        small_writes += 1;
    }
    let sync_latency = took / u32::try_from(small_writes).unwrap_or(1);

    let mut write_bytes_per_s = 1;
    let mut offset = RECYCLED_BYTES as u64;
    for large in LARGE_WRITES
        .into_iter()
        .filter(|large| *large as u64 <= budget_bytes)
    {
        let took = timed(&|| {
            for done in (0..large).step_by(PIECE_BYTES) {
                let piece = &bytes[..PIECE_BYTES.min(large - done)];
                file.write_all_at(piece, offset + done as u64)?;
            }
            file.sync_data()
        })?;
        offset += large as u64;

        // The sync's fixed latency is not part of the write rate. But subtract at most half of the time, so
        // that an overestimated latency cannot make the rate absurd.
        let writing = took.saturating_sub(sync_latency).max(took / 2);
        write_bytes_per_s = (large as f64 / writing.as_secs_f64()) as u64;
        if took >= LARGE_TIME_MIN {
            break;
        }
    }

    Ok(DeviceSpeed {
        sync_latency,
        write_bytes_per_s: write_bytes_per_s.max(1),
    })
}

/// Bytes that no device can compress; the same each time. (The generator is Marsaglia's xorshift64.)
fn noise(len: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut bytes = Vec::with_capacity(len + 8);
    while bytes.len() < len {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::testing::{SlowDisk, slow_disk};

    const TRIAL: &str = "/store/trial";

    fn measured(sync: Duration, bytes_per_s: u64) -> (DeviceSpeed, SlowDisk) {
        let disk = slow_disk(sync, bytes_per_s);
        disk.create_dir_all(Path::new("/store")).unwrap();
        let device = measure(&disk, &*disk.hook.clock, Path::new(TRIAL)).unwrap();
        (device, disk)
    }

    #[test]
    fn slow_and_fast_devices_are_told_apart_in_bounded_time() {
        for (sync_ms, bytes_per_s) in [(33, 10 << 20), (4, 15 << 20), (100, 1 << 20), (1, 400 << 20)] {
            let sync = Duration::from_millis(sync_ms);
            let (device, disk) = measured(sync, bytes_per_s);
            let about = |found: f64, real: f64| (found / real - 1.0).abs() < 0.15;
            let rate = device.write_bytes_per_s as f64;
            assert!(about(rate, bytes_per_s as f64), "{device:?} for {bytes_per_s}");
            let small = sync + Duration::from_secs_f64(SMALL_BYTES as f64 / bytes_per_s as f64);
            assert!(
                about(device.sync_latency.as_secs_f64(), small.as_secs_f64()),
                "{device:?} for {small:?}"
            );
            let took = disk.hook.clock.monotonic().since_start();
            assert!(took < Duration::from_secs(3), "{took:?} for {bytes_per_s}");
            assert!(disk.sim.counters().written_bytes < 22 << 20);
            assert!(
                disk.list(Path::new("/store")).unwrap().is_empty(),
                "nothing is left"
            );
        }
    }

    #[test]
    fn small_writes_go_over_bytes_that_were_written_before() {
        let (_, disk) = measured(Duration::from_millis(1), 1 << 30);
        let counters = disk.sim.counters();
        let large = LARGE_WRITES.iter().sum::<usize>() as u64;
        let small = (SMALL_WRITES_MAX * SMALL_BYTES) as u64;
        assert_eq!(counters.written_bytes, RECYCLED_BYTES as u64 + small + large);
        assert_eq!(counters.syncs, 1 + (SMALL_WRITES_MAX + LARGE_WRITES.len()) as u64);
    }

    #[test]
    fn a_device_without_room_or_that_fails_is_not_measured() {
        let disk = slow_disk(Duration::from_millis(1), 1 << 30);
        disk.create_dir_all(Path::new("/store")).unwrap();
        disk.sim.set_capacity_bytes(1 << 20);
        let error = measure(&disk, &*disk.hook.clock, Path::new(TRIAL)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        disk.sim.set_capacity_bytes(1 << 30);
        disk.sim.fail_sync_at(4);
        measure(&disk, &*disk.hook.clock, Path::new(TRIAL)).unwrap_err();
        assert!(
            disk.list(Path::new("/store")).unwrap().is_empty(),
            "nothing is left"
        );
    }
}
