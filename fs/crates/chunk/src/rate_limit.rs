//! Limits the bytes per second of background work: merging, cleaning, repair, scrubbing and compaction.
//!
//! A [`Budget`] turns bytes into time at its rate, and remembers the moment at which all bytes so far are
//! paid for. A caller waits only for the bytes of earlier calls, and its own bytes delay the next caller. So
//! work can also pay afterwards, once it knows its size. Idle time earns credit, but only up to [`BURST`].
//!
//! Several tasks may share a budget. Each books its time under the lock, and sleeps without it. A caller that
//! is cancelled in its sleep has still paid, so a cancellation never raises the rate.

use std::time::Duration;

use raftstore::compression::StoredSize;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// After a pause, the bytes of this much time may pass at once.
const BURST: Duration = Duration::from_millis(500);

/// Lets `bytes_per_s_max` bytes through per second on average.
#[derive(Debug)]
pub(super) struct Budget {
    bytes_per_s_max: u64,
    /// When the allowed rate has caught up with all bytes so far. `None` before the first call.
    paid_at: Mutex<Option<Instant>>,
}

impl Budget {
    pub(super) fn new(bytes_per_s_max: u64) -> Self {
        Self {
            bytes_per_s_max: bytes_per_s_max.max(1),
            paid_at: Mutex::new(None),
        }
    }

    /// As [`Budget::take`], at a rate that grows with `urgency`: the normal rate at 0, and no limit at 1.
    pub(super) async fn take_urgently(&self, StoredSize(bytes): StoredSize, urgency: f64) {
        self.take(StoredSize((bytes as f64 * (1.0 - urgency)) as u64))
            .await;
    }

    /// Returns bytes that an earlier call has taken, and not needed.
    pub(super) async fn give_back(&self, bytes: StoredSize) {
        if let Some(paid_at) = self.paid_at.lock().await.as_mut() {
            *paid_at = paid_at.checked_sub(self.price(bytes)).unwrap_or(*paid_at);
        }
    }

    /// The time that these bytes take at the allowed rate.
    fn price(&self, StoredSize(bytes): StoredSize) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.bytes_per_s_max as f64)
    }

    /// Waits until the rate has caught up with all earlier bytes. The next call then waits for `bytes`.
    pub(super) async fn take(&self, bytes: StoredSize) {
        let wait_until = {
            let mut paid_at = self.paid_at.lock().await;
            let now = Instant::now();
            let earliest = now.checked_sub(BURST).unwrap_or(now);
            let from = paid_at.map_or(earliest, |at| at.max(earliest));
            *paid_at = Some(from + self.price(bytes));
            from
        };
        tokio::time::sleep_until(wait_until).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_rate_is_kept() {
        let budget = Budget::new(1000);
        let start = Instant::now();
        for _ in 0..20 {
            budget.take(StoredSize(500)).await;
        }
        let took = start.elapsed();
        assert!(
            took >= Duration::from_secs(9) && took < Duration::from_secs(11),
            "{took:?}"
        );
    }
}
