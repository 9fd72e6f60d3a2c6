//! Protects the directories of volumes, and the paths that lead to them.

use crate::meta::*;

use super::step::{Fail, Step};

/// Sets `keep` for each volume whose own path existed before the volume, when the cluster reaches
/// [`KEPT_DIRECTORIES_LEVEL`].
pub(super) fn keep_adopted(step: &mut Step<'_, '_>) -> Result<(), Fail> {
    for mut volume in volume_tables::volumes(step.txn)? {
        // A directory that was created with its volume has the same time of birth. That of a clone has not, so
        // the test would be wrong for many volumes with the default path.
        let is_adopted = step
            .find(volume.root)?
            .is_some_and(|root| root.btime != volume.created);
        if is_adopted && !volume.options.path.is_empty() && !volume.options.keep {
            volume.options.keep = true;
            step.put_volume(&volume)?;
        }
    }
    Ok(())
}

impl Step<'_, '_> {
    /// EBUSY if the path of a volume leads through `moved`, the entry `name` of `directory`.
    ///
    /// Docker resolves this path as root, after the plugin has checked it. A container that could put a symbolic
    /// link in the directory's place would get any directory of the host.
    pub(super) fn check_above_no_volume(
        &mut self,
        directory: &Inode,
        name: &[u8],
        moved: Dirent,
    ) -> Result<(), Fail> {
        // A change that a node has acknowledged must not be refused.
        let is_checked = self.context.enforced && self.context.level >= FIXED_VOLUME_PATHS_LEVEL;
        if !is_checked
            || moved.kind != FileKind::Directory
            || self.border_of(directory.project)? != NO_PROJECT
        {
            return Ok(());
        }
        for volume in volume_tables::volumes(self.txn)? {
            let path = volume.options.path_for(&volume.name);
            if path.split('/').any(|part| part.as_bytes() == name)
                && let Some(directories) = volume_tables::volume_directories(self.txn, &volume)?
                && directories.contains(&moved.ino)
            {
                return Err(Refusal::Busy.into());
            }
        }
        Ok(())
    }
}
