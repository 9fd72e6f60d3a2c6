//! Brings volumes back from the repository.
//!
//! restic fills a volume of its own, and a clone of that gets the real name. So no program sees half a volume, and a restore
//! that fails changes nothing.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bramble_base::human::calendar::format_time;
use bramble_base::human::human_bytes;
use bramble_proto::volume_request::Action;
use bramble_proto::{VolumeCheckUnused, VolumeCreate, VolumeRemove, VolumeSet};
use bramble_volumes::{VolumeStatus, is_scheduled_name};
use raftstore::meta::{VOLUME_NAME_BYTES_MAX, VOLUMES_DIRECTORY, VolumeError, is_volume_name};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};

use super::catalog::StoredBackup;
use super::daemon::{BackupDaemon, list_volumes, remove_snapshot, take_snapshot};
use super::error::BackupError;
use super::repository::{ResticRepository, SNAPSHOT_NAME};
use crate::calls::{BackupCall, RESTORING_LABEL, VolumeDefinition};

const SCRATCH_PREFIX: &str = "restoring-";
/// The daemon gives this advice for a volume in use. A restore has no such option.
const FORCE_ADVICE: &str = "add --force";
/// Linux allows no longer value of an extended attribute, and no longer list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;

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

/// The volume whose place a restored one takes.
struct EarlierVolume {
    snapshot: String,
    has_files: bool,
}

/// The caller must make sure that no other restore runs in the cluster.
pub struct VolumeRestorer<'a> {
    pub daemon: &'a dyn BackupDaemon,
    pub repository: &'a ResticRepository,
    pub mount: &'a Path,
}

