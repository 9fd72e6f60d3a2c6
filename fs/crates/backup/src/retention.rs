//! Decides which backups of a volume stay.

use std::cmp::Reverse;
use std::fmt;
use std::str::FromStr;

use bramble_base::human::{DAY_S, calendar, parse};
use serde::{Deserialize, Serialize};

/// After a longer gap, the date of the newest backup can come from a clock that is ahead.
const TRUSTED_GAP_S_MAX: u64 = 2 * DAY_S;

/// What the rules know of a backup.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetentionCandidate {
    pub(super) time_s: i64,
    pub(super) is_manual: bool,
}

/// Each number counts only periods that have a backup. So nothing expires while no new backup arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRetention {
    last: usize,
    daily: usize,
    weekly: usize,
    monthly: usize,
    #[serde(default)]
    pub(super) yearly: usize,
}

impl Default for BackupRetention {
    fn default() -> Self {
        Self {
            last: 3,
            daily: 7,
            weekly: 4,
            monthly: 6,
            yearly: 0,
        }
    }
}

impl BackupRetention {
    /// Bramble deletes nothing in the repository.
    pub const ALL: Self = Self {
        last: 0,
        daily: 0,
        weekly: 0,
        monthly: 0,
        yearly: 0,
    };

    /// Takes the backups of a volume, the last one saved first. Returns for each backup whether it stays.
    pub(super) fn select(&self, backups: &[RetentionCandidate]) -> Vec<bool> {
        let Some(newest) = backups.first().filter(|_| *self != Self::ALL) else {
            return vec![true; backups.len()];
        };
        // If a date is after that of the newest backup, one of the two is wrong. Such a backup stays, and does not count.
        let mut stays: Vec<_> = backups
            .iter()
            .map(|backup| backup.time_s > newest.time_s)
            .collect();
        let counted: Vec<_> = (0..backups.len()).filter(|index| !stays[*index]).collect();
        // A backup with a doubtful date or a manual one must not displace another. So the rules also apply without them.
        for all in [with_plausible_dates(backups, &counted), counted] {
            let nightly = all
                .iter()
                .copied()
                .filter(|index| !backups[*index].is_manual)
                .collect();
            for index in [nightly, all]
                .into_iter()
                .flat_map(|some| self.kept_of(backups, some))
            {
                stays[index] = true;
            }
        }
        stays
    }

    /// Applies the rules to the backups at these indexes.
    fn kept_of(&self, backups: &[RetentionCandidate], mut indexes: Vec<usize>) -> Vec<usize> {
        // `daily` also counts backups, which needs no clock.
        let recent = self.last.max(self.daily).max(1);
        let mut kept: Vec<_> = indexes.iter().copied().take(recent).collect();
        indexes.sort_by_key(|index| Reverse(backups[*index].time_s));
        for (count, period_of) in [
            (self.daily, calendar::day_number as fn(i64) -> i64),
            (self.weekly, calendar::week_number),
            (self.monthly, calendar::month_number),
            (self.yearly, |time_s| {
                calendar::month_number(time_s).div_euclid(12)
            }),
        ] {
            let mut last_of_period = indexes.clone();
            last_of_period.dedup_by_key(|index| period_of(backups[*index].time_s));
            kept.extend(last_of_period.into_iter().take(count));
        }
        kept
    }
}

/// Leaves out the backups that are dated before an earlier one, and the newest one if it follows a long gap.
fn with_plausible_dates(backups: &[RetentionCandidate], indexes: &[usize]) -> Vec<usize> {
    let (mut plausible, mut latest_s) = (Vec::new(), i64::MIN);
    for &index in indexes.iter().rev() {
        let time_s = backups[index].time_s;
        if time_s >= latest_s && (index > 0 || time_s.abs_diff(latest_s) <= TRUSTED_GAP_S_MAX) {
            latest_s = time_s;
            plausible.push(index);
        }
    }
    plausible.reverse();
    plausible
}

impl FromStr for BackupRetention {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut retention = Self::ALL;
        let text = parse::keyword(text);
        if text == "all" {
            return Ok(retention);
        }
        let usage = || format!("give numbers as in {},yearly:2, or all", Self::default());
        for part in text.split([',', ';']) {
            let words = parse::rule_words(parse::trim(part));
            // A script's empty variable must not drop a rule.
            let (rules @ [_, ..], []) = words.as_chunks() else {
                return Err(usage());
            };
            for &[first, second] in rules {
                let (name, count) = match (parse::count(first), parse::count(second)) {
                    (Ok(count), _) => (second, count),
                    (_, count) => (first, count.map_err(|_| usage())?),
                };
                match name {
                    "last" => retention.last = count,
                    "daily" | "nightly" | "day" | "days" | "d" => retention.daily = count,
                    "weekly" | "week" | "weeks" | "w" => retention.weekly = count,
                    "monthly" | "month" | "months" => retention.monthly = count,
                    "yearly" | "year" | "years" | "y" => retention.yearly = count,
                    _ => return Err(usage()),
                }
            }
        }
        if retention == Self::ALL {
            return Err("these rules keep nothing: give a number above 0, or all".into());
        }
        Ok(retention)
    }
}

impl fmt::Display for BackupRetention {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::ALL {
            return formatter.write_str("all");
        }
        let rules = [
            ("last", self.last),
            ("daily", self.daily),
            ("weekly", self.weekly),
            ("monthly", self.monthly),
            ("yearly", self.yearly),
        ];
        let given = rules.iter().filter(|(_, count)| *count > 0);
        let given: Vec<_> = given.map(|(name, count)| format!("{name}:{count}")).collect();
        formatter.write_str(&given.join(","))
    }
}
