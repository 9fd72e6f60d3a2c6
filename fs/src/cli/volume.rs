//! `bramble volume`: creates, changes, lists and removes volumes.
//!
//! A *volume* is a directory of the filesystem with a name, optional limits and its own snapshots. Renames
//! and hard links across its border fail, as between two disks. The daemon checks the options and does the
//! work. This file turns the arguments into requests, prints the answers, and warns of consequences that the
//! administrator may not expect.
//!
//! Where a command takes the name of a volume, `/` (`OUTSIDE_NAME`) stands for the plain directories: all
//! files that are in no volume. `adopt.rs` has `volume adopt`, and `snapshots.rs` has `volume snapshot` and
//! `volume restore`.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Result, bail};
use bramble_base::human::human_bytes;
use bramble_base::human::parse::keyword;
use bramble_proto::volume_request::Action;
use bramble_proto::{QuotaSet, VolumeCreate, VolumeList as ListRequest, VolumeRemove, VolumeSet};
use bramble_volumes::{
    ALL_VOLUMES_OPTION, MissedNode, Removal, RestoreTarget, SiteMoment, VolumeList, VolumeStatus,
};
use raftstore::meta::{OUTSIDE_NAME, Project};

use super::site_restore::show_copies;
use super::volume_args::{MakeVolumeArgs, VolumeCommand, VolumeOptionArgs};
use crate::command::CommandResult;
use crate::command::admin::{ask, ask_volumes, parse_answer, send_volume_action, volume_timeout};

pub(super) fn volume(command: VolumeCommand) -> CommandResult {
    match command {
        VolumeCommand::Create { name, make } => create(name, None, make),
        VolumeCommand::Adopt(args) => super::adopt::run(&args),
        VolumeCommand::Clone { source, name, make } => create(name, Some(&source), make),
        VolumeCommand::Rm {
            store,
            name,
            keep,
            purge,
            with_snapshots,
            force,
        } => {
            // `None` leaves the choice to the volume's own option.
            let keep = (keep || purge).then_some(keep);
            let kept = if with_snapshots {
                remove_with_snapshots(&store, &name, keep, force)?
            } else {
                let removal = Removal {
                    keep,
                    force,
                    is_final: false,
                };
                remove(&store, &name, removal)?
            };

            if let Some(volume) = &kept {
                explain_border(volume);
            }
            Ok(())
        }
        VolumeCommand::Ls { store, json } => list(&store, json),
        VolumeCommand::Set {
            store,
            name,
            all,
            options,
        } => {
            let options = options.given()?;
            if options.is_empty() {
                bail!("nothing to change: give --size, --inodes, --keep, --exclusive or --snapshots");
            }

            let name = match name {
                Some(name) if !all => name,
                _ => return set_default(&store, options),
            };
            if name == OUTSIDE_NAME {
                let list: VolumeList = ask_volumes(&store, Action::Set(VolumeSet { name, options }))?;
                println!(
                    "snapshots: {}",
                    list.outside_schedule.as_deref().unwrap_or("none")
                );
                return Ok(());
            }
            show(&store, Action::Set(VolumeSet { name, options }))
        }
        VolumeCommand::Snapshot(args) => super::snapshots::take(&args),
        VolumeCommand::Restore(args) => super::snapshots::restore(&args),
        VolumeCommand::Snapdir { store, listing } => {
            run(
                &store,
                Action::HideSnapshots(listing.eq_ignore_ascii_case("hidden")),
            )?;
            Ok(())
        }
        VolumeCommand::Quota {
            store,
            directory: path,
            options,
        } => {
            let options = options.given()?;
            if options.is_empty() {
                bail!("no limit is given: add --size 10G, for example, or --size none to remove the limit");
            }

            let Project { usage, limits, .. } = parse_answer(&run(
                &store,
                Action::Quota(QuotaSet {
                    path: path.clone(),
                    options,
                }),
            )?)?;

            if limits.bytes > 0 || limits.inodes > 0 {
                eprintln!(
                    "Renames and hard links across the border of {path} fail while it has a limit, as between two disks. \
                     Some programs copy the files instead."
                );
            }
            warn_of_excess([
                (usage.allocated_bytes, limits.bytes),
                (usage.inodes, limits.inodes),
            ]);
            Ok(())
        }
    }
}

/// Splits VOLUME@SNAPSHOT. The snapshot is empty if `name` is only that of a volume.
pub(super) fn split(name: &str) -> Result<(String, String)> {
    let (volume, snapshot) = name.split_once('@').unwrap_or((name, ""));
    // An empty part usually comes from an unset variable in a script. The daemon would take it for a part
    // that was not given, so that removing `VOLUME@` would remove the whole volume.
    if volume.is_empty() || name.ends_with('@') {
        let part = if volume.is_empty() { "volume" } else { "snapshot" };
        bail!("{name:?} lacks the name of the {part}: give VOLUME or VOLUME@SNAPSHOT. Nothing was changed");
    }
    Ok((volume.to_owned(), snapshot.to_owned()))
}

