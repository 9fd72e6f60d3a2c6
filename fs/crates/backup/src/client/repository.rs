//! A restic repository, and the small commands of restic that Bramble runs on it: list the backups, read a
//! backup's description, delete snapshots. Other files add the commands that save and restore.
//!
//! Expired backups are chosen from the list, so that must be known to be complete. `restic snapshots` skips a
//! snapshot that it cannot read, and still succeeds. So [`ResticRepository::catalog`] compares its answer
//! with the names of the snapshots' files, and records those that are missing from it.

use std::collections::BTreeSet;
use std::io::{BufRead, Read as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use serde::de::DeserializeOwned;

use super::catalog::{BackupCatalog, ResticSnapshot, StoredBackup};
use super::description::{BackupDescription, description_path};
use super::error::BackupError;
use super::restic::ResticBinary;
use crate::settings::BackupSettings;

/// The name of Bramble's snapshots from which restic reads. It is always the same, so that the paths stay the
/// same from one backup to the next.
pub const SNAPSHOT_NAME: &str = bramble_volumes::BACKUP_SNAPSHOT_NAME;
/// The host name in restic's snapshots. All nodes use this one, because any of them can make the next backup.
/// Snapshots of other hosts are not Bramble's, and are ignored.
pub(super) const HOST: &str = "bramble";
const CACHE_DIRECTORY: &str = "restic-cache";
const JSON_BYTES_MAX: u64 = 64 << 20;
/// Ids for one `restic forget`, because a command line has a limited length.
const FORGET_IDS_MAX: usize = 1000;

pub struct ResticRepository(pub(super) ResticBinary);

impl ResticRepository {
    /// restic keeps its cache in `store`, the node's own directory.
    #[must_use]
    pub fn new(settings: BackupSettings, store: &Path) -> Self {
        let cache = store.join(CACHE_DIRECTORY);
        Self(ResticBinary {
            settings,
            cache: std::path::absolute(&cache).unwrap_or(cache),
            stop: Arc::new(AtomicBool::new(false)),
            uses_cache: true,
        })
    }

    /// The repository as a new cluster sees it, without restic's cache. The cache can hide damage, because it
    /// can have a good copy of a damaged file.
    pub(super) fn uncached(&self) -> Self {
        Self(ResticBinary {
            uses_cache: false,
            ..self.0.clone()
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

    /// Lists the backups. It takes no lock, so it also works if the repository is full or read-only.
    pub fn catalog(&self) -> Result<BackupCatalog, BackupError> {
        // Begin with all ids, and strike out those that restic can read. Its own warning about the others
        // differs between versions.
        let mut unreadable = self.snapshot_ids()?;
        let snapshots: Option<Vec<ResticSnapshot>> = self.json(&["snapshots", "--json", "--no-lock"])?;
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

    /// The ids of all snapshots, also of damaged ones. They are the names of files, which restic does not
    /// read for this.
    pub(super) fn snapshot_ids(&self) -> Result<BTreeSet<String>, BackupError> {
        self.0.run(
            self.0.command(&["list", "snapshots", "--quiet", "--no-lock"]),
            |output| {
                let lines = output.take(JSON_BYTES_MAX).lines();
                lines.collect::<Result<_, _>>().map_err(BackupError::output)
            },
        )
    }

    /// Reads the small second snapshot of a backup, which has the volume's options.
    pub(super) fn description(&self, backup: &StoredBackup) -> Result<BackupDescription, BackupError> {
        if backup.description_id.is_empty() {
            return Err(BackupError::Refused(
                "it is missing, so the backup may lack files".into(),
            ));
        }
        let path = description_path(&backup.volume);
        self.json(&["dump", "--no-lock", &backup.description_id, &path])
    }

    /// Deletes snapshots. Their data stays until `restic prune`.
    pub(super) fn forget(&self, ids: &[&str]) -> Result<(), BackupError> {
        ids.chunks(FORGET_IDS_MAX)
            .try_for_each(|ids| self.run(&[&["forget", "--quiet"], ids].concat()))
    }

    /// The first two numbers of restic's version. An unknown version counts as the oldest.
    pub(super) fn version(&self) -> Result<(u32, u32), BackupError> {
        self.0.run(self.0.command(&["version"]), |output| {
            let text = std::io::read_to_string(output.take(JSON_BYTES_MAX)).map_err(BackupError::output)?;
            // The text begins as in `restic 0.14.0`.
            let mut numbers = text.split([' ', '.']).skip(1).map_while(|word| word.parse().ok());
            Ok(numbers.next().zip(numbers.next()).unwrap_or_default())
        })
    }
}
