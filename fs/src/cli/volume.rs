//! `bramble volume`.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use bramble_proto::volume_request::Action;
use bramble_proto::{
    QuotaSet, VolumeCreate, VolumeList as ListRequest, VolumeRemove, VolumeRequest, VolumeRestore, VolumeSet,
    VolumeSnapshot,
};
use serde::de::DeserializeOwned;

use super::CommandResult;
use super::admin::{TIMEOUT, ask};
use super::args::{MakeVolumeArgs, VolumeCommand, VolumeOptionArgs};
use crate::volumes::{ALL_VOLUMES_OPTION, SnapshotStatus, VolumeList, VolumeStatus};

/// A clone or a restore takes longer for more files. The daemon itself ends one that makes no progress.
const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) fn volume(command: VolumeCommand) -> CommandResult {
    match command {
        VolumeCommand::Create { name, make } => create(name, None, make),
        VolumeCommand::Clone { source, name, make } => create(name, Some(&source), make),
        VolumeCommand::Rm {
            store,
            name,
            keep,
            purge,
            force,
        } => {
            let (name, snapshot) = split(&name);
            let keep = (keep || purge).then_some(keep);
            let action = VolumeRemove {
                name,
                snapshot,
                keep,
                force,
            };
            run(&store, Action::Remove(action)).map(drop)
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
                return Err("nothing to change: give --size, --inodes, --keep or --snapshots".into());
            }
            let Some(name) = name.filter(|_| !all) else {
                return set_default(&store, options);
            };
            show(&store, Action::Set(VolumeSet { name, options }))
        }
        VolumeCommand::Snapshot { store, volume, name } => {
            let action = Action::Snapshot(VolumeSnapshot { volume, name });
            let taken: SnapshotStatus = parse(&run(&store, action)?)?;
            println!("{}@{}: {}", taken.volume, taken.name, taken.path);
            Ok(())
        }
        VolumeCommand::Restore {
            store,
            volume,
            snapshot,
            force,
        } => show(
            &store,
            Action::Restore(VolumeRestore {
                volume,
                snapshot,
                force,
            }),
        ),
        VolumeCommand::Quota {
            store,
            directory: path,
            options,
        } => {
            let options = options.given()?;
            if options.is_empty() {
                return Err(
                    "no limit is given: add --size 10G, for example, or --size none to remove the limit"
                        .into(),
                );
            }
            run(&store, Action::Quota(QuotaSet { path, options })).map(drop)
        }
    }
}

/// Splits VOLUME@SNAPSHOT. The snapshot is empty if `name` is only that of a volume.
fn split(name: &str) -> (String, String) {
    let (volume, snapshot) = name.split_once('@').unwrap_or((name, ""));
    (volume.to_owned(), snapshot.to_owned())
}

fn create(name: String, source: Option<&str>, make: MakeVolumeArgs) -> CommandResult {
    let (source_volume, source_snapshot) = source.map(split).unwrap_or_default();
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
    fn given(self) -> Result<HashMap<String, String>, String> {
        let mut given = HashMap::new();
        for option in self.option {
            let (key, value) = option.split_once('=').unwrap_or((&option, ""));
            given.insert(key.to_owned(), value.to_owned());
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
            ("snapshots", self.snapshots),
        ];
        for (key, value) in named {
            let Some(value) = value else { continue };
            if given.insert(key.to_owned(), value).is_some() {
                return Err(format!("the option {key} is given twice"));
            }
        }
        Ok(given)
    }
}

fn run(store: &Path, action: Action) -> Result<String, String> {
    let limit = match &action {
        Action::Create(create) if !create.source_volume.is_empty() => COPY_TIMEOUT,
        Action::Restore(_) => COPY_TIMEOUT,
        _ => TIMEOUT,
    };
    let request = VolumeRequest { action: Some(action) };
    ask(store, limit, async |mut client| {
        Ok(client.volume(request).await?.into_inner().json)
    })
}

fn parse<T: DeserializeOwned>(json: &str) -> Result<T, String> {
    serde_json::from_str(json).map_err(|error| {
        format!("the daemon has another version than this command: {error}. Restart the daemon")
    })
}

/// Carries out `action` and prints the volume that it returns.
fn show(store: &Path, action: Action) -> CommandResult {
    let shows_schedule = match &action {
        Action::Create(VolumeCreate { options, .. }) | Action::Set(VolumeSet { options, .. }) => {
            options.contains_key("snapshots")
        }
        _ => false,
    };
    let volume: VolumeStatus = parse(&run(store, action)?)?;
    let path = volume.path.as_deref().unwrap_or("moved");
    println!("{}: {path}", volume.name);
    if shows_schedule {
        println!("snapshots: {}", volume.schedule_text());
    }
    Ok(())
}

/// Sets the default schedule, and names the volumes for which it does not hold.
fn set_default(store: &Path, mut options: HashMap<String, String>) -> CommandResult {
    options.insert(ALL_VOLUMES_OPTION.into(), String::new());
    let name = String::new();
    let list: VolumeList = parse(&run(store, Action::Set(VolumeSet { name, options }))?)?;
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
        print!("{}", parse::<VolumeList>(&answer)?.to_text());
    }
    Ok(())
}
