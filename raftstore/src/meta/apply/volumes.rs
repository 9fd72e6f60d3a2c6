//! Applies the operations on volumes, and passes the other `VolumeOp`s on to their modules.
//!
//! A volume is a record with a name and options, which points to a directory. That directory is a *project*:
//! a tree whose use is counted and limited. A new volume gets an empty directory, takes over an existing one,
//! or is a copy of a snapshot or of another volume. A *hold* records that a container on some node uses the
//! volume. It keeps the volume from being removed or restored, unless that is forced.
//!
//! A removal only deletes the name of the top directory, and a restore gives that name to a copy of a
//! snapshot. So both are atomic. The copy usually exists already (`copies.rs`), and only `VolumeOp::Restore`
//! makes it in the same log entry. `doom` records the old tree in the same log entry, and the leader deletes
//! it in the background (`prune.rs`). A volume with the option `keep` leaves its directory in place when it
//! is removed. If an operation is refused halfway, the caller rolls all its changes back.
//!
//! A snapshot usually copies nothing. It shows the volume's present rows, and `apply` *saves* the old version
//! of a row for it when the row first changes.
//!
//! Nodes may have acknowledged changes in a volume that are not in the log yet. Each such change holds a
//! shared *lease* of the project, a permission that the leader grants and recalls, and the proposer of a
//! removal or a restore first takes the exclusive one. So these changes commit before the tree goes. `apply`
//! itself checks no leases.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::kv::prefix_range;
use crate::meta::keys::{self, Table};
use crate::meta::types::*;
use crate::meta::*;

use super::namespace::{EntryChange, check_name};
use super::quota::{self, bad_location};
use super::step::{Fail, Step, malformed};
use super::{adoption, copies, dissolution, plain_restores, prune, row_charges, row_scans, snapshots, tree};

pub(super) fn run(step: &mut Step<'_, '_>, op: &VolumeOp) -> Result<Reply, Fail> {
    let reply = run_volume_op(step, op)?;
    // A node tells its inotify watchers only about changes that its own kernel has not made. No kernel has
    // made these, so they must not count as the proposer's.
    for event in &mut step.events {
        if let Event::Entry { by, .. } = event {
            *by = SessionId::SYSTEM;
        }
    }
    Ok(reply)
}

