//! The step of a restore that makes downloaded files the real ones.
//!
//! A restore first downloads each volume into a temporary one, where it is *staged*. This module then asks
//! the daemon to *swap*: to replace the volumes, and any directories outside of volumes ("plain" parts), in
//! one log entry. That entry also keeps the replaced files in an undo snapshot, which the administrator is
//! told about.
//!
//! One entry takes at most [`COPIES_MAX`] parts, so more parts take several. Only the parts of one entry
//! change together. If a swap fails, the error names the temporary volumes that still have the restored
//! files.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bramble_base::tree::FileAttributes;
use bramble_volumes::{RestorePart, RestoreSource, RestoreTarget};
use raftstore::meta::COPIES_MAX;

use super::daemon::{list_volumes, remove_snapshot, swap};
use super::download::DownloadEvent;
use super::error::BackupError;
use super::restore::VolumeRestorer;
use crate::calls::VolumeDefinition;
use crate::outside::OUTSIDE_NAME;

/// A volume whose download is complete.
pub struct StagedVolume {
    /// The name, options and labels that the volume is to get.
    pub(super) volume: VolumeDefinition,
    /// The absolute path that it is to have.
    pub(super) directory: PathBuf,
    /// Those of the download's top directory.
    pub(super) attributes: FileAttributes,
    /// The snapshot of the temporary volume.
    pub(super) source: RestoreSource,
    /// What the administrator must know, in whole sentences.
    pub(super) notes: Vec<String>,
    /// No volume has its name.
    pub is_new: bool,
    pub is_swapped: bool,
}

impl StagedVolume {
    #[must_use]
    pub fn name(&self) -> &str {
        &self.volume.name
    }
}

impl VolumeRestorer<'_> {
    /// Replaces those of the `volumes` that are not swapped yet, and the `plain` parts.
    pub fn swap_parts(&self, volumes: &mut [StagedVolume], plain: &[RestorePart]) -> Result<(), BackupError> {
        let mut waiting: Vec<_> = volumes.iter_mut().filter(|staged| !staged.is_swapped).collect();
        let swapped = self.swap_waiting(&mut waiting, plain);

        let left = waiting.iter().filter(|staged| !staged.is_swapped);
        let kept = left.map(|staged| format!(". The volume {} has the restored files", staged.source.volume));
        let kept: String = kept.collect();
        swapped.map_err(|error| BackupError::Daemon(format!("{error}{kept}")))
    }

    fn swap_waiting(
        &self,
        waiting: &mut [&mut StagedVolume],
        plain: &[RestorePart],
    ) -> Result<(), BackupError> {
        let mut parts = Vec::new();
        for staged in &mut *waiting {
            parts.push(self.part_for(staged)?);
        }
        let targets: Vec<_> = waiting
            .iter()
            .map(|staged| RestoreTarget::Volume(staged.name().into()))
            .collect();
        (self.before_swap)(&targets)?;
        parts.extend_from_slice(plain);

        let mut has_plain_undo = false;
        // The volumes are the first of the `parts`, so the chunks of both lists match.
        let mut staged_chunks = waiting.chunks_mut(COPIES_MAX);
        for some in parts.chunks(COPIES_MAX) {
            let undo = swap(self.daemon, some)?.unwrap_or_default();
            let volumes = staged_chunks.next().unwrap_or_default();
            for staged in &mut *volumes {
                staged.is_swapped = true;
            }

            let saved = self.volumes_with(&undo)?;
            for staged in volumes.iter_mut().filter(|staged| saved.contains(staged.name())) {
                let name = format!("{}@{undo}", staged.name());
                staged.notes.push(format!(
                    "The snapshot {name} has the files that were replaced. `bramble volume restore {name}` brings them back."
                ));
            }
            if saved.contains(OUTSIDE_NAME) && has_plain_undo {
                // All plain files share their snapshots. So the first undo snapshot has the earlier files of
                // all plain parts, and a later one is of no use.
                remove_snapshot(self.daemon, OUTSIDE_NAME, &undo)?;
            } else if saved.contains(OUTSIDE_NAME) {
                has_plain_undo = true;
                (self.on_event)(DownloadEvent::Note(&format!(
                    "The snapshot /@{undo} has the files that were replaced. `bramble volume restore PATH {undo}` brings them back."
                )));
            }
        }
        Ok(())
    }

    /// The volumes that have a snapshot of this name.
    fn volumes_with(&self, snapshot: &str) -> Result<BTreeSet<String>, BackupError> {
        let list = list_volumes(self.daemon)?;
        let named = list.all_snapshots().filter(|own| own.name == snapshot);
        Ok(named.map(|own| own.volume.clone()).collect())
    }

    /// The request that replaces or creates one volume. It checks the volume again, because restic may have
    /// taken hours since the first check.
    fn part_for(&self, staged: &mut StagedVolume) -> Result<RestorePart, BackupError> {
        let name = staged.name().to_owned();
        let source = staged.source.clone();
        let existing = self.find(&name)?;
        staged.is_new = existing.is_none();

        match existing {
            Some(existing) if !self.options.may_replace && !self.is_empty(&existing) => Err(
                BackupError::Refused(format!("volume {name} has got files during the restore")),
            ),
            Some(_) => Ok(RestorePart::Tree(RestoreTarget::Volume(name), source)),
            None => {
                self.tree.remove_if_empty(&staged.directory);
                // The limits come later, because a volume can be over its limit.
                let mut options = staged.volume.options.clone();
                options.retain(|option, _| option != "size" && option != "inodes");
                Ok(RestorePart::NewVolume {
                    name,
                    options,
                    labels: staged.volume.labels.clone(),
                    source,
                })
            }
        }
    }
}