/// `volume rm --with-snapshots`: removes a volume without keeping a snapshot of it, and then all its
/// snapshots. In this order, a refusal to remove the volume costs no snapshot. Returns the volume if its
/// directory stays.
fn remove_with_snapshots(
    store: &Path,
    name: &str,
    keep: Option<bool>,
    force: bool,
) -> Result<Option<VolumeStatus>> {
    if name.contains('@') {
        bail!("--with-snapshots is for volumes: give VOLUME. Nothing was changed");
    }

    // The snapshots of `name` that belong to no existing volume: it has been removed, or `name` is `/`.
    let left_over = || {
        let list: VolumeList = ask_volumes(store, Action::List(ListRequest {}))?;
        let mut snapshots = [list.left_over, list.outside].concat();
        snapshots.retain(|snapshot| snapshot.volume == name);
        anyhow::Ok(snapshots)
    };

    let before: VolumeList = ask_volumes(store, Action::List(ListRequest {}))?;

    // If there are such snapshots already, the volume is gone, and only they remain to be removed.
    let kept = if name != OUTSIDE_NAME && left_over()?.is_empty() {
        remove(
            store,
            name,
            Removal {
                keep,
                force,
                is_final: true,
            },
        )?
    } else {
        None
    };
    for snapshot in left_over()? {
        remove(store, &format!("{name}@{}", snapshot.name), Removal::default())?;
    }

    // If the directory was plain before it became a volume, snapshots of the plain directories can have its files.
    if kept.is_none()
        && let Some(directory) = before.directory_of(name)
    {
        let targets = serde_json::to_string(&[RestoreTarget::Plain(directory.into())])?;
        let moments: Vec<SiteMoment> = ask_volumes(store, Action::Moments(targets))?;
        for SiteMoment { name, .. } in moments {
            eprintln!(
                "WARNING: an older snapshot still has the files of {directory}. `bramble volume rm /@{name}` deletes it."
            );
        }
    }

    Ok(kept.map(|volume| VolumeStatus {
        snapshots: Vec::new(),
        ..volume
    }))
}

/// For a removed volume whose directory stays: says why renames and hard links across its border still fail.
/// The directory becomes plain only when it has no limits, and no snapshots other than full copies.
fn explain_border(volume: &VolumeStatus) {
    let path = volume.path.as_deref().unwrap_or("DIRECTORY");
    let fail = format!("Renames and hard links across the border of {path} still fail");
    if volume
        .snapshots
        .iter()
        .any(|snapshot| snapshot.saved_bytes.is_some())
    {
        eprintln!(
            "{fail} until its snapshots are gone. `bramble volume rm --with-snapshots {}` removes them now.",
            volume.name
        );
    }
    if volume.size_bytes.or(volume.inodes_max).is_some() {
        eprintln!("{fail} because of its limits. `bramble volume quota {path} --size none` removes them.");
    }
}

/// Removes the volume or the snapshot that `given` names, and prints the result. Returns the volume if its
/// directory stays.
fn remove(
    store: &Path,
    given: &str,
    Removal {
        keep,
        force,
        is_final,
    }: Removal,
) -> Result<Option<VolumeStatus>> {
    let (name, snapshot) = split(given)?;
    if keep == Some(true) && !snapshot.is_empty() {
        bail!("--keep is for volumes: a removed snapshot cannot keep its files. Nothing was changed");
    }
    let answer = run(
        store,
        Action::Remove(VolumeRemove {
            name,
            snapshot,
            keep,
            force,
            is_final,
        }),
    )?;

    // The answer is empty for a snapshot.
    let Ok(volume) = parse_answer::<VolumeStatus>(&answer) else {
        println!("{given}: removed");
        return Ok(None);
    };
    let is_kept = keep.unwrap_or(volume.keep);
    let verb = if is_kept { "kept" } else { "deleted" };
    println!(
        "{given}: removed; {verb} {} (files and directories: {}, size: {})",
        volume.path.as_deref().unwrap_or("its directory"),
        volume.inodes,
        human_bytes(volume.used_bytes)
    );
    if let Some(snapshot) = &volume.undo_snapshot {
        eprintln!(
            "To undo this within a week, unless writes need the room first: bramble volume restore {given}@{snapshot}"
        );
    }
    Ok(is_kept.then_some(volume))
}

/// `volume create`, or `volume clone` if there is a `source`, which is VOLUME or VOLUME@SNAPSHOT.
fn create(name: String, source: Option<&str>, make: MakeVolumeArgs) -> CommandResult {
    let (source_volume, source_snapshot) = source.map(split).transpose()?.unwrap_or_default();
    let mut labels = HashMap::new();
    for label in make.label {
        let (key, value) = label.split_once('=').unwrap_or((&label, ""));
        labels.insert(key.to_owned(), value.to_owned());
    }

    let action = VolumeCreate {
        name,
        options: make.options.given()?,
        labels,
        source_volume,
        source_snapshot,
    };
    show(&make.store, Action::Create(action))
}

