//! Protects the directories of volumes, and the paths that lead to them.
//!
//! Two rules are here. A directory that existed before its volume must survive the volume's removal, and
//! `keep_adopted` adds that option to volumes from before this rule. And no directory above a volume can be
//! renamed, because Docker finds the volume by its path.

use crate::meta::*;

use super::step::{Fail, Step};

/// Runs once, when all nodes have been upgraded to [`KEPT_DIRECTORIES_LEVEL`]: sets the option `keep`, which
/// spares the directory at the volume's removal, for each volume with a chosen path whose directory existed
/// before the volume.
pub(super) fn keep_adopted(step: &mut Step<'_, '_>) -> Result<(), Fail> {
    for mut volume in volume_tables::volumes(step.txn)? {
        // A directory that was created with its volume has the same time of birth. A clone's directory has
        // the time of its original, so it looks older, too. That would mislead for many volumes with the
        // default path, so these are left alone.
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
    /// Docker resolves this path as root, after the plugin has checked it. A container that could put a
    /// symbolic link in the directory's place would get any directory of the host.
    pub(super) fn check_above_no_volume(
        &mut self,
        directory: &Inode,
        name: &[u8],
        moved: Dirent,
    ) -> Result<(), Fail> {
        // A node checks this before it acknowledges the rename from its memory. When it commits the rename
        // later, `enforces_limits` is false, because a refusal would lose an acknowledged change.
        let is_checked = self.context.enforces_limits && self.context.level >= FIXED_VOLUME_PATHS_LEVEL;
        // Volumes cannot lie inside a volume or a directory with a quota, so only plain directories can be
        // above one.
        if !is_checked
            || moved.kind != FileKind::Directory
            || self.border_of(directory.project)? != NO_PROJECT
        {
            return Ok(());
        }

        for volume in volume_tables::volumes(self.txn)? {
            let path = volume.options.path_for(&volume.name);
            // The comparison of names only spares most volumes the look-ups. The inode numbers on the path
            // decide.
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
