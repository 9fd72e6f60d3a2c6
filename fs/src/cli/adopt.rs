//! `bramble volume adopt`: turns existing directories into volumes, without moving a file or stopping a
//! container.
//!
//! Stacks often bind plain directories of the filesystem. As a volume, each of these gets its own limits and
//! its own schedule of snapshots. The command
//!
//! 1. takes the directories that the administrator names, or else all that containers and services bind on
//!    any node,
//! 2. has the daemon *survey* each, which tells whether it can become a volume, and makes a plan
//!    (`adopt/plan.rs`), and
//! 3. has the daemon create a volume at each planned directory. One that fails does not stop the others.
//!
//! An adopted volume gets a name that nobody has chosen. Docker asks each plugin for a name before it creates
//! a local volume, and so could hand these files to an unrelated container, or remove them. So each adopted
//! volume has a label that hides it from Docker, until a user names it together with Bramble's driver.

mod plan;

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, anyhow};
use bramble_base::human::printable;
use bramble_base::human::progress::ProgressMeter;
use bramble_base::human::{human_bytes, human_list};
use bramble_proto::admin_client::AdminClient;
use bramble_proto::volume_request::Action;
use bramble_proto::{DirectorySurvey, VolumeCreate, VolumeSet};
use bramble_swarm::PathUserKind;
use bramble_volumes::{ADOPTED_LABEL, DockerAccess, VolumeList, VolumeStatus};
use clap::Args;
use raftstore::clock::SystemClock;
use tonic::transport::Channel;

use self::plan::{AdoptionPlan, PlannedVolume};
use crate::command::CommandResult;
use crate::command::admin::{self, ask_volumes, next_progress, send_volume_action};
use crate::command::all_nodes::{self, MachinePaths};
use crate::command::store_arg::StoreArg;

/// Make volumes of the directories that your stacks bind, so that each gets its own limits and schedule.
///
/// The files stay where they are, containers keep running, and no stack file changes. Afterwards, renames and hard
/// links between two volumes fail, as between two disks. Directories that share hard links stay together.
#[derive(Debug, Args)]
pub(super) struct AdoptArgs {
    #[command(flatten)]
    store: StoreArg,
    /// Paths below the mount point, or relative to it [default: those of all containers and services on all nodes].
    #[arg(value_name = "DIR", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    directories: Vec<String>,
    /// Only say what the command would do.
    #[arg(long)]
    dry_run: bool,
}

pub(super) fn run(args: &AdoptArgs) -> CommandResult {
    let store = &*args.store;
    let list: VolumeList = ask_volumes(store, Action::List(Default::default()))?;
    let status = admin::status_of_this_version(store)?;
    let mount = status
        .config
        .ok_or_else(|| anyhow!("the daemon reports no mount point"))?
        .mount;
    let answers = all_nodes::path_users(store, Default::default())?;
    let machines = || answers.given.iter().map(|(_, machine)| machine);

    let paths = if args.directories.is_empty() {
        if !answers.missing.is_empty() {
            eprintln!(
                "WARNING: the containers on these nodes are unknown: {}.",
                human_list(&answers.missing)
            );
        }
        let bound: BTreeSet<_> = machines().flat_map(bound_paths).collect();
        bound
            .into_iter()
            .map(|path| below_mount(&mount, path).unwrap_or_else(|_| path.into()))
            .collect()
    } else {
        args.directories
            .iter()
            .map(|path| below_mount(&mount, path.as_ref()))
            .collect::<Result<BTreeSet<_>, _>>()?
    };
    if paths.is_empty() {
        println!(
            "No container and no service binds a directory of {}. `bramble volume adopt DIR` takes any directory.",
            mount.display()
        );
        return Ok(());
    }

    let plan = AdoptionPlan::new(paths, |path| {
        eprintln!("reading {}", printable(mount.join(path)));
        ask_volumes(
            store,
            Action::Survey(DirectorySurvey {
                path: path.to_string_lossy().into(),
            }),
        )
    })?;

    // The names of all volumes that any Docker knows. A new volume avoids them: a user who later names it
    // with Bramble's driver must not meet a local volume of that name.
    let in_docker: BTreeSet<_> = machines()
        .flat_map(|machine| &machine.users)
        .map(|user| &user.mount.name)
        .collect();

    // Version 0.3 has adopted volumes without the label. They get it now, but only if all nodes have
    // answered, and no Docker uses their name.
    if !args.dry_run && answers.missing.is_empty() {
        let bound = list
            .volumes
            .iter()
            .filter(|volume| plan.existing.contains(&volume.name));
        for volume in bound.filter(|volume| plan::lacks_label(volume) && !in_docker.contains(&volume.name)) {
            hide_from_docker(store, &volume.name);
        }
    }

    let own = list
        .volumes
        .iter()
        .map(|volume| &volume.name)
        .chain(list.left_over.iter().map(|snapshot| &snapshot.volume));
    carry_out(args, &plan, in_docker.into_iter().chain(own).cloned().collect())
}