/// The arms are in the order in which releases have added the operations. Each check of the feature level,
/// which says what all nodes support, guards all arms below it. A `_LEVEL` constant is the level that has
/// brought a rule. All nodes read the level from the replicated state, so old and new binaries decide alike
/// on each log entry.
fn run_volume_op(step: &mut Step<'_, '_>, op: &VolumeOp) -> Result<Reply, Fail> {
    match op {
        VolumeOp::Create {
            name,
            parent,
            entry,
            options,
            labels,
            source,
        } => {
            check_volume_name(name)?;
            check_labels(labels)?;
            let location = (*parent, entry);
            create(step, name, location, (options, labels), source.as_ref())
        }
        VolumeOp::Change { name, change } => set(step, name, change),
        VolumeOp::Remove { name, keep, force } => remove(step, name, *keep, *force),
        VolumeOp::Snapshot { volume, name } => snapshots::create(step, volume, name),
        VolumeOp::RemoveSnapshot { volume, name } => snapshots::remove(step, volume, name),
        VolumeOp::Restore {
            volume,
            snapshot,
            force,
        } => {
            let source = TreeSource::Snapshot {
                volume: volume.clone(),
                name: snapshot.clone(),
            };
            restore(step, volume, &source, *force)
        }
        VolumeOp::Hold { volume, node, id } => hold(step, volume, *node, id),
        VolumeOp::Release {
            volume,
            node,
            id,
            all,
        } => release(step, volume, *node, id, *all),
        VolumeOp::ReleaseAll { node } => {
            step.release_holds(*node)?;
            Ok(Reply::Done)
        }
        VolumeOp::SetQuota { directory, limits } => quota::set(step, *directory, *limits),
        VolumeOp::Prune { entries_max } => prune::prune(step, *entries_max),
        // Charges projects for names and extents from before the level at which these count.
        VolumeOp::Recount { rows_max } => row_charges::recount(step, *rows_max),
        _ if step.context.level < SAVED_ROWS_LEVEL => {
            Err(malformed("the operation needs a higher feature level"))
        }
        VolumeOp::BeginCopy { source } => copies::begin(step, source),
        VolumeOp::ContinueCopy { copy, rows_max } => copies::proceed(step, *copy, *rows_max),
        VolumeOp::DropCopy { copy } => copies::discard(step, *copy),
        VolumeOp::RestoreCopy { volume, copy, force } => {
            restore(step, volume, &TreeSource::Copy(*copy), *force)
        }
        // Continues a cleanup in steps, such as that after a removed snapshot.
        VolumeOp::ScanRows { rows_max } => row_scans::scan_rows(step, *rows_max),
        _ if step.context.level < ADOPTIONS_LEVEL => {
            Err(malformed("the operation needs a higher feature level"))
        }
        // An *adoption* makes an existing directory a project, over several log entries.
        VolumeOp::BeginAdoption { directory } => adoption::begin(step, *directory),
        VolumeOp::ContinueAdoption { project, rows_max } => adoption::proceed(step, *project, *rows_max),
        VolumeOp::EndAdoption { project } => adoption::end(step, *project),
        _ if step.context.level < DISSOLUTIONS_LEVEL => {
            Err(malformed("the operation needs a higher feature level"))
        }
        // A *dissolution* ends a project, and leaves its files as plain ones.
        VolumeOp::Dissolve { project } => dissolution::dissolve(step, *project),
        VolumeOp::SetLabel { name, key, value } => {
            let mut volume = step.volume(name)?;
            volume.labels.insert(key.clone(), value.clone());
            check_labels(&volume.labels)?;
            step.put_volume(&volume)?;
            Ok(Reply::Volume(volume))
        }
        _ if step.context.level < UNDO_LEVEL => Err(malformed("the operation needs a higher feature level")),
        VolumeOp::Together(ops) => {
            // Applies all operations or none. The snapshots must come first: `apply` saves the old rows only
            // at the end of the whole operation, so a snapshot always shows the state before it.
            let is_in_order = ops.is_sorted_by_key(|op| !matches!(op, VolumeOp::Snapshot { .. }));
            if ops.len() > TOGETHER_OPS_MAX || !is_in_order || !ops.iter().all(VolumeOp::can_be_combined) {
                return Err(malformed("these operations cannot be combined"));
            }
            // A `Create` can be combined only if its source is a finished copy. It is reported as a restore,
            // because applications may still use a directory that had its name before.
            for op in ops {
                if let (Reply::Volume(volume), VolumeOp::Create { .. }) = (run_volume_op(step, op)?, op) {
                    step.events.push(Event::Restored { ino: volume.root });
                }
            }
            Ok(Reply::Done)
        }
        VolumeOp::RestoreDirectory { parent, entry, copy } => {
            plain_restores::directory(step, (*parent, entry), *copy)
        }
        VolumeOp::RestoreFile { parent, entry, from } => {
            plain_restores::file(step, (*parent, entry), (from.0, &from.1))
        }
    }
}

pub(super) fn check_volume_name(name: &str) -> Result<(), Fail> {
    if is_volume_name(name) {
        Ok(())
    } else {
        let shown = name.chars().take(VOLUME_NAME_BYTES_MAX).collect();
        Err(VolumeError::BadName(shown).into())
    }
}

fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), Fail> {
    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    if bytes > LABELS_BYTES_MAX {
        let what = format!("labels take {bytes} bytes; a volume can have {LABELS_BYTES_MAX}");
        return Err(VolumeError::BadOption(what).into());
    }
    Ok(())
}

