//! Brings a volume back from the restic repository, in the administrator's command.
//!
//! restic writes file by file, for up to hours, and can fail. No application must see half a volume. So a
//! restore has three steps:
//!
//! 1. [`VolumeRestorer::stage`]: restic fills the *scratch* volume `restoring-NAME`, which then gets a
//!    snapshot.
//! 2. [`VolumeRestorer::swap_parts`]: the daemon replaces or creates the real volume from that snapshot, in
//!    one log entry.
//! 3. [`VolumeRestorer::finish`]: the volume gets its limits and labels, and the scratch volume is removed.
//!    The limits come last, because a saved volume can be over its limit.
//!
//! The volume's options come from the backup's *description*, a small second snapshot in the repository.
//!
//! - A restore that fails before the swap leaves the volume as it was. Repeating the command continues the
//!   download.
//! - A volume with files is replaced only if the administrator has allowed it.
//! - A damaged description, or a limit that cannot be set, costs a warning and not the files.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bramble_base::human::{human_bytes, printable};
use bramble_base::space::{is_automatic_name, is_scheduled_name};
use bramble_proto::volume_request::Action;
use bramble_proto::{VolumeCreate, VolumeRemove, VolumeSet, VolumeSnapshot};
use bramble_volumes::{
    CLAIM_LABEL, EXCLUSIVE_LABEL, INSTALLATION_LABEL, LABEL_OPTION_PREFIX, RestoreSource, RestoreTarget,
    VolumeStatus, is_initial_schedule_record,
};
use raftstore::meta::{
    VOLUME_NAME_BYTES_MAX, VOLUMES_DIRECTORY, VolumeError, is_volume_name, snapshots_entry,
};

use super::catalog::{BackupCatalog, StoredBackup};
use super::daemon::{BackupDaemon, list_volumes, remove_snapshot, take_snapshots};
use super::description::BackupDescription;
use super::download::{BackupDownload, DownloadEvent, DownloadFailure, remove_tree};
use super::error::BackupError;
use super::missing::PathSet;
use super::mounted_tree::MountedTree;
use super::repository::ResticRepository;
use super::selection::RestoreSelection;
use super::survey::{has_files, is_present, leads_down};
use super::swaps::StagedVolume;
use crate::calls::{BackupCall, RESTORING_LABEL, VolumeDefinition};
use crate::outside::OUTSIDE_NAME;

const SCRATCH_PREFIX: &str = "restoring-";
const SCRATCH_SNAPSHOT: &str = "downloaded";
/// The daemon gives this advice for a volume in use. A restore has no such option, so it replaces these
/// words.
const FORCE_ADVICE: &str = "add --force";
const MISSING_SHOWN_MAX: usize = 50;
/// How many other backups are asked for their description if a backup's own is damaged. Each unreadable one
/// can take a minute.
const OTHER_DESCRIPTIONS_MAX: usize = 3;

#[derive(Debug, Clone, Copy)]
pub struct RestoreOptions {
    /// Whether files that exist may be replaced.
    pub may_replace: bool,
    /// Whether the restore goes on without the files that cannot be read.
    pub accepts_partial: bool,
    /// Whether the download stops before it fills the cluster.
    pub checks_space: bool,
}

#[derive(Debug)]
pub enum RestoreOutcome {
    /// The volume has files, and the administrator has not allowed to replace them.
    Exists,
    Restored {
        directory: PathBuf,
        /// What the administrator must know, in whole sentences.
        notes: Vec<String>,
    },
}

/// Whether a scratch volume is removed even if it is in use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScratchRemoval {
    Forced,
    UnlessInUse,
}

type SwapCheck<'a> = dyn Fn(&[RestoreTarget]) -> Result<(), BackupError> + Sync + 'a;

/// All that a restore needs. Several files add methods to it. The caller must make sure that no other restore
/// runs in the cluster.
pub struct VolumeRestorer<'a> {
    pub daemon: &'a dyn BackupDaemon,
    pub repository: &'a ResticRepository,
    pub mount: &'a Path,
    pub tree: &'a MountedTree,
    pub catalog: &'a BackupCatalog,
    pub options: RestoreOptions,
    pub on_event: &'a (dyn Fn(DownloadEvent<'_>) + Sync),
    /// Can refuse the replacement of these targets after the download.
    pub before_swap: &'a SwapCheck<'a>,
}

