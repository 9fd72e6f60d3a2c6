//! Makes the bulk writes of applications give way to the fsyncs of others.
//!
//! An fsync of a small write waits for the *journal*, Raft's log. The journal shares its device with the
//! chunks, the pieces of file data that large writes become, and its sync cannot overtake the bytes that the
//! device has queued. So on a slow device, a large copy would delay each commit of a database. While
//! applications on any node sync, the store's writer therefore sends the applications' large chunks to the
//! device in *slices* of up to 512 KiB, and pauses between them. Making the chunks smaller would not help,
//! because each chunk costs a commit of the local filesystem (such as ext4).
//!
//! - Syncs show in the log. An entry that changes file data without adding a chunk is a *small commit*, and
//!   two of them within 2 s mean that some application syncs.
//! - Slices begin at two thirds of the device's measured rate. That measurement may come from a busy moment,
//!   so the rate grows with each slice that the device takes in time. After a slow slice it falls by a third,
//!   though not below its first value, and stays there for 30 s.
//! - The device gets all bytes at once if it is fast or not measured yet, or if no application syncs.
//!
//! All this decides only when bytes go to the device. The store's writer still syncs each chunk before it
//! acknowledges it, so a wrong guess costs only time. No pause is longer than 250 ms.

use std::time::Duration;

use bramble_base::device::DeviceSpeed;
use raftstore::meta::{CHUNK_BYTES_MAX, Event};
use tokio::time::Instant;

use super::ChunkStore;

/// Two small commits within this time mean that an application syncs. Without a sync, a node commits its
/// changes less often than that.
const SYNCING_TIME: Duration = Duration::from_secs(2);
/// A USB stick takes only few requests a second, so smaller slices would delay a sync more.
pub(super) const SLICE_BYTES_MAX: usize = 512 << 10;
/// The share of the measured rate that slices may take. The measurement is short, so a long copy gets less than that rate.
const SLICED_RATE_PERCENT: u64 = 66;
/// The rate grows by this much with each slice that the device takes in time.
const RATE_STEP_PERCENT: u64 = 3;
/// After a slice that has met the device's limit, the rate stays for this time.
const RATE_HOLD_TIME: Duration = Duration::from_secs(30);
/// A device that writes a chunk in this time needs no slices.
const HARMLESS_DELAY: Duration = Duration::from_millis(25);

#[derive(Default)]
pub(super) struct SyncPriority {
    /// The rate at which slices begin, and below which they never go. `None` if the device is fast, or has
    /// not been measured.
    bytes_per_s_min: Option<u64>,
    /// The present rate of slices.
    bytes_per_s: u64,
    rate_held_until: Option<Instant>,
    /// The times of the last two small commits, the older one first.
    small_commits: [Option<Instant>; 2],
    next_slice_at: Option<Instant>,
}

impl SyncPriority {
    fn set_device(&mut self, device: &DeviceSpeed) {
        let is_slow = device.bytes_in(HARMLESS_DELAY) < u64::from(CHUNK_BYTES_MAX);
        self.bytes_per_s_min = is_slow.then(|| {
            (device.write_bytes_per_s * SLICED_RATE_PERCENT)
                .div_ceil(100)
                .max(1)
        });
    }

    fn note_commit(&mut self, events: &[Event], now: Instant) {
        if events.iter().any(|event| matches!(event, Event::Data { .. }))
            && !events
                .iter()
                .any(|event| matches!(event, Event::ChunkAdded { .. }))
        {
            self.small_commits = [self.small_commits[1], Some(now)];
        }
    }

    /// Returns the pause before a slice of this size. `None` if the device may get all bytes at once.
    pub(super) fn admit(&mut self, bytes: u64, now: Instant) -> Option<Duration> {
        let is_syncing = self.small_commits[0].is_some_and(|at| now < at + SYNCING_TIME);
        if !is_syncing {
            return None;
        }

        // The `?` ends this for a fast device. The `max` sets the first rate, and undoes a fall below it.
        self.bytes_per_s = self.bytes_per_s.max(self.bytes_per_s_min?);
        let start = self.next_slice_at.map_or(now, |at| at.max(now));
        // The pause has a limit, so that a far too low measurement does not make the store look stalled.
        self.next_slice_at = Some(start + self.slice_time(bytes).min(SYNCING_TIME / 8));
        Some(start - now)
    }

    fn slice_time(&self, bytes: u64) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.bytes_per_s.max(1) as f64)
    }

    /// Adapts the rate after the device has needed `time` for a slice of `bytes`.
    pub(super) fn note_slice(&mut self, bytes: u64, time: Duration, now: Instant) {
        if self.rate_held_until.is_some_and(|until| now < until) {
            return;
        }
        if time < self.slice_time(bytes) {
            self.bytes_per_s += (self.bytes_per_s * RATE_STEP_PERCENT).div_ceil(100);
        } else {
            self.bytes_per_s = self.bytes_per_s * SLICED_RATE_PERCENT / 100;
            self.rate_held_until = Some(now + RATE_HOLD_TIME);
        }
    }
}

impl ChunkStore {
    /// Tells the store the measured speed of its device. Until then, it writes no slices.
    pub fn set_device(&self, device: &DeviceSpeed) {
        self.shared.sync_priority.lock().set_device(device);
    }

    /// Call this with the events of each applied log entry.
    pub(crate) fn note_commit(&self, events: &[Event]) {
        self.shared
            .sync_priority
            .lock()
            .note_commit(events, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use raftstore::meta::{ChunkId, SessionId};

    use super::*;

    #[test]
    fn a_measurement_on_a_busy_device_limits_no_later_copy() {
        for measured_mib_per_s in [3, 15] {
            let (mut priority, start) = (SyncPriority::default(), Instant::now());
            priority.set_device(&DeviceSpeed {
                sync_latency: Duration::ZERO,
                write_bytes_per_s: measured_mib_per_s << 20,
            });
            // The device writes 15 MiB/s.
            let (time, mut now, mut slices) = (Duration::from_secs(1) / 30, start, 0);
            while now < start + Duration::from_secs(100) {
                priority.small_commits = [Some(now); 2];
                now += priority.admit(512 << 10, now).unwrap() + time;
                priority.note_slice(512 << 10, time, now);
                slices += 1;
            }
            assert!((1800..2100).contains(&slices), "{measured_mib_per_s}: {slices}");
        }
    }

    #[test]
    fn only_a_slow_device_beside_syncs_gets_slices() {
        let events = [
            Event::Data {
                ino: 2,
                by: SessionId(1),
            },
            Event::ChunkAdded {
                id: ChunkId { session: 1, seq: 1 },
            },
        ];
        let second_pause_ms = |mib_per_s: u64, events: &[Event], interval_s| {
            let (mut priority, start) = (SyncPriority::default(), Instant::now());
            priority.set_device(&DeviceSpeed {
                sync_latency: Duration::ZERO,
                write_bytes_per_s: mib_per_s << 20,
            });
            let now = start + Duration::from_secs(interval_s);
            priority.note_commit(events, start);
            priority.note_commit(events, now);
            assert_eq!(priority.admit(512 << 10, now)?, Duration::ZERO);
            Some(priority.admit(512 << 10, now)?.as_millis())
        };
        assert_eq!(second_pause_ms(10, &events[..1], 1), Some(75));
        assert_eq!(second_pause_ms(200, &events[..1], 1), None);
        assert_eq!(second_pause_ms(10, &events[..1], 5), None);
        assert_eq!(second_pause_ms(10, &events, 1), None);
    }
}