fn check_options(step: &Step<'_, '_>, options: &VolumeOptions) -> Result<(), Fail> {
    let bad = |what: String| Err(VolumeError::BadOption(what).into());
    if options.mode.is_some_and(|mode| mode > 0o7777) {
        return bad("a mode has at most the bits 7777".into());
    }
    if options.path.len() > VOLUME_PATH_BYTES_MAX {
        return bad(format!("a path has at most {VOLUME_PATH_BYTES_MAX} bytes"));
    }

    let replicas = tables::cluster(step.txn)?.map_or(1, |cluster| cluster.replicas);
    match options.replicas {
        Some(asked) if asked != replicas => bad(format!(
            "replicas={asked} cannot be had: this cluster keeps {replicas} copies of everything"
        )),
        _ => Ok(()),
    }
}

impl Step<'_, '_> {
    pub(super) fn volume(&self, name: &str) -> Result<Volume, Fail> {
        let found = volume_tables::volume(self.txn, name)?;
        found.ok_or_else(|| VolumeError::Unknown(name.into()).into())
    }

    pub(super) fn put_volume(&mut self, volume: &Volume) -> Result<(), Fail> {
        self.txn
            .put(keys::volume(&volume.name).into(), value::encode(volume)?);
        Ok(())
    }

    pub(super) fn snapshot(&self, volume: &str, name: &str) -> Result<Snapshot, Fail> {
        let unknown = || VolumeError::UnknownSnapshot {
            volume: volume.into(),
            name: name.into(),
        };
        let found = volume_tables::snapshot(self.txn, volume, name)?;
        found.ok_or_else(|| unknown().into())
    }

    /// Refuses to remove or replace a volume that is in use, unless forced.
    fn check_not_in_use(&self, name: &str, force: bool) -> Result<(), Fail> {
        let mut holds = volume_tables::holds(self.txn, name)?;
        match holds.pop() {
            Some(hold) if !force => Err(VolumeError::InUse {
                volume: name.into(),
                node: hold.node,
                id: hold.id,
            }
            .into()),
            _ => Ok(()),
        }
    }

    /// Makes the project of a volume from a copy of `source`. Returns its top directory, which the caller
    /// adds to `parent`, and its number.
    fn copy_of(
        &mut self,
        source: &TreeSource,
        parent: Ino,
        limits: ProjectLimits,
    ) -> Result<(Ino, ProjectId), Fail> {
        let original = match source {
            TreeSource::Volume(name) => self.volume(name)?.root,
            TreeSource::Snapshot { volume, name } => self.snapshot(volume, name)?.root,
            TreeSource::Directory { .. } => {
                // Only `BeginCopy` takes this source. Its result arrives here as `TreeSource::Copy`.
                return Err(malformed("a part of a snapshot must be copied in steps"));
            }
            TreeSource::Copy(project) => return Ok((self.take_copy(*project, parent, limits)?, *project)),
        };
        let project = self.new_project(ProjectKind::Volume, limits)?;
        Ok((tree::copy(self, original, parent, project)?, project))
    }

    /// Creates the top directory of a project.
    pub(super) fn make_directory(
        &mut self,
        parent: &Inode,
        name: &Bytes,
        project: ProjectId,
        options: &VolumeOptions,
    ) -> Result<Ino, Fail> {
        let ino = self.number_for_inode(None)?;
        let new = NewInode {
            kind: FileKind::Directory,
            mode: options.mode.unwrap_or(0o755),
            umask: 0,
            uid: options.uid.unwrap_or(0),
            gid: options.gid.unwrap_or(0),
            rdev: 0,
            target: Bytes::new(),
        };

        let inode = super::namespace::new_inode(self, ino, parent, &new);
        self.add_inode(Inode {
            project,
            gid: new.gid,
            mode: new.mode & 0o7777,
            ..inode
        });
        self.name_directory(parent.ino, name, ino)?;
        Ok(ino)
    }

    /// Adds an entry for a directory that has none.
    pub(super) fn name_directory(&mut self, parent: Ino, name: &Bytes, ino: Ino) -> Result<(), Fail> {
        if self.directory(parent)?.nlink >= LINKS_MAX {
            return Err(Refusal::TooManyLinks.into());
        }
        self.add_entry(parent, name, ino, FileKind::Directory)?;
        self.count_link(parent, 1)?;
        Ok(())
    }

