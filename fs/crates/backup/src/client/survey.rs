//! Walks a tree through the mount, without following links. Backups and restores both use these helpers.
//!
//! Before restic saves a volume, [`TreeSurvey`] collects what Bramble must know beyond restic's own records:
//!
//! - the total size, for reports of the progress;
//! - the files with large holes, which restic 0.14 would restore as zeros;
//! - the paths that are too long for restic, which are left out with a warning;
//! - a sum that shows changes of the files whose names restic cannot list.
//!
//! The tree can change during a walk, so a file that vanishes is no error.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use bramble_base::tree::OpenTree;

use super::description::SparseFile;
use super::error::BackupError;

/// So many sparse files are recorded. A restore with restic 0.14 starts one restic for each.
const SPARSE_FILES_MAX: usize = 256;
const HOLE_BYTES_MIN: u64 = 1 << 20;
/// restic uses whole paths, which Linux limits to 4095 bytes. A restore puts them below a directory of its
/// own.
pub(super) const PATH_BYTES_MAX: usize = 3950;
/// So many long paths are excluded, each by an argument of restic. restic reports further ones itself, as
/// errors.
const LONG_PATHS_MAX: usize = 128;

#[derive(Default)]
pub(super) struct TreeSurvey {
    /// The sum of the lengths of the regular files.
    pub(super) bytes: u64,
    /// The files with the largest holes.
    pub(super) sparse_files: Vec<SparseFile>,
    /// The sum of the ctimes of the files whose paths restic cannot list, because they are not UTF-8. If it
    /// differs from the sum in the last backup, one of them has changed.
    pub(super) unlisted_ctimes_ns: i128,
    /// The highest paths with more than [`PATH_BYTES_MAX`].
    pub(super) long_paths: Vec<PathBuf>,
}

impl TreeSurvey {
    /// `skipped` has absolute paths, which the walk does not enter.
    pub(super) fn of(top: &Path, skipped: &BTreeSet<PathBuf>) -> Result<Self, BackupError> {
        let mut survey = Self::default();
        // Ordered by the size of the holes, so that the smallest can give way.
        let mut sparse = BTreeSet::new();
        visit_files(top, skipped, |path, found| {
            let Some(found) = found else {
                if survey.long_paths.len() < LONG_PATHS_MAX {
                    survey.long_paths.push(path.to_owned());
                }
                return ControlFlow::Continue(());
            };
            if found.is_file()
                && let Ok(path) = path.strip_prefix(top)
            {
                survey.bytes = survey.bytes.saturating_add(found.len());
                let hole_bytes = found.len().saturating_sub(found.blocks() * 512);
                if path.to_string_lossy().contains(char::REPLACEMENT_CHARACTER) {
                    survey.unlisted_ctimes_ns += nanoseconds(found.ctime(), found.ctime_nsec());
                } else if hole_bytes >= HOLE_BYTES_MIN && found.nlink() == 1 {
                    sparse.insert((hole_bytes, path.to_owned()));
                    if sparse.len() > SPARSE_FILES_MAX {
                        sparse.pop_first();
                    }
                }
            }
            ControlFlow::Continue(())
        })?;

        for (hole_bytes, path) in sparse {
            let read = OpenTree::at(top).and_then(|tree| tree.attributes(&path));
            if let Some(attributes) = unless_vanished(read.map_err(io::Error::from), &top.join(&path))? {
                survey.sparse_files.push(SparseFile {
                    path,
                    hole_bytes,
                    attributes: attributes.into(),
                });
            }
        }
        Ok(survey)
    }
}

pub(super) fn nanoseconds(sec: i64, nsec: i64) -> i128 {
    i128::from(sec) * 1_000_000_000 + i128::from(nsec)
}

/// Visits all but directories, and follows no link. A path that is too long is visited without metadata, and
/// not entered. Returns whether `visit` has ended the walk.
pub(super) fn visit_files(
    top: &Path,
    skipped: &BTreeSet<PathBuf>,
    mut visit: impl FnMut(&Path, Option<&Metadata>) -> ControlFlow<()>,
) -> Result<bool, BackupError> {
    // The directories from `top` down to the one that is being read.
    let mut open: Vec<fs::ReadDir> = Vec::new();
    let mut next = Some(top.to_owned());
    loop {
        if let Some(path) = next.take().filter(|path| !skipped.contains(path)) {
            if path.as_os_str().len() > PATH_BYTES_MAX {
                if visit(&path, None).is_break() {
                    return Ok(true);
                }
                continue;
            }
            match unless_vanished(path.symlink_metadata(), &path)? {
                Some(found) if found.is_dir() => open.extend(unless_vanished(fs::read_dir(&path), &path)?),
                Some(found) if visit(&path, Some(&found)).is_break() => return Ok(true),
                _ => {}
            }
        }

        let Some(directory) = open.last_mut() else {
            return Ok(false);
        };
        match unless_vanished(directory.next().transpose(), top)?.flatten() {
            Some(entry) => next = Some(entry.path()),
            None => drop(open.pop()),
        }
    }
}

/// Whether there is anything but directories at or below `top`. Directories do not count, because Docker
/// creates empty ones for the missing source of a bind mount.
pub(super) fn has_files(top: &Path, skipped: &BTreeSet<PathBuf>) -> Result<bool, BackupError> {
    visit_files(top, skipped, |_, _| ControlFlow::Break(()))
}

/// Turns the errors that mean "`path` does not exist" into `None`.
pub(super) fn unless_vanished<T>(result: io::Result<T>, path: &Path) -> Result<Option<T>, BackupError> {
    use io::ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
    match result {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | StaleNetworkFileHandle) => Ok(None),
        result => result.map(Some).map_err(BackupError::at(path)),
    }
}

/// Whether `path` exists. Follows no link at its end.
pub(super) fn is_present(path: &Path) -> Result<bool, BackupError> {
    Ok(unless_vanished(path.symlink_metadata(), path)?.is_some())
}

/// Whether a path leads below the directory to which it is joined: it is relative, not empty, and has no
/// `..`.
pub(super) fn leads_down(path: &Path) -> bool {
    path.file_name().is_some() && path.components().all(|part| matches!(part, Component::Normal(_)))
}
