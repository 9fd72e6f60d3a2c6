//! Chooses the snapshot or the backup for a moment of the past that a person names, such as `2h`, `yesterday`
//! or `14:00`. Each kind of restore uses these rules, so a text means the same in all commands.
//!
//! There are two steps. [`parse_moment`] turns the text into the last second that still belongs to it: a day
//! counts until its end. [`WantedMoment`] then takes the newest snapshot or backup up to that second.
//!
//! Scheduled snapshots are taken some seconds after the full hour. A person who says `14:00` means the one of
//! 14:00:03, and not that of 13:00. So a time without seconds lasts for its whole minute, and a day includes
//! the first minute of the next day.

use std::cmp::Reverse;

use chrono::{DateTime, Datelike as _, Days, Local, NaiveDate, NaiveTime, TimeZone, Timelike as _, Utc};

use super::parse;

/// How long after a full minute a snapshot still counts for that minute, or for the day that has just ended.
const ROUND_DELAY_S: i64 = 59;

/// Why a text names no moment of the past.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MomentError {
    #[error(
        "give an age such as 2h, a day such as `yesterday` or 2026-12-25, or a time such as 14:00 or \"2026-12-25 14:00\""
    )]
    Unreadable,
    #[error("that is in the future")]
    Future,
    #[error("the clocks of this time zone have skipped that time")]
    Skipped,
}

/// A snapshot or a backup.
pub trait SavedMoment {
    /// When it was taken, in seconds since 1970, by the wall clock of that time.
    fn time_s(&self) -> i64;

    fn has_name(&self, name: &str) -> bool;

    /// Whether a restore should take this one only if no other one fits. That holds for a backup that may be
    /// incomplete, and for the snapshot of the files that a restore has replaced, which the administrator did
    /// not want.
    fn is_last_resort(&self) -> bool;
}

impl<M: SavedMoment> SavedMoment for &M {
    fn time_s(&self) -> i64 {
        M::time_s(self)
    }

    fn has_name(&self, name: &str) -> bool {
        M::has_name(self, name)
    }

    fn is_last_resort(&self) -> bool {
        M::is_last_resort(self)
    }
}

/// Which snapshot or backup a restore should take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WantedMoment {
    /// The one that was saved last, whatever the clocks say.
    Newest,
    /// The last one up to this time.
    Until(i64),
    Named(String),
}

impl WantedMoment {
    /// From a command's options. A name takes precedence over a time.
    #[must_use]
    pub fn new(name: Option<&str>, until_s: Option<i64>) -> Self {
        match name {
            Some(name) => Self::Named(name.into()),
            None => until_s.map_or(Self::Newest, Self::Until),
        }
    }

    /// Returns the moments that fit, the best one first. `saved` begins with the one that was saved last.
    pub fn ranked<M: SavedMoment>(&self, saved: impl IntoIterator<Item = M>) -> Vec<M> {
        let mut fitting: Vec<M> = saved.into_iter().collect();
        match self {
            Self::Newest => {}
            Self::Named(name) => fitting.retain(|moment| moment.has_name(name)),
            Self::Until(until_s) => {
                fitting.retain(|moment| moment.time_s() <= *until_s);
                fitting.sort_by_key(|moment| Reverse(moment.time_s()));
            }
        }

        // The sort is stable, so both groups keep their order.
        fitting.sort_by_key(M::is_last_resort);
        fitting
    }

    /// The first of [`Self::ranked`].
    pub fn best<M: SavedMoment>(&self, saved: impl IntoIterator<Item = M>) -> Option<M> {
        self.ranked(saved).into_iter().next()
    }
}

/// Returns the last second that still belongs to the moment. Days and times are local, unless they end in `UTC`.
pub fn parse_moment(text: &str, now_s: i64) -> Result<i64, MomentError> {
    parse_in_zone(text, now_s, &Local)
}

fn parse_in_zone(text: &str, now_s: i64, zone: &impl TimeZone) -> Result<i64, MomentError> {
    let text = parse::bare(text).to_lowercase();

    // An age needs a unit here. A bare number could be a date or a time without its separators.
    if text.contains(char::is_alphabetic)
        && let Ok(age) = parse::duration(text.strip_suffix("ago").unwrap_or(&text))
    {
        return Ok(now_s.saturating_sub_unsigned(age.as_secs()));
    }

    let span = match text.strip_suffix("utc").or(text.strip_suffix('z')) {
        Some(text) => parse_span(text.trim(), now_s, &Utc)?,
        None => parse_span(&text, now_s, zone)?,
    };
    if span.first_s > now_s {
        return Err(MomentError::Future);
    }
    Ok(span.last_s)
}

/// The seconds that a day or a time covers. `first_s` serves only to refuse the future.
struct Span {
    first_s: i64,
    last_s: i64,
}

