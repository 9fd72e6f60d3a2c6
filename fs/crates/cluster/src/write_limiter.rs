//! Slows this node's writers down, so that they do not fill the devices faster than the cleaner frees
//! garbage.
//!
//! Overwritten data stays on the devices as *garbage* until a background task, the *cleaner*, frees it. The
//! backend calls [`WriteRateLimiter::admit`] before it acknowledges a write. The limiter is a token bucket
//! that can go into debt: bytes pass first, and the next turn waits until the rate has paid for them. Two
//! things set it apart from a plain bucket:
//!
//! - The rate follows the free space, and can change or end while a writer waits. So the limiter asks for it
//!   again every [`RATE_AGE_MAX`], and never sleeps longer than that.
//! - A large write passes in many short turns, and queues again for each. So a small write does not wait for
//!   the whole of a large one.
//!
//! The debt is at most the bytes of one turn, because a turn begins only when the earlier debt is paid. A
//! writer that is cancelled while it waits has added no debt for that turn, and frees the lock.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// A rate is valid for this time. It is also the size of the bucket: after a pause, as many bytes pass at
/// once as the rate allows in this time.
const RATE_AGE_MAX: Duration = Duration::from_millis(200);
/// Slowed writers take turns of this length, so a small write does not pay for a large one.
const TURN_TIME: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct WriteRateLimiter {
    /// `None` before the first write. A writer holds the lock while it sleeps. The lock is fair, so writers
    /// get their turns in order.
    state: Mutex<Option<LimiterState>>,
}

struct LimiterState {
    /// The last known rate; `None` for no limit.
    bytes_per_s: Option<u64>,
    /// When the limiter asked for that rate.
    rate_at: Instant,
    /// Bytes that have passed ahead of the rate. Negative after a pause.
    debt_bytes: f64,
    /// When the debt was last computed.
    debt_at: Instant,
}

impl WriteRateLimiter {
    /// Waits until this writer's share of the rate has paid for `bytes`. `bytes_per_s` returns `None` if
    /// there is no limit. It must not return 0, at which no byte would pass. The devices' limits have a
    /// positive minimum.
    pub(super) async fn admit(&self, mut bytes: u64, bytes_per_s: impl Fn() -> Option<u64>) {
        while bytes > 0 {
            bytes -= self.take_turn(bytes, &bytes_per_s).await;
        }
    }

    /// Waits until the debt is paid, and then lets one turn's part of `bytes` pass. Returns the size of that
    /// part.
    async fn take_turn(&self, bytes: u64, bytes_per_s: impl Fn() -> Option<u64>) -> u64 {
        let mut state = self.state.lock().await;
        loop {
            let now = Instant::now();
            let state = state.get_or_insert_with(|| LimiterState {
                bytes_per_s: bytes_per_s(),
                rate_at: now,
                debt_bytes: 0.0,
                debt_at: now,
            });

            if now - state.rate_at >= RATE_AGE_MAX {
                state.bytes_per_s = bytes_per_s();
                state.rate_at = now;
            }
            let Some(rate) = state.bytes_per_s.map(|rate| rate as f64) else {
                return bytes;
            };

            let paid_bytes = rate * (now - state.debt_at).as_secs_f64();
            state.debt_bytes = (state.debt_bytes - paid_bytes).max(-rate * RATE_AGE_MAX.as_secs_f64());
            state.debt_at = now;

            if state.debt_bytes < 1.0 {
                let passed_bytes = bytes.min((rate * TURN_TIME.as_secs_f64()).ceil() as u64);
                state.debt_bytes += passed_bytes as f64;
                return passed_bytes;
            }
            tokio::time::sleep(Duration::from_secs_f64(state.debt_bytes / rate).min(RATE_AGE_MAX)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn writers_share_the_rate_and_go_on_when_the_limit_ends() {
        let (limiter, begun) = (WriteRateLimiter::default(), Instant::now());
        let rate = || (begun.elapsed().as_secs() < 20).then_some(1000);
        futures::future::join_all((0..22).map(|_| limiter.admit(500, rate))).await;
        assert_eq!(begun.elapsed().as_secs(), 10);
        futures::future::join_all((0..8).map(|_| limiter.admit(1 << 20, rate))).await;
        assert_eq!(begun.elapsed().as_secs(), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_write_does_not_wait_for_a_large_one() {
        let (limiter, begun, rate) = (WriteRateLimiter::default(), Instant::now(), || Some(256 << 10));
        let finish = async |bytes| {
            limiter.admit(bytes, rate).await;
            begun.elapsed()
        };
        let (large, small) = tokio::join!(finish(1 << 20), finish(16 << 10));
        assert!(small < Duration::from_millis(200), "{small:?}");
        assert_eq!(large.as_secs(), 4);
    }
}
