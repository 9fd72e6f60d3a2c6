//! The command line: parses the arguments, calls the function of the command, and turns its result into a
//! message and an exit status.
//!
//! `args.rs` defines the commands. Each has its code in a module of this folder, or in `bootstrap`, `import`
//! or `vip`. Only the three short commands `run`, `init` and `join` are in this file.

mod adopt;
#[cfg(test)]
mod advised;
mod alert;
mod args;
mod backup;
mod demo;
mod df;
#[cfg(test)]
mod documented;
mod drain;
mod events;
mod generate;
mod help;
mod node;
mod parent;
mod recover;
mod rekey;
mod site;
mod site_restore;
mod snapshots;
mod token;
mod top;
mod trusted_dir;
mod undelete;
mod upgrade;
mod volume;
mod volume_args;

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Error;
use bramble_base::mount::probe::{self, ProbeTarget};
use bramble_daemon as daemon;
use bramble_daemon::offline::create::JoinAttempt;
use bramble_data_dir::address::NodeAddress;
use bramble_data_dir::memory_dir::MemoryDir;
use bramble_docker::{PluginSocket, check_for_parent};
use bramble_fuse::{notify_process, replay_process};
use bramble_status::Urgency;
use clap::{CommandFactory as _, FromArgMatches as _};
use raftstore::disk::RealDisk;

use self::args::{Cli, Command, NodeCommand};
use crate::command::CommandResult;
use crate::command::new_node::{DataArg, MakeArgs, config_of};
use crate::command::runtime::Runtime;
use crate::command::store_arg::store_option;
use crate::command::token::TokenSource;
use crate::{bootstrap, import, output, vip};

/// Runs the binary with the arguments of this process.
pub fn main() -> ExitCode {
    bramble_status::set_commit(env!("BRAMBLE_COMMIT"));
    let matches = help::grouped(Cli::command())
        .try_get_matches()
        .unwrap_or_else(|error| help::with_own_suggestions(error).exit());
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    name_process(&cli.command);

    // `failure` is the exit status in case of an error. Only `status` in its text form has exit statuses of
    // its own, which tell how urgently the cluster needs attention.
    let (outcome, failure) = match cli.command {
        Command::Status {
            store,
            verbose,
            json: false,
        } => match node::status(&store, verbose).and_then(|urgency| output::check().map(|()| urgency)) {
            Ok(urgency) => return urgency.exit_status().into(),
            // The usual exit status 1 would say "needs attention, but the files can be used".
            Err(why) => (Err(why), Urgency::Act.exit_status().into()),
        },
        command => (dispatch(command), ExitCode::FAILURE),
    };

    match outcome.and_then(|()| output::check()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            daemon::process::logging::print_error(&format!("bramble: {message}"));
            failure
        }
    }
}

/// Gives a helper process a name for `ps` and `top`. The daemon starts its helpers through /proc/self/exe, so
/// they would all be called `exe`.
fn name_process(command: &Command) {
    let name = match command {
        Command::ProbeMount { .. } | Command::ProbeWrite { .. } => c"bramble-check",
        Command::BackupWorker { .. } => c"bramble-backup",
        Command::RepairMounts => c"bramble-repair",
        _ => return,
    };
    let _ = rustix::thread::set_name(name);
}