    /// Gives the name of `old`, a project's top directory, to the directory `root`. The old tree becomes
    /// read-only, and the leader removes it in the background.
    pub(super) fn replace_tree(
        &mut self,
        (parent, name): (Ino, &Bytes),
        old: Dirent,
        root: Ino,
    ) -> Result<(), Fail> {
        self.report_entry(parent, name, old, EntryChange::Removed);
        self.replace_entry(parent, name, old, Dirent { ino: root, ..old })?;
        self.doom(old.ino)?;
        if self.context.level >= UNDO_LEVEL {
            let project = self.inode(old.ino)?.project;
            let record = self.project(project)?;
            self.put_project(Project {
                // Unlike `Removed`, this kind tells that another tree has taken the old one's place.
                kind: ProjectKind::Replaced,
                ..record
            });
            self.events.push(Event::Restored { ino: root });
        }
        Ok(())
    }

    /// Removes a directory's entry, and returns the directory.
    pub(super) fn detach(&mut self, parent: Ino, name: &Bytes) -> Result<Ino, Fail> {
        let entry = self.entry(parent, name)?.ok_or(Refusal::NotFound)?;
        self.remove_entry(parent, name, entry)?;
        self.count_link(parent, -1)?;
        Ok(entry.ino)
    }

    /// Gives all holds of one node to another. If that node has a hold of the same volume with the same id,
    /// the moved one replaces it.
    pub(super) fn move_holds(&mut self, from: NodeId, to: NodeId) -> Result<(), Fail> {
        for volume in volume_tables::volumes(self.txn)? {
            let holds = volume_tables::holds(self.txn, &volume.name)?;
            for hold in holds.into_iter().filter(|hold| hold.node == from) {
                let old_key = keys::hold(&volume.name, from, &hold.id);
                let moved = VolumeHold { node: to, ..hold };
                let key = keys::hold(&volume.name, to, &moved.id);
                self.txn.delete(old_key.into());
                self.txn.put(key.into(), value::encode(&moved)?);
            }
        }
        Ok(())
    }

    /// Ends all holds of a node.
    pub(super) fn release_holds(&mut self, node: NodeId) -> Result<(), Fail> {
        let mut gone = Vec::new();
        for pair in self.txn.scan(prefix_range(&keys::table(Table::Hold)), false) {
            let (key, coded) = pair?;
            let hold: VolumeHold = value::decode("a hold", &coded)?;
            if hold.node == node {
                gone.push(key);
            }
        }
        for key in gone {
            self.txn.delete(key);
        }
        Ok(())
    }
}

/// Creates a volume at the name `entry` of `parent`. To create an existing volume with the same options
/// succeeds, and changes nothing.
fn create(
    step: &mut Step<'_, '_>,
    name: &str,
    (parent, entry): (Ino, &Bytes),
    (options, labels): (&VolumeOptions, &BTreeMap<String, String>),
    source: Option<&TreeSource>,
) -> Result<Reply, Fail> {
    let keeps_adopted = step.context.level >= KEPT_DIRECTORIES_LEVEL;
    if let Some(volume) = volume_tables::volume(step.txn, name)? {
        if source.is_some() {
            return Err(VolumeError::Exists(format!("volume {name}")).into());
        }

        // This function sets `keep` below if the directory existed before, so that a removal spares its
        // files. The same request again must still match.
        let keep = options.keep || keeps_adopted && volume.options.keep;
        check_same(
            &volume,
            &VolumeOptions {
                keep,
                ..options.clone()
            },
        )?;
        return Ok(Reply::Volume(volume));
    }

    check_options(step, options)?;
    check_name(entry)?;
    if volume_tables::volumes(step.txn)?.len() >= VOLUMES_MAX {
        return Err(VolumeError::TooMany("volumes".into()).into());
    }

    let directory = step.directory(parent)?;
    if step.enclosing_project(&directory)? != Some(NO_PROJECT) {
        return Err(bad_location(
            "the place is inside of a volume, of a snapshot or of a directory with a quota",
        ));
    }

    let found = step.entry(parent, entry)?;
    let (root, project) = match (found, source) {
        (Some(_), Some(_)) => {
            let name = String::from_utf8_lossy(entry);
            return Err(VolumeError::Exists(format!("a file or directory named {name}")).into());
        }
        (Some(found), None) => {
            if found.kind != FileKind::Directory {
                return Err(bad_location("there is something else than a directory"));
            }
            let inode = step.inode(found.ino)?;
            let project = step.make_project(&inode, ProjectKind::Volume, options.limits)?;
            // The directories outside of volumes have snapshots of their own. Those taken so far show this
            // tree, and later ones do not. Record the last that does, so that old rows are saved only up to
            // that one.
            step.leave_outside_history(project)?;
            (found.ino, project)
        }
        (None, None) => {
            let project = step.new_project(ProjectKind::Volume, options.limits)?;
            (step.make_directory(&directory, entry, project, options)?, project)
        }
        (None, Some(source)) => {
            let (root, project) = step.copy_of(source, parent, options.limits)?;
            step.name_directory(parent, entry, root)?;
            let inode = step.edit(root)?;
            inode.mode = options.mode.unwrap_or(inode.mode);
            inode.uid = options.uid.unwrap_or(inode.uid);
            inode.gid = options.gid.unwrap_or(inode.gid);
            (root, project)
        }
    };

    step.set_root(project, root)?;
    let volume = Volume {
        name: name.into(),
        root,
        entry: entry.clone(),
        project,
        options: VolumeOptions {
            keep: options.keep || keeps_adopted && found.is_some(),
            ..options.clone()
        },
        labels: labels.clone(),
        created: step.time(),
    };
    step.put_volume(&volume)?;
    Ok(Reply::Volume(volume))
}

