//! Parses numbers with fio's units.

use std::time::Duration;

/// Parses a size: `512`, `4k`, `1m`, `2g`, `1t`, also `4kb` and `4kib`. One k is 1024 bytes.
pub(crate) fn bytes(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let (digits, unit) = split(&lower);
    let shift = match unit.trim_end_matches('b').trim_end_matches('i') {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        "t" => 40,
        _ => return None,
    };
    if unit.ends_with("bb") || unit.ends_with('i') {
        return None;
    }
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// Parses a time. `bare` is the unit of a number without one.
pub(super) fn time(text: &str, bare: Duration) -> Option<Duration> {
    let lower = text.to_ascii_lowercase();
    let (digits, unit) = split(&lower);
    let unit = match unit {
        "" => bare,
        "us" => Duration::from_micros(1),
        "ms" => Duration::from_millis(1),
        "s" => Duration::from_secs(1),
        "m" => Duration::from_secs(60),
        "h" => Duration::from_secs(3600),
        _ => return None,
    };
    unit.checked_mul(digits.parse().ok()?)
}

/// Parses `1` or `0`. An option without a value is true.
pub(super) fn boolean(text: &str) -> Option<bool> {
    match text {
        "" | "1" => Some(true),
        "0" => Some(false),
        _ => None,
    }
}

fn split(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    text.split_at(end)
}
