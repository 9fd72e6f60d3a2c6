//! Creates and removes named snapshots.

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
            let is_hidden = tables::feature_level(step.txn)? >= 1;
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
    let ours = top.project != NO_PROJECT && step.project(top.project)?.kind == ProjectKind::Snapshots;
    if !ours {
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

/// Returns the number of the snapshot and its top directory.
fn begin_of_volume(step: &mut Step<'_, '_>, source: &Volume, parent: Ino) -> Result<(ProjectId, Ino), Fail> {
    let is_instant = history::is_available(step.txn, source.project)?;
    let project = step.new_project(ProjectKind::Snapshot, ProjectLimits::default())?;
    if !is_instant {
        step.events.push(Event::Snapshots);
        return Ok((project, tree::copy(step, source.root, parent, project)?));
    }
    let (usage, record) = (step.project(source.project)?.usage, step.project(project)?);
    step.put_project(Project { usage, ..record });
    Ok((
        project,
        step.begin_snapshot(project, (source.project, source.root), parent)?,
    ))
}

/// The same for the files outside of volumes.
fn begin_outside(step: &mut Step<'_, '_>, parent: Ino) -> Result<(ProjectId, Ino), Fail> {
    // Until that row scan has ended, a file with a name outside of its volume may lack its mark.
    if history::row_scan(step.txn, NO_PROJECT)?.is_some() {
        return Err(Refusal::Busy.into());
    }
    let number = step.take_numbers(Counter::NextOutsideSnapshot, OUTSIDE_NUMBERS.start.into(), 1)?;
    let id = ProjectId::try_from(number)
        .ok()
        .filter(|id| *id < OUTSIDE_NUMBERS.end - 1);
    let id = id.ok_or_else(|| malformed("there are no more numbers of snapshots"))?;
    let (mut left_out, mut usage) = (vec![step.inode(parent)?.parent], tables::usage(step.txn)?);
    for volume in volume_tables::volumes(step.txn)? {
        left_out.push(volume.root);
        let used = step.project(volume.project)?.usage;
        // Only a project counts its names as bytes.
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
    let source = (!is_outside).then(|| step.volume(volume)).transpose()?;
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
        let (volume, name) = (volume.into(), name.into());
        return Err(VolumeError::BeingCopied { volume, name }.into());
    }
    let root = step.detach(directory, &Bytes::copy_from_slice(name.as_bytes()))?;
    if history::split_ino(root).is_some() {
        step.end_snapshot(snapshot.project)?;
        step.txn.delete(keys::project(snapshot.project).into());
    } else {
        step.events.push(Event::Snapshots);
        step.doom(root)?;
    }
    step.txn.delete(keys::snapshot(volume, name).into());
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