fn dispatch(command: Command) -> CommandResult {
    match command {
        Command::Init { make, token_valid } => init(make, token_valid),
        Command::Join {
            make,
            peer,
            token,
            data,
        } => join(make, &peer, &token, data),
        Command::Events(args) => events::run(&args),
        Command::Backup(args) => backup::run(args),
        Command::BackupWorker { store, run, start } => backup::work(&store, run, start),
        Command::Bootstrap(args) => bootstrap::bootstrap(&args),
        Command::Move(args) => bootstrap::store_move::run(&args),
        Command::Card(args) => bootstrap::card::prepare::prepare(&args),
        Command::CardBoot => bootstrap::card::boot::boot(),
        Command::Run {
            store,
            die_with_parent,
            docker_plugin,
        } => run(&store, die_with_parent, docker_plugin),
        // `main` has handled the form without `--json`.
        Command::Status { store, .. } => node::print_status_json(&store),
        Command::Df { store, json, all } => df::df(&store, all, json),
        Command::Token {
            command: Some(command),
            ..
        } => token::run(command),
        Command::Token {
            command: None,
            store,
            valid,
        } => node::token(&store, valid),
        Command::Node {
            command: NodeCommand::Ls { store },
        } => node::nodes(&store),
        Command::Node {
            command: NodeCommand::Address { store, node, listen },
        } => node::set_address(&store, &node, &listen),
        Command::Node {
            command:
                NodeCommand::Rm {
                    store,
                    node,
                    force,
                    dry_run,
                },
        } => node::remove(&store, node, force, dry_run),
        Command::Node {
            command:
                NodeCommand::Set {
                    store,
                    node,
                    data,
                    dry_run,
                },
        } => node::set_data(&store, node, data, dry_run),
        Command::Node {
            command: NodeCommand::Keep { store, node },
        } => node::keep(&store, node),
        Command::Volume { command } => volume::volume(command),
        Command::Health {
            store,
            vip: true,
            docker,
        } => vip::check::check(&store, &docker),
        Command::Health { store, .. } => node::health(&store),
        Command::Alert { command } => alert::run(command),
        Command::Vip(args) => vip::vip(args),
        Command::Drain {
            store,
            undo,
            shutdown: true,
            docker_stopped,
            only_docker,
            ..
        } => match (undo, docker_stopped) {
            // systemd runs these hidden forms around each start and stop of Docker.
            (true, _) => drain::shutdown::after_docker_started(&store),
            _ if only_docker => drain::docker_stop::before_docker_stops_alone(&store),
            (false, false) => drain::shutdown::before_docker_stops(&store),
            (false, true) => drain::shutdown::after_docker_stopped(&store),
        },
        Command::Drain {
            store, undo, swarm, ..
        } => drain::drain(&store, undo, swarm),
        Command::Top(args) => top::run(&args),
        Command::Undelete(args) => undelete::run(&args),
        Command::Upgrade { store } => upgrade::upgrade(&store),
        Command::Scrub { store, now } => node::scrub(&store, now),
        Command::Generate { man, completions } => generate::generate(man.as_deref(), completions.as_deref()),
        Command::ReplayCalls { mount } => Ok(replay_process::serve(&mount)?),
        Command::RepairMounts => Ok(bramble_processes::helper::serve()?),
        Command::NotifyKernel => {
            // The recall of a lease waits for this process, so its memory is locked against paging. If that
            // fails, it has failed for the daemon too, which has reported it.
            let _ = daemon::process::memory_lock::lock();
            Ok(notify_process::serve()?)
        }
        Command::ProbeMount {
            mount,
            directory: Some(directory),
            device,
            ..
        } => {
            println!("{}", check_for_parent(&mount, &directory, device.unwrap_or(0)));
            Ok(())
        }
        Command::ProbeMount { mount, threads, .. } => {
            let question = if threads {
                ProbeTarget::Threads
            } else {
                ProbeTarget::Tree
            };
            probe::check_mount(&mount, question).map_err(Error::msg)
        }
        Command::ProbeWrite { mount, name } => vip::check::probe_write(&mount, &name),
        Command::Recover { store, yes } => recover::recover(&store, yes),
        Command::Rekey(args) => rekey::run(&args),
        Command::Export {
            store,
            to,
            chunks_from,
            snapshots,
        } => recover::export(&store, &chunks_from, &to, snapshots),
        Command::Wait {
            limit,
            print_limit: true,
            ..
        } => {
            println!("{}", args::timeout_argument(node::wait_limit(limit)));
            Ok(())
        }
        Command::Wait { store, limit, .. } => node::wait(&store, node::wait_limit(limit)),
        Command::Import(args) => import::run(&args),
        Command::Demo { dir } => demo::demo(dir.as_deref()),
    }
}

/// `bramble run`. A mount survives a restart of the daemon only if another process keeps the daemon's
/// descriptors meanwhile. Under systemd, or as the child of such a process, this process becomes the daemon.
/// Otherwise it becomes that keeper, and starts the daemon as its child: see `parent.rs`.
fn run(store: &Path, die_with_parent: bool, plugin: PluginSocket) -> CommandResult {
    // If the store is missing, no parent is needed: the daemon's code reports that error.
    if !daemon::process::fd_store::has_keeper() && store.is_dir() {
        match parent::run(store, die_with_parent)? {
            0 => return Ok(()),
            status => std::process::exit(status),
        }
    }
    Ok(daemon::run::run(store, die_with_parent, plugin)?)
}

/// `bramble init`: creates the store of a new cluster's first node. It starts no daemon.
fn init(make: MakeArgs, token_valid: std::time::Duration) -> CommandResult {
    let config = config_of(&make)?;
    let token = daemon::offline::create::init(Arc::new(RealDisk), &make.store, &config, token_valid)?;

    let option = store_option(&make.store);
    println!(
        "Node {} was created in {}. Start it:\n\n    bramble run{option}\n\nWhile it runs, you can join the \
         next machine. Run this there:\n\n    bramble join --listen IP:PORT --mount DIR --peer {} --token \
         {token}\n\nThe token admits one node. `bramble token{option}` prints another one.",
        config.name,
        make.store.display(),
        config.listen
    );
    Ok(())
}

/// `bramble join`: creates the store of a new node, and has the cluster admit it. It starts no daemon.
fn join(make: MakeArgs, peer: &NodeAddress, token: &TokenSource, data: DataArg) -> CommandResult {
    let token = token.read()?;
    let config = config_of(&make)?;
    let runtime = Runtime::new()?;

    let attempt = JoinAttempt::begin(Arc::new(RealDisk), &make.store, &config, peer, &token);
    let attempt = runtime.block_on(attempt)?;
    // The forecast says what the new node will do to the cluster's space and safety.
    if let Some(forecast) = runtime.block_on(attempt.forecast(data.keeps_data())) {
        eprintln!("{}", forecast.message);
    }
    let node = runtime.block_on(attempt.join(data.keeps_data()))?;

    // After the failure of its device, a daemon goes on with a store in memory. It moves to the new store by
    // itself.
    if MemoryDir::of(&make.store).is_in_use() {
        println!(
            "{} joined the cluster as node {node}. The daemon, which has worked without a device, will use its store {} within \
             seconds",
            config.name,
            make.store.display()
        );
        return Ok(());
    }
    println!(
        "{} joined the cluster as node {node}. Its store is {}. Start it:\n\n    bramble run{}",
        config.name,
        make.store.display(),
        store_option(&make.store)
    );
    Ok(())
}