/// Gives an existing volume the label that hides it from Docker. A failure is only a warning.
fn hide_from_docker(store: &Path, name: &str) {
    let request = VolumeSet {
        name: name.into(),
        options: HashMap::from([(ADOPTED_LABEL.into(), String::new())]),
    };
    match ask_volumes::<VolumeStatus>(store, Action::Set(request)) {
        Ok(_) => println!("the volume {name} is hidden from Docker now"),
        Err(why) => eprintln!("WARNING: Docker can still take or remove the volume {name}: {why}"),
    }
}

/// The paths in the filesystem that a machine's containers and services mount, relative to the mount point.
fn bound_paths(machine: &MachinePaths) -> impl Iterator<Item = &Path> {
    // A local volume alone does not count, because Docker keeps those of removed stacks.
    let users = machine
        .users
        .iter()
        .filter(|user| user.kind != PathUserKind::LocalVolume);
    users.filter_map(|user| user.mount.source.strip_prefix(&machine.mount).ok())
}

/// Resolves the symbolic links in `path`, and returns it relative to the mount point. As a side effect, the
/// lookups make other nodes commit these directories, if they still have them only in memory.
fn below_mount(mount: &Path, path: &Path) -> Result<PathBuf> {
    let path = mount.join(path);
    let unusable = |why: String| anyhow!("cannot adopt {}: {why}. Nothing was changed", path.display());
    let found = path.canonicalize().map_err(|error| unusable(error.to_string()))?;
    found
        .strip_prefix(mount)
        .map(Path::to_owned)
        .map_err(|_| unusable(format!("it is not in {}", mount.display())))
}

/// Prints the plan, and creates its volumes unless this is a dry run. `names` are those that a new volume
/// must avoid.
fn carry_out(args: &AdoptArgs, plan: &AdoptionPlan, mut names: BTreeSet<String>) -> CommandResult {
    for line in plan.notes.iter().chain(&plan.refusals) {
        println!("{line}");
    }
    if !plan.volumes.is_empty() {
        eprintln!(
            "WARNING: renames and hard links across the border of a volume fail, as between two disks. `mv` copies instead. \
             The directory of a volume cannot be renamed or removed before `bramble volume rm`."
        );
    }

    // Many stacks bind a single file or the whole tree, so only a path that the user has named makes the command fail.
    let mut failures = if args.directories.is_empty() {
        0
    } else {
        plan.refusals.len()
    };
    for volume in &plan.volumes {
        let name = plan::take_name(&volume.used.path, &mut names);
        let path = printable(&volume.used.path);
        let size = format!(
            "files and directories: {}, size: {}",
            volume.used.inodes,
            human_bytes(volume.used.bytes)
        );
        match (!args.dry_run).then(|| create(&args.store, &name, volume)) {
            None => println!("/{path} would become the volume {name} ({size})"),
            Some(Ok(())) => println!("/{path} is the volume {name} now ({size})"),
            Some(Err(why)) => {
                println!("/{path} stays outside of volumes: {why}");
                failures += 1;
            }
        }
    }

    match failures {
        0 => Ok(()),
        _ => Err(anyhow!("{failures} of the directories cannot become volumes")),
    }
}

/// Has the daemon turn the directory of `volume` into the volume `name`, and shows the progress meanwhile.
fn create(store: &Path, name: &str, volume: &PlannedVolume) -> CommandResult {
    let mut options = HashMap::from([("path".into(), volume.used.path.clone())]);
    // Without these options, the volume would end the directory's quota.
    for (option, limit, unit) in [
        ("size", volume.quota.bytes, "B"),
        ("inodes", volume.quota.inodes, ""),
    ] {
        if limit > 0 {
            options.insert(option.into(), format!("{limit}{unit}"));
        }
    }

    let action = Action::Create(VolumeCreate {
        name: name.into(),
        options,
        labels: HashMap::from([(ADOPTED_LABEL.into(), DockerAccess::Hidden.word().into())]),
        ..VolumeCreate::default()
    });
    admin::ask(store, admin::TREE_TIMEOUT, async |client| {
        tokio::select! {
            answer = send_volume_action(client.clone(), action) => answer.map(drop),
            never = show_progress(client, name, volume) => match never {},
        }
    })
}

/// Shows how many files the adoption has reached. Never returns: the caller runs it in a `select!` beside the
/// request.
async fn show_progress(client: AdminClient<Channel>, name: &str, volume: &PlannedVolume) -> ! {
    let mut meter = ProgressMeter::new(Arc::new(SystemClock), name);
    loop {
        if let Some(done) = next_progress(&client).await.running_adoptions.get(&volume.root) {
            meter.show(|_| format!("{done} of {} files", volume.used.inodes.max(*done)));
        }
    }
}