fn parse_span(text: &str, now_s: i64, zone: &impl TimeZone) -> Result<Span, MomentError> {
    let now = DateTime::from_timestamp(now_s, 0).unwrap_or_default();
    let today = now.with_timezone(zone).date_naive();

    // When summer time ends, the clocks repeat an hour. Its first pass counts, so that the moment is never
    // later than was meant.
    let second_of = |day: NaiveDate, time| {
        let found = zone.from_local_datetime(&day.and_time(time)).earliest();
        found.map(|found| found.timestamp()).ok_or(MomentError::Skipped)
    };

    if !text.contains(':') {
        let day = parse_day(text, today)?;
        let end = NaiveTime::from_hms_opt(23, 59, 59).unwrap_or_default();
        return Ok(Span {
            // Only a later day is in the future. Today is not, although its end is.
            first_s: if day > today { i64::MAX } else { now_s },
            // One second after 23:59:59 is midnight, whose minute still counts.
            last_s: second_of(day, end)? + 1 + ROUND_DELAY_S,
        });
    }

    // The text is in lower case, so `t` is the `T` of `2026-12-25T14:00`.
    let (day, time) = text.rsplit_once([' ', 't']).unwrap_or(("today", text));
    let time: NaiveTime = time.parse().map_err(|_| MomentError::Unreadable)?;
    let first_s = second_of(parse_day(day.trim(), today)?, time)?;
    let delay_s = if time.second() == 0 { ROUND_DELAY_S } else { 0 };
    Ok(Span {
        first_s,
        last_s: first_s + delay_s,
    })
}

fn parse_day(text: &str, today: NaiveDate) -> Result<NaiveDate, MomentError> {
    let day = match text {
        "today" => Some(today),
        "yesterday" => today.checked_sub_days(Days::new(1)),
        // 26-12-25 would be a day of the year 26.
        _ => text.parse().ok().filter(|day: &NaiveDate| day.year() >= 1970),
    };
    day.ok_or(MomentError::Unreadable)
}

#[cfg(test)]
mod tests {
    use chrono::FixedOffset;

    use super::*;
    use crate::human::calendar::{format_time, parse_rfc3339};

    /// It is 17:00 on 1 March in Los Angeles, and 2 March in UTC.
    fn in_los_angeles(text: &str) -> Result<String, MomentError> {
        let now_s = parse_rfc3339("2026-03-02T01:00:00Z").unwrap().sec;
        let last_s = parse_in_zone(text, now_s, &FixedOffset::west_opt(8 * 3600).unwrap())?;
        Ok(format_time(last_s, "%m-%d %H:%M:%S"))
    }

    #[test]
    fn days_and_times_are_local_and_take_the_snapshot_that_ends_them() {
        for (text, last_in_utc) in [
            ("Yesterday", "03-01 08:00:59"),
            (" 2026-2-28\n", "03-01 08:00:59"),
            ("today", "03-02 08:00:59"),
            ("14:00", "03-01 22:00:59"),
            ("9:05", "03-01 17:05:59"),
            ("17:00", "03-02 01:00:59"),
            ("yesterday  18:30:10", "03-01 02:30:10"),
            ("2026-02-27T14:00", "02-27 22:00:59"),
            ("2026-03-02 00:00 UTC", "03-02 00:00:59"),
            ("2026-03-01T14:00:05Z", "03-01 14:00:05"),
            ("2h", "03-01 23:00:00"),
            ("1 day ago", "03-01 01:00:00"),
        ] {
            assert_eq!(in_los_angeles(text).as_deref(), Ok(last_in_utc), "{text}");
        }
    }

    impl SavedMoment for (&str, i64) {
        fn time_s(&self) -> i64 {
            self.1
        }

        fn has_name(&self, name: &str) -> bool {
            self.0 == name
        }

        fn is_last_resort(&self) -> bool {
            self.0 == "rejected"
        }
    }

    #[test]
    fn a_last_resort_comes_after_all_others_unless_it_is_named() {
        // A wrong clock has dated the second one.
        let saved = [("rejected", 30), ("last", 5), ("earlier", 20), ("first", 10)];
        for (wanted, names) in [
            (WantedMoment::Newest, "last earlier first rejected"),
            (WantedMoment::Until(30), "earlier first last rejected"),
            (WantedMoment::Until(19), "first last"),
            (WantedMoment::Until(4), ""),
            (WantedMoment::Named("rejected".into()), "rejected"),
        ] {
            let ranked = Vec::from_iter(wanted.ranked(saved).iter().map(|moment| moment.0));
            assert_eq!(ranked.join(" "), names, "{wanted:?}");
        }
    }

    #[test]
    fn the_future_and_other_text_are_refused() {
        for text in ["2026-03-02", "17:01", "2999-01-01 00:00 UTC"] {
            assert_eq!(in_los_angeles(text), Err(MomentError::Future), "{text}");
        }
        for text in [
            "",
            "tomorrow",
            "20260301",
            "14",
            "2026-02-30",
            "26-02-01",
            "25:00",
            "-2h",
        ] {
            assert_eq!(in_los_angeles(text), Err(MomentError::Unreadable), "{text}");
        }
    }
}
