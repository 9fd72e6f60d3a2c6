//! The administrator's settings for backups, from `bramble backup to`: the restic repository, its key, and
//! when and how to save. All nodes share them, as JSON in the replicated state.
//!
//! The part without secrets, the [`BackupPolicy`], is also written into each backup. So a new cluster that
//! connects to the repository continues with the same rules.

use std::collections::BTreeMap;

use bramble_base::human::{DAY_S, parse};
use serde::{Deserialize, Serialize};

use super::retention::BackupRetention;

/// This type has no `Debug`, so that the key cannot reach a log.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupSettings {
    /// The other fields stay while backups are off, so that a restore still works.
    pub is_on: bool,
    /// As restic takes it. Empty until the administrator has set one.
    pub repository: String,
    /// The password of the repository.
    pub key: String,
    /// Variables for restic, such as the credentials of S3.
    pub environment: BTreeMap<String, String>,
    /// When the nightly run starts: seconds after midnight in UTC.
    pub start_s: u64,
    /// Which backups stay.
    pub retention: BackupRetention,
    /// restic is ended when it uses more memory.
    pub memory_bytes_max: u64,
    /// restic is ended when it has moved no data for this time.
    pub timeout_s: u64,
    /// Paths outside of volumes that need no backup, relative to the mount point.
    pub ignored: Vec<String>,
    /// Counts the repositories that this cluster has created. It tells a new repository from an earlier one
    /// at the same address.
    pub repositories_created: u64,
}

impl Default for BackupSettings {
    fn default() -> Self {
        Self {
            is_on: false,
            repository: String::new(),
            key: String::new(),
            environment: BTreeMap::new(),
            start_s: 3 * 3600,
            retention: BackupRetention::default(),
            memory_bytes_max: 350 << 20,
            timeout_s: 1800,
            ignored: Vec::new(),
            repositories_created: 0,
        }
    }
}

/// The settings that each backup records for a new cluster. They contain no secret. Fields may be added but
/// never changed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct BackupPolicy {
    start_s: u64,
    pub(super) retention: BackupRetention,
    memory_bytes_max: u64,
    timeout_s: u64,
    ignored: Vec<String>,
}

impl BackupSettings {
    pub(super) fn policy(&self) -> BackupPolicy {
        BackupPolicy {
            start_s: self.start_s,
            retention: self.retention,
            memory_bytes_max: self.memory_bytes_max,
            timeout_s: self.timeout_s,
            ignored: self.ignored.clone(),
        }
    }

    /// Takes over the settings that an earlier cluster has recorded in a backup.
    pub(super) fn adopt(&mut self, policy: BackupPolicy) {
        let BackupPolicy {
            start_s,
            retention,
            memory_bytes_max,
            timeout_s,
            ignored,
        } = policy;
        self.start_s = start_s;
        self.retention = retention;
        self.memory_bytes_max = memory_bytes_max;
        self.timeout_s = timeout_s;
        self.ignored = ignored;
    }

    /// Whether both have the same address. A slash at its end makes no difference.
    #[must_use]
    pub fn has_repository_of(&self, other: &Self) -> bool {
        self.repository.trim_end_matches('/') == other.repository.trim_end_matches('/')
    }

    /// The directory of a repository that is a local path on a node, such as on a USB disk. `None` for a
    /// remote one.
    #[must_use]
    pub fn local_path(&self) -> Option<&str> {
        let path = self.repository.strip_prefix("local:");
        path.or_else(|| {
            (self.repository.starts_with('/') || !self.repository.contains(':')).then_some(&*self.repository)
        })
    }

    /// The password in an address such as `rest:https://USER:PASSWORD@HOST`.
    fn address_password(&self) -> Option<&str> {
        let (_, rest) = self.repository.split_once("://")?;
        let (login, _) = rest.rsplit_once('@')?;
        Some(login.split_once(':')?.1).filter(|password| !password.is_empty())
    }

    /// Removes the password of the repository's address from a text.
    #[must_use]
    pub fn redact(&self, text: &str) -> String {
        match self.address_password() {
            Some(password) => text.replace(&format!(":{password}@"), ":***@"),
            None => text.to_owned(),
        }
    }

    #[must_use]
    pub fn shown_repository(&self) -> String {
        self.redact(&self.repository)
    }

    /// The last time at which a nightly run was due, up to `now_s`.
    pub(super) fn night_at_s(&self, now_s: i64) -> i64 {
        now_s - (now_s - self.start_s.cast_signed()).rem_euclid(DAY_S.cast_signed())
    }
}

/// A text is no time of day.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("give a time of day such as 03:00, 23:30 or 3am")]
pub struct TimeOfDayError;

/// Parses `3`, `3am`, `11:30 pm` or `HH:MM:SS`. Returns the seconds after midnight.
pub fn parse_time_of_day(text: &str) -> Result<u64, TimeOfDayError> {
    let text = parse::keyword(text);
    let (digits, half) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let parts: Option<Vec<u64>> = parse::trim(digits)
        .split(':')
        .map(|part| part.parse().ok())
        .collect();
    let (hour, rest_s) = match parts.as_deref() {
        Some(&[hour]) => (hour, 0),
        Some(&[hour, minute @ 0..60]) => (hour, minute * 60),
        Some(&[hour, minute @ 0..60, second @ 0..60]) => (hour, minute * 60 + second),
        _ => return Err(TimeOfDayError),
    };

    match (hour, half) {
        (0..24, "") => Ok(hour * 3600 + rest_s),
        (1..=12, "am") => Ok(hour % 12 * 3600 + rest_s),
        (1..=12, "pm") => Ok((hour % 12 + 12) * 3600 + rest_s),
        _ => Err(TimeOfDayError),
    }
}
