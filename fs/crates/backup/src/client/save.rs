//! Writes one backup to the repository. The worker calls this for each volume.
//!
//! A backup is two snapshots of restic. The first has the files, read from Bramble's snapshot of the volume.
//! restic keeps it even if it could not read all of them. So the second, a small *description*, is written
//! only after a success, and marks the backup as complete.
//!
//! restic should read only the files that have changed since the last backup, its *parent*. Bramble's
//! snapshot always has the same name, so the paths stay the same. But its inode numbers differ, so restic
//! gets `--ignore-inode`. That option also ignores the ctime, and restic would miss a file that was replaced
//! by one with the same size and mtime. So `has_hidden_change` first compares the ctimes in the parent with
//! the snapshot. If it finds such a file, restic reads the whole volume.
//!
//! The price: a `chown` also causes one full read. And restic stores the inode numbers, so each backup sends
//! all directory listings again.

use std::collections::BTreeSet;
use std::io::BufRead as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering;

use bramble_base::human::calendar::parse_rfc3339;
use serde::Deserialize;

use super::catalog::{StoredBackup, top_of};
use super::description::{BackupDescription, description_path};
use super::error::BackupError;
use super::repository::{HOST, ResticRepository, SNAPSHOT_NAME};
use super::restic::{self, ResticObserver, literal_pattern};
use super::survey::{TreeSurvey, nanoseconds, unless_vanished};

/// The last line of `restic backup --json`.
#[derive(Debug, Deserialize)]
pub(super) struct SaveSummary {
    pub(super) snapshot_id: String,
    total_files_processed: u64,
    total_bytes_processed: u64,
}

/// A line about the progress, from the same command.
#[derive(Deserialize)]
struct SaveStatus {
    bytes_done: u64,
}

/// One line of `restic ls --json`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ListedFile {
    path: String,
    r#type: String,
    size: u64,
    mtime: String,
    ctime: String,
}

/// One run of `restic backup`.
pub(super) struct FileSaver<'a> {
    pub(super) repository: &'a ResticRepository,
    /// restic reads only the files that differ from this backup.
    pub(super) parent: Option<&'a StoredBackup>,
    /// Gets the number of bytes that restic has processed.
    pub(super) on_bytes: &'a dyn Fn(u64),
    /// Gets the id of restic's snapshot. restic also writes one if it fails to read some files.
    pub(super) written_id: &'a mut Option<String>,
}

impl FileSaver<'_> {
    /// Saves the files of the volume `name`. `directory` contains Bramble's snapshot. `skipped` has absolute
    /// paths.
    pub(super) fn save(
        mut self,
        name: &str,
        directory: &Path,
        skipped: &BTreeSet<PathBuf>,
        survey: &TreeSurvey,
    ) -> Result<SaveSummary, BackupError> {
        // restic runs in `directory` and saves the relative path `argument`. That keeps the mount point out
        // of the saved paths.
        let (directory, argument) = match top_of(name) {
            "" => (directory.join(SNAPSHOT_NAME), "."),
            top => (directory.to_owned(), top),
        };
        // A parent only saves time. So if the check fails, restic gets none, and reads all files.
        self.parent = self.parent.filter(|parent| {
            matches!(
                self.repository.has_hidden_change(parent, &directory, survey),
                Ok(false)
            )
        });
        let mut command = self.command(name, skipped.iter().chain(&survey.long_paths));
        // Each snapshot has other inode numbers.
        command.args(["--ignore-inode", argument]).current_dir(directory);
        self.run(command)
    }

    fn command<'a>(&self, name: &str, excluded: impl IntoIterator<Item = &'a PathBuf>) -> Command {
        let mut command = self
            .repository
            .0
            .command(&["backup", "--json", "--cleanup-cache", "--host", HOST]);
        command
            .arg("--tag")
            .arg(format!("volume:{name}"))
            .env("RESTIC_PROGRESS_FPS", "1");
        for path in excluded {
            command
                .arg("--exclude")
                .arg(literal_pattern(path.as_os_str().as_bytes()));
        }
        match self.parent {
            Some(parent) => command.args(["--parent", &parent.id]),
            None => command.arg("--force"),
        };
        command
    }

    fn run(self, command: Command) -> Result<SaveSummary, BackupError> {
        let observer = ResticObserver::default();
        let mut summary = None;
        self.repository.0.run_observed(command, &observer, |output| {
            for line in output.lines() {
                let line = line.map_err(BackupError::output)?;
                observer
                    .status_bytes
                    .fetch_add(line.len() as u64 + 1, Ordering::Relaxed);
                if let Ok(SaveStatus { bytes_done }) = serde_json::from_str(&line) {
                    (self.on_bytes)(bytes_done);
                } else if let Ok(files) = serde_json::from_str::<SaveSummary>(&line) {
                    *self.written_id = Some(files.snapshot_id.clone());
                    summary = Some(files);
                }
            }
            Ok(())
        })?;
        summary.ok_or_else(|| BackupError::output("the summary is missing"))
    }
}

