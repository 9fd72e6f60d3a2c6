//! `bramble volume snapshot` and `bramble volume restore`.
//!
//! Both work on a *site*: the volumes and plain directories (those in no volume) that belong together, such
//! as a website's pages and its database. The administrator names these *parts*, or names a Docker stack,
//! whose parts `site.rs` finds.
//!
//! `take` has the daemon take the snapshots of all parts at one moment, under one name. The plain directories
//! have no snapshots of their own: one snapshot, under the volume name `/` (`OUTSIDE_NAME`), covers them all.
//!
//! `restore` checks that the site can go back as a whole, chooses the moment (`snapshots/moments.rs`), and
//! leaves the rest to `site_restore.rs`.

mod moments;

use std::path::Path;

use anyhow::{Result, bail, ensure};
use bramble_base::human::moment::WantedMoment;
use bramble_proto::VolumeSnapshot;
use bramble_proto::volume_request::Action;
use bramble_volumes::{BACKUP_SNAPSHOT_NAME, RestoreTarget, TakenSnapshots, VolumeList};
use clap::Args;
use raftstore::meta::OUTSIDE_NAME;

use super::site::{Site, StayReason};
use super::site_restore::{Confirmation, RestorePoint, SiteRestore};
use super::volume::{split, warn_of_missed_nodes};
use crate::command::CommandResult;
use crate::command::admin::ask_volumes;
use crate::command::store_arg::StoreArg;

/// Take snapshots of one moment. Their files appear in .snapshots/VOLUME/NAME, and cannot be changed.
///
/// They have all that applications on any node have written. A warning reports each node that did not answer.
#[derive(Debug, Args)]
pub(super) struct SnapshotArgs {
    #[command(flatten)]
    store: StoreArg,
    /// The volumes, or / for all plain directories, and then the name of the snapshot. Also VOLUME@SNAPSHOT.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Take the volumes and the directories that this stack of Swarm, or this project of Compose, can write.
    #[arg(long, value_name = "STACK")]
    stack: Option<String>,
}

/// Bring volumes and directories back from a snapshot, and restart the applications that use them.
///
/// Without a snapshot or a date, the command lists the moments, and asks for one. All parts go back, or none. A snapshot keeps the present files for a week, unless writes need its space. A removed volume is created again.
#[derive(Debug, Args)]
pub(super) struct SnapshotRestoreArgs {
    #[command(flatten)]
    store: StoreArg,
    /// The volumes, or paths of plain directories, and then the name of the snapshot. Also VOLUME@SNAPSHOT.
    #[arg(required_unless_present = "stack", value_name = "NAME")]
    names: Vec<String>,
    /// Restore the volumes and the directories that this stack of Swarm, or this project of Compose, can write.
    #[arg(long, value_name = "STACK")]
    stack: Option<String>,
    /// In place of a name: the last snapshot up to this age, local day or local time, such as 2h, yesterday, 14:00 or "2026-12-25 14:00".
    #[arg(long, value_name = "WHEN", value_parser = crate::command::day::last_second)]
    date: Option<i64>,
    /// Do not ask.
    #[arg(long, short, alias = "force")]
    yes: bool,
}

/// Whether `name` has the form VOLUME@SNAPSHOT or /@SNAPSHOT. Any other name with a slash is a path, which
/// can contain `@`, too.
fn is_snapshot_of_volume(name: &str) -> bool {
    name.contains('@') && (!name.contains('/') || name.starts_with("/@"))
}

/// Splits the arguments into the names of the parts and the name of the snapshot. They are NAME... SNAPSHOT,
/// or a single VOLUME@SNAPSHOT. With `--stack`, which stands for the parts, they are only SNAPSHOT.
fn parts_and_snapshot(names: &[String], has_stack: bool) -> Result<(Vec<String>, String)> {
    let has_at = |name: &String| is_snapshot_of_volume(name);
    match names {
        [both] if !has_stack && has_at(both) => {
            split(both).map(|(volume, snapshot)| (vec![volume], snapshot))
        }
        [parts @ .., snapshot] if parts.is_empty() == has_stack && !names.iter().any(has_at) => {
            Ok((parts.into(), snapshot.clone()))
        }
        _ if has_stack => bail!("beside --stack, give only the name of the snapshot. Nothing was changed"),
        _ => bail!("give one snapshot, as VOLUME@SNAPSHOT or VOLUME SNAPSHOT. Nothing was changed"),
    }
}

