//! Creates and removes the named snapshots, which appear as `/.snapshots/VOLUME/NAME`.
//!
//! A snapshot usually copies nothing. It gets a number, and `apply` saves each row under that number before
//! its first later change (`saved_rows.rs`). So it takes one small log entry, and contains exactly the
//! entries before it. Changes that a node still has in its memory are not in it. The main exception is a
//! volume with hard links to files of another volume or quota (`can_share_rows` has all). Its snapshot is a
//! copy of all rows, made in this one entry (`tree.rs`).
//!
//! Each snapshot is a read-only *project* (a directory tree with a number and a count of its use), and its
//! number is that project's. The plain directories, *outside* of all volumes, have snapshots under the volume
//! name `/`. These hide the volumes and `.snapshots` itself.
//!
//! A removal takes the name at once, and the leader frees the rows in the background. Older snapshots may
//! show the same saved rows, so the leader hands those on to the next older one (`row_scans.rs`). A snapshot
//! that a clone or a restore still reads cannot be removed.

use bytes::Bytes;

use crate::meta::history::OUTSIDE_NUMBERS;
use crate::meta::keys::{Counter, Table};
use crate::meta::*;

use super::quota::bad_location;
use super::step::{Fail, Step, malformed};
use super::tree;
use super::volumes::check_volume_name;

/// The directory of a volume's snapshots. Creates it and its parent if they do not exist.
fn snapshots_directory(step: &mut Step<'_, '_>, volume: &str) -> Result<Ino, Fail> {
    let root = step.directory(ROOT_INO)?;
    let options = VolumeOptions::default();
    let top = match step.entry(ROOT_INO, SNAPSHOTS_DIRECTORY)? {
        Some(entry) => entry.ino,
        None => {
            let project = step.new_project(ProjectKind::Snapshots, ProjectLimits::default())?;
            let name = Bytes::from_static(SNAPSHOTS_DIRECTORY);
            let is_hidden = tables::feature_level(step.txn)? >= ENTRY_LIMITS_LEVEL;
            let options = VolumeOptions {
                mode: is_hidden.then_some(HIDDEN_MODE),
                ..options.clone()
            };
            let ino = step.make_directory(&root, &name, project, &options)?;
            step.set_root(project, ino)?;
            ino
        }
    };

    let top = step.inode(top)?;
    let is_for_snapshots =
        top.project != NO_PROJECT && step.project(top.project)?.kind == ProjectKind::Snapshots;
    if !is_for_snapshots {
        return Err(bad_location(
            "the root directory has a .snapshots that is not Bramble's: give it another name",
        ));
    }

    let name = Bytes::copy_from_slice(snapshots_entry(volume).as_bytes());
    match step.entry(top.ino, &name)? {
        Some(entry) => Ok(entry.ino),
        None => step.make_directory(&top, &name, top.project, &options),
    }
}

/// Takes a snapshot of a volume, which the caller adds to `parent`. Returns the number of the snapshot and
/// its top directory.
fn begin_of_volume(step: &mut Step<'_, '_>, source: &Volume, parent: Ino) -> Result<(ProjectId, Ino), Fail> {
    let shares_rows = history::can_share_rows(step.txn, source.project)?;
    let project = step.new_project(ProjectKind::Snapshot, ProjectLimits::default())?;
    if !shares_rows {
        step.events.push(Event::Snapshots);
        return Ok((project, tree::copy(step, source.root, parent, project)?));
    }

    // The snapshot has no inodes of its own to count, so it shows the volume's present use.
    let usage = step.project(source.project)?.usage;
    let record = step.project(project)?;
    step.put_project(Project { usage, ..record });
    let root = step.begin_snapshot(project, (source.project, source.root), parent)?;
    Ok((project, root))
}

