//! Brings the files outside of volumes back from their backup, to their paths. That backup has the name `/`.
//!
//! Each name at the top of the mount comes back as a whole, or not at all, because a mix of old and new files
//! would ruin a database. A name that has files is *occupied*, and stays unless the administrator gives
//! `--replace`.
//!
//! restic first downloads the files to `.bramble/restoring`. The daemon then swaps them in, and keeps the
//! replaced ones in a snapshot (`plain_parts`). What is left in the download is renamed into place.
//!
//! Some paths are *skipped*, and stay in any case: volumes, paths that backups ignore, Bramble's own
//! directories, and other filesystems that are mounted in the tree.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};

use bramble_base::human::calendar::shown_time;
use bramble_base::human::printable;
use bramble_base::mount::mount_table;
use bramble_volumes::{RestoreTarget, VolumeStatus};
use raftstore::meta::VOLUMES_DIRECTORY;

use super::catalog::StoredBackup;
use super::daemon::list_volumes;
use super::download::{BackupDownload, remove_tree};
use super::error::BackupError;
use super::missing::PathSet;
use super::restore::{RestoreOutcome, VolumeRestorer};
use super::survey::{TreeSurvey, has_files, is_present, leads_down};
use super::swaps::StagedVolume;
use crate::outside::{OUTSIDE_NAME, OWN_DIRECTORIES};
use crate::settings::BackupSettings;

/// The files are renamed out of the download, and no rename leaves a volume. So this download is in a plain
/// directory.
const SCRATCH_DIRECTORY: &str = ".bramble/restoring";
/// So many occupied names are left out of the download. Each is an argument of restic. Further ones are
/// downloaded, and then not used.
const UNWANTED_MAX: usize = 256;

/// The mount points of this machine below `mount`.
pub fn inner_mounts(mount: &Path) -> Result<BTreeSet<PathBuf>, BackupError> {
    let table = mount_table::read_own().map_err(BackupError::at(Path::new(mount_table::OWN_PATH)))?;
    let real = mount.canonicalize().map_err(BackupError::at(mount))?;

    let mut inner = BTreeSet::new();
    for entry in mount_table::entries(&table) {
        if let Ok(path) = Path::new(&entry.point()).strip_prefix(&real)
            && leads_down(path)
        {
            inner.insert(mount.join(path));
        }
    }
    Ok(inner)
}

/// The absolute paths that are no part of the tree outside of volumes.
fn skipped_paths(
    mount: &Path,
    volumes: &[VolumeStatus],
    settings: &BackupSettings,
) -> Result<BTreeSet<PathBuf>, BackupError> {
    let paths = volumes
        .iter()
        .filter_map(|volume| volume.path.as_ref())
        .chain(&settings.ignored);
    let paths = paths.map(Path::new).chain(OWN_DIRECTORIES.map(Path::new));
    let paths = paths.filter(|path| leads_down(path)).map(|path| mount.join(path));
    Ok(paths.chain(inner_mounts(mount)?).collect())
}

