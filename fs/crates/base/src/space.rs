//! When space is short, and which snapshots go then. The schedules and the large copies must agree on that.

const SHORT_BYTES_MAX: u64 = 8 << 30;

/// With fewer free bytes, the schedules give up snapshots.
#[must_use]
pub fn short_bytes(capacity_bytes: u64) -> u64 {
    (capacity_bytes / 10).min(SHORT_BYTES_MAX)
}

/// Whether the name of a snapshot has the form that schedules use, as in `hourly-2026-12-22T1400Z`.
#[must_use]
pub fn is_scheduled_name(name: &str) -> bool {
    let times = ["hourly", "daily", "weekly", "monthly"].map(|period| name.strip_prefix(period));
    let has_form = |time: &str| time.replace(|c: char| c.is_ascii_digit(), "0") == "-0000-00-00T0000Z";
    times.into_iter().flatten().any(has_form)
}
