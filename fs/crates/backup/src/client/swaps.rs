//! Has the daemon put downloads into their targets, as many in one log entry as that takes.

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
    pub(super) volume: VolumeDefinition,
    pub(super) directory: PathBuf,
    /// Those of the download's top directory.
    pub(super) attributes: FileAttributes,
    pub(super) source: RestoreSource,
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
        let mut waiting = Vec::from_iter(volumes.iter_mut().filter(|staged| !staged.is_swapped));
        let swapped = self.swap_waiting(&mut waiting, plain);

        let left = waiting.iter().filter(|staged| !staged.is_swapped);
        let kept = left.map(|staged| format!(". The volume {} has the restored files", staged.source.volume));
        let kept = String::from_iter(kept);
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
        let targets = waiting
            .iter()
            .map(|staged| RestoreTarget::Volume(staged.name().into()));
        (self.before_swap)(&Vec::from_iter(targets))?;
        parts.extend_from_slice(plain);

        let mut has_plain_undo = false;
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
                // The first one has the earlier files of all plain parts.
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

    /// restic may have taken hours, so the first check of the volume is out of date.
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
