//! Searches the snapshots and the backups for the versions of a path, for `bramble undelete`.
//!
//! A *source* is a snapshot or a backup that may have the path. Snapshots are read through the mount, and are
//! quick to search. The backups' repository is slow, and can be away. So the search is a lazy iterator in two
//! stages:
//!
//! 1. The snapshots that are newer than the last backup, which no backup can beat.
//! 2. Only if the caller asks for more: all backups, together with the other snapshots.
//!
//! Each stage yields the newest version first. But a *last resort* comes after all others, because it is
//! probably not the wanted one: a version that an earlier restore has replaced, or a backup that lacks a part
//! of the directory.
//!
//! A source that cannot be searched yields an error at its place, and the search goes on. So the caller knows
//! that it may have missed a version.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use bramble_backup::BackupOverview;
use bramble_backup::client::{ResticRepository, SNAPSHOT_NAME, StoredBackup, VersionStamp};
use bramble_base::human::calendar::{parse_rfc3339, shown_time};
use bramble_base::human::moment::{SavedMoment, WantedMoment};
use bramble_base::space::is_restore_undo;
use bramble_volumes::VolumeList;
use raftstore::clock::Timestamp;
use raftstore::meta::{OUTSIDE_NAME, VOLUMES_DIRECTORY, row_ino};

use crate::command::Explain as _;
use crate::import::path_copier::PathCopier;

/// A snapshot or a backup that may have the path.
pub(super) struct VersionSource {
    /// The name of a snapshot, or the short id of a backup.
    pub(super) id: String,
    pub(super) saved_at_s: i64,
    pub(super) volume: String,
    /// The directory of the volume, relative to the mount point.
    pub(super) directory: PathBuf,
    /// `None` for a snapshot.
    pub(super) backup: Option<StoredBackup>,
    /// Absolute for a snapshot, and relative to the volume for a backup.
    pub(super) path: PathBuf,
    /// A restore has replaced this version, or it is a backup and the backups ignore a path inside of it.
    is_last_resort: bool,
}

impl SavedMoment for VersionSource {
    fn time_s(&self) -> i64 {
        self.saved_at_s
    }

    fn has_name(&self, name: &str) -> bool {
        self.id == name
    }

    fn is_last_resort(&self) -> bool {
        self.is_last_resort
    }
}

impl VersionSource {
    pub(super) fn kind(&self) -> &'static str {
        if self.backup.is_some() {
            "backup"
        } else {
            "snapshot"
        }
    }

    pub(super) fn describe(&self) -> String {
        format!(
            "the {} {} of {}",
            self.kind(),
            self.id,
            shown_time(self.saved_at_s)
        )
    }
}

pub(super) struct VersionSearch<'a> {
    /// The cluster's backup settings, and the results of its runs.
    pub(super) overview: &'a BackupOverview,
    pub(super) volumes: VolumeList,
    pub(super) repository: ResticRepository,
    pub(super) files: &'a PathCopier,
    pub(super) mount: &'a Path,
    /// The path to search for, relative to the mount point.
    pub(super) path: &'a Path,
}

