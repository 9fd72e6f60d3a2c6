//! Decides which backups of a volume stay.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::human::{calendar, parse};

/// Each number counts only periods that have a backup. So nothing expires while no new backup arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRetention {
    last: usize,
    daily: usize,
    weekly: usize,
    monthly: usize,
}

impl Default for BackupRetention {
    fn default() -> Self {
        Self {
            last: 3,
            daily: 7,
            weekly: 4,
            monthly: 6,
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
    };

    /// Takes the times of a volume's backups, the newest first. Returns for each backup whether it stays.
    pub(super) fn select(&self, times_s: &[i64]) -> Vec<bool> {
        let is_all = *self == Self::ALL;
        let mut stays: Vec<_> = (0..times_s.len())
            .map(|index| is_all || index < self.last)
            .collect();
        for (count, period_of) in [
            (self.daily, calendar::day_number as fn(i64) -> i64),
            (self.weekly, calendar::week_number),
            (self.monthly, calendar::month_number),
        ] {
            let mut newer = None;
            let last_of_period = (0..times_s.len()).filter(|index| {
                let period = period_of(times_s[*index]);
                newer.replace(period) != Some(period)
            });
            for index in last_of_period.take(count) {
                stays[index] = true;
            }
        }
        stays
    }
}

impl FromStr for BackupRetention {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut retention = Self::ALL;
        if parse::trim(text).eq_ignore_ascii_case("all") {
            return Ok(retention);
        }
        let usage = || format!("give numbers above 0 as in {}, or all", Self::default());
        for rule in text.split(',') {
            let (name, count) = rule.split_once(':').ok_or_else(usage)?;
            let field = match parse::trim(name) {
                "last" => &mut retention.last,
                "daily" => &mut retention.daily,
                "weekly" => &mut retention.weekly,
                "monthly" => &mut retention.monthly,
                _ => return Err(usage()),
            };
            *field = parse::count(count)
                .ok()
                .filter(|count| *count > 0)
                .ok_or_else(usage)?;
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
        ];
        let given = rules.iter().filter(|(_, count)| *count > 0);
        let given: Vec<_> = given.map(|(name, count)| format!("{name}:{count}")).collect();
        formatter.write_str(&given.join(","))
    }
}
