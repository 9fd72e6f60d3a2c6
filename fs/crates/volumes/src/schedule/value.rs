//! Parses and prints a snapshot schedule, such as `hourly:24,daily:7`: how many snapshots to keep of each
//! period.
//!
//! The parser accepts the many ways in which people write that, such as `24 hourly` or `days=7`. It refuses
//! whatever could mean something else, because a misread schedule removes snapshots. The printed form is also
//! the stored one.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use bramble_base::human::parse;
use raftstore::meta::SNAPSHOTS_MAX;

use super::period::SnapshotPeriod;

/// A schedule leaves 16 of a volume's snapshots for the administrator and for backups.
const SCHEDULED_SNAPSHOTS_MAX: usize = SNAPSHOTS_MAX - 16;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    #[error(
        "{0:?} is not a schedule: give hourly, daily, weekly or monthly, each with the number of snapshots to keep, as \
         in hourly:24,daily:7,weekly:4. Or give none, or default"
    )]
    Malformed(String),
    #[error("the schedule has {0} twice: give it once")]
    Repeated(&'static str),
    #[error("a schedule keeps at most {SCHEDULED_SNAPSHOTS_MAX} snapshots of a volume: give smaller numbers")]
    TooMany,
}

/// How many snapshots to keep of each period. The schedule does not touch the snapshots of other periods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotSchedule(pub(super) BTreeMap<SnapshotPeriod, usize>);

impl SnapshotSchedule {
    /// The periods of which the schedule takes snapshots.
    pub(super) fn periods(&self) -> impl Iterator<Item = SnapshotPeriod> {
        let kept = self.0.iter().filter(|(_, count)| **count > 0);
        kept.map(|(period, _)| *period)
    }
}

/// The value of the option `snapshots`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScheduleChoice {
    /// The volume follows the schedule for all volumes.
    Default,
    Own(SnapshotSchedule),
}

impl FromStr for ScheduleChoice {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        match parse::keyword(text).as_str() {
            "default" | "inherit" => Ok(Self::Default),
            _ => text.parse().map(Self::Own),
        }
    }
}

impl FromStr for SnapshotSchedule {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        let plain = parse::keyword(text);
        if matches!(plain.as_str(), "none" | "never") || parse::boolean(&plain) == Ok(false) {
            return Ok(Self::default());
        }

        let malformed = || ScheduleError::Malformed(text.into());
        let mut counts = BTreeMap::new();
        for part in plain.split([',', ';']) {
            // `daily:` comes from a script's empty variable. Read as `daily`, it would get the usual count,
            // and could remove snapshots that the script meant to keep.
            if part.trim_end().ends_with([':', '=']) {
                return Err(malformed());
            }
            for (period, count) in period_counts(&parse::rule_words(part)).ok_or_else(malformed)? {
                if counts.insert(period, count).is_some() {
                    return Err(ScheduleError::Repeated(period.word()));
                }
            }
        }

        if counts.is_empty() {
            return Err(malformed());
        }
        if counts.values().copied().fold(0, usize::saturating_add) > SCHEDULED_SNAPSHOTS_MAX {
            return Err(ScheduleError::TooMany);
        }
        Ok(Self(counts))
    }
}

impl fmt::Display for SnapshotSchedule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return formatter.write_str("none");
        }
        let parts = self
            .0
            .iter()
            .map(|(period, count)| format!("{}:{count}", period.word()));
        formatter.write_str(&parts.collect::<Vec<_>>().join(","))
    }
}

/// Reads the words between two commas: pairs of a period and a count in either order, or one period alone.
fn period_counts(words: &[&str]) -> Option<Vec<(SnapshotPeriod, usize)>> {
    let pair = |pair: &[&str]| match *pair {
        [word] if words.len() == 1 => adjective(word).map(|period| (period, usual_count(period))),
        // If the count comes first, only `6 hourly` is accepted. With `6h` or `6 hours`, people can mean the
        // interval.
        [number, word] if count(number).is_some() => adjective(word).zip(count(number)),
        [word, number] => adjective(word).or_else(|| noun(word)).zip(count(number)),
        _ => None,
    };
    words.chunks(2).map(pair).collect()
}

/// A number that overflows becomes the largest one, so that the error says "too many".
fn count(word: &str) -> Option<usize> {
    let is_number = word.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| word.parse().unwrap_or(usize::MAX))
}

fn adjective(word: &str) -> Option<SnapshotPeriod> {
    let word = if word == "nightly" { "daily" } else { word };
    SnapshotPeriod::ALL
        .into_iter()
        .find(|period| period.word() == word)
}

fn noun(word: &str) -> Option<SnapshotPeriod> {
    match word {
        "h" | "hour" | "hours" => Some(SnapshotPeriod::Hourly),
        "d" | "day" | "days" => Some(SnapshotPeriod::Daily),
        "w" | "week" | "weeks" => Some(SnapshotPeriod::Weekly),
        // `m` can mean minutes.
        "month" | "months" => Some(SnapshotPeriod::Monthly),
        _ => None,
    }
}

/// The count for a period that is given alone. It reaches back one period of the next longer kind.
fn usual_count(period: SnapshotPeriod) -> usize {
    match period {
        SnapshotPeriod::Hourly => 24,
        SnapshotPeriod::Daily => 7,
        SnapshotPeriod::Weekly => 4,
        SnapshotPeriod::Monthly => 12,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_are_understood_as_people_type_them() {
        let shown = |text: &str| text.parse::<SnapshotSchedule>().unwrap().to_string();
        for typed in [
            "hourly:24,daily:7,weekly:4",
            " Weekly: 4, DAILY = 7; hourly24,\r\n",
            "hourly=24 daily=7 weekly=4",
            "24 hourly, 7 daily, 4 weekly",
            "“h:24,days:7,week:4”",
            "hourly,nightly,weekly",
        ] {
            assert_eq!(shown(typed), "hourly:24,daily:7,weekly:4", "{typed}");
        }
        assert_eq!(shown("monthly:240,hourly:0"), "hourly:0,monthly:240");
        assert_eq!(["None", "off", "0"].map(shown), ["none"; 3]);
        assert_eq!(" Default".parse(), Ok(ScheduleChoice::Default));
    }

    #[test]
    fn unclear_schedules_are_refused() {
        let error = |text: &str| text.parse::<ScheduleChoice>().unwrap_err();
        for typed in
            "|,|24|6h|6 hours|m:5|hourly:-1|hourly:1.5|daily:1,5|daily:7d|dayly:7|none,daily:7|é1".split('|')
        {
            assert_eq!(error(typed), ScheduleError::Malformed(typed.into()));
        }
        for typed in ["daily:", "hourly= ,daily=7"] {
            assert_eq!(error(typed), ScheduleError::Malformed(typed.into()));
        }
        assert_eq!(error("daily:7,day:3"), ScheduleError::Repeated("daily"));
        assert_eq!(error("hourly:200,daily:41"), ScheduleError::TooMany);
        assert_eq!(
            error("daily:1,hourly:99999999999999999999999"),
            ScheduleError::TooMany
        );
    }
}
