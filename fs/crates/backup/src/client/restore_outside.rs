//! Brings the files outside of volumes back to their paths.
//!
//! Each name at the top of the mount comes back as a whole, or not at all. A mix of old and new files would ruin a database.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};

use bramble_base::human::calendar::{format_time, shown_time};
use bramble_volumes::VolumeStatus;

use super::attributes::FileAttributes;
use super::catalog::StoredBackup;
use super::daemon::list_volumes;
use super::download::{BackupDownload, make_directory, remove_tree};
use super::error::BackupError;
use super::missing::PathSet;
use super::restore::{RestoreOutcome, VolumeRestorer};
use super::survey::{TreeSurvey, has_files, is_directory, leads_down, names_in};
use crate::calls::BackupCall;
use crate::outside::{OUTSIDE_NAME, OWN_DIRECTORIES};
use crate::settings::BackupSettings;

/// No rename leaves a volume, so this download is in a plain directory.
const SCRATCH_DIRECTORY: &str = ".bramble/restoring";
/// Each is an argument of restic.
const UNWANTED_MAX: usize = 256;

/// The absolute paths that are no part of the tree outside of volumes.
pub(super) fn skipped_paths(
    mount: &Path,
    volumes: &[VolumeStatus],
    settings: &BackupSettings,
) -> BTreeSet<PathBuf> {
    let paths = volumes
        .iter()
        .filter_map(|volume| volume.path.as_ref())
        .chain(&settings.ignored);
    let paths = paths.map(Path::new).chain(OWN_DIRECTORIES.map(Path::new));
    paths
        .filter(|path| leads_down(path))
        .map(|path| mount.join(path))
        .collect()
}

impl VolumeRestorer<'_> {
    pub(super) fn restore_outside(&self, backup: &StoredBackup) -> Result<RestoreOutcome, BackupError> {
        let mut notes = Vec::new();
        let description = self.describe(backup, &mut notes)?;
        let (unwanted, unwanted_bytes) = self.occupied_names()?;
        let scratch = self.mount.join(SCRATCH_DIRECTORY);
        // A download that has left out other names cannot go on.
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((&backup.id, &unwanted.0));
        let download = BackupDownload {
            restorer: self,
            backup,
            sparse_files: &description.sparse_files,
            unwanted,
            directory: scratch.join(format!("{hash:016x}")),
        };
        if !download.list().exists() {
            remove_tree(&scratch)?;
            self.check_space(download.data_bytes().saturating_sub(unwanted_bytes))?;
        }
        self.fetch(&download, &mut notes)?;
        let occupied = self.place(&download, &mut notes)?;
        if !occupied.is_empty() {
            let names: Vec<_> = occupied.iter().map(|name| name.to_string_lossy()).collect();
            notes.push(format!("NOT restored, because they have files: {}. --replace replaces them, and `bramble backup restore / --as NAME` \
                 restores a copy.", names.join(", ")));
        } else if let Some(root) = description.parents.get(Path::new("")) {
            root.apply(self.mount)?;
        }
        let mut all = self.catalog.volumes.get(OUTSIDE_NAME).into_iter().flatten();
        if let Some(other) =
            all.find(|other| other.cluster != backup.cluster && other.position() < backup.position())
        {
            notes.push(format!("An earlier cluster has saved other files at {}. If some are missing, run `bramble backup restore / --id {}`.", shown_time(other.time.sec), other.short_id()));
        }
        remove_tree(&scratch)?;
        self.daemon.flush()?;
        Ok(RestoreOutcome::Restored {
            directory: self.mount.to_owned(),
            notes,
        })
    }

    fn skipped(&self) -> Result<PathSet, BackupError> {
        Ok(PathSet(skipped_paths(
            self.mount,
            &list_volumes(self.daemon)?.volumes,
            &self.repository.0.settings,
        )))
    }

    /// The names at the top of the mount that must stay as they are, and their size.
    fn occupied_names(&self) -> Result<(PathSet, u64), BackupError> {
        let (skipped, mut names, mut bytes) = (self.skipped()?, PathSet::default(), 0_u64);
        for name in names_in(self.mount)? {
            let path = self.mount.join(&name);
            if !self.options.may_replace && names.0.len() < UNWANTED_MAX && has_files(&path, &skipped.0)? {
                bytes = bytes.saturating_add(TreeSurvey::of(&path, &skipped.0)?.bytes);
                names.0.insert(name);
            }
        }
        Ok((names, bytes))
    }

    /// Moves the download to the top of the mount. Returns the names that have stayed as they were.
    fn place(
        &self,
        download: &BackupDownload<'_>,
        notes: &mut Vec<String>,
    ) -> Result<BTreeSet<PathBuf>, BackupError> {
        let now_s = self.daemon.call(&BackupCall::Read)?.now_s;
        let earlier = self
            .mount
            .join(format_time(now_s, ".bramble/before-restore-%Y-%m-%dT%H%M%SZ"));
        // restic may have taken hours, so the first look at the mount is out of date.
        let (skipped, mut occupied, mut errors) = (self.skipped()?, download.unwanted.0.clone(), Vec::new());
        for name in names_in(&download.top())? {
            let (from, to) = (download.top().join(&name), self.mount.join(&name));
            let cleared = match (has_files(&to, &skipped.0)?, self.options.may_replace) {
                (false, _) => Ok(()),
                (true, true) => move_aside(&to, &earlier.join(&name), &skipped),
                (true, false) => {
                    occupied.insert(name);
                    continue;
                }
            };
            errors.extend(
                cleared
                    .and_then(|()| move_in(&from, &to, &skipped, notes))
                    .err()
                    .map(String::from),
            );
        }
        if earlier.exists() {
            notes.push(format!(
                "{} has the files that were replaced. Restart each container that has a bind mount of them.",
                earlier.display()
            ));
        }
        if errors.is_empty() {
            return Ok(occupied);
        }
        Err(BackupError::Refused(format!(
            "cannot move all files to their paths ({}). Copy the rest from {}. {}",
            errors.join("; "),
            download.top().display(),
            notes.join(" ")
        )))
    }
}

fn move_aside(from: &Path, to: &Path, skipped: &PathSet) -> Result<(), BackupError> {
    if skipped.0.contains(from) {
        return Ok(());
    }
    if skipped.has_within(from) && is_directory(from) {
        return names_in(from)?
            .iter()
            .try_for_each(|name| move_aside(&from.join(name), &to.join(name), skipped));
    }
    to.parent().map_or(Ok(()), make_directory)?;
    rename_new(from, to)
}

fn move_in(from: &Path, to: &Path, skipped: &PathSet, notes: &mut Vec<String>) -> Result<(), BackupError> {
    if skipped.0.contains(to) && to.symlink_metadata().is_ok() {
        notes.push(format!(
            "{} is a volume or an ignored path, and stays as it is.",
            to.display()
        ));
        return Ok(());
    }
    if !(is_directory(from) && is_directory(to)) {
        // Docker creates a directory in place of the missing file of a bind mount. This removes only an empty one.
        let _ = fs::remove_dir(to);
        return rename_new(from, to);
    }
    let attributes = FileAttributes::of(from)?;
    for name in names_in(from)? {
        move_in(&from.join(&name), &to.join(&name), skipped, notes)?;
    }
    attributes.apply(to)
}

fn rename_new(from: &Path, to: &Path) -> Result<(), BackupError> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE).map_err(BackupError::at(to))
}
