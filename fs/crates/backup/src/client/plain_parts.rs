//! Divides the files outside of volumes ("plain" files) into the parts of a restore, and has the daemon
//! replace them.
//!
//! A *part* is a directory or a file that the daemon replaces as a whole, after it has saved the present one
//! in an undo snapshot. Each name at the top of the mount is one part. But the daemon cannot replace a
//! directory that contains a volume, a quota, or a *skipped* path: one that the restore must leave alone,
//! such as an ignored path or another mount. The entries of such a *divided* directory are parts themselves.
//!
//! The division is made twice: from restic's listing, for the plan that the command prints, and again from
//! the finished download.
//!
//! - Without `--replace`, a name at the top that has files stays.
//! - A name at the top that the backup lacks always stays.
//! - A path that restic could not read is not replaced.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use bramble_proto::VolumeSnapshot;
use bramble_volumes::{RestorePart, RestoreSource, RestoreTarget};
use raftstore::meta::VOLUMES_DIRECTORY;

use super::catalog::StoredBackup;
use super::daemon::{list_volumes, locate, remove_snapshot, take_snapshots};
use super::download::{BackupDownload, remove_tree};
use super::error::BackupError;
use super::missing::PathSet;
use super::restore::VolumeRestorer;
use super::survey::{has_files, is_present};
use super::swaps::StagedVolume;
use crate::outside::OUTSIDE_NAME;

/// The daemon copies directories only out of snapshots. The download is itself among the plain files, so it
/// gets a temporary snapshot with this name.
const SCRATCH_SNAPSHOT: &str = "bramble-restoring";

/// What a restore of all plain files does. The paths are relative to the mount point.
#[derive(Debug, Default)]
pub struct PlainParts {
    /// The parts that get the state of the backup.
    pub replaced: Vec<String>,
    /// Those of the `replaced` paths that the backup lacks. They lie in a divided directory, and go.
    pub removed: Vec<String>,
    /// The names at the top that the backup lacks. They stay.
    pub newer: Vec<String>,
    /// The names at the top that stay because they have files.
    pub occupied: Vec<String>,
    /// Why restic cannot list the backup. All present paths then count as `replaced`, unless they are
    /// `occupied`.
    pub listing_error: Option<String>,
}

