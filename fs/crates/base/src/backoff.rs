//! Exponential backoff: the pause before another attempt doubles after each failure. The caller keeps the
//! last pause, as a `Duration` or as a number.

use std::ops::Add;

/// Doubles the `last` pause, within `min` and `max`. So the pause after zero is `min`.
#[must_use]
pub fn next_backoff<T: Copy + Ord + Add<Output = T>>(last: T, min: T, max: T) -> T {
    (last + last).max(min).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_doubles_within_its_limits() {
        assert_eq!(
            [0, 10, 20, 30].map(|last| next_backoff(last, 10, 30)),
            [10, 20, 30, 30]
        );
    }
}