impl VolumeRestorer<'_> {
    /// The names of all volumes that the cluster had at the time of this backup.
    pub fn cluster_volumes(&self, backup: &StoredBackup) -> Result<Vec<String>, BackupError> {
        Ok(self.repository.description(backup)?.cluster_volumes)
    }

    /// Restores the snapshot schedules, unless this cluster has its own. Returns a sentence if the backup has any.
    pub fn restore_schedules(&self, backup: &StoredBackup) -> Result<Option<&'static str>, BackupError> {
        let saved = self.repository.description(backup)?.schedules_base64;
        let saved = BASE64_STANDARD.decode(saved).map_err(BackupError::output)?;
        let own = self.daemon.call(&BackupCall::Read)?.schedules;
        if saved.is_empty() || saved == own {
            return Ok(None);
        }
        if !own.is_empty() {
            return Ok(Some("This cluster has its own snapshot schedules. They stay."));
        }
        self.daemon.call(&BackupCall::AdoptSchedules(saved))?;
        Ok(Some("The snapshot schedules are restored."))
    }

    /// Makes the volume `name` from a backup.
    pub fn restore(
        &self,
        backup: &StoredBackup,
        name: &str,
        may_replace: bool,
    ) -> Result<RestoreOutcome, BackupError> {
        if !is_volume_name(name) {
            return Err(BackupError::Refused(
                VolumeError::BadName(name.into()).to_string(),
            ));
        }
        let existing = self.find(name)?;
        if let Some(existing) = &existing {
            if !may_replace && !self.is_empty(existing) {
                return Ok(RestoreOutcome::Exists);
            }
            if let Some(user) = existing.users.first() {
                return Err(BackupError::Refused(format!(
                    "volume {name} is in use on node {}: stop its services first, or restore a copy with --as",
                    user.node
                )));
            }
            self.check_unused(name)?;
        }
        let mut volume = self.repository.description(backup)?.volume;
        if volume.name != name {
            // The directory belongs to the original.
            volume
                .options
                .retain(|option, _| option != "path" && option != "keep");
            name.clone_into(&mut volume.name);
        }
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
        if existing.is_none() && has_entries(&directory) {
            return Err(BackupError::Refused(format!(
                "{} has files, and is no volume: move it away, or restore a copy with --as",
                directory.display()
            )));
        }

        let scratch: String = format!("{SCRATCH_PREFIX}{name}")
            .chars()
            .take(VOLUME_NAME_BYTES_MAX)
            .collect();
        let source = self.create_scratch(&scratch)?;
        let had_directory = directory.exists();
        let place = self
            .fill(backup, &source)
            .and_then(|()| self.clear_place(name, &directory, may_replace));
        let earlier = place.inspect_err(|_| drop(self.remove_scratch(&scratch)))?;
        let mut notes = Vec::from_iter(
            earlier
                .as_ref()
                .filter(|earlier| earlier.has_files)
                .map(|earlier| {
                    format!(
                        "The snapshot {name}@{} has the files that were replaced.",
                        earlier.snapshot
                    )
                }),
        );
        // The download can have taken hours, so its result stays.
        let warnings = self
            .publish(&scratch, &source, volume, &directory)
            .map_err(|error| {
                let text = format!(
                    "{error}. The volume {scratch} has the restored files. {}",
                    notes.concat()
                );
                BackupError::Daemon(text.trim_end().to_owned())
            })?;
        notes.extend(warnings);
        if had_directory {
            // Older nodes do not report bind mounts, and a directory that is no volume has no users.
            notes.push("If a running container has a bind mount of this directory, restart it.".into());
        }
        let mut cleaned = self.remove_scratch(&scratch);
        if let Some(earlier) = earlier.filter(|earlier| !earlier.has_files) {
            cleaned = cleaned.and(remove_snapshot(self.daemon, name, &earlier.snapshot));
        }
        notes.extend(
            cleaned.err().map(|error| {
                format!("`bramble volume ls` shows what the restore could not remove: {error}.")
            }),
        );
        Ok(RestoreOutcome::Restored { directory, notes })
    }

    fn find(&self, name: &str) -> Result<Option<VolumeStatus>, BackupError> {
        Ok(list_volumes(self.daemon)?
            .volumes
            .into_iter()
            .find(|volume| volume.name == name))
    }

    fn is_empty(&self, volume: &VolumeStatus) -> bool {
        volume
            .path
            .as_ref()
            .is_some_and(|path| is_empty_directory(&self.mount.join(path)))
    }

    /// Spares the download if the removal would be refused after it. An older daemon does not know this request.
    fn check_unused(&self, name: &str) -> Result<(), BackupError> {
        let name = name.to_owned();
        match self
            .daemon
            .volume(Action::CheckUnused(VolumeCheckUnused { name }))
        {
            Err(error) if error.to_string().contains(FORCE_ADVICE) => Err(with_own_advice(&error)),
            _ => Ok(()),
        }
    }

    fn remove(&self, name: &str, force: bool) -> Result<(), BackupError> {
        let request = VolumeRemove {
            name: name.to_owned(),
            snapshot: String::new(),
            keep: Some(false),
            force,
        };
        self.daemon.volume(Action::Remove(request)).map(drop)
    }

    fn remove_scratch(&self, scratch: &str) -> Result<(), BackupError> {
        self.remove(scratch, true)?;
        // A schedule for all volumes also covers this one.
        for snapshot in list_volumes(self.daemon)?
            .left_over
            .iter()
            .filter(|snapshot| snapshot.volume == scratch && is_scheduled_name(&snapshot.name))
        {
            remove_snapshot(self.daemon, scratch, &snapshot.name)?;
        }
        Ok(())
    }

    fn create_scratch(&self, scratch: &str) -> Result<PathBuf, BackupError> {
        let directory = self.mount.join(VOLUMES_DIRECTORY).join(scratch);
        match self.find(scratch)? {
            // An interrupted restore has left it. The administrator may have given its files to a container since.
            Some(found) if found.labels.contains_key(RESTORING_LABEL) => {
                self.check_unused(scratch)?;
                self.remove_scratch(scratch)?;
            }
            None if !directory.exists() => {}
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
        Ok(directory)
    }

    fn fill(&self, backup: &StoredBackup, directory: &Path) -> Result<(), BackupError> {
        let space = rustix::fs::statvfs(self.mount).map_err(BackupError::at(self.mount))?;
        let available_bytes = space.f_bavail.saturating_mul(space.f_frsize);
        // A full cluster would also stop the sites that still work.
        if backup.bytes > available_bytes {
            return Err(BackupError::Refused(format!(
                "the backup has {}, and the cluster has room for {}: delete files or snapshots first",
                human_bytes(backup.bytes),
                human_bytes(available_bytes)
            )));
        }
        // No file of the backup has a name that contains the backup's own id.
        let target = directory.join(&backup.id);
        self.repository.restore(backup, &target)?;
        let top = target.join(SNAPSHOT_NAME);
        let attributes = top.metadata().map_err(BackupError::at(&top))?;
        for entry in fs::read_dir(&top).map_err(BackupError::at(&top))? {
            let name = entry.map_err(BackupError::at(&top))?.file_name();
            fs::rename(top.join(&name), directory.join(&name)).map_err(BackupError::at(&top))?;
        }
        copy_xattrs(&top, directory).map_err(BackupError::at(directory))?;
        for emptied in [&top, &target] {
            fs::remove_dir(emptied).map_err(BackupError::at(emptied))?;
        }
        set_attributes(directory, &attributes).map_err(BackupError::at(directory))?;
        self.daemon.flush()
    }

    /// Clones the volume `scratch`, whose directory is `source`. Returns warnings.
    fn publish(
        &self,
        scratch: &str,
        source: &Path,
        mut volume: VolumeDefinition,
        directory: &Path,
    ) -> Result<Vec<String>, BackupError> {
        let attributes = source.metadata().map_err(BackupError::at(source))?;
        let (name, mut notes) = (volume.name, Vec::new());
        // The daemon refuses a small size without a unit.
        volume
            .options
            .entry("size".into())
            .and_modify(|bytes| bytes.push('B'));
        // The new cluster can be smaller than a limit. That must not cost the files.
        let limits = ["size", "inodes"].map(|option| volume.options.remove_entry(option));
        self.daemon.volume(Action::Create(VolumeCreate {
            name: name.clone(),
            options: volume.options.into_iter().collect(),
            labels: volume.labels.into_iter().collect(),
            source_volume: scratch.to_owned(),
            source_snapshot: String::new(),
        }))?;
        // The options have the owner at the volume's creation. A program may have changed it since.
        set_attributes(directory, &attributes).map_err(BackupError::at(directory))?;
        for limit in limits.into_iter().flatten() {
            let (name, options) = (name.clone(), HashMap::from([limit]));
            let set = self.daemon.volume(Action::Set(VolumeSet { name, options }));
            notes.extend(
                set.err()
                    .map(|error| format!("A limit is not restored: {error}.")),
            );
        }
        self.daemon.flush()?;
        Ok(notes)
    }

    /// Removes the volume `name` if it exists, and keeps its files in a snapshot.
    fn clear_place(
        &self,
        name: &str,
        directory: &Path,
        may_replace: bool,
    ) -> Result<Option<EarlierVolume>, BackupError> {
        // restic may have taken hours, so the first look at the volume is out of date.
        let Some(existing) = self.find(name)? else {
            // Docker creates the missing directory of a bind mount. This removes only an empty one.
            let _ = fs::remove_dir(directory);
            return Ok(None);
        };
        if !self.is_empty(&existing) && !may_replace {
            return Err(BackupError::Refused(format!(
                "volume {name} has got files during the restore"
            )));
        }
        let now_s = self.daemon.call(&BackupCall::Read)?.now_s;
        let snapshot = format_time(now_s, "before-restore-%Y-%m-%dT%H%M%SZ");
        // An empty volume gets a snapshot too: without one, its schedule would end with it.
        take_snapshot(self.daemon, name, &snapshot)?;
        if let Err(error) = self.remove(name, false) {
            // Without an answer, the volume may be gone all the same. Then only the snapshot has its files.
            if self.find(name)?.is_some() {
                remove_snapshot(self.daemon, name, &snapshot)?;
            }
            return Err(with_own_advice(&error));
        }
        // A program can have created a file between the check and the snapshot.
        let has_files = !is_empty_directory(&self.mount.join(".snapshots").join(name).join(&snapshot));
        Ok(Some(EarlierVolume { snapshot, has_files }))
    }
}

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

fn copy_xattrs(from: &Path, to: &Path) -> rustix::io::Result<()> {
    let (mut names, mut value) = (vec![0_u8; XATTR_BYTES_MAX], vec![0_u8; XATTR_BYTES_MAX]);
    let names_len = rustix::fs::listxattr(from, &mut names[..])?;
    for name in names[..names_len]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
    {
        let len = rustix::fs::getxattr(from, name, &mut value[..])?;
        rustix::fs::setxattr(to, name, &value[..len], XattrFlags::empty())?;
    }
    Ok(())
}

fn set_attributes(directory: &Path, attributes: &fs::Metadata) -> std::io::Result<()> {
    chown(directory, Some(attributes.uid()), Some(attributes.gid()))?;
    fs::set_permissions(directory, attributes.permissions())?;
    let time = Timespec {
        tv_sec: attributes.mtime(),
        tv_nsec: attributes.mtime_nsec(),
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(rustix::fs::utimensat(CWD, directory, &times, AtFlags::empty())?)
}
