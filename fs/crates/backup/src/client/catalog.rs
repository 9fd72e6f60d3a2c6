//! Turns restic's list of snapshots into the backups that a repository has.
//!
//! restic also keeps a snapshot of which it could not read all files. So a backup is two snapshots of restic:
//! first the files, and after a success a small *description*. Only the description says that the backup is
//! complete. The tags tell them apart:
//!
//! - The files have `volume:NAME`. Those outside of volumes have the name `/`.
//! - The description has `describes:ID`, `files:N`, `bytes:N`, `sequence:N`, `run:manual` or `run:nightly`,
//!   and `cluster:ID`.
//!
//! `restic copy` and `restic tag` give a snapshot a new id, so `describes:ID` can also match its field
//! `original`.
//!
//! A wall clock can be wrong, so backups are ordered by their *position* and not by their date. Each run
//! writes a `sequence` that is one more than the highest position in the repository. The position of a backup
//! is the larger of that number and its time in milliseconds, so that the backups of early releases, which
//! lack the tag, fit into the same order.
//!
//! A deletion needs evidence. A snapshot without a description can be a whole backup whose description is
//! lost. So it is offered for deletion only if the cluster has recorded that its save failed.

use std::collections::{BTreeMap, BTreeSet};

use bramble_base::human::calendar::{parse_rfc3339, shown_time};
use bramble_base::human::moment::{SavedMoment, WantedMoment};
use raftstore::clock::Timestamp;
use raftstore::meta::is_volume_name;
use serde::Deserialize;

use super::description::described_name;
use super::repository::SNAPSHOT_NAME;
use crate::outside::OUTSIDE_NAME;
use crate::retention::{BackupRetention, RetentionCandidate};

/// The names of the tags that Bramble writes as `NAME:VALUE`.
const OWN_TAGS: [&str; 7] = [
    "volume",
    "describes",
    "files",
    "bytes",
    "sequence",
    "run",
    "cluster",
];
/// The clocks of two healthy nodes differ by less.
pub(super) const CLOCK_SKEW_S_MAX: i64 = 60;

/// One entry of `restic snapshots --json`.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct ResticSnapshot {
    pub(super) id: String,
    /// The id before `restic copy`, `tag` or `rewrite` gave the snapshot a new one.
    pub(super) original: Option<String>,
    #[serde(default)]
    pub(super) hostname: String,
    pub(super) time: String,
    pub(super) paths: Option<Vec<String>>,
    #[serde(default)]
    pub(super) tags: Option<Vec<String>>,
}

impl ResticSnapshot {
    fn tag(&self, name: &str) -> Option<&str> {
        let mut tags = self.tags.iter().flatten();
        tags.find_map(|tag| tag.strip_prefix(name)?.strip_prefix(':'))
    }

    /// Whether it has a tag that Bramble has not written.
    fn has_other_tag(&self) -> bool {
        let is_own = |tag: &String| {
            tag.split_once(':')
                .is_some_and(|(name, _)| OWN_TAGS.contains(&name))
        };
        !self.tags.iter().flatten().all(is_own)
    }
}

/// A backup of one volume, or of the files outside of volumes.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredBackup {
    pub volume: String,
    /// restic's snapshot of the files.
    pub id: String,
    /// restic's snapshot of the description. Empty if there is none, so that the backup may be incomplete.
    pub(super) description_id: String,
    /// The cluster that has saved it. Older versions do not record it.
    pub(super) cluster: Option<String>,
    pub time: Timestamp,
    pub files: u64,
    pub bytes: u64,
    /// The position: the larger of the tag `sequence` and the time in milliseconds. It grows with each run,
    /// whatever the clocks say.
    sequence: u64,
    /// The tag `sequence` itself, or 0. The backups that one worker has saved in one run share it, and are of
    /// one moment.
    run_tag: u64,
    is_manual: bool,
    /// The administrator has given the backup a tag. It never expires.
    is_pinned: bool,
}

impl StoredBackup {
    fn of(volume: &str, time: Timestamp, files: &ResticSnapshot, description: &ResticSnapshot) -> Self {
        let number = |name| {
            description
                .tag(name)
                .and_then(|value| value.parse().ok())
                .unwrap_or(0)
        };
        let time_ms = u64::try_from(time.sec).unwrap_or(0) * 1000 + u64::from(time.nsec / 1_000_000);
        Self {
            volume: volume.to_owned(),
            id: files.id.clone(),
            description_id: description.id.clone(),
            cluster: description.tag("cluster").map(String::from),
            time,
            files: number("files"),
            bytes: number("bytes"),
            sequence: time_ms.max(number("sequence")),
            run_tag: number("sequence"),
            is_manual: description.tag("run") == Some("manual"),
            is_pinned: files.has_other_tag() || description.has_other_tag(),
        }
    }

    /// A backup that was saved later has a greater value.
    pub(super) fn position(&self) -> (u64, Timestamp) {
        (self.sequence, self.time)
    }

