//! Estimates the bytes that the metadata's key-value engines write to the device. The status adds them to
//! those of the journal and the chunks, to report the device's wear.
//!
//! The libraries do not count their writes, so there are two ways. sled and the memory engine count the keys
//! and values of each batch. The LSM tree (the engine `Fjall`) writes only during flushes and compactions, so
//! it asks the kernel how much its thread has written meanwhile. The memory engine serves simulations and
//! tests, in which it can save its rows to a file.

use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};

use super::Batch;

/// The total of all engines in this process. A received snapshot replaces the engine, so one engine's total
/// would not be enough.
static COUNTED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Counts the keys and values of a batch as written.
pub(super) fn count(batch: &Batch) {
    let bytes = |(key, value): &(bytes::Bytes, Option<bytes::Bytes>)| {
        key.len() + value.as_ref().map_or(0, bytes::Bytes::len)
    };
    let total: usize = batch.changes.iter().map(bytes).sum();
    COUNTED_BYTES.fetch_add(u64::try_from(total).unwrap_or(u64::MAX), Ordering::Relaxed);
}

/// Counts the bytes that this thread writes to files during `work`. Writes that `work` leaves to another
/// thread are missed.
pub(super) fn count_during<T>(work: impl FnOnce() -> T) -> T {
    let before = thread_written_bytes();
    let done = work();
    COUNTED_BYTES.fetch_add(thread_written_bytes().saturating_sub(before), Ordering::Relaxed);
    done
}

/// Returns the bytes that this thread has written so far, or 0 if the kernel does not tell.
fn thread_written_bytes() -> u64 {
    let io = fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
    let written = io.lines().find_map(|line| line.strip_prefix("wchar: "));
    written.and_then(|value| value.trim().parse().ok()).unwrap_or(0)
}

/// Bytes that the engines of this process have written since it started: the batches of sled and of the
/// memory engine, and the files of the LSM tree. This is an estimate. It does not include what an engine adds
/// to a batch, and the kernel may not have written all of it to the device.
#[must_use]
pub fn written_bytes() -> u64 {
    COUNTED_BYTES.load(Ordering::Relaxed)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::disk::{Disk, RealDisk};
    use crate::kv::{self, EngineKind, EngineOptions};
    use bytes::Bytes;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    #[test]
    fn what_goes_to_a_log_and_what_goes_to_tables_is_counted() {
        for kind in [EngineKind::Sled, EngineKind::Fjall] {
            let bytes = written_by(kind);
            // Other tests write at the same time.
            assert!(bytes >= 1_004_000, "{kind}: {bytes} bytes");
        }
    }

    /// Writes a thousand values of 1,000 random bytes, and flushes.
    fn written_by(kind: EngineKind) -> u64 {
        let dir = kv::test_dir();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let options = EngineOptions::default();
        let engine = kv::open(
            kind,
            &disk,
            &dir.path().join("engine"),
            &options,
            Box::new(|_| {}),
        );
        let engine = engine.unwrap();
        let before = written_bytes();
        let mut rng = StdRng::seed_from_u64(1);
        for number in 0_u32..1000 {
            let mut value = vec![0; 1000];
            rng.fill(&mut value[..]);
            let changes = vec![(Bytes::from(number.to_be_bytes().to_vec()), Some(value.into()))];
            engine.write(Batch { changes }).unwrap();
        }
        engine.flush().unwrap();
        written_bytes() - before
    }
}
