//! `bramble volume adopt`.

mod plan;

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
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
    // A user who names the driver later must not meet a local volume of that name.
    let in_docker: BTreeSet<_> = machines()
        .flat_map(|machine| &machine.users)
        .map(|user| &user.mount.name)
        .collect();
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

/// Relative to the mount point.
fn bound_paths(machine: &MachinePaths) -> impl Iterator<Item = &Path> {
    // Docker keeps the volumes of removed stacks.
    let users = machine
        .users
        .iter()
        .filter(|user| user.kind != PathUserKind::LocalVolume);
    users.filter_map(|user| user.mount.source.strip_prefix(&machine.mount).ok())
}

/// Follows symbolic links. The lookups also make other nodes commit the directories.
fn below_mount(mount: &Path, path: &Path) -> Result<PathBuf> {
    let path = mount.join(path);
    let unusable = |why: String| anyhow!("cannot adopt {}: {why}. Nothing was changed", path.display());
    let found = path.canonicalize().map_err(|error| unusable(error.to_string()))?;
    found
        .strip_prefix(mount)
        .map(Path::to_owned)
        .map_err(|_| unusable(format!("it is not in {}", mount.display())))
}

fn carry_out(args: &AdoptArgs, plan: &AdoptionPlan, mut names: BTreeSet<String>) -> CommandResult {
    plan.notes
        .iter()
        .chain(&plan.refusals)
        .for_each(|line| println!("{line}"));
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
        let (name, path) = (
            plan::take_name(&volume.used.path, &mut names),
            printable(&volume.used.path),
        );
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

fn create(store: &Path, name: &str, volume: &PlannedVolume) -> CommandResult {
    let mut options = HashMap::from([("path".into(), volume.used.path.clone())]);
    // Without these options, the volume would end the directory's quota.
    for (option, limit, unit) in [
        ("size", volume.quota.bytes, "B"),
        ("inodes", volume.quota.inodes, ""),
    ] {
        options.extend((limit > 0).then(|| (option.into(), format!("{limit}{unit}"))));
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

async fn show_progress(client: AdminClient<Channel>, name: &str, volume: &PlannedVolume) -> Infallible {
    let mut meter = ProgressMeter::new(Arc::new(SystemClock), name);
    loop {
        if let Some(done) = next_progress(&client).await.running_adoptions.get(&volume.root) {
            meter.show(|_| format!("{done} of {} files", volume.used.inodes.max(*done)));
        }
    }
}
