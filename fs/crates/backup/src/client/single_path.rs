//! Looks into a backup without restoring all of it: finds, lists, measures and fetches single paths.
//! `bramble undelete` gets one file or directory back this way, and other restores use the listings to plan.
//!
//! All listings come from `restic ls --json`, which prints one line for each file. Its first line describes
//! the snapshot, and has no path.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::BufRead as _;
use std::path::{Path, PathBuf};

use bramble_base::human::calendar::parse_rfc3339;
use raftstore::clock::Timestamp;
use serde::Deserialize;

use super::catalog::StoredBackup;
use super::error::BackupError;
use super::missing::PathSet;
use super::mounted_tree::MountedTree;
use super::repository::ResticRepository;
use super::restic::ResticObserver;

/// What a listing says about a path. It tells the versions of a file in different backups apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VersionStamp {
    pub is_directory: bool,
    /// It has only directories below it, or nothing.
    pub is_empty_directory: bool,
    /// 0 unless it is a regular file.
    pub size_bytes: u64,
    pub mtime: Timestamp,
}

/// One line of `restic ls --json`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ListedNode {
    path: String,
    r#type: String,
    size: u64,
    mtime: String,
}

impl ResticRepository {
    /// The directory that the volume had, relative to the mount point. `None` if it had the usual one.
    pub fn volume_path(&self, backup: &StoredBackup) -> Result<Option<String>, BackupError> {
        Ok(self.description(backup)?.volume.options.remove("path"))
    }

    /// `None` if the backup lacks `path`, which is relative to the volume.
    pub fn find_path(&self, backup: &StoredBackup, path: &Path) -> Result<Option<VersionStamp>, BackupError> {
        let path = Path::new("/").join(saved_path(backup, path));
        let depth = path.iter().count();
        let mut stamp = None;
        let mut has_directories = false;
        let mut has_files = false;
        self.list(backup, &[path.as_os_str()], |node| {
            // JSON cannot show names that are not UTF-8. So the depth, and not the name, tells the path from
            // its parents and its entries.
            let own_depth = Path::new(&node.path).iter().count();
            let is_directory = node.r#type == "dir";
            if own_depth == depth {
                stamp = Some(VersionStamp {
                    is_directory,
                    is_empty_directory: false,
                    size_bytes: node.size,
                    mtime: parse_rfc3339(&node.mtime).unwrap_or_default(),
                });
            } else if own_depth > depth {
                has_directories |= is_directory;
                has_files |= !is_directory;
            }
        })?;

        // Only a full listing tells whether the directories below it have files.
        if has_directories && !has_files {
            self.list(backup, &["--recursive".as_ref(), path.as_os_str()], |node| {
                has_files |= !node.path.is_empty() && node.r#type != "dir";
            })?;
        }
        Ok(stamp.map(|stamp| VersionStamp {
            is_empty_directory: stamp.is_directory && !has_files,
            ..stamp
        }))
    }

    /// Visits the absolute paths among the `arguments`, and their entries. Without a path, it visits all.
    fn list(
        &self,
        backup: &StoredBackup,
        arguments: &[&OsStr],
        mut visit: impl FnMut(ListedNode),
    ) -> Result<(), BackupError> {
        let mut command = self.0.command(&["ls", "--json", "--no-lock", &backup.id]);
        command.args(arguments);
        self.0.run(command, |output| {
            for line in output.lines() {
                let line = line.map_err(BackupError::output)?;
                visit(serde_json::from_str(&line).map_err(BackupError::output)?);
            }
            Ok(())
        })
    }

    /// The entries of these directories of restic's snapshot. All paths are relative to its top.
    pub(super) fn entries_of(
        &self,
        backup: &StoredBackup,
        directories: &BTreeSet<PathBuf>,
    ) -> Result<BTreeSet<PathBuf>, BackupError> {
        let absolute: Vec<PathBuf> = directories.iter().map(|path| Path::new("/").join(path)).collect();
        let absolute: Vec<&OsStr> = absolute.iter().map(|path| path.as_os_str()).collect();
        let mut entries = BTreeSet::new();
        self.list(backup, &absolute, |node| {
            entries.insert(node.path.trim_start_matches('/').into());
        })?;
        Ok(entries)
    }

    /// The size of the files at or below these paths of restic's snapshot.
    pub(super) fn bytes_of(&self, backup: &StoredBackup, paths: &PathSet) -> Result<u64, BackupError> {
        let mut bytes = 0;
        self.list(backup, &[], |node| {
            if paths.covers(Path::new(node.path.trim_start_matches('/'))) {
                bytes += node.size;
            }
        })?;
        Ok(bytes)
    }

    /// Restores `path` with its parents into the new directory `target`. Returns its path there.
    pub fn fetch_path(
        &self,
        backup: &StoredBackup,
        path: &Path,
        tree: &MountedTree,
        target: &Path,
        on_written: &(dyn Fn(u64) + Sync),
    ) -> Result<PathBuf, BackupError> {
        let path = saved_path(backup, path);
        tree.make_private(target)?;
        let command = self.restore_command(backup, &PathSet([path.clone()].into()), target, self.version()?);
        let observer = ResticObserver {
            on_written: Some(&|bytes, _| {
                on_written(bytes);
                Ok(())
            }),
            ..ResticObserver::default()
        };
        self.0.run_observed(command, &observer, |_| Ok(()))?;
        Ok(target.join(path))
    }
}

/// Turns a path in the volume into a path in restic's snapshot, which has a volume's files below one top
/// directory.
fn saved_path(backup: &StoredBackup, path: &Path) -> PathBuf {
    Path::new(backup.top()).iter().chain(path).collect()
}
