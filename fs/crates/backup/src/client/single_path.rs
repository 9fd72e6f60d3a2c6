//! Finds and fetches one path of a backup.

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

/// Tells the versions of a file apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VersionStamp {
    pub is_directory: bool,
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

    /// `path` is relative to the volume.
    pub fn find_path(&self, backup: &StoredBackup, path: &Path) -> Result<Option<VersionStamp>, BackupError> {
        let path = Path::new("/").join(saved_path(backup, path));
        let mut command = self.0.command(&["ls", "--json", "--no-lock", &backup.id]);
        command.arg(&path);
        self.0.run(command, |output| {
            for line in output.lines() {
                let line = line.map_err(BackupError::output)?;
                let node: ListedNode = serde_json::from_str(&line).map_err(BackupError::output)?;
                // JSON cannot show all names, so only the depth tells the path from its parents and its entries.
                if Path::new(&node.path).iter().count() == path.iter().count() {
                    let mtime = parse_rfc3339(&node.mtime).unwrap_or_default();
                    return Ok(Some(VersionStamp {
                        is_directory: node.r#type == "dir",
                        size_bytes: node.size,
                        mtime,
                    }));
                }
            }
            Ok(None)
        })
    }

    /// The size of the files at or below these paths of restic's snapshot.
    pub(super) fn bytes_of(&self, backup: &StoredBackup, paths: &PathSet) -> Result<u64, BackupError> {
        self.0.run(
            self.0.command(&["ls", "--json", "--no-lock", &backup.id]),
            |output| {
                output.lines().try_fold(0, |bytes, line| {
                    let node: ListedNode = serde_json::from_str(&line.map_err(BackupError::output)?)
                        .map_err(BackupError::output)?;
                    Ok(bytes
                        + if paths.covers(Path::new(node.path.trim_start_matches('/'))) {
                            node.size
                        } else {
                            0
                        })
                })
            },
        )
    }

    /// Restores `path` with its parents into the new directory `target`. Returns its place there.
    pub fn fetch_path(
        &self,
        backup: &StoredBackup,
        path: &Path,
        (tree, target): (&MountedTree, &Path),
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

fn saved_path(backup: &StoredBackup, path: &Path) -> PathBuf {
    Path::new(backup.top()).iter().chain(path).collect()
}
