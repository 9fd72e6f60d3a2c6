//! Brings volumes, directories outside of volumes ("plain" ones) and single files back from snapshots.
//!
//! **Problem.** An application's data can lie in several such *parts*. A restore that replaced only some of
//! them, or half of one, would leave it inconsistent. But a tree is too large to rewrite in one log entry.
//!
//! **Method.** The restore first copies each part from its snapshot into a nameless tree, in many steps. One
//! log entry then takes an *undo* snapshot of the present files, and swaps all copies in. Only a *project*, a
//! tree with its own count of use, can lose its name in one step. A volume is one. A plain directory is made
//! one just for the swap, by a quota without limits.
//!
//! The old trees get the kind `Replaced`. From that, each node finds and restarts the applications that had
//! them (in the crate `processes`). `volume restore`, `backup restore` and `undelete` all end here.
//!
//! **Invariants.**
//! - All parts are replaced, or none.
//! - The undo snapshot has exactly the replaced files, because the same entry takes it.

use std::collections::BTreeMap;
use std::time::Duration;

use bramble_posix::FsError;
use bytes::Bytes;
use raftstore::meta::{
    COPIES_MAX, FileKind, Ino, Inode, NO_PROJECT, OUTSIDE_NAME, ProjectId, ProjectLimits, ROOT_INO, Reader,
    Refusal, TreeSource, VolumeError, VolumeOp, VolumeOptions,
};
use serde::{Deserialize, Serialize};

use super::copies::PreparedCopy;
use super::moment::check_outside;
use super::parts::{RestoreSource, RestoreTarget, contains_any, find};
use super::request::NewVolume;
use super::service::{Volumes, VolumesError};
use super::status::INSTALLATION_LABEL;
use super::undo::UndoCause;

/// The swap can be refused although nothing is wrong. A plain directory is a project only for the restore,
/// and any node ends such an unused project after 10 seconds. The next attempt makes it a project again.
const SWAP_ATTEMPTS_MAX: u32 = 3;
/// A count of the space takes milliseconds, unless a device stalls.
const COUNT_WAIT_MAX: Duration = Duration::from_secs(2);

/// One thing to restore, and where it comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestorePart {
    /// A volume, also a removed one, or a plain directory.
    Tree(RestoreTarget, RestoreSource),
    /// A volume that does not exist, with its options as on the command line.
    NewVolume {
        name: String,
        options: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
        source: RestoreSource,
    },
    /// The caller has made a copy at `from`, which a rename can bring to `path`. That can be a file outside
    /// of volumes, or a directory that takes the place of none or of an empty one.
    File { path: String, from: String },
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Restored {
    /// The name of the snapshots that have the replaced files. `None` if there were no such files.
    pub undo_snapshot: Option<String>,
}

fn bad_location(text: String) -> VolumesError {
    VolumeError::BadLocation(text).into()
}

/// Checks that `source` is a directory in a snapshot, and names it as the state machine does.
fn tree_source(reader: &Reader, source: &RestoreSource) -> Result<TreeSource, VolumesError> {
    let volume = source.volume.clone();
    let name = source.snapshot.clone();
    let path = &source.path;
    match reader.snapshot(&volume, &name)? {
        None => Err(VolumeError::UnknownSnapshot { volume, name }.into()),
        Some(_) if path.is_empty() => Ok(TreeSource::Snapshot { volume, name }),
        Some(snapshot) => match find(reader, snapshot.root, path)? {
            Some(top) if top.kind == FileKind::Directory => Ok(TreeSource::Directory {
                volume,
                name,
                root: top.ino,
            }),
            _ => Err(bad_location(format!(
                "the snapshot {volume}@{name} has no directory {path}"
            ))),
        },
    }
}