/// Refuses to create an existing volume again with other options. It does not compare the labels, the parent
/// or the entry's name: the volume keeps those that it has.
fn check_same(volume: &Volume, options: &VolumeOptions) -> Result<(), Fail> {
    let there = &volume.options;
    let differs = [
        ("size", there.limits.bytes != options.limits.bytes),
        ("inodes", there.limits.inodes != options.limits.inodes),
        ("uid", there.uid != options.uid),
        ("gid", there.gid != options.gid),
        ("mode", there.mode != options.mode),
        ("replicas", there.replicas != options.replicas),
        ("path", there.path != options.path),
        ("keep", there.keep != options.keep),
    ];
    match differs.iter().find(|(_, differs)| *differs) {
        Some((option, _)) => Err(VolumeError::Differs {
            name: volume.name.clone(),
            option: (*option).into(),
        }
        .into()),
        None => Ok(()),
    }
}

fn set(step: &mut Step<'_, '_>, name: &str, change: &VolumeChange) -> Result<Reply, Fail> {
    let mut volume = step.volume(name)?;
    let limits = &mut volume.options.limits;
    limits.bytes = change.bytes.unwrap_or(limits.bytes);
    limits.inodes = change.inodes.unwrap_or(limits.inodes);
    let limits = *limits;
    volume.options.keep = change.keep.unwrap_or(volume.options.keep);
    let project = step.project(volume.project)?;
    step.put_project(Project { limits, ..project });
    step.put_volume(&volume)?;
    Ok(Reply::Volume(volume))
}

fn remove(step: &mut Step<'_, '_>, name: &str, keep: Option<bool>, force: bool) -> Result<Reply, Fail> {
    let volume = step.volume(name)?;
    step.check_not_in_use(name, force)?;

    // The snapshots outlive the volume. Keep its options, so that it can be brought back from one.
    if step.context.level >= UNDO_LEVEL && history::has_rows(step.txn, &keys::snapshot(name, ""))? {
        step.txn
            .put(keys::removed_volume(name).into(), value::encode(&volume)?);
    }

    if keep.unwrap_or(volume.options.keep) {
        // The directory stays a project, with the volume's limits as its quota.
        let project = step.project(volume.project)?;
        step.put_project(Project {
            kind: ProjectKind::Directory,
            ..project
        });
    } else {
        let parent = step.inode(volume.root)?.parent;
        let root = step.detach(parent, &volume.entry)?;
        step.doom(root)?;
    }

    step.delete_all(&keys::holds(name))?;
    step.txn.delete(keys::volume(name).into());
    Ok(Reply::Done)
}

