//! Facts about the device under a node's *store*, the directory in which the node keeps everything. It is an
//! SD card, a USB stick or a disk.
//!
//! This file has its speed, [`DeviceSpeed`]. Devices differ widely, so the sizes of batches
//! (`bramble-write-behind`) and the rates of background work (`bramble-chunk`) depend on it. A node measures
//! the speed at its first start, and saves it as a short text with a checksum.
//!
//! [`health`] reads the device's wear, [`weight`] decides its share of the cluster's file data, and
//! [`volatile`] detects a store that is only in memory.

pub mod health;
mod measure;
pub mod testing;
pub mod volatile;
pub mod weight;

use std::ops::RangeInclusive;
use std::time::Duration;

pub use self::measure::measure;

/// Measured speed of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceSpeed {
    /// Time of a small write over existing bytes, with its fdatasync. The write-ahead log needs at least this
    /// long for each commit.
    pub sync_latency: Duration,
    /// Rate of large sequential writes.
    pub write_bytes_per_s: u64,
}

/// First line of the saved text, with the version of its format.
const TITLE: &str = "bramble-medium 1";
/// A saved latency above this is implausible, and counts as damage.
const SYNC_LATENCY_MAX: Duration = Duration::from_mins(10);

impl DeviceSpeed {
    /// Bytes that the device writes in `time`, if they are written together.
    #[must_use]
    pub fn bytes_in(&self, time: Duration) -> u64 {
        let bytes = u128::from(self.write_bytes_per_s) * time.as_nanos() / 1_000_000_000;
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// A rate for background work: the device's write rate divided by `parts`, within `bounds`.
    #[must_use]
    pub fn share(&self, parts: u64, bounds: RangeInclusive<u64>) -> u64 {
        (self.write_bytes_per_s / parts.max(1)).clamp(*bounds.start(), *bounds.end())
    }

    /// As text: a title with the version, two numbers, and the crc32 of all that.
    #[must_use]
    pub fn encode(&self) -> String {
        let sync_ns = self.sync_latency.as_nanos();
        let rate = self.write_bytes_per_s;
        let text = format!("{TITLE}\nsync_ns {sync_ns}\nwrite_bytes_per_s {rate}\n");
        let crc = crc32fast::hash(text.as_bytes());
        format!("{text}crc32 {crc:08x}\n")
    }

    /// Reads the text of [`DeviceSpeed::encode`]; `None` if it is damaged, of another version, or
    /// implausible.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(bytes).ok()?;
        let (text, crc) = text.split_at(text.rfind("crc32 ")?);
        if crc != format!("crc32 {:08x}\n", crc32fast::hash(text.as_bytes())) {
            return None;
        }

        let mut lines = text.lines();
        if lines.next()? != TITLE {
            return None;
        }

        let mut number = |name: &str| lines.next()?.strip_prefix(name)?.trim_start().parse::<u64>().ok();
        let device = Self {
            sync_latency: Duration::from_nanos(number("sync_ns")?),
            write_bytes_per_s: number("write_bytes_per_s")?,
        };

        let sensible = !device.sync_latency.is_zero()
            && device.sync_latency <= SYNC_LATENCY_MAX
            && device.write_bytes_per_s > 0;
        sensible.then_some(device)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng, RngExt, SeedableRng};

    const STICK: DeviceSpeed = DeviceSpeed {
        sync_latency: Duration::from_micros(33_300),
        write_bytes_per_s: 10 << 20,
    };

    #[test]
    fn what_was_kept_is_read_back() {
        assert_eq!(DeviceSpeed::decode(STICK.encode().as_bytes()), Some(STICK));
        assert_eq!(STICK.bytes_in(Duration::from_millis(100)), 1 << 20);
    }

    #[test]
    fn what_is_damaged_or_nonsense_is_none() {
        let good = STICK.encode().into_bytes();
        for seed in 0..2000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut bytes = good.clone();
            match rng.random_range(0..3) {
                0 => {
                    let at = rng.random_range(0..bytes.len());
                    bytes[at] ^= rng.random_range(1..=255_u8);
                }
                1 => bytes.truncate(rng.random_range(0..bytes.len())),
                _ => {
                    bytes = vec![0; rng.random_range(0..200)];
                    rng.fill_bytes(&mut bytes);
                }
            }
            assert_eq!(DeviceSpeed::decode(&bytes), None, "seed {seed}");
        }
        let timeless = DeviceSpeed {
            sync_latency: Duration::ZERO,
            ..STICK
        };
        assert_eq!(DeviceSpeed::decode(timeless.encode().as_bytes()), None);
    }
}