/// Fails if `old`, which is at the path of `part` now, is a directory with files of which the part's source
/// knows nothing.
fn check_replaceable(reader: &Reader, part: &RestorePart, old: &Inode) -> Result<(), VolumesError> {
    match part {
        RestorePart::File { path, .. } if old.kind == FileKind::Directory && old.size > 0 => {
            Err(bad_location(format!(
                "{path} was a file or was empty, and is a directory with files now: move that away"
            )))
        }
        RestorePart::Tree(RestoreTarget::Plain(path), source) => {
            // A snapshot of the plain files leaves out the directories that were volumes then.
            let snapshot = reader.snapshot(&source.volume, &source.snapshot)?;
            let hidden = snapshot
                .map(|snapshot| reader.directories_hidden_in(&snapshot))
                .transpose()?;
            if contains_any(reader, old.ino, &hidden.unwrap_or_default())? {
                return Err(bad_location(format!(
                    "{path} contains a directory that was a volume, which the snapshot lacks: name the other directories in it"
                )));
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Whether any of the parts has more than an empty directory in the snapshots `undo`.
fn has_replaced_files(reader: &Reader, parts: &[RestorePart], undo: &str) -> Result<bool, VolumesError> {
    for part in parts {
        let (volume, path) = match part {
            RestorePart::NewVolume { .. } => continue,
            RestorePart::Tree(RestoreTarget::Volume(name), _) => (name.as_str(), ""),
            RestorePart::Tree(RestoreTarget::Plain(path), _) | RestorePart::File { path, .. } => {
                (OUTSIDE_NAME, path.as_str())
            }
        };
        if let Some(snapshot) = reader.snapshot(volume, undo)?
            && let Some(old) = find(reader, snapshot.root, path)?
            && (old.kind != FileKind::Directory || old.size > 0)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Volumes {
    /// Replaces all parts, and keeps their present files in a snapshot. Each node then restarts the
    /// applications that had them.
    pub async fn restore(&self, parts: &[RestorePart]) -> Result<Restored, VolumesError> {
        self.flush().await?;
        let reader = self.reader().await?;
        if parts.len() > COPIES_MAX {
            return Err(bad_location(format!(
                "one restore takes at most {COPIES_MAX} volumes and directories"
            )));
        }
        let space = self.parts.cluster.space().await?;
        if space.available_bytes == 0 && !space.takes_small_files {
            return Err(bad_location("the devices have no room for the names of the restored files: delete files or snapshots first".into()));
        }

        // Check and copy each part. `saved` collects the volumes that need an undo snapshot, with
        // `OUTSIDE_NAME` for all plain parts. `present` is the project of the files that a part replaces.
        let mut copies = Vec::new();
        let mut saved = Vec::new();
        for part in parts {
            let (name, present) = match part {
                RestorePart::NewVolume { name, .. } => (name.as_str(), None),
                RestorePart::Tree(RestoreTarget::Volume(name), _) => {
                    (name.as_str(), reader.volume(name)?.map(|volume| volume.project))
                }
                RestorePart::Tree(RestoreTarget::Plain(path), _) | RestorePart::File { path, .. } => {
                    check_outside(&reader)?;
                    let old = find(&reader, ROOT_INO, path)?;
                    if let Some(old) = &old {
                        check_replaceable(&reader, part, old)?;
                    }
                    // A rename replaces only an empty directory: the log entry refuses one that has got files
                    // since. So that case needs no undo.
                    let is_renamed = matches!(part, RestorePart::File { .. });
                    let lost = old.filter(|old| !is_renamed || old.kind != FileKind::Directory);
                    (OUTSIDE_NAME, lost.map(|old| old.project))
                }
            };
            if present.is_some() && !saved.contains(&name) {
                saved.push(name);
            }
            copies.push(match part {
                RestorePart::Tree(_, source) | RestorePart::NewVolume { source, .. } => Some(
                    self.prepare_copy(&reader, tree_source(&reader, source)?, present)
                        .await?,
                ),
                RestorePart::File { .. } => None,
            });
        }

        // Swap all parts in one log entry.
        let mut attempts = 0;
        let undo_snapshot = loop {
            // Making a plain directory a project takes a lease of all plain files. That would end the session
            // of a silent node with unsynced changes in any other plain directory, so wait for such nodes.
            if parts
                .iter()
                .any(|part| matches!(part, RestorePart::Tree(RestoreTarget::Plain(_), _)))
            {
                self.wait_for_silent_nodes().await?;
            }

            let mut ops = Vec::new();
            for (part, copy) in parts.iter().zip(&copies) {
                ops.push(
                    self.swap_op(
                        part,
                        // A `File` has no copy, and its operation ignores this number.
                        copy.as_ref().and_then(PreparedCopy::project).unwrap_or_default(),
                    )
                    .await?,
                );
            }

            attempts += 1;
            match self.submit_with_undo(UndoCause::Restore, &saved, ops).await {
                // A node has ended the project of a plain part, or has taken the snapshot's name.
                Err(
                    VolumesError::Filesystem(FsError::Refused(Refusal::Busy))
                    | VolumesError::Refused(VolumeError::Exists(_)),
                ) if attempts < SWAP_ATTEMPTS_MAX => {}
                answer => break answer?,
            }
        };

        // A restored plain directory is still a project, whose border would refuse renames into it.
        for copy in copies.iter().flatten().filter_map(PreparedCopy::project) {
            self.lift_border(copy).await;
        }

        // Until the next count, `df` would offer the space of the restored files as that of an expiring
        // snapshot.
        let _ = tokio::time::timeout(COUNT_WAIT_MAX, self.parts.cluster.count_space()).await;

        // Drop an undo snapshot that has no files. Only the snapshot itself can tell, because it also has
        // what other nodes had not committed before the swap.
        if let Some(name) = &undo_snapshot
            && !has_replaced_files(&self.reader().await?, parts, name)?
        {
            for volume in saved {
                self.remove_snapshot(volume, name).await?;
            }
            return Ok(Restored::default());
        }
        Ok(Restored { undo_snapshot })
    }

    /// The operation that puts `copy` in the place of `part`. It also prepares that place: it creates the
    /// directories above it, and makes a plain directory a project.
    async fn swap_op(&self, part: &RestorePart, copy: ProjectId) -> Result<VolumeOp, VolumesError> {
        let reader = self.parts.cluster.reader();
        match part {
            RestorePart::Tree(RestoreTarget::Volume(name), _) if reader.volume(name)?.is_some() => {
                Ok(VolumeOp::RestoreCopy {
                    volume: name.clone(),
                    copy,
                    force: true,
                })
            }
            RestorePart::Tree(RestoreTarget::Volume(name), _) => {
                // The volume was removed. Create it with its old options, but free for a new claim of
                // Kubernetes.
                let removed = reader.removed_volume(name)?;
                let (mut options, mut labels) = removed
                    .map(|volume| (volume.options, volume.labels))
                    .unwrap_or_default();
                labels.remove(INSTALLATION_LABEL);
                if find(&reader, ROOT_INO, &options.path_for(name))?.is_some() {
                    // Something else has its old path now, so the volume gets the default one.
                    options.path = String::new();
                    options.keep = false;
                }
                // The directory keeps the owner and the mode that it has in the snapshot. An application may
                // have changed them since the volume's creation.
                let options = VolumeOptions {
                    uid: None,
                    gid: None,
                    mode: None,
                    ..options
                };
                self.creation(name, options, labels, copy).await
            }
            RestorePart::NewVolume {
                name,
                options,
                labels,
                ..
            } => {
                let new =
                    NewVolume::parse(options).map_err(|error| VolumeError::BadOption(error.to_string()))?;
                let options = new.resolve(&reader, &self.parts.mount)?;
                self.creation(name, options, labels.clone(), copy).await
            }
            RestorePart::Tree(RestoreTarget::Plain(path), _) => {
                let (parent, entry) = self.parent_and_name(path).await?;
                self.flush().await?;
                if let Some(old) =
                    find(&reader, ROOT_INO, path)?.filter(|old| old.kind == FileKind::Directory)
                {
                    // Setting a quota makes the directory a project. If it has a quota, set the same limits.
                    let project = reader
                        .project(old.project)?
                        .filter(|project| old.project != NO_PROJECT && project.root == old.ino);
                    let limits = project.map_or_else(ProjectLimits::default, |project| project.limits);
                    self.submit_adopting(VolumeOp::SetQuota {
                        directory: old.ino,
                        limits,
                    })
                    .await?;
                }
                Ok(VolumeOp::RestoreDirectory { parent, entry, copy })
            }
            RestorePart::File { path, from } => {
                let (parent, entry) = self.parent_and_name(path).await?;
                let from = self.parent_and_name(from).await?;
                Ok(VolumeOp::RestoreFile { parent, entry, from })
            }
        }
    }

    /// The operation that makes `copy` a new volume.
    async fn creation(
        &self,
        name: &str,
        options: VolumeOptions,
        labels: BTreeMap<String, String>,
        copy: ProjectId,
    ) -> Result<VolumeOp, VolumesError> {
        let (parent, entry) = self.parent_and_name(&options.path_for(name)).await?;
        Ok(VolumeOp::Create {
            name: name.into(),
            parent,
            entry,
            options,
            labels,
            source: Some(TreeSource::Copy(copy)),
        })
    }

    /// The directory and the name of a path. Creates the missing directories above it.
    async fn parent_and_name(&self, path: &str) -> Result<(Ino, Bytes), VolumesError> {
        let (above, entry) = path.rsplit_once('/').unwrap_or(("", path));
        Ok((
            self.directory(above).await?,
            Bytes::copy_from_slice(entry.as_bytes()),
        ))
    }
}
