//! The commands of restic that Bramble uses.

use std::collections::BTreeSet;
use std::io::{BufRead, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bramble_base::human::calendar::parse_rfc3339;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::catalog::{BackupCatalog, BackupDescription, ResticSnapshot, StoredBackup};
use super::error::BackupError;
use super::restic::{self, ResticProgram};
use super::trial;
use crate::settings::BackupSettings;

/// The name of the snapshot that a run makes of each volume, and so of the top directory in each backup. restic
/// compares files by their paths, so the name is always the same.
pub const SNAPSHOT_NAME: &str = "bramble-backup";
/// All nodes use this name, because any of them can make the next backup.
const HOST: &str = "bramble";
const CACHE_DIRECTORY: &str = "restic-cache";
const JSON_BYTES_MAX: u64 = 64 << 20;
/// A command line has a limited length.
const FORGET_IDS_MAX: usize = 1000;

/// The last line of `restic backup --json`.
#[derive(Debug, Deserialize)]
pub(super) struct SaveSummary {
    pub(super) snapshot_id: String,
    total_files_processed: u64,
    total_bytes_processed: u64,
}

/// One line of `restic ls --json`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ListedFile {
    path: String,
    size: u64,
    mtime: String,
    ctime: String,
}

pub struct ResticRepository(pub(super) ResticProgram);

impl ResticRepository {
    #[must_use]
    pub fn new(settings: BackupSettings, store: &Path) -> Self {
        let cache = store.join(CACHE_DIRECTORY);
        Self(ResticProgram {
            settings,
            cache: std::path::absolute(&cache).unwrap_or(cache),
            stop: Arc::new(AtomicBool::new(false)),
        })
    }

    pub(super) fn run(&self, arguments: &[&str]) -> Result<(), BackupError> {
        self.0.run(self.0.command(arguments), |_| Ok(()))
    }

    fn json<T: DeserializeOwned>(&self, arguments: &[&str]) -> Result<T, BackupError> {
        self.0.run(self.0.command(arguments), |output| {
            serde_json::from_reader(output.take(JSON_BYTES_MAX)).map_err(BackupError::output)
        })
    }

    /// Takes no lock, so it also works if the repository is full or read-only.
    pub fn catalog(&self) -> Result<BackupCatalog, BackupError> {
        self.catalog_with(&[])
    }

    /// The cache can have a good copy of a snapshot that is damaged in the repository.
    pub(super) fn uncached_catalog(&self) -> Result<BackupCatalog, BackupError> {
        self.catalog_with(&["--no-cache"])
    }

    fn catalog_with(&self, options: &[&str]) -> Result<BackupCatalog, BackupError> {
        // `restic snapshots` skips what it cannot read, and succeeds. Its warning differs between versions.
        let mut unreadable = self.snapshot_ids()?;
        let snapshots: Option<Vec<ResticSnapshot>> =
            self.json(&[&["snapshots", "--json", "--no-lock"], options].concat())?;
        let mut snapshots = snapshots.unwrap_or_default();
        for snapshot in &snapshots {
            unreadable.remove(&snapshot.id);
        }
        if !unreadable.is_empty() {
            // Another restic may have deleted them between the two commands.
            unreadable = &unreadable & &self.snapshot_ids()?;
        }
        snapshots.retain(|snapshot| snapshot.hostname == HOST);
        let mut catalog = BackupCatalog::of(&snapshots);
        catalog.unreadable.extend(unreadable);
        Ok(catalog)
    }

    /// The names of the snapshots' files. restic does not read the files for this.
    fn snapshot_ids(&self) -> Result<BTreeSet<String>, BackupError> {
        self.0.run(
            self.0.command(&["list", "snapshots", "--quiet", "--no-lock"]),
            |output| {
                let lines = output.take(JSON_BYTES_MAX).lines();
                lines.collect::<Result<_, _>>().map_err(BackupError::output)
            },
        )
    }

    pub(super) fn description(&self, backup: &StoredBackup) -> Result<BackupDescription, BackupError> {
        let path = format!("/{}.json", backup.volume);
        self.json(&["dump", "--no-lock", &backup.description_id, &path])
    }