impl VolumeRestorer<'_> {
    /// Restores the files outside of volumes. The downloaded volumes `beside` are swapped in the same step.
    pub fn restore_outside(
        &self,
        backup: &StoredBackup,
        beside: &mut [StagedVolume],
    ) -> Result<RestoreOutcome, BackupError> {
        let mut notes = Vec::new();
        let description = self.describe(backup, &mut notes)?;
        let (unwanted, unwanted_bytes) = self.occupied_names(backup)?;
        let scratch = self.mount.join(SCRATCH_DIRECTORY);
        self.tree.check_way(&scratch)?;

        // The directory is named after the backup and the names that are left out. So a repeated command
        // continues only a download of the same files.
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((&backup.id, &unwanted.0));
        let download = BackupDownload {
            restorer: self,
            backup,
            sparse_files: &description.sparse_files,
            wanted: PathSet::everything(),
            unwanted,
            unwanted_bytes,
            cleanup: format!("rm -r {scratch:?}"),
            directory: scratch.join(format!("{hash:016x}")),
        };
        if !is_present(&download.list())? {
            remove_tree(&scratch)?;
        }
        self.fetch(&download, &mut notes)?;

        let occupied = self.move_to_mount(&download, beside, &mut notes)?;
        if !occupied.is_empty() {
            let names: Vec<_> = occupied.iter().map(printable).collect();
            notes.push(format!("NOT restored, because they have files: {}. --replace replaces them, and `bramble backup restore / --as NAME` \
                 restores a copy.", names.join(", ")));
        } else if let Some(root) = description.parents.get(Path::new("")) {
            self.tree.set_attributes(self.mount, &root.into())?;
        }
        notes.extend(
            inner_mounts(self.mount)?
                .iter()
                .map(|point| format!("{} is another filesystem, and stays as it is.", printable(point))),
        );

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

    /// The absolute paths that a restore of `backup` leaves as they are.
    pub(super) fn skipped(&self, backup: &StoredBackup) -> Result<PathSet, BackupError> {
        let volumes = list_volumes(self.daemon)?.volumes;
        let mut skipped = skipped_paths(self.mount, &volumes, &self.repository.0.settings)?;
        if self.options.may_replace {
            let former = self.former_volumes(backup, &volumes);
            skipped.extend(former.into_iter().map(|(_, path)| self.mount.join(path)));
        }
        Ok(PathSet(skipped))
    }

    /// The names and paths of the volumes that the run of `backup` has saved, and that are not among the
    /// `present` ones.
    ///
    /// Their directories may be plain ones now. `backup` lacks them, because they were volumes then, so a
    /// restore must not take that as a reason to remove them.
    #[must_use]
    pub fn former_volumes(&self, backup: &StoredBackup, present: &[VolumeStatus]) -> Vec<(String, String)> {
        let mut former = Vec::new();
        for name in self.catalog.volumes.keys() {
            if name != OUTSIDE_NAME
                && present.iter().all(|volume| volume.name != *name)
                && let Some(twin) = self.catalog.twin_of(backup, name)
                && let Ok(path) = self.repository.volume_path(twin)
            {
                let path = path.unwrap_or_else(|| format!("{VOLUMES_DIRECTORY}/{name}"));
                former.push((name.clone(), path));
            }
        }
        former
    }

    /// The names at the top of the mount that must stay as they are, and their size.
    fn occupied_names(&self, backup: &StoredBackup) -> Result<(PathSet, u64), BackupError> {
        let skipped = self.skipped(backup)?;
        let mut names = PathSet::default();
        let mut bytes = 0_u64;
        for name in self.tree.names(self.mount)? {
            let path = self.mount.join(&name);
            if !self.options.may_replace && names.0.len() < UNWANTED_MAX && has_files(&path, &skipped.0)? {
                bytes = bytes.saturating_add(TreeSurvey::of(&path, &skipped.0)?.bytes);
                names.0.insert(name);
            }
        }
        Ok((names, bytes))
    }

    /// Brings the download to the top of the mount. Returns the names that have stayed as they were.
    fn move_to_mount(
        &self,
        download: &BackupDownload<'_>,
        beside: &mut [StagedVolume],
        notes: &mut Vec<String>,
    ) -> Result<BTreeSet<PathBuf>, BackupError> {
        // restic may have taken hours, so the first check of the mount is out of date.
        let skipped = self.skipped(download.backup)?;
        let top = download.top();
        let mut occupied = download.unwanted.0.clone();
        for name in self.tree.names(&top)? {
            if !self.options.may_replace && has_files(&self.mount.join(&name), &skipped.0)? {
                occupied.insert(name);
            }
        }
        let paths = self.downloaded_parts(download, &skipped)?.replaced;
        let targets: Vec<_> = paths.iter().cloned().map(RestoreTarget::Plain).collect();
        (self.before_swap)(&targets)?;

        // Files now leave the download, so no later command may continue it.
        fs::remove_file(download.list()).map_err(BackupError::at(&download.directory))?;
        let mut errors = Vec::new();
        match self.replace_parts(download, &paths, beside) {
            Err(error) => errors.push(error.to_string()),
            Ok(()) => {
                for name in self
                    .tree
                    .names(&top)?
                    .iter()
                    .filter(|name| !occupied.contains(*name))
                {
                    let moved = self.move_in(&top.join(name), &self.mount.join(name), &skipped, notes);
                    errors.extend(moved.err().map(String::from));
                }
            }
        }

        if errors.is_empty() {
            return Ok(occupied);
        }
        Err(BackupError::Refused(format!(
            "cannot move all files to their paths ({}). Copy the rest from {}. {}",
            errors.join("; "),
            top.display(),
            notes.join(" ")
        )))
    }

    /// Renames what the swap has left in the download from `from` to `to`. If both are directories, it merges
    /// them, and `to` gets the saved attributes.
    fn move_in(
        &self,
        from: &Path,
        to: &Path,
        skipped: &PathSet,
        notes: &mut Vec<String>,
    ) -> Result<(), BackupError> {
        if skipped.0.contains(to) && is_present(to)? {
            notes.push(format!(
                "{} is a volume or an ignored path, and stays as it is.",
                printable(to)
            ));
            return Ok(());
        }
        if to.to_str().is_none() && has_files(to, &skipped.0)? {
            notes.push(format!(
                "{} has no name in UTF-8, and stays as it is.",
                printable(to)
            ));
            return Ok(());
        }
        if !(self.tree.is_directory(from)? && self.tree.is_directory(to)?) {
            self.tree.remove_if_empty(to);
            return self.tree.rename(from, to);
        }
        let attributes = self.tree.attributes(from)?;
        for name in self.tree.names(from)? {
            self.move_in(&from.join(&name), &to.join(&name), skipped, notes)?;
        }
        self.tree.set_attributes(to, &attributes)
    }
}