/// Allows only root to enter the directories that contain volumes and snapshots.
///
/// Root in a container can put set-user-id binaries and device files into its volume. With these, any local
/// user could become root on every node. Earlier versions created both directories with the owner root and
/// the mode 0755. Only a directory that still has both gets a new mode, even if an administrator has chosen
/// them. `set_feature_level` calls this once, when the cluster reaches `ENTRY_LIMITS_LEVEL`.
pub(super) fn hide_directories(step: &mut Step<'_, '_>) -> Result<(), Fail> {
    for name in [SNAPSHOTS_DIRECTORY, VOLUMES_DIRECTORY.as_bytes()] {
        let Some(entry) = step.entry(ROOT_INO, &Bytes::from_static(name))? else {
            continue;
        };
        let inode = step.inode(entry.ino)?;
        if inode.kind == FileKind::Directory && (inode.uid, inode.mode) == (0, 0o755) {
            step.edit(entry.ino)?.mode = HIDDEN_MODE;
            step.attributes_changed(entry.ino)?;
        }
    }
    Ok(())
}

/// Replaces the directory of a volume with a copy of `source`.
fn restore(step: &mut Step<'_, '_>, name: &str, source: &TreeSource, force: bool) -> Result<Reply, Fail> {
    let mut volume = step.volume(name)?;
    if let TreeSource::Snapshot { volume, name } = source {
        // A missing snapshot is reported before a volume in use. Answers are replicated state, so all
        // versions of the binary must check in this order.
        step.snapshot(volume, name)?;
    }

    step.check_not_in_use(name, force)?;
    let parent = step.inode(volume.root)?.parent;
    let old = step.entry(parent, &volume.entry)?.ok_or(Refusal::NotFound)?;
    if step.context.level >= CHARGED_ROWS_LEVEL {
        // A snapshot of a full volume can exceed the quota, and must still be restorable.
        step.context.enforces_limits = false;
    }

    // The copy needs its own project, since the old contents are counted until they are removed.
    let (root, project) = step.copy_of(source, parent, volume.options.limits)?;
    step.set_root(project, root)?;
    step.replace_tree((parent, &volume.entry), old, root)?;
    volume.root = root;
    volume.project = project;
    step.put_volume(&volume)?;
    Ok(Reply::Volume(volume))
}

/// Counts one more mount of the volume by the user `id` on `node`.
fn hold(step: &mut Step<'_, '_>, volume: &str, node: NodeId, id: &str) -> Result<Reply, Fail> {
    let found = step.volume(volume)?;
    if id.is_empty() || id.len() > HOLD_ID_BYTES_MAX {
        let what = format!("the id of who uses a volume has 1 to {HOLD_ID_BYTES_MAX} bytes");
        return Err(VolumeError::BadOption(what).into());
    }

    tables::node(step.txn, node)?.ok_or(Refusal::NotFound)?;
    let count = match volume_tables::hold(step.txn, volume, node, id)? {
        Some(hold) => hold.count.saturating_add(1),
        None if volume_tables::holds(step.txn, volume)?.len() >= HOLDS_MAX => {
            return Err(VolumeError::TooMany("users of the volume".into()).into());
        }
        None => 1,
    };

    let hold = VolumeHold {
        node,
        id: id.into(),
        count,
    };
    step.txn
        .put(keys::hold(volume, node, id).into(), value::encode(&hold)?);
    Ok(Reply::Volume(found))
}

/// Ends one of the user's mounts, or `all` of them. No error if there is none.
fn release(step: &mut Step<'_, '_>, volume: &str, node: NodeId, id: &str, all: bool) -> Result<Reply, Fail> {
    if let Some(hold) = volume_tables::hold(step.txn, volume, node, id)? {
        let key = keys::hold(volume, node, id).into();
        if all || hold.count <= 1 {
            step.txn.delete(key);
        } else {
            let count = hold.count - 1;
            step.txn.put(key, value::encode(&VolumeHold { count, ..hold })?);
        }
    }
    Ok(Reply::Done)
}