    /// Saves the snapshot in `directory`. Reads only the files that differ from `parent`.
    ///
    /// Sets `written_id` if restic has written a snapshot. restic also does that if it fails to read some files.
    pub(super) fn save_files(
        &self,
        volume: &str,
        directory: &Path,
        parent: Option<&StoredBackup>,
        written_id: &mut Option<String>,
    ) -> Result<SaveSummary, BackupError> {
        let tag = format!("volume:{volume}");
        let mut command = self
            .0
            .command(&["backup", "--json", "--quiet", "--host", HOST, "--tag", &tag]);
        // The check is only there to save time. If it fails, restic reads all files.
        match parent.filter(|parent| matches!(self.has_hidden_change(parent, directory), Ok(false))) {
            // Each snapshot has other inode numbers.
            Some(parent) => command.args(["--ignore-inode", "--parent", &parent.id]),
            None => command.arg("--force"),
        };
        command
            .arg("--cleanup-cache")
            .arg(SNAPSHOT_NAME)
            .current_dir(directory);
        self.0.run(command, |output| {
            summary(output).inspect(|files| *written_id = Some(files.snapshot_id.clone()))
        })
    }

    /// Whether a file has changed although its size and its mtime are the same. With `--ignore-inode`, restic also ignores
    /// the ctime, and would keep the old bytes of that file.
    fn has_hidden_change(&self, parent: &StoredBackup, directory: &Path) -> Result<bool, BackupError> {
        self.0.run(
            self.0.command(&["ls", "--json", "--no-lock", &parent.id]),
            |output| {
                for line in output.lines() {
                    let line = line.map_err(BackupError::output)?;
                    let old: ListedFile = serde_json::from_str(&line).map_err(BackupError::output)?;
                    let Ok(new) = directory
                        .join(old.path.trim_start_matches('/'))
                        .symlink_metadata()
                    else {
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
                Ok(false)
            },
        )
    }

    /// Makes the backup complete.
    pub(super) fn save_description(
        &self,
        files: &SaveSummary,
        description: &BackupDescription,
        run_tags: &str,
    ) -> Result<(), BackupError> {
        let name = format!("{}.json", description.volume.name);
        let tags = format!(
            "describes:{},files:{},bytes:{},{run_tags}",
            files.snapshot_id, files.total_files_processed, files.total_bytes_processed
        );
        let mut command = self
            .0
            .command(&["backup", "--quiet", "--host", HOST, "--tag", &tags]);
        let json = serde_json::to_vec_pretty(description).map_err(BackupError::output)?;
        // Without --force, restic searches for a parent, and fails at any snapshot that it cannot read.
        command.args(["--force", "--stdin", "--stdin-filename", &name]);
        command.stdin(restic::input(&json).map_err(BackupError::Process)?);
        self.0.run(command, |_| Ok(()))
    }

    /// Reads a backup from the repository, and compares it with the snapshot in `directory`. Writes no file.
    pub(super) fn prove(&self, id: &str, directory: &Path) -> Result<(), BackupError> {
        // A new cluster would have no cache either.
        let command = self.0.command(&["dump", "--no-cache", id, "/"]);
        self.0.run(command, |archive| {
            trial::compare(archive, directory, SNAPSHOT_NAME)
        })
    }

    pub(super) fn forget(&self, ids: &[&str]) -> Result<(), BackupError> {
        ids.chunks(FORGET_IDS_MAX)
            .try_for_each(|ids| self.run(&[&["forget", "--quiet"], ids].concat()))
    }

    /// Creates the directory [`SNAPSHOT_NAME`] in `target`.
    pub(super) fn restore(&self, backup: &StoredBackup, target: &Path) -> Result<(), BackupError> {
        let mut command = self
            .0
            .command(&["restore", "--no-lock", "--quiet", &backup.id, "--target"]);
        // The administrator waits, so restic may use all processors.
        command.arg(target).env_remove("GOMAXPROCS");
        self.0.run(command, |_| Ok(()))
    }
}

fn summary(output: impl BufRead) -> Result<SaveSummary, BackupError> {
    let lines = output.take(JSON_BYTES_MAX).lines().map_while(Result::ok);
    let last = lines.filter_map(|line| serde_json::from_str(&line).ok()).last();
    last.ok_or_else(|| BackupError::output("the summary is missing"))
}
