//! A restore's access to the files of the mount.
//!
//! A restore runs as root, in directories that applications can change. A symbolic link or another mount on a
//! path could lead it to write elsewhere on the machine. [`OpenTree`] follows neither. This wrapper takes
//! absolute paths, because restic and messages need them so, and names the path in each error.

use std::path::{Path, PathBuf};

use bramble_base::human::printable;
use bramble_base::tree::{FileAttributes, FreeSpaceGuard, OpenTree, SnapshotSpaceRequest, XattrSet};
use rustix::fs::{AtFlags, FileType, OFlags};
use rustix::io::Errno;

use super::error::BackupError;

pub struct MountedTree {
    tree: OpenTree,
    /// Asks the daemon how much of the free space a restore must leave, so that no snapshot is removed for
    /// it.
    snapshot_space: SnapshotSpaceRequest,
}

impl MountedTree {
    pub fn open(mount: &Path, snapshot_space: SnapshotSpaceRequest) -> Result<Self, BackupError> {
        let tree = OpenTree::at(mount).map_err(BackupError::at(mount))?;
        Ok(Self { tree, snapshot_space })
    }

    /// The check that stops a download before it fills the cluster.
    pub(super) fn free_space_guard(&self) -> FreeSpaceGuard<'_> {
        FreeSpaceGuard {
            tree: &self.tree,
            snapshot_space: &self.snapshot_space,
        }
    }

    /// `path` relative to the mount point. A path outside of the mount stays absolute, and the tree refuses
    /// it.
    pub(super) fn relative<'a>(&self, path: &'a Path) -> &'a Path {
        path.strip_prefix(&self.tree.name).unwrap_or(path)
    }

    /// Fails, with advice, if `path` or a directory above it is a symbolic link or another mount. Missing
    /// directories are fine.
    pub(super) fn check_way(&self, path: &Path) -> Result<(), BackupError> {
        let ancestors: Vec<&Path> = self.relative(path).ancestors().collect();
        for above in ancestors.into_iter().rev() {
            let what = match self.tree.kind(above) {
                Ok(FileType::Symlink) => "a symbolic link",
                Err(Errno::XDEV) => "a mount point",
                _ => continue,
            };
            let above = printable(self.tree.show(above));
            return Err(BackupError::Refused(format!(
                "{above} is {what}, and a restore follows none: remove it, or restore a copy with --as"
            )));
        }
        Ok(())
    }

    pub(super) fn is_directory(&self, path: &Path) -> Result<bool, BackupError> {
        match self.tree.kind(self.relative(path)) {
            Ok(kind) => Ok(kind == FileType::Directory),
            // What lies behind a link or in another mount is no part of the tree.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::STALE | Errno::LOOP | Errno::XDEV) => Ok(false),
            Err(error) => Err(BackupError::at(path)(error)),
        }
    }

    pub(super) fn names(&self, path: &Path) -> Result<Vec<PathBuf>, BackupError> {
        self.tree
            .names(self.relative(path))
            .map_err(BackupError::at(path))
    }

    pub(super) fn make_directories(&self, path: &Path) -> Result<(), BackupError> {
        self.tree
            .make_directories(self.relative(path))
            .map_err(BackupError::at(path))
    }

    /// Makes a directory for restic. Only root can enter it, and its files inherit no ACL.
    pub(super) fn make_private(&self, path: &Path) -> Result<(), BackupError> {
        self.make_directories(path)?;
        let directory = self.tree.open(self.relative(path), OFlags::DIRECTORY);
        directory
            .and_then(|directory| XattrSet::default().write(directory))
            .map(drop)
            .map_err(BackupError::at(path))
    }

    /// Removes an empty directory, and ignores all errors. Docker creates such a directory in place of the
    /// missing source of a bind mount, where it would be in a restore's way.
    pub(super) fn remove_if_empty(&self, path: &Path) {
        let _ = self.tree.remove(self.relative(path), AtFlags::REMOVEDIR);
    }

    pub(super) fn rename(&self, from: &Path, to: &Path) -> Result<(), BackupError> {
        self.tree
            .rename(self.relative(from), self.relative(to))
            .map_err(BackupError::at(to))
    }

    pub(super) fn attributes(&self, path: &Path) -> Result<FileAttributes, BackupError> {
        self.tree
            .attributes(self.relative(path))
            .map_err(BackupError::at(path))
    }

    pub(super) fn set_attributes(&self, path: &Path, attributes: &FileAttributes) -> Result<(), BackupError> {
        self.tree
            .set_attributes(self.relative(path), attributes)
            .map_err(BackupError::at(path))
    }
}