impl VolumeOptionArgs {
    /// The options that were given on the command line, by name.
    fn given(self) -> Result<HashMap<String, String>> {
        let mut given = HashMap::new();
        for option in self.option {
            let (key, value) = option.split_once('=').unwrap_or((&option, ""));
            given.insert(keyword(key), value.to_owned());
        }

        let named = [
            ("size", self.size),
            ("inodes", self.inodes),
            ("uid", self.uid),
            ("gid", self.gid),
            ("mode", self.mode),
            ("path", self.path),
            ("replicas", self.replicas),
            ("keep", self.keep),
            ("exclusive", self.exclusive),
            ("snapshots", self.snapshots),
        ];
        for (key, value) in named {
            let Some(value) = value else { continue };
            if given.insert(key.to_owned(), value).is_some() {
                bail!("the option {key} is given twice");
            }
        }
        Ok(given)
    }
}

/// Sends `action` to the daemon, and returns the answer as JSON. For a clone, it shows the progress
/// meanwhile.
fn run(store: &Path, action: Action) -> Result<String> {
    let is_clone = matches!(&action, Action::Create(create) if !create.source_volume.is_empty());
    ask(store, volume_timeout(&action), async |client| {
        tokio::select! {
            answer = send_volume_action(client.clone(), action) => answer,
            never = show_copies(client), if is_clone => match never {},
        }
    })
}

/// Carries out `action`, and prints the volume that it returns, with the settings that the action has given.
fn show(store: &Path, action: Action) -> CommandResult {
    let [shows_size, shows_exclusive, shows_schedule] =
        ["size", "exclusive", "snapshots"].map(|option| match &action {
            Action::Create(VolumeCreate { options, .. }) | Action::Set(VolumeSet { options, .. }) => {
                options.contains_key(option)
            }
            _ => false,
        });

    let volume: VolumeStatus = parse_answer(&run(store, action)?)?;
    let path = volume.path.as_deref().unwrap_or("moved");
    println!("{}: {path}", volume.name);
    if shows_size && let Some(size) = volume.size_bytes.map(human_bytes) {
        println!("{}: {} of {size}", volume.name, human_bytes(volume.used_bytes));
    }
    if shows_exclusive {
        println!("exclusive: {}", volume.exclusive);
    }
    if shows_schedule {
        println!("snapshots: {}", volume.schedule_text());
    }

    warn_of_missed_nodes("clone", &volume.missed_nodes);
    warn_of_excess([
        (volume.used_bytes, volume.size_bytes.unwrap_or(0)),
        (volume.inodes, volume.inodes_max.unwrap_or(0)),
    ]);
    Ok(())
}

/// Before a snapshot, all nodes are asked to commit their changes. This warns of the `nodes` that did not.
/// `copy` is the word for what the command has made: snapshot, clone or backup.
pub(super) fn warn_of_missed_nodes(copy: &str, nodes: &[MissedNode]) {
    for node in nodes {
        eprintln!("WARNING: {node}. The {copy} can lack what its programs have written without a sync.");
    }
}

/// Warns of each limit that is below the present use. Takes (use, limit) for bytes, and then for inodes. A
/// limit of 0 means none.
fn warn_of_excess(uses: [(u64, u64); 2]) {
    for (option, (used, limit)) in ["--size", "--inodes"].into_iter().zip(uses) {
        if limit > 0 && limit < used {
            eprintln!(
                "WARNING: {option} is below the present use. All files stay, but programs cannot add more."
            );
        }
    }
}

/// `volume set --all`: sets the default schedule of snapshots, and names the volumes that keep their own.
fn set_default(store: &Path, mut options: HashMap<String, String>) -> CommandResult {
    options.insert(ALL_VOLUMES_OPTION.into(), String::new());
    let name = String::new();
    let list: VolumeList = parse_answer(&run(store, Action::Set(VolumeSet { name, options }))?)?;

    let default = list.default_snapshot_schedule.as_deref().unwrap_or("none");
    println!("default for snapshots: {default}");
    for volume in list.volumes.iter().filter(|volume| volume.has_own_schedule) {
        println!(
            "{} keeps its own schedule: {}",
            volume.name,
            volume.schedule_text()
        );
    }
    Ok(())
}

fn list(store: &Path, json: bool) -> CommandResult {
    let answer = run(store, Action::List(ListRequest {}))?;
    if json {
        println!("{answer}");
    } else {
        print!("{}", parse_answer::<VolumeList>(&answer)?.to_text());
        if let Ok(report) = super::df::space_report(store) {
            // The notes go to the standard error, because scripts take each line of the standard output for a
            // volume.
            eprint!("{}", report.volume_notes());
        }
    }
    Ok(())
}
