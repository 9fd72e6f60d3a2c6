//! The periods of a snapshot schedule: hours, days, weeks and months of the calendar, in UTC. A schedule
//! takes one snapshot in each, and names it after the period and the time.

use bramble_base::human::{DAY_S, HOUR_S, calendar};
use serde::{Deserialize, Serialize};

/// Ordered by length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum SnapshotPeriod {
    Hourly,
    Daily,
    Weekly,
    Monthly,
}

impl SnapshotPeriod {
    pub(super) const ALL: [Self; 4] = [Self::Hourly, Self::Daily, Self::Weekly, Self::Monthly];

    pub(super) fn word(self) -> &'static str {
        match self {
            Self::Hourly => "hourly",
            Self::Daily => "daily",
            Self::Weekly => "weekly",
            Self::Monthly => "monthly",
        }
    }

    /// For a month, the average: four years have 1,461 days and 48 months.
    pub(super) fn length_s(self) -> u64 {
        match self {
            Self::Hourly => HOUR_S,
            Self::Daily => DAY_S,
            Self::Weekly => 7 * DAY_S,
            Self::Monthly => 1461 * DAY_S / 48,
        }
    }

    /// Whether two times of the wall clock are in the same hour, day, week or month.
    pub(super) fn contains_both(self, first_s: i64, second_s: i64) -> bool {
        let number = |wall_s: i64| match self {
            Self::Hourly => wall_s.div_euclid(HOUR_S.cast_signed()),
            Self::Daily => calendar::day_number(wall_s),
            Self::Weekly => calendar::week_number(wall_s),
            Self::Monthly => calendar::month_number(wall_s),
        };
        number(first_s) == number(second_s)
    }

    /// As in `hourly-2026-12-22T1400Z`. The time has no colon, because the name of a snapshot cannot have
    /// one.
    pub(super) fn snapshot_name(self, wall_s: i64) -> String {
        format!(
            "{}-{}",
            self.word(),
            calendar::format_time(wall_s, "%Y-%m-%dT%H%MZ")
        )
    }
}

#[cfg(test)]
mod tests {
    use bramble_base::space::is_scheduled_name;

    use super::SnapshotPeriod::{Monthly, Weekly};
    use super::*;

    #[test]
    fn periods_follow_the_calendar() {
        // Monday, 1 February 2027.
        let monday_s = 1_801_440_000;
        let day_s = DAY_S.cast_signed();
        for period in SnapshotPeriod::ALL {
            assert!(!period.contains_both(monday_s - 1, monday_s));
            assert!(period.contains_both(monday_s, monday_s + 3599));
            assert!(is_scheduled_name(&period.snapshot_name(monday_s)));
            assert!(raftstore::meta::is_volume_name(&period.snapshot_name(i64::MIN)));
        }
        assert!(Weekly.contains_both(monday_s, monday_s + 7 * day_s - 1));
        assert!(Monthly.contains_both(monday_s, monday_s + 28 * day_s - 1));
        assert!(!Monthly.contains_both(monday_s, monday_s + 365 * day_s));
        assert_eq!(Weekly.snapshot_name(monday_s - 1), "weekly-2027-01-31T2359Z");
        assert!(!is_scheduled_name("daily-2027-01-31") && !is_scheduled_name("daily"));
    }
}
