//! `bramble volume snapshot` and `restore`.

use std::path::Path;

use anyhow::{Result, anyhow, bail, ensure};
use bramble_base::human::calendar::shown_time;
use bramble_base::human::human_list;
use bramble_proto::VolumeSnapshot;
use bramble_proto::volume_request::Action;
use bramble_volumes::{BACKUP_SNAPSHOT_NAME, PartPlace, SiteMoment, TakenSnapshots};
use clap::Args;
use raftstore::meta::{OUTSIDE_NAME, VolumeError};

use super::site::Site;
use super::site_restore::SiteRestore;
use super::volume::{split, warn_of_missed_nodes};
use crate::command::CommandResult;
use crate::command::admin::ask_volumes;
use crate::command::store_arg::StoreArg;

const MOMENTS_SHOWN_MAX: usize = 12;

/// Take snapshots of one moment. Their files appear in .snapshots/VOLUME/NAME, and cannot be changed.
///
/// They have all that programs on any node have written. A warning names each node that did not answer.
#[derive(Debug, Args)]
pub(super) struct SnapshotArgs {
    #[command(flatten)]
    store: StoreArg,
    /// The volumes, or / for all files outside of volumes, and then the name of the snapshot. Also VOLUME@SNAPSHOT.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Take the volumes and the bound directories of this stack of Swarm, or of this project of Compose.
    #[arg(long, value_name = "STACK")]
    stack: Option<String>,
}

/// Bring volumes and directories back from a snapshot, and restart the programs that use them.
///
/// All go back, or none. A snapshot keeps the present files for a week, unless writes need its room. A removed volume is created again.
#[derive(Debug, Args)]
pub(super) struct SnapshotRestoreArgs {
    #[command(flatten)]
    store: StoreArg,
    /// The volumes, or paths outside of volumes, and then the name of the snapshot. Also VOLUME@SNAPSHOT.
    #[arg(required_unless_present = "stack", value_name = "NAME")]
    names: Vec<String>,
    /// Restore the volumes and the bound directories of this stack of Swarm, or of this project of Compose. Without a
    /// snapshot or a date, the command lists its snapshots.
    #[arg(long, value_name = "STACK")]
    stack: Option<String>,
    /// In place of a name: the last snapshot up to the end of this day in UTC. It can also be `yesterday` or `today`.
    #[arg(long, value_name = "YYYY-MM-DD", value_parser = crate::command::day::end_of_day)]
    date: Option<i64>,
    /// Do not ask.
    #[arg(long, short, alias = "force")]
    yes: bool,
}

/// Takes NAME... SNAPSHOT, or VOLUME@SNAPSHOT. Beside a stack, it takes only the snapshot.
fn parts_and_snapshot(names: &[String], has_stack: bool) -> Result<(Vec<String>, String)> {
    let has_at = |name: &String| name.contains('@') && (!name.contains('/') || name.starts_with("/@"));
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

pub(super) fn take(args: &SnapshotArgs) -> CommandResult {
    let (mut volumes, name) = parts_and_snapshot(&args.names, args.stack.is_some())?;
    if let Some(stack) = &args.stack {
        let site = Site::of_stack(&args.store, stack)?;
        // Docker creates a volume only for its first container.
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

pub(super) fn restore(args: &SnapshotRestoreArgs) -> CommandResult {
    let (names, snapshot) = match (args.date, &args.stack, &args.names[..]) {
        (_, Some(_), []) => (Vec::new(), None),
        (Some(_), None, names) if !names.iter().any(|name| name.contains('@') && !name.contains('/')) => {
            (names.into(), None)
        }
        (Some(_), ..) => bail!("give a snapshot or --date, but not both. Nothing was changed"),
        (None, stack, names) => {
            parts_and_snapshot(names, stack.is_some()).map(|(names, snapshot)| (names, Some(snapshot)))?
        }
    };
    let store: &Path = &args.store;
    let site = match &args.stack {
        Some(stack) => Site::of_stack(store, stack)?,
        None => Site::of_names(store, &names)?,
    };
    site.check_undivided()?;
    let moments: Vec<SiteMoment> = ask_volumes(store, Action::Moments(serde_json::to_string(&site.places)?))?;
    let moment = choose(&site, &moments, snapshot.as_deref(), args.date)?;
    let time = if moment.is_whole() {
        shown_time(moment.created_s)
    } else {
        "different moments".into()
    };
    let mut restore = SiteRestore::confirm(
        &site,
        &format!("the snapshot {} of {time}", moment.name),
        args.yes,
    )?;
    restore.replace(&Vec::from_iter(moment.versions.iter().flatten().cloned()))?;
    restore.await_programs()
}

/// Returns a moment that has all places.
fn choose<'m>(
    site: &Site<'_>,
    moments: &'m [SiteMoment],
    name: Option<&str>,
    until_s: Option<i64>,
) -> Result<&'m SiteMoment> {
    for place in &site.places {
        if let PartPlace::Volume(volume) = place
            && site.list.directory_of(volume).is_none()
            && site
                .list
                .all_snapshots()
                .all(|snapshot| snapshot.volume != *volume)
        {
            return Err(VolumeError::Unknown(volume.clone()).into());
        }
    }
    let why = match (name, until_s) {
        (Some(name), _) => {
            let moment = moments.iter().find(|moment| moment.has_name(name));
            let has = |index: &usize| moment.is_some_and(|moment| moment.versions[*index].is_some());
            let lacking = Vec::from_iter(
                (0..site.places.len())
                    .filter(|index| !has(index))
                    .map(|index| &site.places[index]),
            );
            match (moment, &lacking[..]) {
                (Some(moment), []) => return Ok(moment),
                (_, [PartPlace::Volume(volume)]) => format!("volume {volume} has no snapshot {name}"),
                _ => format!(
                    "no snapshot {name} has {}",
                    human_list(lacking.iter().map(|place| site.name_of(place)))
                ),
            }
        }
        (None, Some(until_s)) => {
            let regular = moments
                .iter()
                .filter(|moment| moment.is_regular() && moment.created_s <= until_s);
            match regular.max_by_key(|moment| moment.created_s) {
                Some(moment) => return Ok(moment),
                None => "no snapshot up to that day has all parts".into(),
            }
        }
        (None, None) => "give a snapshot or --date".into(),
    };
    let whole = Vec::from_iter(moments.iter().filter(|moment| moment.is_whole()));
    let shown = whole
        .iter()
        .enumerate()
        .filter(|(index, _)| *index == 0 || index + MOMENTS_SHOWN_MAX > whole.len());
    let lines = String::from_iter(
        shown.map(|(_, moment)| format!("\n    {}  {}", shown_time(moment.created_s), moment.name)),
    );
    Err(match lines.is_empty() {
        true => anyhow!(
            "{why}. Nothing was changed. `bramble volume ls` and `bramble backup ls` show what is saved"
        ),
        false => anyhow!("{why}. Nothing was changed. The first and the last snapshots are:{lines}"),
    })
}
