//! Downloads the backups of a *site*, so that one restore can replace all its parts together.
//!
//! A site, such as a web server with its database, keeps its files in several volumes and in directories
//! outside of volumes. The command takes three steps:
//!
//! 1. `download_for_site` fetches each backup into a temporary volume, and takes a snapshot of that.
//! 2. `downloaded_version` says where each part is in those snapshots. From there, the command restores the
//!    site as from any other snapshots.
//! 3. `finish_site_download` sets the volumes' limits, and removes the temporary ones.

use std::path::PathBuf;

use bramble_volumes::{PartVersion, RestoreSource, RestoreTarget};

use super::catalog::StoredBackup;
use super::error::BackupError;
use super::missing::PathSet;
use super::restore::VolumeRestorer;
use crate::calls::VolumeDefinition;
use crate::outside::OUTSIDE_NAME;

/// One backup in a temporary volume.
pub struct SiteDownload {
    /// The snapshot of that volume.
    source: RestoreSource,
    /// The volume that was saved.
    definition: VolumeDefinition,
    /// The time of the backup.
    created_s: i64,
    notes: Vec<String>,
}

impl VolumeRestorer<'_> {
    /// Downloads a backup. Of a volume it takes everything, and of the files outside of volumes only the
    /// `targets`.
    pub fn download_for_site(
        &self,
        backup: &StoredBackup,
        targets: &[RestoreTarget],
    ) -> Result<SiteDownload, BackupError> {
        let plain = targets.iter().filter_map(|target| match target {
            RestoreTarget::Plain(path) => Some(PathBuf::from(path)),
            RestoreTarget::Volume(_) => None,
        });
        let wanted = if backup.volume == OUTSIDE_NAME {
            PathSet(plain.collect())
        } else {
            PathSet::everything()
        };

        let mut notes = Vec::new();
        let description = self.describe(backup, &mut notes)?;
        let scratch = self.download(backup, &description, &backup.volume, wanted, &mut notes)?;
        Ok(SiteDownload {
            source: self.seal(&scratch)?,
            definition: VolumeDefinition {
                name: backup.volume.clone(),
                ..description.volume
            },
            created_s: backup.time.sec,
            notes,
        })
    }

    /// Where `target` is in the `downloads`. `None` if none of them is of the target's volume.
    pub fn downloaded_version(
        &self,
        downloads: &[SiteDownload],
        target: &RestoreTarget,
    ) -> Result<Option<PartVersion>, BackupError> {
        let Some(download) = downloads
            .iter()
            .find(|download| download.definition.name == target.volume())
        else {
            return Ok(None);
        };

        let path = match target {
            RestoreTarget::Plain(path) => path.clone(),
            RestoreTarget::Volume(_) => String::new(),
        };
        let source = RestoreSource {
            path,
            ..download.source.clone()
        };
        Ok(Some(PartVersion {
            is_directory: self.tree.is_directory(&self.mount.join(source.mounted_path()))?,
            source,
            created_s: download.created_s,
        }))
    }

    /// Follows the restore: sets the volume's limits, and removes the download. Returns what the
    /// administrator must know.
    pub fn finish_site_download(&self, mut download: SiteDownload) -> Result<Vec<String>, BackupError> {
        if download.definition.name != OUTSIDE_NAME {
            download.notes.extend(self.restore_options(&download.definition)?);
        }
        download.notes.extend(self.clean_up(&download.source.volume));
        Ok(download.notes)
    }
}
