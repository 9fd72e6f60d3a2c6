//! Decides which backups of a volume stay, by rules such as `last:3,daily:7,weekly:4,monthly:6`. Pure
//! functions, which the worker calls at the end of a run.
//!
//! `daily:7` keeps the last backup of each of the last seven days that have one. restic has such rules too,
//! but they would also count its incomplete snapshots.
//!
//! A deletion cannot be undone, and the dates come from wall clocks that can be wrong. So the backups arrive
//! in the order in which they were saved, which needs no clock, and the rules are applied four times: with
//! and without the manual backups, and with and without those whose dates are doubtful. A backup stays if any
//! of the four keeps it.
//!
//! - The newest backup always stays.
//! - A manual backup, or one with a doubtful date, displaces no nightly one whose date is plausible.
//! - The present time plays no part, so nothing expires while no new backup arrives.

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
    /// A command has made it, and not the nightly run.
    pub(super) is_manual: bool,
}

/// How many backups stay: the `last` ones, and one for each of so many days, weeks, months and years. Each
/// number counts only periods that have a backup.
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
    /// All backups stay: Bramble deletes nothing in the repository. The parser refuses rules that keep
    /// nothing, so zeros can stand for this.
    pub const ALL: Self = Self {
        last: 0,
        daily: 0,
        weekly: 0,
        monthly: 0,
        yearly: 0,
    };

    /// Takes the backups of a volume, the last one saved first. Returns for each backup whether it stays.
    pub(super) fn select(&self, backups: &[RetentionCandidate]) -> Vec<bool> {
        if *self == Self::ALL || backups.is_empty() {
            return vec![true; backups.len()];
        }
        let newest = &backups[0];

        // If a date is after that of the newest backup, one of the two is wrong. Such a backup stays, and
        // does not count.
        let mut stays: Vec<_> = backups
            .iter()
            .map(|backup| backup.time_s > newest.time_s)
            .collect();
        let counted: Vec<_> = (0..backups.len()).filter(|index| !stays[*index]).collect();

        // A backup with a doubtful date or a manual one must not displace another. So the rules also apply
        // without them.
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

    /// Applies the rules to the backups at these indexes, the last one saved first. Returns the indexes that
    /// stay, some of them repeatedly.
    fn kept_of(&self, backups: &[RetentionCandidate], mut indexes: Vec<usize>) -> Vec<usize> {
        // `daily:7` also keeps the last seven backups, which needs no clock.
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

/// The `indexes` without the backups that are dated before one that was saved earlier, and without the newest
/// backup (index 0) if it follows a long gap.
fn with_plausible_dates(backups: &[RetentionCandidate], indexes: &[usize]) -> Vec<usize> {
    let mut plausible = Vec::new();
    let mut latest_s = i64::MIN;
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

/// Why a text is no set of rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RetentionError {
    #[error("give numbers as in {},yearly:2, or all", BackupRetention::default())]
    Malformed,
    #[error("these rules keep nothing: give a number above 0, or all")]
    KeepsNothing,
}

/// Accepts `all`, or pairs of a period and a count in either order.
impl FromStr for BackupRetention {
    type Err = RetentionError;

    fn from_str(text: &str) -> Result<Self, RetentionError> {
        let mut retention = Self::ALL;
        let text = parse::keyword(text);
        if text == "all" {
            return Ok(retention);
        }

        for part in text.split([',', ';']) {
            let words = parse::rule_words(parse::trim(part));
            // Each part needs at least one whole pair. `daily:` from a script's empty variable must not drop
            // the rule.
            let (rules @ [_, ..], []) = words.as_chunks() else {
                return Err(RetentionError::Malformed);
            };
            for &[first, second] in rules {
                let (name, count) = match (parse::count(first), parse::count(second)) {
                    (Ok(count), _) => (second, count),
                    (_, count) => (first, count.map_err(|_| RetentionError::Malformed)?),
                };
                match name {
                    "last" => retention.last = count,
                    "daily" | "nightly" | "day" | "days" | "d" => retention.daily = count,
                    "weekly" | "week" | "weeks" | "w" => retention.weekly = count,
                    "monthly" | "month" | "months" => retention.monthly = count,
                    "yearly" | "year" | "years" | "y" => retention.yearly = count,
                    _ => return Err(RetentionError::Malformed),
                }
            }
        }

        if retention == Self::ALL {
            return Err(RetentionError::KeepsNothing);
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
