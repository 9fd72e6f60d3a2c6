//! Which backups a repository has.
//!
//! A backup is two snapshots of restic: the files, and then their description. restic also keeps a snapshot of which it
//! could not read all files, so only the description says that a backup is complete.

use std::collections::BTreeMap;

use raftstore::clock::Timestamp;
use raftstore::meta::is_volume_name;
use serde::{Deserialize, Serialize};

use crate::backup::calls::VolumeDefinition;
use crate::backup::retention::BackupRetention;
use crate::human::calendar::parse_rfc3339;

/// One entry of `restic snapshots --json`.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct ResticSnapshot {
    pub(super) id: String,
    pub(super) time: String,
    #[serde(default)]
    pub(super) tags: Option<Vec<String>>,
}

impl ResticSnapshot {
    fn tag(&self, name: &str) -> Option<&str> {
        let mut tags = self.tags.iter().flatten();
        tags.find_map(|tag| tag.strip_prefix(name)?.strip_prefix(':'))
    }
}

/// What a new cluster needs besides the files. Fields may be added but never changed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct BackupDescription {
    pub(super) volume: VolumeDefinition,
    /// The names of all volumes that the cluster had.
    pub(super) cluster_volumes: Vec<String>,
    /// The shared record of the snapshot schedules.
    pub(super) schedules_base64: String,
}

/// A complete backup of one volume.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredBackup {
    pub volume: String,
    /// restic's snapshot of the files.
    pub id: String,
    pub(super) description_id: String,
    pub time: Timestamp,
    pub files: u64,
    pub bytes: u64,
}

impl StoredBackup {
    /// As restic shows it.
    #[must_use]
    pub fn short_id(&self) -> &str {
        short(&self.id)
    }
}

fn short(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

#[derive(Debug, Default)]
pub struct BackupCatalog {
    /// By volume, the newest first. No list is empty.
    pub volumes: BTreeMap<String, Vec<StoredBackup>>,
    /// Snapshots of files without a description: volume, id and time.
    incomplete: Vec<(String, String, Timestamp)>,
}

impl BackupCatalog {
    pub(super) fn of(snapshots: &[ResticSnapshot]) -> Self {
        let descriptions: BTreeMap<_, _> = snapshots
            .iter()
            .filter_map(|snapshot| Some((short(snapshot.tag("describes")?), snapshot)))
            .collect();
        let mut catalog = Self::default();
        for snapshot in snapshots {
            let volume = snapshot.tag("volume").filter(|name| is_volume_name(name));
            let (Some(volume), Some(time)) = (volume, parse_rfc3339(&snapshot.time)) else {
                continue;
            };
            let (volume, id) = (volume.to_owned(), snapshot.id.clone());
            let Some(description) = descriptions.get(short(&id)) else {
                catalog.incomplete.push((volume, id, time));
                continue;
            };
            let number = |name| {
                description
                    .tag(name)
                    .and_then(|value| value.parse().ok())
                    .unwrap_or(0)
            };
            catalog
                .volumes
                .entry(volume.clone())
                .or_default()
                .push(StoredBackup {
                    volume,
                    id,
                    description_id: description.id.clone(),
                    time,
                    files: number("files"),
                    bytes: number("bytes"),
                });
        }
        for backups in catalog.volumes.values_mut() {
            backups.sort_by_key(|backup| std::cmp::Reverse(backup.time));
        }
        catalog
    }

    /// The newest backup of a volume that is not after `until_s`.
    #[must_use]
    pub fn newest(&self, volume: &str, until_s: i64) -> Option<&StoredBackup> {
        self.volumes
            .get(volume)?
            .iter()
            .find(|backup| backup.time.sec <= until_s)
    }

    /// The ids of restic's snapshots that can go.
    pub(super) fn expired(&self, retention: &BackupRetention) -> Vec<&str> {
        if *retention == BackupRetention::ALL {
            return Vec::new();
        }
        let mut expired = Vec::new();
        for backups in self.volumes.values() {
            let times_s: Vec<_> = backups.iter().map(|backup| backup.time.sec).collect();
            for (backup, stays) in backups.iter().zip(retention.select(&times_s)) {
                if !stays {
                    expired.extend([backup.description_id.as_str(), backup.id.as_str()]);
                }
            }
        }
        // Until a complete backup follows, an incomplete one has the newest copy of some files.
        let superseded = self.incomplete.iter().filter(|(volume, _, time)| {
            self.newest(volume, i64::MAX)
                .is_some_and(|newest| newest.time > *time)
        });
        expired.extend(superseded.map(|(_, id, _)| id.as_str()));
        expired
    }
}