impl ResticRepository {
    /// Whether a file has changed although its size and its mtime are the same. With `--ignore-inode`, restic
    /// also ignores the ctime, and would keep the old bytes of that file.
    fn has_hidden_change(
        &self,
        parent: &StoredBackup,
        directory: &Path,
        survey: &TreeSurvey,
    ) -> Result<bool, BackupError> {
        self.0.run(
            self.0.command(&["ls", "--json", "--no-lock", &parent.id]),
            |output| {
                let mut unlisted_ctimes_ns = 0;
                for line in output.lines() {
                    let line = line.map_err(BackupError::output)?;
                    let old: ListedFile = serde_json::from_str(&line).map_err(BackupError::output)?;
                    if old.r#type != "file" {
                        continue;
                    }
                    // restic's JSON cannot show a name that is not UTF-8, so such a file cannot be looked up.
                    // Compare the sum of the ctimes of all these files instead.
                    if old.path.contains(char::REPLACEMENT_CHARACTER) {
                        unlisted_ctimes_ns +=
                            parse_rfc3339(&old.ctime).map_or(0, |at| nanoseconds(at.sec, at.nsec.into()));
                        continue;
                    }

                    let path = directory.join(old.path.trim_start_matches('/'));
                    let Some(new) = unless_vanished(path.symlink_metadata(), &path)? else {
                        continue;
                    };
                    let is_at = |text, time| {
                        parse_rfc3339(text).is_some_and(|at| (at.sec, i64::from(at.nsec)) == time)
                    };
                    if new.is_file()
                        && new.len() == old.size
                        && is_at(&old.mtime, (new.mtime(), new.mtime_nsec()))
                        && !is_at(&old.ctime, (new.ctime(), new.ctime_nsec()))
                    {
                        return Ok(true);
                    }
                }
                Ok(unlisted_ctimes_ns != survey.unlisted_ctimes_ns)
            },
        )
    }

    /// Writes the second snapshot, which makes the backup complete. `run_tags` place it in the order of all
    /// backups.
    pub(super) fn save_description(
        &self,
        files: &SaveSummary,
        description: &BackupDescription,
        run_tags: &str,
    ) -> Result<(), BackupError> {
        let name = description_path(&description.volume.name);
        let tags = format!(
            "describes:{},files:{},bytes:{},{run_tags}",
            files.snapshot_id, files.total_files_processed, files.total_bytes_processed
        );
        let mut command = self
            .0
            .command(&["backup", "--quiet", "--host", HOST, "--tag", &tags]);
        let json = serde_json::to_vec_pretty(description).map_err(BackupError::output)?;
        // Without --force, restic searches for a parent, and fails at any snapshot that it cannot read.
        command.args(["--force", "--stdin", "--stdin-filename", &name[1..]]);
        command.stdin(restic::input(&json).map_err(BackupError::Process)?);
        self.0.run(command, |_| Ok(()))
    }
}
