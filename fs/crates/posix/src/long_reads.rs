//! Knows which files applications are reading from start to end.
//!
//! A node may read a file only while it has the file's *lease*, and must return that when another node wants
//! to write. The reader would then have to ask for it again at once. So the backend asks this table for the
//! reader's idle time, and keeps the lease for a moment while the reader is busy. The backend limits that
//! delay, so a reader cannot starve the writer. This affects only speed, so the table may forget files. A
//! read counts if it is large, and ends before the end of its file, so that more reads will probably follow.

use std::time::Duration;

use parking_lot::Mutex;
use raftstore::meta::Ino;
use tokio::time::Instant;

/// The kernel reads this much ahead for a sequential reader. Databases read less.
const LONG_READ_BYTES_MIN: u32 = 64 << 10;
const READ_FILES_MAX: usize = 16;

struct ReadFile {
    ino: Ino,
    running_reads: u32,
    ended_at: Instant,
}

/// The files with such reads. The one whose read began last is first.
#[derive(Default)]
pub(super) struct LongReads(Mutex<Vec<ReadFile>>);

/// The read counts as running until this is dropped.
pub(super) struct LongRead<'a>(&'a LongReads, Ino);

impl LongReads {
    /// Call this for a read that ends before the end of its file. `None` if the read is too small to count.
    pub(super) fn begin(&self, ino: Ino, len: u32) -> Option<LongRead<'_>> {
        if len < LONG_READ_BYTES_MIN {
            return None;
        }

        let mut files = self.0.lock();
        let known = files.iter().position(|file| file.ino == ino);
        let running_reads = 1 + known.map_or(0, |at| files.remove(at).running_reads);
        files.truncate(READ_FILES_MAX - 1);
        files.insert(
            0,
            ReadFile {
                ino,
                running_reads,
                ended_at: Instant::now(),
            },
        );
        Some(LongRead(self, ino))
    }

    /// The time since the file's last long read has ended, or zero during one. `None` if none is remembered.
    pub(super) fn idle_time(&self, ino: Ino) -> Option<Duration> {
        let files = self.0.lock();
        let file = files.iter().find(|file| file.ino == ino)?;
        Some(if file.running_reads > 0 {
            Duration::ZERO
        } else {
            file.ended_at.elapsed()
        })
    }
}

impl Drop for LongRead<'_> {
    fn drop(&mut self) {
        if let Some(file) = self.0.0.lock().iter_mut().find(|file| file.ino == self.1) {
            file.running_reads = file.running_reads.saturating_sub(1);
            file.ended_at = Instant::now();
        }
    }
}
