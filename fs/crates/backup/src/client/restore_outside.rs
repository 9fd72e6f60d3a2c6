//! Brings the files outside of volumes back to their paths.
//!
//! Each name at the top of the mount comes back as a whole, or not at all. A mix of old and new files would ruin a database.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};

use bramble_base::human::calendar::{format_time, shown_time};
use bramble_base::human::{human_list, printable};
use bramble_base::mount::mount_table;
use bramble_proto::volume_request::Action;
use bramble_proto::{PathClaimList, QuotaSet};
use bramble_volumes::{PathClaims, VolumeStatus};
use raftstore::meta::ProjectLimits;

use super::catalog::StoredBackup;
use super::daemon::list_volumes;
use super::download::{BackupDownload, remove_tree};
use super::error::BackupError;
use super::missing::PathSet;
use super::restore::{RestoreOutcome, VolumeRestorer};
use super::survey::{TreeSurvey, has_files, is_present, leads_down};
use crate::calls::BackupCall;
use crate::outside::{OUTSIDE_NAME, OWN_DIRECTORIES};
use crate::settings::BackupSettings;

/// No rename leaves a volume, so this download is in a plain directory.
const SCRATCH_DIRECTORY: &str = ".bramble/restoring";
/// Each is an argument of restic.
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
    pub(super) fn restore_outside(&self, backup: &StoredBackup) -> Result<RestoreOutcome, BackupError> {
        let mut notes = Vec::new();
        let description = self.describe(backup, &mut notes)?;
        let (unwanted, unwanted_bytes) = self.occupied_names()?;
        let scratch = self.mount.join(SCRATCH_DIRECTORY);
        self.tree.check_way(&scratch)?;
        // A download that has left out other names cannot go on.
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
        let occupied = self.place(&download, &mut notes)?;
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

    fn skipped(&self) -> Result<PathSet, BackupError> {
        Ok(PathSet(skipped_paths(
            self.mount,
            &list_volumes(self.daemon)?.volumes,
            &self.repository.0.settings,
        )?))
    }

    /// The names at the top of the mount that must stay as they are, and their size.
    fn occupied_names(&self) -> Result<(PathSet, u64), BackupError> {
        let (skipped, mut names, mut bytes) = (self.skipped()?, PathSet::default(), 0_u64);
        for name in self.tree.names(self.mount)? {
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
        let mut placements = Vec::new();
        for name in self.tree.names(&download.top())? {
            let to = self.mount.join(&name);
            match has_files(&to, &skipped.0)? {
                true if !self.options.may_replace => drop(occupied.insert(name)),
                has_files => placements.push((name, self.obstacles(&to, has_files, &skipped)?)),
            }
        }
        fs::remove_file(download.list()).map_err(BackupError::at(&download.directory))?;
        for (name, obstacles) in placements {
            let cleared = obstacles.iter().try_for_each(|(path, _)| {
                let aside = earlier.join(self.tree.relative(path));
                aside
                    .parent()
                    .map_or(Ok(()), |parent| self.tree.make_directories(parent))?;
                self.tree.rename(path, &aside)
            });
            let placed = cleared.and_then(|()| {
                self.move_in(
                    &download.top().join(&name),
                    &self.mount.join(&name),
                    &skipped,
                    notes,
                )
            });
            errors.extend(placed.err().map(String::from));
            let quotas = obstacles.into_iter().flat_map(|(_, claims)| claims.quotas);
            notes.extend(
                quotas
                    .filter(|(_, limits)| limits.any())
                    .map(|(path, limits)| self.renew_quota(path, limits)),
            );
        }
        if is_present(&earlier)? {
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

    /// The paths that must move aside before `path` comes back. Fails if any of them is in use.
    fn obstacles(
        &self,
        path: &Path,
        has_files: bool,
        skipped: &PathSet,
    ) -> Result<Vec<(PathBuf, PathClaims)>, BackupError> {
        let mut found = Vec::new();
        if skipped.0.contains(path) || !is_present(path)? {
            return Ok(found);
        }
        if skipped.has_within(path) && self.tree.is_directory(path)? {
            for name in self.tree.names(path)? {
                found.extend(self.obstacles(&path.join(name), has_files, skipped)?);
            }
            return Ok(found);
        }
        let request = PathClaimList {
            path: self
                .tree
                .relative(path)
                .as_os_str()
                .as_encoded_bytes()
                .to_vec()
                .into(),
        };
        let answer = self.daemon.volume(Action::PathClaims(request))?;
        let claims: PathClaims = serde_json::from_str(&answer).map_err(BackupError::output)?;
        // Empty directories stay for their bind mounts. But no rename enters one with a quota.
        if !has_files && claims.quotas.is_empty() {
            return Ok(found);
        }
        if !claims.users.is_empty() {
            return Err(BackupError::Refused(format!(
                "{} is in use by {}, and nothing was changed. End that and repeat the command, which keeps its download. Or \
                 restore a copy with --as",
                printable(path),
                human_list(&claims.users)
            )));
        }
        Ok(vec![(path.to_owned(), claims)])
    }

    /// Gives a restored directory the quota of the one that it has replaced. Returns a note.
    fn renew_quota(&self, path: String, limits: ProjectLimits) -> String {
        let name = printable(&path);
        let options = [("size", limits.bytes, "B"), ("inodes", limits.inodes, "")]
            .into_iter()
            .filter(|(_, limit, _)| *limit > 0);
        let options = options
            .map(|(option, limit, unit)| (option.to_owned(), format!("{limit}{unit}")))
            .collect();
        match self.daemon.volume(Action::Quota(QuotaSet { path, options })) {
            Ok(_) => format!("{name} keeps its quota."),
            Err(error) => format!("WARNING: the quota of {name} is gone: {error}."),
        }
    }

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