/// The name for the snapshot of a stack's `volumes`: `name`, or STACK.NAME.
///
/// All stacks share the snapshots of the plain directories. If only those have a snapshot `name`, it may be
/// another stack's, so this stack gets the long name. In the other cases in which either name exists, the
/// stack itself has used it. The result is then that existing name, which the daemon refuses.
fn free_name(list: &VolumeList, stack: &str, volumes: &[String], name: String) -> String {
    let volumes_with = |name: &str| {
        let named = list.all_snapshots().filter(|snapshot| snapshot.name == name);
        let with_name = named.map(|snapshot| &snapshot.volume);
        with_name
            .filter(|volume| volumes.contains(volume))
            .collect::<Vec<_>>()
    };

    let long = moments::name_with_stack(stack, &name);
    if volumes_with(&name) == [OUTSIDE_NAME] || !volumes_with(&long).is_empty() {
        long
    } else {
        name
    }
}

pub(super) fn take(args: &SnapshotArgs) -> CommandResult {
    let (mut volumes, mut name) = parts_and_snapshot(&args.names, args.stack.is_some())?;
    if let Some(stack) = &args.stack {
        let site = Site::of_stack(&args.store, stack)?;
        // A volume of the stack may not exist yet, because Docker creates it only for its first container.
        let exists = |name: &&str| {
            *name == OUTSIDE_NAME || site.list.volumes.iter().any(|volume| volume.name == *name)
        };
        volumes = site
            .volumes()
            .into_iter()
            .filter(exists)
            .map(String::from)
            .collect();
        ensure!(
            !volumes.is_empty(),
            "the stack {stack} has no volumes yet. Nothing was changed"
        );
        name = free_name(&site.list, stack, &volumes, name);
    } else if let Some(path) = volumes
        .iter()
        .find(|name| name.contains('/') && *name != OUTSIDE_NAME)
    {
        bail!("{path} is no volume: give / for all files outside of volumes. Nothing was changed");
    }

    volumes.sort();
    volumes.dedup();
    let request = VolumeSnapshot {
        volumes,
        name: name.clone(),
        ..VolumeSnapshot::default()
    };
    let snapshots: TakenSnapshots = ask_volumes(&args.store, Action::Snapshot(request))?;

    for taken in snapshots.taken {
        println!("{}@{name}: {}", taken.volume, taken.path);
    }
    warn_of_missed_nodes("snapshot", &snapshots.missed_nodes);
    if name == BACKUP_SNAPSHOT_NAME {
        eprintln!("WARNING: each backup run removes the snapshots with this name. Take another snapshot.");
    }
    Ok(())
}

impl SnapshotRestoreArgs {
    /// Splits the arguments into the names of the parts and the wanted moment. The moment is `None` if the
    /// command gives neither a snapshot nor a date.
    fn request(&self) -> Result<(Vec<String>, Option<WantedMoment>)> {
        let has_snapshot = self.names.iter().any(|name| is_snapshot_of_volume(name));
        if let Some(until_s) = self.date {
            ensure!(
                !has_snapshot && (self.stack.is_none() || self.names.is_empty()),
                "give a snapshot or --date, but not both. Nothing was changed"
            );
            return Ok((self.names.clone(), Some(WantedMoment::Until(until_s))));
        }

        // The last of several names is the snapshot, unless it is a path. A single name is a part, except
        // after `--stack` or in the form VOLUME@SNAPSHOT.
        let has_only_parts = match &self.names[..] {
            [] => true,
            _ if has_snapshot || self.stack.is_some() => false,
            [_] => true,
            [.., last] => last.contains('/'),
        };
        if has_only_parts {
            return Ok((self.names.clone(), None));
        }
        let (names, snapshot) = parts_and_snapshot(&self.names, self.stack.is_some())?;
        Ok((names, Some(WantedMoment::Named(snapshot))))
    }
}

pub(super) fn restore(args: &SnapshotRestoreArgs) -> CommandResult {
    let (names, wanted) = args.request()?;
    let store: &Path = &args.store;
    let mut site = match &args.stack {
        Some(stack) => Site::of_stack(store, stack)?,
        None => Site::of_names(store, &names)?,
    };
    let moment_arguments = wanted.as_ref().map(moments::arguments).unwrap_or_default();
    site.check_whole(|names| format!("bramble volume restore {names}{moment_arguments}"))?;

    let moment = moments::choose(&site, wanted.as_ref())?;

    // The parts for which the moment needs no version stay as they are, and the plan says why.
    let absent: Vec<_> = moment
        .absent
        .iter()
        .map(|index| site.targets[*index].clone())
        .collect();
    for target in &absent {
        let reason = if moment.is_removal() && matches!(target, RestoreTarget::Plain(_)) {
            StayReason::Unremoved
        } else {
            StayReason::Newer
        };
        site.leave(target, reason);
    }
    site.remark_removed_volumes();

    let point = RestorePoint {
        name: format!("the snapshot {}", moment.name),
        time_s: moment.is_whole().then_some(moment.created_s),
    };
    let versions: Vec<_> = moment.versions.into_iter().flatten().collect();
    let mut restore = SiteRestore::confirm(&site, &point, Confirmation::skipped_if(args.yes))?;
    restore.replace(&versions)?;
    restore.await_applications()
}