impl VolumeRestorer<'_> {
    /// The parts according to restic's listing, for the plan before the download.
    pub fn planned_parts(&self, backup: &StoredBackup) -> Result<PlainParts, BackupError> {
        self.plain_parts(&self.skipped(backup)?, |directories| {
            self.repository.entries_of(backup, directories)
        })
    }

    /// The parts according to the finished download. `skipped` has absolute paths.
    pub(super) fn downloaded_parts(
        &self,
        download: &BackupDownload<'_>,
        skipped: &PathSet,
    ) -> Result<PlainParts, BackupError> {
        let mut parts = self.plain_parts(skipped, |directories| {
            let mut entries = BTreeSet::new();
            for directory in directories {
                let saved = download.top().join(directory);
                if self.tree.is_directory(&saved)? {
                    entries.extend(
                        self.tree
                            .names(&saved)?
                            .into_iter()
                            .map(|name| directory.join(name)),
                    );
                }
            }
            Ok(entries)
        })?;

        // The download also lacks what restic cannot read. That is no evidence that the backup lacks it.
        let unreadable = download.recorded_missing()?.unwrap_or_default();
        parts.replaced.retain(|path| !unreadable.covers(Path::new(path)));
        Ok(parts)
    }

    /// Compares the mount with the backup. `list_saved` returns the entries that the backup has in some
    /// directories.
    fn plain_parts(
        &self,
        skipped: &PathSet,
        list_saved: impl FnOnce(&BTreeSet<PathBuf>) -> Result<BTreeSet<PathBuf>, BackupError>,
    ) -> Result<PlainParts, BackupError> {
        // Find the parts that the mount has now. `open` has the paths that are left to look at.
        let mut parts = PlainParts::default();
        let mut open = self.tree.names(self.mount)?;
        let mut divided = BTreeSet::from([PathBuf::new()]);
        let mut present = BTreeSet::new();
        while let Some(inside) = open.pop() {
            let path = self.mount.join(&inside);
            if skipped.0.contains(&path) {
                continue;
            }
            // Requests to the daemon can name only paths in UTF-8.
            let Some(text) = inside.to_str() else { continue };
            if !self.options.may_replace && !text.contains('/') && has_files(&path, &skipped.0)? {
                parts.occupied.push(text.into());
            } else if self.tree.is_directory(&path)?
                && (skipped.has_within(&path) || locate(self.daemon, text)?.is_none())
            {
                open.extend(self.tree.names(&path)?.into_iter().map(|name| inside.join(name)));
                divided.insert(inside);
            } else {
                present.insert(text.to_owned());
            }
        }

        let saved = match list_saved(&divided) {
            // One damaged directory fails the whole listing. The download still gets all others.
            Err(BackupError::Restic(words)) => {
                parts.listing_error = Some(words);
                present.iter().map(PathBuf::from).collect()
            }
            saved => saved?,
        };

        for path in present {
            let top = path.split_once('/').map_or(&*path, |(top, _)| top);
            if saved.contains(Path::new(&path)) {
                parts.replaced.push(path);
            } else if self.options.may_replace && saved.contains(Path::new(top)) {
                // The directory at the top goes back as a whole.
                parts.removed.push(path.clone());
                parts.replaced.push(path);
            } else if top == path {
                parts.newer.push(path);
            }
        }

        // Add the parts that only the backup has.
        for path in saved {
            if path.parent().is_some_and(|parent| divided.contains(parent))
                && let Some(text) = path.to_str().filter(|text| *text != VOLUMES_DIRECTORY)
                && !is_present(&self.mount.join(&path))?
            {
                parts.replaced.push(text.into());
            }
        }
        parts.replaced.sort();
        parts.occupied.sort();
        Ok(parts)
    }

    /// Replaces the `paths`, and takes their versions out of the download. The volumes `beside` are swapped
    /// in the same step.
    ///
    /// A part is renamed into its place if it can be. Otherwise the daemon copies its directory from a
    /// snapshot of the download.
    pub(super) fn replace_parts(
        &self,
        download: &BackupDownload<'_>,
        paths: &[String],
        beside: &mut [StagedVolume],
    ) -> Result<(), BackupError> {
        let empty = download.directory.with_extension("empty");
        let mut parts = Vec::new();
        let mut emptied = Vec::new();
        let mut copied = Vec::new();
        for path in paths {
            let saved = download.top().join(path);
            let is_directory = self.tree.is_directory(&saved)?;
            if is_present(&saved)? && self.takes_rename(path, is_directory)? {
                let from = self.tree.relative(&saved).to_string_lossy().into();
                let path = path.clone();
                parts.push(RestorePart::File { path, from });
            } else if is_directory {
                parts.push(self.tree_part(path, &saved));
                copied.push(saved);
            } else {
                // The backup lacks this path, or has a file where a directory is now. Replace it with an
                // empty directory, which is removed below. That way, the undo snapshot has its files, and its
                // applications restart.
                self.tree.make_directories(&empty)?;
                parts.push(self.tree_part(path, &empty));
                emptied.push(self.mount.join(path));
            }
        }

        if copied.is_empty() && emptied.is_empty() {
            return self.swap_parts(beside, &parts);
        }
        self.with_scratch_snapshot(|| self.swap_parts(beside, &parts))?;
        for directory in emptied {
            self.tree.remove_if_empty(&directory);
        }
        copied.iter().try_for_each(|saved| remove_tree(saved))
    }

    /// Whether a rename can bring the saved version to `path`. `is_directory` describes the saved version.
    ///
    /// Unlike a copy, a rename keeps the hard links between parts. But it cannot replace a directory with
    /// files, nor a file with a directory, and it would drop a directory's quota.
    fn takes_rename(&self, path: &str, is_directory: bool) -> Result<bool, BackupError> {
        let present = self.mount.join(path);
        if !self.tree.is_directory(&present)? {
            return Ok(!is_directory || !is_present(&present)?);
        }

        // Ask about any name in the directory: a path below a quota belongs to the directory of that quota.
        let has_quota =
            locate(self.daemon, &format!("{path}/entry"))? == Some(RestoreTarget::Plain(path.into()));
        Ok(!has_quota && self.tree.names(&present)?.is_empty())
    }

    /// The part that replaces `path` with the directory `saved`, as the temporary snapshot shows it.
    fn tree_part(&self, path: &str, saved: &Path) -> RestorePart {
        let source = RestoreSource {
            volume: OUTSIDE_NAME.into(),
            snapshot: SCRATCH_SNAPSHOT.into(),
            path: self.tree.relative(saved).to_string_lossy().into(),
        };
        RestorePart::Tree(RestoreTarget::Plain(path.into()), source)
    }

    /// Runs `work` while the temporary snapshot exists.
    fn with_scratch_snapshot(
        &self,
        work: impl FnOnce() -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        // An interrupted restore can have left one.
        let earlier = list_volumes(self.daemon)?.outside;
        if earlier.iter().any(|snapshot| snapshot.name == SCRATCH_SNAPSHOT) {
            remove_snapshot(self.daemon, OUTSIDE_NAME, SCRATCH_SNAPSHOT)?;
        }
        let request = VolumeSnapshot {
            volumes: vec![OUTSIDE_NAME.into()],
            name: SCRATCH_SNAPSHOT.into(),
            ..VolumeSnapshot::default()
        };
        take_snapshots(self.daemon, request)?;

        let outcome = work();
        let removed = remove_snapshot(self.daemon, OUTSIDE_NAME, SCRATCH_SNAPSHOT);
        outcome.and(removed)
    }
}