impl VolumeRestorer<'_> {
    /// Restores the snapshot schedules, unless this cluster has its own. Returns a sentence if the backup has
    /// any.
    pub fn restore_schedules(
        &self,
        selection: &RestoreSelection<'_>,
    ) -> Result<Option<&'static str>, BackupError> {
        let saved = BASE64_STANDARD
            .decode(&selection.schedules_base64)
            .map_err(BackupError::output)?;
        let own = self.daemon.call(&BackupCall::Read)?.schedules;
        if saved.is_empty() || saved == own {
            return Ok(None);
        }
        if !own.is_empty() && !is_initial_schedule_record(&own) {
            return Ok(Some("This cluster has its own snapshot schedules. They stay."));
        }
        self.daemon.call(&BackupCall::AdoptSchedules(saved))?;
        Ok(Some("The snapshot schedules are restored."))
    }

    /// Makes the volume `name` from a backup, with all three steps.
    pub fn restore(&self, backup: &StoredBackup, name: &str) -> Result<RestoreOutcome, BackupError> {
        if name == OUTSIDE_NAME && backup.volume == name {
            return self.restore_outside(backup, &mut []);
        }
        let Some(mut staged) = self.stage(backup, name)? else {
            return Ok(RestoreOutcome::Exists);
        };
        self.swap_parts(std::slice::from_mut(&mut staged), &[])?;
        self.finish(staged)
    }

    /// Downloads a backup for the volume `name`. `None` if that volume has files which must stay.
    pub fn stage(&self, backup: &StoredBackup, name: &str) -> Result<Option<StagedVolume>, BackupError> {
        if !is_volume_name(name) {
            return Err(BackupError::Refused(
                VolumeError::BadName(name.into()).to_string(),
            ));
        }
        let existing = self.find(name)?;
        if existing
            .as_ref()
            .is_some_and(|existing| !self.options.may_replace && !self.is_empty(existing))
        {
            return Ok(None);
        }

        let mut notes = Vec::new();
        let description = self.describe(backup, &mut notes)?;
        let mut volume = description.volume.clone();
        if volume.name != name {
            // This is a copy under another name. The directory belongs to the original.
            volume
                .options
                .retain(|option, _| option != "path" && option != "keep");
            // So does the claim of Kubernetes.
            volume.labels.remove(CLAIM_LABEL);
            name.clone_into(&mut volume.name);
        }
        // A volume that exists stays where it is now.
        if let Some(path) = existing.as_ref().and_then(|existing| existing.path.clone()) {
            volume.options.remove("path");
            if path != format!("{VOLUMES_DIRECTORY}/{name}") {
                volume.options.insert("path".into(), path);
            }
        }

        let directory = match volume.options.get("path") {
            Some(path) => self.mount.join(path),
            None => self.mount.join(VOLUMES_DIRECTORY).join(name),
        };
        self.tree.check_way(&directory)?;
        if existing.is_none() && has_entries(&directory) {
            return Err(BackupError::Refused(format!(
                "{} has files, and is no volume: move it away, or restore a copy with --as",
                directory.display()
            )));
        }

        let scratch = self.download(backup, &description, name, PathSet::everything(), &mut notes)?;
        if existing.is_none()
            && let Some(path) = volume.options.get("path")
        {
            self.restore_parents(Path::new(path), &description)?;
        }
        Ok(Some(StagedVolume {
            attributes: self
                .tree
                .attributes(&self.mount.join(VOLUMES_DIRECTORY).join(&scratch))?,
            source: self.seal(&scratch)?,
            is_new: existing.is_none(),
            is_swapped: false,
            volume,
            directory,
            notes,
        }))
    }

    /// Follows the swap: sets the volume's limits, and removes the download.
    pub fn finish(&self, staged: StagedVolume) -> Result<RestoreOutcome, BackupError> {
        if staged.is_new {
            // The options have the owner at the volume's creation. An application may have changed it since.
            self.tree.set_attributes(&staged.directory, &staged.attributes)?;
        }

        let mut notes = staged.notes;
        notes.extend(self.restore_options(&staged.volume)?);
        notes.extend(self.clean_up(&staged.source.volume));
        Ok(RestoreOutcome::Restored {
            directory: staged.directory,
            notes,
        })
    }

    /// Fills the scratch volume for `name` with the `wanted` paths of a backup. Returns the name of the
    /// scratch volume.
    pub(super) fn download(
        &self,
        backup: &StoredBackup,
        description: &BackupDescription,
        name: &str,
        wanted: PathSet,
        notes: &mut Vec<String>,
    ) -> Result<String, BackupError> {
        let scratch = format!("{SCRATCH_PREFIX}{}", snapshots_entry(name));
        let scratch: String = scratch.chars().take(VOLUME_NAME_BYTES_MAX).collect();
        let source = self.mount.join(VOLUMES_DIRECTORY).join(&scratch);

        // The download works in a directory that is named after the backup's id. No file of the backup can
        // have that name, so the files can later move up beside it. A download of only some paths adds their
        // hash, so that it never continues one of other paths.
        let (directory, wanted_bytes) = if wanted == PathSet::everything() {
            (backup.id.clone(), backup.bytes)
        } else {
            let directory = format!("{}-{:08x}", backup.id, crc32fast::hash(&wanted.to_lines()));
            // Damage in any directory fails the listing. The size is only an estimate, so the whole backup's
            // will do.
            let wanted_bytes = self.repository.bytes_of(backup, &wanted).unwrap_or(backup.bytes);
            (directory, wanted_bytes)
        };
        let unwanted_bytes = backup.bytes.saturating_sub(wanted_bytes);

        let download = BackupDownload {
            restorer: self,
            backup,
            sparse_files: &description.sparse_files,
            wanted,
            unwanted: PathSet::default(),
            unwanted_bytes,
            cleanup: format!("bramble volume rm --with-snapshots {scratch}"),
            directory: source.join(directory),
        };
        // With a list of missing paths, an earlier command has begun this download, and it goes on.
        if !is_present(&download.list())? {
            self.create_scratch(&scratch, &source)?;
        }

        self.fetch(&download, notes)?;
        let missing = download.recorded_missing()?.unwrap_or_default();
        if let Some(part) = download.wanted.0.iter().find(|part| missing.covers(part)) {
            return Err(BackupError::Refused(format!(
                "{} did not come back at all, so nothing was changed. Take an older backup with --date.\nTo give up, run `{}`",
                printable(part),
                download.cleanup
            )));
        }

        fs::remove_file(download.list()).map_err(BackupError::at(&source))?;
        self.move_up(&download, &source)?;
        Ok(scratch)
    }

    /// Takes a snapshot of the scratch volume, because the daemon restores only from snapshots.
    pub(super) fn seal(&self, scratch: &str) -> Result<RestoreSource, BackupError> {
        let request = VolumeSnapshot {
            volumes: vec![scratch.into()],
            name: SCRATCH_SNAPSHOT.into(),
            ..VolumeSnapshot::default()
        };
        take_snapshots(self.daemon, request)?;
        Ok(RestoreSource {
            volume: scratch.into(),
            snapshot: SCRATCH_SNAPSHOT.into(),
            path: String::new(),
        })
    }

    /// Removes the scratch volume after a restore. Returns a note if that fails.
    pub(super) fn clean_up(&self, scratch: &str) -> Option<String> {
        let error = self.remove_scratch(scratch, ScratchRemoval::Forced).err()?;
        Some(format!(
            "`bramble volume ls` shows what the restore could not remove: {error}."
        ))
    }

    pub(super) fn find(&self, name: &str) -> Result<Option<VolumeStatus>, BackupError> {
        Ok(list_volumes(self.daemon)?
            .volumes
            .into_iter()
            .find(|volume| volume.name == name))
    }

    pub(super) fn is_empty(&self, volume: &VolumeStatus) -> bool {
        volume
            .path
            .as_ref()
            .is_some_and(|path| is_empty_directory(&self.mount.join(path)))
    }

    /// Removes the scratch volume with its snapshots, except for those that a person has named.
    fn remove_scratch(&self, scratch: &str, removal: ScratchRemoval) -> Result<(), BackupError> {
        let request = VolumeRemove {
            name: scratch.to_owned(),
            snapshot: String::new(),
            keep: Some(false),
            force: removal == ScratchRemoval::Forced,
            is_final: true,
        };
        self.daemon.volume(Action::Remove(request))?;

        // The default schedule may also have taken snapshots of the scratch volume.
        let is_own =
            |name: &str| name == SCRATCH_SNAPSHOT || is_scheduled_name(name) || is_automatic_name(name);
        for snapshot in list_volumes(self.daemon)?.left_over {
            if snapshot.volume == scratch && is_own(&snapshot.name) {
                remove_snapshot(self.daemon, scratch, &snapshot.name)?;
            }
        }
        Ok(())
    }

    fn create_scratch(&self, scratch: &str, directory: &Path) -> Result<(), BackupError> {
        match self.find(scratch)? {
            // An interrupted restore has left it. The administrator may have given its files to a container
            // since.
            Some(found) if found.labels.contains_key(RESTORING_LABEL) => {
                self.remove_scratch(scratch, ScratchRemoval::UnlessInUse)
                    .map_err(|error| with_own_advice(&error))?;
            }
            None if !is_present(directory)? => {}
            _ => {
                return Err(BackupError::Refused(format!(
                    "a restore needs the name {scratch}, which is taken: use --as"
                )));
            }
        }

        self.daemon.volume(Action::Create(VolumeCreate {
            name: scratch.to_owned(),
            labels: HashMap::from([(RESTORING_LABEL.into(), "true".into())]),
            ..VolumeCreate::default()
        }))?;
        Ok(())
    }

    /// The backup's description, without the label that binds the volume to one installation of Kubernetes.
    /// So a new claim can take the restored volume.
    pub(super) fn describe(
        &self,
        backup: &StoredBackup,
        notes: &mut Vec<String>,
    ) -> Result<BackupDescription, BackupError> {
        let mut description = self.read_description(backup, notes)?;
        description.volume.labels.remove(INSTALLATION_LABEL);
        Ok(description)
    }

    /// A damaged description must not cost the files. That of another backup of the volume, or else the
    /// defaults, stand in for it, with a warning.
    fn read_description(
        &self,
        backup: &StoredBackup,
        notes: &mut Vec<String>,
    ) -> Result<BackupDescription, BackupError> {
        let mut own = self.repository.description(backup);
        if own.is_err() && self.await_repository()? {
            own = self.repository.description(backup);
        }

        let Err(error) = own else {
            return own;
        };
        let others = self
            .catalog
            .volumes
            .get(&backup.volume)
            .into_iter()
            .flatten()
            .filter(|other| *other != backup);
        let other = others
            .take(OTHER_DESCRIPTIONS_MAX)
            .find_map(|other| self.repository.description(other).ok());
        let origin = if other.is_some() {
            "those of another backup"
        } else {
            "the defaults"
        };
        notes.push(format!("WARNING: cannot read the description ({error}). The path, the limits and the labels are {origin}."));
        Ok(BackupDescription {
            sparse_files: Vec::new(),
            ..other.unwrap_or_default()
        })
    }

    /// Runs the download. Fails if files are missing, unless the administrator accepts that: then it adds a
    /// warning.
    ///
    /// The download's list of missing paths vouches for all other files. So the caller must remove that list
    /// before it takes any file out of the download.
    pub(super) fn fetch(
        &self,
        download: &BackupDownload<'_>,
        notes: &mut Vec<String>,
    ) -> Result<(), BackupError> {
        let top = Path::new(download.backup.top());
        let list = download.list();
        if let Some(DownloadFailure { missing, cause }) = download.run()? {
            if missing.covers(top) {
                return Err(BackupError::Refused(format!(
                    "no file came back: {cause}.\nRepeat the command to go on, or take another backup with --id. If \
                     `restic check` reports a damaged index, run `restic rebuild-index` first"
                )));
            }
            let lines = missing
                .0
                .iter()
                .map(|path| format!("\n    {:?}", path.strip_prefix(top).unwrap_or(path)));
            let heading = format!("{} path(s) did not come back ({cause}):", missing.0.len());
            if !self.options.accepts_partial {
                return Err(BackupError::Refused(format!(
                    "{heading}{}\nThe whole list is in {}.\nAll other files are in {}.\nRepeat the command to try the missing \
                     files again. Add --partial to finish the restore without them",
                    lines.take(MISSING_SHOWN_MAX).collect::<String>(),
                    list.display(),
                    download.top().display()
                )));
            }
            notes.push(format!("WARNING: {heading}{}", lines.collect::<String>()));
        }
        Ok(())
    }

    /// Makes the files of the download the only contents of `directory`.
    fn move_up(&self, download: &BackupDownload<'_>, directory: &Path) -> Result<(), BackupError> {
        let top = download.top();
        let attributes = self.tree.attributes(&top)?;
        for name in self.tree.names(&top)? {
            self.tree.rename(&top.join(&name), &directory.join(&name))?;
        }
        remove_tree(&download.directory)?;
        self.tree.set_attributes(directory, &attributes)?;
        self.daemon.flush()
    }

    /// Gives the directories above `path` their owners and modes, unless they have files already.
    fn restore_parents(&self, path: &Path, description: &BackupDescription) -> Result<(), BackupError> {
        for (parent, attributes) in &description.parents {
            let directory = self.mount.join(parent);
            if leads_down(parent) && path.starts_with(parent) && !has_files(&directory, &BTreeSet::new())? {
                self.tree.make_directories(&directory)?;
                self.tree.set_attributes(&directory, &attributes.into())?;
            }
        }
        Ok(())
    }

    /// Sets the saved limits, and the labels that the volume lacks. Returns warnings.
    pub(super) fn restore_options(&self, volume: &VolumeDefinition) -> Result<Vec<String>, BackupError> {
        let name = &volume.name;
        let mut notes = Vec::new();
        let present = self.find(name)?.map(|present| present.labels).unwrap_or_default();
        let labels = volume
            .labels
            .iter()
            .filter(|(key, _)| !present.contains_key(*key));
        let labels = labels.map(|(key, value)| match key.as_str() {
            EXCLUSIVE_LABEL => ("exclusive".to_owned(), value.clone()),
            _ => (format!("{LABEL_OPTION_PREFIX}{key}"), value.clone()),
        });
        // The daemon refuses a small size without a unit.
        let limits = [("size", "B"), ("inodes", "")].into_iter();
        let limits = limits.filter_map(|(option, unit)| {
            Some((
                option.to_owned(),
                format!("{}{unit}", volume.options.get(option)?),
            ))
        });

        // Set each option alone, so that a refused one does not cost the others.
        for option in limits.chain(labels) {
            let name = name.clone();
            let options = HashMap::from([option]);
            // The new cluster can be smaller than a limit. That must not cost the files.
            let set = self.daemon.volume(Action::Set(VolumeSet { name, options }));
            notes.extend(
                set.err()
                    .map(|error| format!("A limit or a label is not restored: {error}.")),
            );
        }

        self.daemon.flush()?;
        if let Some(restored) = self.find(name)?
            && let Some(limit_bytes) = restored.size_bytes.filter(|limit| restored.used_bytes > *limit)
        {
            notes.push(format!(
                "WARNING: the volume uses {} of {}, so it takes no new data. Raise the limit with \
                 `bramble volume set {name} --size SIZE`.",
                human_bytes(restored.used_bytes),
                human_bytes(limit_bytes)
            ));
        }
        Ok(notes)
    }
}

/// Rewrites the daemon's refusal with advice that fits a restore.
fn with_own_advice(refusal: &BackupError) -> BackupError {
    BackupError::Daemon(
        refusal
            .to_string()
            .replace(FORCE_ADVICE, "restore a copy with --as"),
    )
}

/// False for a missing directory too, because the mount may be away.
fn is_empty_directory(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_none())
}

/// An unreadable directory may have entries too.
fn has_entries(directory: &Path) -> bool {
    match fs::read_dir(directory) {
        Ok(mut entries) => entries.next().is_some(),
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    }
}
