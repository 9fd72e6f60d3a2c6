//! Measures what this process uses of the machine: its memory, its I/O, and its rate of writes to the store.

use std::collections::VecDeque;
use std::io::Read as _;

use bramble_chunk::store::ChunkStore;
use parking_lot::Mutex;
use raftstore::clock::Moment;
use raftstore::journal::Journal;
use raftstore::kv;

/// Resident memory of this process; 0 if unknown.
#[must_use]
pub fn memory_resident_bytes() -> u64 {
    // `statm` has seven numbers, of which the second is the resident pages. For `/proc/self/status`, the
    // kernel would format 60 lines.
    let mut text = [0; 128];
    #[expect(
        clippy::disallowed_methods,
        reason = "the kernel's figures, not a file of the store"
    )]
    let read = std::fs::File::open("/proc/self/statm").and_then(|mut file| file.read(&mut text));

    let text = text
        .get(..read.unwrap_or(0))
        .and_then(|text| std::str::from_utf8(text).ok());
    let pages = text.and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

/// Bytes that this process has read from files or written to devices. `None` if the kernel does not count them.
#[must_use]
pub fn io_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/io").ok()?;
    let counter = |name| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok())
    };
    Some(counter("rchar: ")? + counter("write_bytes: ")?)
}

/// Samples that a [`WriteRate`] keeps.
const SAMPLES: usize = 11;

/// The recent write rate: the average over the last ten intervals between samples.
#[derive(Debug, Default)]
pub struct WriteRate(Mutex<VecDeque<(Moment, u64)>>);

impl WriteRate {
    /// Records how many bytes have been written in total by `now`.
    pub fn sample(&self, now: Moment, written_bytes: u64) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES {
            samples.pop_front();
        }
        samples.push_back((now, written_bytes));
    }

    /// 0 before there are two samples.
    #[must_use]
    pub fn bytes_per_s(&self) -> u64 {
        let samples = self.0.lock();
        let (Some((from, before)), Some((to, after))) = (samples.front(), samples.back()) else {
            return 0;
        };

        let time = to.since(*from).as_secs_f64();
        if time > 0.0 {
            (after.saturating_sub(*before) as f64 / time) as u64
        } else {
            0
        }
    }
}

/// Bytes that this process has written to its store, as the store's parts count them. The kernel's count for
/// a process is too high: it adds a whole large folio for each small write into one.
#[must_use]
pub fn written_bytes(journal: &Journal, chunks: &ChunkStore) -> u64 {
    journal.stats().written_bytes + chunks.stats().written_bytes + kv::written_bytes()
}

#[cfg(test)]
mod tests {
    use raftstore::testing::at_s;

    use super::*;

    #[test]
    fn the_rate_is_that_of_the_last_samples() {
        let rate = WriteRate::default();
        assert_eq!(rate.bytes_per_s(), 0);
        let mut written = 0;
        for second in 0..30 {
            written += if second < 15 { 1_000_000 } else { 500 };
            rate.sample(at_s(second), written);
        }
        assert_eq!(rate.bytes_per_s(), 500);
    }

    #[test]
    fn the_kernel_says() {
        assert!(memory_resident_bytes() > 1 << 20);
    }
}