    /// See [`top_of`].
    #[must_use]
    pub fn top(&self) -> &'static str {
        top_of(&self.volume)
    }

    /// As restic shows it.
    #[must_use]
    pub fn short_id(&self) -> &str {
        short(&self.id)
    }
}

impl SavedMoment for StoredBackup {
    fn time_s(&self) -> i64 {
        self.time.sec
    }

    fn has_name(&self, name: &str) -> bool {
        name == self.short_id() || name == self.id
    }

    fn is_last_resort(&self) -> bool {
        self.description_id.is_empty()
    }
}

/// The directory of restic's snapshot that has the files. It is empty for [`OUTSIDE_NAME`]: there, the root
/// of the snapshot is the mount point.
pub(super) fn top_of(volume: &str) -> &'static str {
    if volume == OUTSIDE_NAME { "" } else { SNAPSHOT_NAME }
}

fn short(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

#[derive(Debug, Default)]
pub struct BackupCatalog {
    /// By volume, the last one saved first. No list is empty.
    pub volumes: BTreeMap<String, Vec<StoredBackup>>,
    /// Snapshots of files without a description, the newest first.
    pub(super) incomplete: Vec<StoredBackup>,
    /// The last description of each volume, if the snapshot of its files is gone.
    lost: Vec<StoredBackup>,
    /// The ids of the snapshots that restic cannot read.
    pub(super) unreadable: Vec<String>,
}

impl BackupCatalog {
    /// Pairs the snapshots with their descriptions. Snapshots without Bramble's tags are ignored.
    pub(super) fn of(snapshots: &[ResticSnapshot]) -> Self {
        // Ids are compared by their first eight digits, because a tag can have the short form.
        let descriptions: BTreeMap<_, _> = snapshots
            .iter()
            .filter_map(|snapshot| Some((short(snapshot.tag("describes")?), snapshot)))
            .collect();

        let mut catalog = Self::default();
        for snapshot in snapshots {
            let volume = snapshot
                .tag("volume")
                .filter(|name| is_volume_name(name) || *name == OUTSIDE_NAME);
            let (Some(volume), Some(time)) = (volume, parse_rfc3339(&snapshot.time)) else {
                continue;
            };
            let mut ids = std::iter::once(&snapshot.id).chain(&snapshot.original);
            if let Some(description) = ids.find_map(|id| descriptions.get(short(id))) {
                let backups = catalog.volumes.entry(volume.to_owned()).or_default();
                backups.push(StoredBackup::of(volume, time, snapshot, description));
            } else {
                catalog.incomplete.push(StoredBackup::of(
                    volume,
                    time,
                    snapshot,
                    &ResticSnapshot::default(),
                ));
            }
        }

        for backups in catalog.volumes.values_mut() {
            backups.sort_by_key(|backup| std::cmp::Reverse(backup.position()));
        }
        catalog
            .incomplete
            .sort_by_key(|backup| std::cmp::Reverse(backup.time));

        // Find the last description of each volume. If no backup has it, the last backup is lost.
        let described = descriptions.values().filter_map(|own| {
            let volume = described_name(own.paths.as_ref()?.first()?)?;
            Some(StoredBackup::of(volume, parse_rfc3339(&own.time)?, own, own))
        });
        let mut last: Vec<_> = described.collect();
        last.sort_by_key(|own| (own.volume.clone(), std::cmp::Reverse(own.position())));
        last.dedup_by(|earlier, later| earlier.volume == later.volume);
        last.retain(|own| {
            catalog
                .volumes
                .get(&own.volume)
                .into_iter()
                .flatten()
                .all(|backup| backup.description_id != own.id)
        });
        catalog.lost = last;
        catalog
    }

    /// The backup of a volume that fits `wanted` best. As a last resort, that can be one without a
    /// description.
    #[must_use]
    pub fn best(&self, volume: &str, wanted: &WantedMoment) -> Option<&StoredBackup> {
        let complete = self.volumes.get(volume).into_iter().flatten();
        let incomplete = self.incomplete.iter().filter(|backup| backup.volume == volume);
        wanted.best(complete.chain(incomplete))
    }

    /// The complete backup of a volume that was saved last, or the one with the last date that is not after
    /// `until_s`.
    #[must_use]
    pub fn newest(&self, volume: &str, until_s: Option<i64>) -> Option<&StoredBackup> {
        WantedMoment::new(None, until_s).best(self.volumes.get(volume)?)
    }

    /// One backup for each of the volumes, from the last run up to `until_s` that has saved them all.
    #[must_use]
    pub fn of_one_run(&self, volumes: &[&str], until_s: Option<i64>) -> Option<Vec<&StoredBackup>> {
        let firsts = WantedMoment::new(None, until_s).ranked(self.volumes.get(*volumes.first()?)?);
        let mut runs = firsts.into_iter();
        runs.find_map(|first| volumes.iter().map(|name| self.twin_of(first, name)).collect())
    }

    /// The backup of `volume` from the same run as `backup`.
    pub(super) fn twin_of(&self, backup: &StoredBackup, volume: &str) -> Option<&StoredBackup> {
        let is_twin = |other: &&StoredBackup| {
            *other == backup
                || backup.run_tag > 0 && (other.run_tag, &other.cluster) == (backup.run_tag, &backup.cluster)
        };
        self.volumes.get(volume)?.iter().find(is_twin)
    }

    /// As [`BackupCatalog::newest`], among all volumes.
    #[must_use]
    pub fn newest_of_all(&self, until_s: Option<i64>) -> Option<&StoredBackup> {
        let newest = self.volumes.keys().filter_map(|name| self.newest(name, until_s));
        newest.max_by_key(|backup| backup.position())
    }

    /// The tags that place a new backup after all present ones.
    pub(super) fn next_tags(&self, is_manual: bool) -> String {
        let last = self.newest_of_all(None).map_or(0, |backup| backup.sequence);
        let run = if is_manual { "manual" } else { "nightly" };
        format!("sequence:{},run:{run}", last.saturating_add(1))
    }

    /// The ids of the snapshots that `retention` lets go, among the complete backups of a volume: both the
    /// files and the descriptions. Backups that the administrator has tagged stay, and do not count.
    pub(super) fn expired(&self, volume: &str, retention: &BackupRetention) -> BTreeSet<&str> {
        let backups = self.volumes.get(volume).into_iter().flatten();
        let (mut kept, counted): (Vec<_>, Vec<_>) = backups.partition(|backup| backup.is_pinned);
        let candidates = counted.iter().map(|backup| RetentionCandidate {
            time_s: backup.time.sec,
            is_manual: backup.is_manual,
        });

        let mut expired = BTreeSet::new();
        for (&backup, stays) in counted
            .iter()
            .zip(retention.select(&candidates.collect::<Vec<_>>()))
        {
            if stays {
                kept.push(backup);
            } else {
                expired.extend([backup.id.as_str(), backup.description_id.as_str()]);
            }
        }
        assert!(
            expired.is_empty() || !kept.is_empty(),
            "all backups of {volume} would be deleted"
        );

        // After `restic rewrite`, two backups can share one description. It stays while either of them does.
        for backup in kept {
            expired.remove(backup.description_id.as_str());
        }
        expired
    }

    /// The ids of a volume's snapshots that failed saves have left. `failed` is the cluster's list of those.
    /// Any other snapshot without a description can be a whole backup whose description is lost.
    pub(super) fn left_by(&self, volume: &str, failed: &[String]) -> Vec<&str> {
        let has_failed = |id: &str| failed.iter().any(|failed| short(failed) == short(id));
        let left = self
            .incomplete
            .iter()
            .filter(|backup| backup.volume == volume && has_failed(&backup.id));
        left.map(|backup| backup.id.as_str()).collect()
    }

    /// Why the list of backups or their dates may be wrong, in whole sentences.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let unreadable = self.unreadable.first().map(|id| {
            format!(
                "restic cannot read {} snapshot(s), so backups may be missing, and Bramble deletes none. If that lasts, \
                 move the file snapshots/{id} out of the repository.",
                self.unreadable.len()
            )
        });
        let misdated = self.volumes.values().find_map(|backups| match backups.as_slice() {
            [last, earlier, ..] if last.time.sec + CLOCK_SKEW_S_MAX < earlier.time.sec => Some(format!(
                "The last backup of {} is dated {}, and the one before it {}. Check the clocks of the nodes.",
                last.volume,
                shown_time(last.time.sec),
                shown_time(earlier.time.sec)
            )),
            _ => None,
        });
        unreadable.into_iter().chain(misdated).collect()
    }

    /// One sentence for each volume with snapshots that lack a description, or whose last backup is gone.
    #[must_use]
    pub fn incomplete_notes(&self) -> BTreeMap<&str, String> {
        let mut incomplete: Vec<_> = self.incomplete.iter().collect();
        incomplete.sort_by_key(|backup| (&backup.volume, backup.time));
        let notes = incomplete.chunk_by(|one, next| one.volume == next.volume).filter_map(|all| {
            let StoredBackup { volume, id, time, .. } = all.last()?;
            let note = format!(
                "{} snapshot(s) of {volume} have no description, and may lack files. The newest is {} of {}. To restore \
                 it, give its id with --id.",
                all.len(),
                short(id),
                shown_time(time.sec)
            );
            Some((volume.as_str(), note))
        });
        let lost = self.lost.iter().map(|StoredBackup { volume, time, .. }| {
            let time = shown_time(time.sec);
            (
                volume.as_str(),
                format!("The last backup of {volume}, of {time}, is missing."),
            )
        });
        notes.chain(lost).collect()
    }
}
