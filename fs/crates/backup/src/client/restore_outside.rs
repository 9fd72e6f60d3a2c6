//! Brings the files outside of volumes back to their paths.
//!
//! Each name at the top of the mount comes back as a whole, or not at all. A mix of old and new files would ruin a database.
//!
//! A missing path is renamed out of the download. The daemon replaces a present one, as for any other restore. It cannot replace
//! a directory that contains a volume, a quota or a path that must stay. So the entries of such a directory go back one by one.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};

use bramble_base::human::calendar::shown_time;
use bramble_base::human::printable;
use bramble_base::mount::mount_table;
use bramble_proto::VolumeSnapshot;
use bramble_volumes::{PartPlace, RestorePart, RestoreSource, VolumeStatus};
use raftstore::meta::COPIES_MAX;

use super::catalog::StoredBackup;
use super::daemon::{list_volumes, locate, remove_snapshot, swap, take_snapshots};
use super::download::{BackupDownload, remove_tree};
use super::error::BackupError;
use super::missing::PathSet;
use super::restore::{RestoreOutcome, VolumeRestorer};
use super::survey::{TreeSurvey, has_files, is_present, leads_down};
use crate::outside::{OUTSIDE_NAME, OWN_DIRECTORIES};
use crate::settings::BackupSettings;

/// No rename leaves a volume, so this download is in a plain directory.
const SCRATCH_DIRECTORY: &str = ".bramble/restoring";
/// The snapshot of the plain files from which the daemon takes the download.
const SCRATCH_SNAPSHOT: &str = "bramble-restoring";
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

    /// The present paths that a restore of this backup replaces, relative to the mount point.
    pub fn replaced_outside(&self, backup: &StoredBackup) -> Result<Vec<String>, BackupError> {
        let mut paths = self.present_parts(&self.skipped()?)?;
        if paths.is_empty() {
            return Ok(paths);
        }

        let directories = paths.iter().flat_map(|path| Path::new(path).ancestors().skip(1));
        let saved = self.repository.entries_of(backup, &directories.collect())?;
        paths.retain(|path| self.is_replaced(path, |path| saved.contains(path)));
        Ok(paths)
    }

    /// The present paths that the daemon could replace, each as a whole.
    fn present_parts(&self, skipped: &PathSet) -> Result<Vec<String>, BackupError> {
        let mut open = Vec::new();
        for name in self.tree.names(self.mount)? {
            let path = self.mount.join(name);
            if self.options.may_replace || !has_files(&path, &skipped.0)? {
                open.push(path);
            }
        }

        let mut parts = Vec::new();
        while let Some(path) = open.pop() {
            let Some(inside) = self.tree.relative(&path).to_str() else {
                continue;
            };
            if skipped.0.contains(&path) {
                continue;
            }
            if self.tree.is_directory(&path)?
                && (skipped.has_within(&path) || locate(self.daemon, inside)?.is_none())
            {
                open.extend(self.tree.names(&path)?.into_iter().map(|name| path.join(name)));
            } else {
                parts.push(inside.to_owned());
            }
        }
        parts.sort();
        Ok(parts)
    }

    /// A path that the backup lacks is removed if the directory at the top goes back.
    fn is_replaced(&self, path: &str, is_saved: impl Fn(&Path) -> bool) -> bool {
        let top = path.split_once('/').map_or(path, |(top, _)| top);
        is_saved(Path::new(if self.options.may_replace { top } else { path }))
    }

    /// Brings the download to the top of the mount. Returns the names that have stayed as they were.
    fn place(
        &self,
        download: &BackupDownload<'_>,
        notes: &mut Vec<String>,
    ) -> Result<BTreeSet<PathBuf>, BackupError> {
        // restic may have taken hours, so the first look at the mount is out of date.
        let skipped = self.skipped()?;
        let top = download.top();
        let mut occupied = download.unwanted.0.clone();
        for name in self.tree.names(&top)? {
            if !self.options.may_replace && has_files(&self.mount.join(&name), &skipped.0)? {
                occupied.insert(name);
            }
        }
        let mut paths = self.present_parts(&skipped)?;
        paths.retain(|path| self.is_replaced(path, |path| top.join(path).symlink_metadata().is_ok()));
        (self.before_swap)(&Vec::from_iter(paths.iter().cloned().map(PartPlace::Plain)))?;

        fs::remove_file(download.list()).map_err(BackupError::at(&download.directory))?;
        let mut errors = Vec::new();
        match self.replace_parts(download, &paths, notes) {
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

    /// Replaces the present `paths`, and takes their versions out of the download.
    fn replace_parts(
        &self,
        download: &BackupDownload<'_>,
        paths: &[String],
        notes: &mut Vec<String>,
    ) -> Result<(), BackupError> {
        if paths.is_empty() {
            return Ok(());
        }

        let empty = download.directory.with_extension("empty");
        self.tree.make_directories(&empty)?;
        let mut parts = Vec::new();
        let mut emptied = Vec::new();
        let mut copied = Vec::new();
        for path in paths {
            let saved = download.top().join(path);
            let present = self.mount.join(path);
            if self.tree.is_directory(&saved)? {
                parts.push(self.tree_part(path, &saved));
                copied.push(saved);
            } else if is_present(&saved)?
                && (!self.tree.is_directory(&present)? || self.tree.names(&present)?.is_empty())
            {
                let from = self.tree.relative(&saved).to_string_lossy().into();
                let path = path.clone();
                parts.push(RestorePart::File { path, from });
            } else {
                // That way, the snapshot for the undo has it, and its programs restart.
                parts.push(self.tree_part(path, &empty));
                emptied.push(present);
            }
        }

        self.swap_from_snapshot(&parts, notes)?;
        for directory in emptied {
            self.tree.remove_if_empty(&directory);
        }
        copied.iter().try_for_each(|saved| remove_tree(saved))
    }

    fn tree_part(&self, path: &str, saved: &Path) -> RestorePart {
        let source = RestoreSource {
            volume: OUTSIDE_NAME.into(),
            snapshot: SCRATCH_SNAPSHOT.into(),
            path: self.tree.relative(saved).to_string_lossy().into(),
        };
        RestorePart::Tree(PartPlace::Plain(path.into()), source)
    }

    fn swap_from_snapshot(&self, parts: &[RestorePart], notes: &mut Vec<String>) -> Result<(), BackupError> {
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

        let mut has_undo = false;
        let swapped = parts.chunks(COPIES_MAX).try_for_each(|parts| {
            match swap(self.daemon, parts)? {
                // The first one has the earlier files of all parts.
                Some(undo) if has_undo => remove_snapshot(self.daemon, OUTSIDE_NAME, &undo)?,
                Some(undo) => {
                    has_undo = true;
                    notes.push(format!(
                        "The snapshot /@{undo} has the files that were replaced. `bramble volume restore PATH {undo}` brings them back."
                    ));
                }
                None => {}
            }
            Ok(())
        });
        let removed = remove_snapshot(self.daemon, OUTSIDE_NAME, SCRATCH_SNAPSHOT);
        swapped.and(removed)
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