/// As [`begin_of_volume`], for the plain directories.
fn begin_outside(step: &mut Step<'_, '_>, parent: Ino) -> Result<(ProjectId, Ino), Fail> {
    // After an upgrade, this background scan marks the files of volumes that have a hard link outside.
    // Without the mark, `apply` would not save their rows for this snapshot.
    if history::row_scan(step.txn, NO_PROJECT)?.is_some() {
        return Err(Refusal::Busy.into());
    }

    let number = step.take_numbers(Counter::NextOutsideSnapshot, OUTSIDE_NUMBERS.start.into(), 1)?;
    // The last number of the range must stay unused: see `OUTSIDE_NUMBERS`.
    let id = ProjectId::try_from(number)
        .ok()
        .filter(|id| *id < OUTSIDE_NUMBERS.end - 1);
    let id = id.ok_or_else(|| malformed("there are no more numbers of snapshots"))?;

    // The snapshot hides `.snapshots` and all volumes. Its use is an estimate: the cluster's, less that of
    // the volumes.
    let mut left_out = vec![step.inode(parent)?.parent];
    let mut usage = tables::usage(step.txn)?;
    for volume in volume_tables::volumes(step.txn)? {
        left_out.push(volume.root);
        let used = step.project(volume.project)?.usage;
        // A volume's use contains a charge for each name, and the cluster's does not. Take the smallest
        // possible charges out before the subtraction.
        let names_bytes = used
            .inodes
            .saturating_sub(1)
            .saturating_mul(name_charge_bytes(b"x") as u64);
        usage.inodes = usage.inodes.saturating_sub(used.inodes).max(1);
        usage.allocated_bytes = usage
            .allocated_bytes
            .saturating_sub(used.allocated_bytes.saturating_sub(names_bytes));
    }

    step.txn.put(
        keys::of_project(Table::LeftOut, id).into(),
        value::encode(&left_out)?,
    );
    step.put_project(Project {
        id,
        root: 0,
        kind: ProjectKind::Snapshot,
        limits: ProjectLimits::default(),
        usage,
    });
    Ok((id, step.begin_snapshot(id, (NO_PROJECT, ROOT_INO), parent)?))
}

pub(super) fn create(step: &mut Step<'_, '_>, volume: &str, name: &str) -> Result<Reply, Fail> {
    check_volume_name(name)?;
    let is_outside = volume == OUTSIDE_NAME && step.context.level >= UNDO_LEVEL;
    let source = if is_outside {
        None
    } else {
        Some(step.volume(volume)?)
    };
    if volume_tables::snapshot(step.txn, volume, name)?.is_some() {
        return Err(VolumeError::Exists(format!("snapshot {name} of volume {volume}")).into());
    }
    if volume_tables::snapshots(step.txn, Some(volume))?.len() >= SNAPSHOTS_MAX {
        return Err(VolumeError::TooMany("snapshots of the volume".into()).into());
    }

    let parent = snapshots_directory(step, volume)?;
    let (project, root) = match source {
        Some(source) => begin_of_volume(step, &source, parent)?,
        None => begin_outside(step, parent)?,
    };
    step.set_root(project, root)?;
    step.name_directory(parent, &Bytes::copy_from_slice(name.as_bytes()), root)?;
    let snapshot = Snapshot {
        volume: volume.into(),
        name: name.into(),
        root,
        project,
        created: step.time(),
        log_index: step.context.log_index,
    };

    step.txn
        .put(keys::snapshot(volume, name).into(), value::encode(&snapshot)?);
    Ok(Reply::Snapshot(snapshot))
}

pub(super) fn remove(step: &mut Step<'_, '_>, volume: &str, name: &str) -> Result<Reply, Fail> {
    let snapshot = step.snapshot(volume, name)?;
    let directory = step.inode(snapshot.root)?.parent;
    if history::copies(step.txn)?
        .iter()
        .any(|copy| copy.source == snapshot.project)
    {
        let error = VolumeError::BeingCopied {
            volume: volume.into(),
            name: name.into(),
        };
        return Err(error.into());
    }

    let root = step.detach(directory, &Bytes::copy_from_slice(name.as_bytes()))?;
    if history::split_ino(root).is_some() {
        // The snapshot consists of saved rows.
        step.end_snapshot(snapshot.project)?;
        step.txn.delete(keys::project(snapshot.project).into());
    } else {
        // The snapshot is a copy, and is removed like any other tree.
        step.events.push(Event::Snapshots);
        step.doom(root)?;
    }
    step.txn.delete(keys::snapshot(volume, name).into());

    // With the last snapshot go its directory, and the record that a removed volume has left for it.
    let directory = step.inode(directory)?;
    if directory.size == 0 {
        if volume_tables::removed_volume(step.txn, volume)?.is_some() {
            step.txn.delete(keys::removed_volume(volume).into());
        }
        let name = Bytes::copy_from_slice(snapshots_entry(volume).as_bytes());
        if let Some(entry) = step.entry(directory.parent, &name)? {
            step.remove_entry(directory.parent, &name, entry)?;
            step.drop_directory(entry.ino)?;
            step.count_link(directory.parent, -1)?;
        }
    }
    Ok(Reply::Done)
}
