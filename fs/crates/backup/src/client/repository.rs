//! The commands of restic that Bramble uses.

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

pub const SNAPSHOT_NAME: &str = bramble_volumes::BACKUP_SNAPSHOT_NAME;
/// All nodes use this name, because any of them can make the next backup.
pub(super) const HOST: &str = "bramble";
const CACHE_DIRECTORY: &str = "restic-cache";
const JSON_BYTES_MAX: u64 = 64 << 20;
/// A command line has a limited length.
const FORGET_IDS_MAX: usize = 1000;

pub struct ResticRepository(pub(super) ResticBinary);

impl ResticRepository {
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

    /// The repository as a new cluster sees it. The cache can have a good copy of a damaged file.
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

    /// Takes no lock, so it also works if the repository is full or read-only.
    pub fn catalog(&self) -> Result<BackupCatalog, BackupError> {
        // `restic snapshots` skips what it cannot read, and succeeds. Its warning differs between versions.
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

    /// The names of the snapshots' files. restic does not read the files for this.
    pub(super) fn snapshot_ids(&self) -> Result<BTreeSet<String>, BackupError> {
        self.0.run(
            self.0.command(&["list", "snapshots", "--quiet", "--no-lock"]),
            |output| {
                let lines = output.take(JSON_BYTES_MAX).lines();
                lines.collect::<Result<_, _>>().map_err(BackupError::output)
            },
        )
    }

    pub(super) fn description(&self, backup: &StoredBackup) -> Result<BackupDescription, BackupError> {
        if backup.description_id.is_empty() {
            return Err(BackupError::Refused(
                "it is missing, so the backup may lack files".into(),
            ));
        }
        let path = description_path(&backup.volume);
        self.json(&["dump", "--no-lock", &backup.description_id, &path])
    }

    pub(super) fn forget(&self, ids: &[&str]) -> Result<(), BackupError> {
        ids.chunks(FORGET_IDS_MAX)
            .try_for_each(|ids| self.run(&[&["forget", "--quiet"], ids].concat()))
    }

    /// The first two numbers of restic's version. An unknown version counts as the oldest.
    pub(super) fn version(&self) -> Result<(u32, u32), BackupError> {
        self.0.run(self.0.command(&["version"]), |output| {
            let text = std::io::read_to_string(output.take(JSON_BYTES_MAX)).map_err(BackupError::output)?;
            let mut numbers = text.split([' ', '.']).skip(1).map_while(|word| word.parse().ok());
            Ok(numbers.next().zip(numbers.next()).unwrap_or_default())
        })
    }
}