impl VersionSearch<'_> {
    /// Yields the versions that fit `wanted`, the best one first, each with its source and its stamp (its
    /// kind, size and time). An error stands for sources that could not be searched.
    pub(super) fn versions(
        &self,
        wanted: &WantedMoment,
    ) -> impl Iterator<Item = Result<(VersionSource, VersionStamp)>> {
        let results = self.overview.results.volumes.iter();
        let saved = results.filter(|(volume, _)| {
            self.directory(volume)
                .is_some_and(|top| self.path.starts_with(top))
        });
        let last_backup_s = saved.filter_map(|(_, result)| result.saved_at_s).max();

        // If there is no backup, `last_backup_s` is `None`, which is less than any time.
        let (newer, mut older): (Vec<_>, Vec<_>) = self
            .snapshots()
            .partition(|source| !source.is_last_resort && Some(source.saved_at_s) > last_backup_s);
        let ranked = |sources| wanted.ranked(newest_first(sources)).into_iter().map(Ok);
        // `once_with` puts off the opening of the repository until the first stage is used up.
        let older = std::iter::once_with(move || {
            let failure = self.backups().map(|backups| older.extend(backups)).err();
            failure.map(Err).into_iter().chain(ranked(older))
        });

        let sources = ranked(newer).chain(older.flatten());
        sources.filter_map(|source| source.and_then(|source| self.look_into(source)).transpose())
    }

    /// The paths below the searched one that the backups ignore.
    pub(super) fn ignored_inside(&self) -> impl Iterator<Item = &String> {
        let ignored = self.overview.settings.ignored.iter();
        ignored.filter(|path| Path::new(path).starts_with(self.path))
    }

    /// Whether an earlier restore has replaced this version, so that the administrator has rejected it once.
    ///
    /// Each restore takes a snapshot of the files that it replaces. For a volume, these are all its files.
    /// But one snapshot covers all files outside of volumes, also those that the restore has left alone.
    /// There, a version counts as replaced only if its parent directory was.
    fn is_rejected(&self, source: &VersionSource) -> bool {
        if !is_restore_undo(&source.id) {
            return false;
        }
        source.volume != OUTSIDE_NAME || self.has_new_parent(source) == Some(true)
    }

    /// Whether the path's parent is another directory now than in the snapshot `source`. `None` if it is
    /// missing in either. A restored directory gets a new inode, and `row_ino` gives the number that an inode
    /// of a snapshot had.
    fn has_new_parent(&self, source: &VersionSource) -> Option<bool> {
        let number_of = |path: &Path| Some(path.symlink_metadata().ok()?.ino());
        let present = number_of(self.mount.join(self.path).parent()?)?;
        Some(row_ino(number_of(source.path.parent()?)?) != present)
    }

    /// The version of the path in `source`, or `None` if the source lacks the path.
    fn look_into(&self, source: VersionSource) -> Result<Option<(VersionSource, VersionStamp)>> {
        let failed = format!("cannot search {}", source.describe());
        let stamp = match &source.backup {
            Some(backup) => self.repository.find_path(backup, &source.path).explain(failed)?,
            None => stamp_of(self.files, &source.path).explain(failed)?,
        };
        Ok(stamp.map(|stamp| (source, stamp)))
    }

    /// The directory of a volume, relative to the mount point.
    fn directory(&self, volume: &str) -> Option<PathBuf> {
        self.volumes.directory_of(volume).map(PathBuf::from)
    }

    /// The snapshots of the volumes whose directory contains the path.
    fn snapshots(&self) -> impl Iterator<Item = VersionSource> {
        let all = self.volumes.all_snapshots();
        // A backup run takes a snapshot for its own use, and may remove it during our copy. So that one is
        // left out.
        all.filter(|snapshot| snapshot.name != SNAPSHOT_NAME)
            .filter_map(|snapshot| {
                let volume = snapshot.volume.clone();
                let directory = self
                    .directory(&volume)
                    .unwrap_or_else(|| usual_directory(&volume));
                let mut source = VersionSource {
                    id: snapshot.name.clone(),
                    saved_at_s: parse_rfc3339(&snapshot.created)?.sec,
                    path: self
                        .mount
                        .join(&snapshot.path)
                        .join(self.path.strip_prefix(&directory).ok()?),
                    backup: None,
                    volume,
                    directory,
                    is_last_resort: false,
                };
                source.is_last_resort = self.is_rejected(&source);
                Some(source)
            })
    }

    /// Opens the repository, and returns the backups of the volumes whose directory contains the path.
    fn backups(&self) -> Result<Vec<VersionSource>> {
        let mut sources = Vec::new();
        if self.overview.settings.repository.is_empty() {
            return Ok(sources);
        }

        let catalog = self.repository.catalog().map_err(|error| {
            let usual = &self.overview.results.last_node;
            let advice = (!usual.is_empty() && *usual != self.overview.node)
                .then(|| format!(". If only {usual} reaches them, run this command there"));
            anyhow!("cannot search the backups: {error}{}", advice.unwrap_or_default())
        })?;
        for warning in catalog.warnings() {
            eprintln!("WARNING: {warning}");
        }

        for (volume, backups) in catalog.volumes {
            // For a volume that the cluster no longer knows, its backups tell the directory. Errors are
            // ignored, because a damaged description of one volume must not hide the backups of the others.
            let described = || {
                backups
                    .iter()
                    .find_map(|backup| self.repository.volume_path(backup).ok())?
                    .map(PathBuf::from)
            };
            let directory = self
                .directory(&volume)
                .or_else(described)
                .unwrap_or_else(|| usual_directory(&volume));
            let Ok(path) = self.path.strip_prefix(&directory) else {
                continue;
            };
            sources.extend(backups.into_iter().rev().map(|backup| VersionSource {
                id: backup.short_id().to_owned(),
                saved_at_s: backup.time.sec,
                volume: volume.clone(),
                directory: directory.clone(),
                backup: Some(backup),
                path: path.to_owned(),
                is_last_resort: self.ignored_inside().next().is_some(),
            }));
        }
        Ok(sources)
    }
}

/// Where a volume is unless it was created with `--path`.
fn usual_directory(volume: &str) -> PathBuf {
    Path::new(VOLUMES_DIRECTORY).join(volume)
}

fn newest_first(mut sources: Vec<VersionSource>) -> impl Iterator<Item = VersionSource> {
    sources.sort_by_key(|source| source.saved_at_s);
    sources.into_iter().rev()
}

/// The kind, size and modification time of what is at `path`. `None` if the path does not exist.
pub(super) fn stamp_of(files: &PathCopier, path: &Path) -> Result<Option<VersionStamp>> {
    let Some(file) = files.metadata(path)? else {
        return Ok(None);
    };
    Ok(Some(VersionStamp {
        is_directory: file.is_dir(),
        is_empty_directory: file.is_dir() && files.bare_directories(path)?.is_some(),
        size_bytes: if file.is_file() { file.len() } else { 0 },
        mtime: Timestamp {
            sec: file.mtime(),
            nsec: file.mtime_nsec().try_into().unwrap_or(0),
        },
    }))
}
