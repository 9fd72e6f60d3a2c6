//! Reads and writes dates, and numbers the days, weeks and months. Two times lie in the same period if its
//! number is equal, which is how schedules and rules of retention group them.
//!
//! A `wall_s` is a time of the wall clock, in seconds since 1970. All periods are those of UTC.

use chrono::{DateTime, Datelike as _, Utc};
use raftstore::clock::Timestamp;

use super::DAY_S;

/// A time beyond the range of `chrono` counts as the start of 1970.
fn date_time(wall_s: i64) -> DateTime<Utc> {
    DateTime::from_timestamp(wall_s, 0).unwrap_or_default()
}

/// Formats a time with a pattern of `strftime`.
#[must_use]
pub fn format_time(wall_s: i64, pattern: &'static str) -> String {
    date_time(wall_s).format(pattern).to_string()
}

/// Formats a time as in RFC 3339, to the second.
#[must_use]
pub fn rfc3339(time: Timestamp) -> String {
    format_time(time.sec, "%Y-%m-%dT%H:%M:%SZ")
}

/// Formats a time as `2026-12-25 03:00 UTC`.
#[must_use]
pub fn shown_time(wall_s: i64) -> String {
    format_time(wall_s, "%Y-%m-%d %H:%M UTC")
}

/// Parses a time such as `2026-12-25T03:00:01.25+01:00`.
#[must_use]
pub fn parse_rfc3339(text: &str) -> Option<Timestamp> {
    let time = DateTime::parse_from_rfc3339(text).ok()?;
    Some(Timestamp {
        sec: time.timestamp(),
        nsec: time.timestamp_subsec_nanos(),
    })
}

/// How far this machine's time zone is ahead of UTC.
#[must_use]
pub fn utc_offset_s() -> i64 {
    chrono::Local::now().offset().local_minus_utc().into()
}

/// Days since 1970.
#[must_use]
pub fn day_number(wall_s: i64) -> i64 {
    wall_s.div_euclid(DAY_S.cast_signed())
}

/// Weeks since the Monday before 1970.
#[must_use]
pub fn week_number(wall_s: i64) -> i64 {
    // A week begins on Monday, and 1970 began on a Thursday.
    (day_number(wall_s) + 3).div_euclid(7)
}

/// Months since the year 0.
#[must_use]
pub fn month_number(wall_s: i64) -> i64 {
    let time = date_time(wall_s);
    i64::from(time.year()) * 12 + i64::from(time.month0())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_those_of_the_calendar() {
        let at = |sec| rfc3339(Timestamp { sec, nsec: 9 });
        assert_eq!(at(1_709_251_199), "2024-02-29T23:59:59Z");
        assert_eq!(at(-1), "1969-12-31T23:59:59Z");
        assert_eq!(at(i64::MAX), at(0));
        assert_eq!(shown_time(1_709_251_199), "2024-02-29 23:59 UTC");
    }

    #[test]
    fn times_have_zones_and_fractions() {
        let time = parse_rfc3339("1970-01-02T00:00:01.25-01:30").unwrap();
        assert_eq!((time.sec, time.nsec), (86_400 + 5401, 250_000_000));
    }
}
