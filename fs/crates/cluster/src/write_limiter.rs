//! Slows this node's writers to a rate that changes while they wait.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// A rate is valid for this time. After a pause, the bytes of this time pass at once.
const RATE_AGE_MAX: Duration = Duration::from_millis(200);
/// Slowed writers take turns of this length, so a small write does not pay for a large one.
const TURN_TIME: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct WriteRateLimiter {
    /// The lock is fair, so writers get their turns in order.
    state: Mutex<Option<LimiterState>>,
}

struct LimiterState {
    bytes_per_s: Option<u64>,
    rate_at: Instant,
    /// Bytes that have passed ahead of the rate.
    debt_bytes: f64,
    debt_at: Instant,
}

impl WriteRateLimiter {
    /// Waits until this writer's share of the rate has paid for `bytes`. `bytes_per_s` returns `None` if there is no
    /// limit.
    pub(super) async fn admit(&self, mut bytes: u64, bytes_per_s: impl Fn() -> Option<u64>) {
        while bytes > 0 {
            bytes -= self.take_turn(bytes, &bytes_per_s).await;
        }
    }

    /// Returns how many of `bytes` have passed.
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
                (state.bytes_per_s, state.rate_at) = (bytes_per_s(), now);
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
