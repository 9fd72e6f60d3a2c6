//! `bramble bootstrap`: turns a machine into a node of the cluster, in one command.
//!
//! A new node needs a disk, a store (the directory in which it keeps everything), a running daemon, and often
//! Docker Swarm and keepalived. Any of these steps can fail or be interrupted. The command keeps no record of
//! its progress. Instead, each step first checks whether it is done already, so the administrator simply
//! repeats the command.
//!
//! `Bootstrap::run` takes the steps in this order:
//!
//! 1. Check the arguments, and look for leftovers of an earlier setup (`earlier_setup`).
//! 2. With `--disk`, format the disk if necessary, and mount it (`disk`).
//! 3. Create the store: for a new cluster, or by joining the cluster of `--peer` (`join`).
//! 4. Start the daemon, and wait until the node is healthy (`service`).
//! 5. Join the cluster's Docker Swarm (`register`, `daemons`), and configure keepalived for the virtual
//!    address, which moves to a healthy node (`address`).
//! 6. Wait until the cluster has copied data and assigned votes (`settle`), and print hints (`advice`).
//!
//! A repeated command never replaces an existing store. If the options name another node or another cluster
//! than the store does, the command fails.
//!
//! Two other commands reuse these steps: `card` replaces a dead node without an administrator, and
//! `store_move` moves a store to another disk. Tests replace the machine through the trait in `machine`.

mod address;
mod advice;
pub(crate) mod card;
mod daemons;
mod disk;
mod earlier_setup;
mod join;
mod machine;
mod register;
mod service;
pub(crate) mod settle;
pub(crate) mod store_move;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use bramble_base::device::volatile::{self, IN_MEMORY_ADVICE};
use bramble_base::human::parse;
use bramble_base::mount::mount_point;
use bramble_daemon::offline::create;
use bramble_daemon::offline::set_address::set_address;
use bramble_data_dir::address::{DEFAULT_PORT, NodeAddress, SystemResolver};
use bramble_data_dir::config::{Config, OnQuorumLoss};
use bramble_data_dir::layout::{Identity, Layout};
use bramble_data_dir::memory_dir::MemoryDir;
use bramble_data_dir::move_gate::MoveGate;
use bramble_data_dir::tls::Credentials;
use bramble_data_dir::token::JoinToken;
use bramble_docker::PluginSocket;
use bramble_proto::volume_request::Action;
use bramble_status::{Status, StoreDevice};
use bramble_swarm::{Docker, DockerError, Enroll};
use bramble_volumes::VolumeList;
use clap::Args;
use raftstore::disk::RealDisk;
use raftstore::kv::EngineKind;

use self::address::AddressSetup;
use self::daemons::Daemons;
use self::machine::{Machine, ThisMachine};
use self::register::TreeRegister;
use self::service::StartMode;
use super::vip::{self, KEEPALIVED_CONFIG, VirtualAddress};
use crate::command::new_node::{DataArg, MakeArgs, config_of, host_name};
use crate::command::own_address::{own_address, source_address};
use crate::command::runtime::Runtime;
use crate::command::store_arg::{StoreArg, store_option};
use crate::command::token::TokenSource;
use crate::command::{CommandResult, Explain as _, admin};
use crate::vip::check::DockerArgs;

const FSTAB: &str = "/etc/fstab";
/// How long the token for the next machine is valid.
const TOKEN_VALID: Duration = Duration::from_hours(24);

#[derive(Debug, Args)]
pub(crate) struct BootstrapArgs {
    /// Address or host name at which the other nodes reach this one. The port is 7400 unless you add another
    /// one [default: the address from which this machine reaches --peer].
    #[arg(long)]
    listen: Option<NodeAddress>,
    /// Address or host name of any node that runs. Without this option, a machine that has no store yet
    /// creates a new cluster.
    #[arg(long)]
    peer: Option<NodeAddress>,
    #[command(flatten)]
    token: TokenSource,
    /// Name of the node. If it is the name of a dead node, this machine replaces that node [default: the host
    /// name].
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    data: DataArg,
    #[command(flatten)]
    store: StoreArg,
    /// Where to mount the filesystem.
    #[arg(long, default_value = "/mnt/cluster")]
    mount: PathBuf,
    /// Partition or whole disk for the store. The command mounts it at the parent directory of --store, now
    /// and at each boot. It asks before it erases any data.
    #[arg(long)]
    disk: Option<PathBuf>,
    /// Erase all data on this disk without asking. Must name the same device as --disk.
    #[arg(long, requires = "disk")]
    yes_erase: Option<PathBuf>,
    /// Virtual address, such as 192.168.1.100/24. keepalived, which must be installed, keeps it on a healthy
    /// node [default: the address of the other nodes].
    #[arg(long, value_parser = vip::address)]
    vip: Option<VirtualAddress>,
    /// Network interface for --vip [default: the one with the node's own address].
    #[arg(long, requires = "vip")]
    vip_interface: Option<String>,
    /// Leave keepalived as it is, also if the cluster has a virtual address.
    #[arg(long, conflicts_with = "vip")]
    no_vip: bool,
    /// Leave Docker Swarm as it is.
    #[arg(long)]
    no_swarm: bool,
    /// How the daemon is started.
    #[arg(long, value_enum, ignore_case = true, default_value_t)]
    start: StartMode,
    /// Socket of the Docker volume plugin, as for `bramble run`. The Docker daemon that uses this socket
    /// joins the Swarm; with `off`, none does. bramble.service always serves the plugin as with `auto`.
    #[arg(long, value_name = "auto|off|SOCKET", default_value = "auto")]
    docker_plugin: PluginSocket,
    /// File to which the mount of --disk is added.
    #[arg(long, hide = true, default_value = FSTAB)]
    fstab: PathBuf,
    /// keepalived's configuration file.
    #[arg(long, hide = true, default_value = KEEPALIVED_CONFIG)]
    keepalived_config: PathBuf,
}

pub(crate) fn bootstrap(args: &BootstrapArgs) -> CommandResult {
    mount_point::check_privileges()?;
    Bootstrap {
        args,
        machine: &ThisMachine,
    }
    .run()
}

/// One run of the command.
struct Bootstrap<'a> {
    args: &'a BootstrapArgs,
    machine: &'a dyn Machine,
}

/// Prints a line for the administrator.
fn say(what: &str) {
    println!("{what}");
}

impl Bootstrap<'_> {
    fn run(&self) -> CommandResult {
        let args = self.args;
        // Arguments are checked before anything is changed.
        let token = args.peer.as_ref().map(|_| args.token.read()).transpose()?;
        self.check_name()?;
        MoveGate::check(&MemoryDir::of(&args.store))?;

        // The hints about the machine come first, because they can explain why a later step fails or waits.
        advice::print_for_machine();
        let keepalived = args.vip.map(|_| &*args.keepalived_config);
        earlier_setup::check(&args.mount, Path::new(earlier_setup::DOCKER_DROP_INS), keepalived)?;

        let store = std::path::absolute(&*args.store).cannot("resolve", &*args.store)?;
        let parent = store
            .parent()
            .ok_or_else(|| anyhow!("--store must not be the root directory"))?;
        match &args.disk {
            Some(device) => {
                let request = disk::DiskRequest {
                    device,
                    erase: args.yes_erase.as_deref(),
                    at: parent,
                    fstab: &args.fstab,
                };
                disk::prepare(self.machine, &request, &say)?;
            }
            None => {
                std::fs::create_dir_all(parent).map_err(|error| anyhow!("{}: {error}", parent.display()))?
            }
        }
        if volatile::loses_synced_data(if store.exists() { &store } else { parent }) {
            say(&format!(
                "WARNING: {} lies in memory, so a power cut loses its synced data. {IN_MEMORY_ADVICE}",
                store.display()
            ));
        }

        let is_new = !Layout::new(Arc::new(RealDisk), &store).identity().exists();
        if is_new {
            self.create_store(&store, token.as_ref())?;
        } else {
            self.check_store(&store, token.as_ref())?;
        }
        if let Some(device) = StoreDevice::under(&store) {
            let advice = if device.has_system {
                ". `bramble move --disk DISK` moves it to a disk of its own"
            } else {
                ""
            };
            say(&format!("the store is on {device}{advice}"));
        }

        service::start(self.machine, args.start, &store, &args.docker_plugin, &say)?;
        if is_new {
            service::wait_for_store(&store);
        }
        service::wait_healthy(&store, args.start, &say)?;
        let config = config(&store)?;
        say(&format!(
            "the filesystem is mounted at {}",
            config.mount.display()
        ));
        if let Ok(status) = admin::parsed_status(&store) {
            say(&format!("status page: {}", status.web.line()));
            if !is_new {
                self.check_data_option(&store, &status)?;
            }
        }

        // An address from `--vip` applies in any case. An inherited one comes after the Swarm, because a
        // machine outside of the cluster's Swarm must not take it.
        if let Some(address) = args.vip {
            self.address_setup(&store).give(address)?;
        }
        let has_joined_swarm = !args.no_swarm && join_swarm(&store, &config, &args.docker_plugin)?;
        if args.vip.is_none() && !args.no_vip {
            self.address_setup(&store).inherit(has_joined_swarm);
        }

        let silent = settle::wait(&store, &say)?;
        advice::print_for_node(&store, &config.mount);
        if is_new && args.peer.is_none() {
            describe_schedule(&store)?;
        }

        if silent.is_empty() {
            say(match admin::parsed_status(&store)?.cluster.nodes.len() {
                1 => "done: this node is ready. Add two more, so that one may fail",
                2 => "done: this node is ready. Add one more, so that one may fail",
                _ => "done: the cluster is complete and clean",
            });
        } else {
            say(&format!(
                "done on this machine, but the cluster is not complete: {} cannot be reached",
                silent.join(", ")
            ));
        }
        if is_new {
            self.print_join_command(&store, &config)?;
        }
        Ok(())
    }

    /// Refuses an invalid name before the disk is changed.
    fn check_name(&self) -> CommandResult {
        // Only a whole configuration can be validated. The real address is not known yet, so one that is
        // reserved for documentation takes its place.
        let config = Config {
            name: self.args.name.clone().unwrap_or_else(host_name),
            listen: SocketAddr::from(([192, 0, 2, 1], DEFAULT_PORT)).into(),
            mount: self.args.mount.clone(),
            engine: EngineKind::default(),
            on_quorum_loss: OnQuorumLoss::default(),
            mount_options: Vec::new(),
            compression: None,
            limits: bramble_data_dir::config::ResourceLimits::default(),
        };
        Ok(config.validate()?)
    }

    /// Creates the store, for the first node of a new cluster or for one that joins.
    fn create_store(&self, store: &Path, token: Option<&JoinToken>) -> CommandResult {
        let args = self.args;
        let listen = match (&args.listen, &args.peer) {
            (Some(listen), _) => listen.clone(),
            (None, Some(peer)) => {
                let peer = peer.resolve(&SystemResolver)?;
                SocketAddr::new(source_address(peer)?, DEFAULT_PORT).into()
            }
            (None, None) => {
                bail!(
                    "add the address at which the other nodes reach this one, for example --listen \
                     192.168.1.11. To join a cluster instead, add --peer and --token"
                );
            }
        };

        let config = new_config(store, listen, &args.mount, args.name.clone())?;
        match (&args.peer, token) {
            (Some(peer), Some(token)) => {
                join::join(self.machine, store, &config, peer, token, args.data.keeps_data())
            }
            _ if args.data.keeps_data() == Some(false) => Err(anyhow!(
                "the first node of a cluster must keep data: set up two nodes with data, then add this one with --peer \
                 and --token"
            )),
            _ => {
                // `init` makes a first join token. This command never prints that one, so it may expire at
                // once.
                create::init(Arc::new(RealDisk), store, &config, Duration::ZERO)?;
                say(&format!("{} is the first node of a new cluster", config.name));
                Ok(())
            }
        }
    }

    /// Checks that an existing store belongs to the node and the cluster that the options name. Only a new
    /// address can be accepted, and only if the administrator confirms it.
    fn check_store(&self, store: &Path, token: Option<&JoinToken>) -> CommandResult {
        let layout = Layout::new(Arc::new(RealDisk), store);
        let identity = Identity::load(&layout)?;
        let config = config(store)?;
        let args = self.args;
        let differs = |what: &str, has: String, asked: String| {
            anyhow!(
                "the store {} belongs to the node {} with the {what} {has}, not {asked}: it was left alone. \
                 To keep this node, repeat the command without that option. To create a new node, stop the \
                 daemon and delete the store",
                store.display(),
                config.name
            )
        };

        if let Some(name) = args.name.as_ref().filter(|name| **name != config.name) {
            return Err(differs("name", config.name.clone(), name.clone()));
        }

        if let Some(listen) = args.listen.as_ref().filter(|listen| **listen != config.listen) {
            let question = format!(
                "The address of {} is {}. Change it to {listen}? (yes/no)",
                config.name, config.listen
            );
            ensure!(
                self.machine.ask(&question).as_deref().map(parse::boolean) == Some(Ok(true)),
                "{}. To change the address, run `bramble node address {} {listen}{}`",
                differs("address", config.listen.to_string(), listen.to_string()),
                config.name,
                store_option(store)
            );
            set_address(&layout, &config.name, listen)?;
            say(&format!(
                "{} will listen on {listen} after its daemon has been restarted",
                config.name
            ));
        }

        if let Some(token) = token {
            let own = Credentials::load(&layout)?.authority.fingerprint();
            ensure!(
                own? == token.ca_fingerprint,
                "the store {} belongs to another cluster than the token: it was left alone. If it has only \
                     missed `bramble rekey --from FILE`, run that. To leave \
                     that cluster for good, run `bramble node rm {}` there, then stop the daemon and delete \
                     the store here, and repeat this command",
                store.display(),
                config.name
            );
        }
        say(&format!(
            "{} is already node {} of the cluster {}",
            config.name, identity.node_id, identity.cluster_id
        ));
        Ok(())
    }

    /// Fails if `--data` contradicts whether this node keeps file data now. The administrator may have
    /// changed that with `bramble node set`. Repeating the old command line must not undo it, which would
    /// move or drop copies.
    fn check_data_option(&self, store: &Path, status: &Status) -> CommandResult {
        let own = status.own_member();
        let name = &status.node.name;
        let store = store_option(store);
        let (has, command) = match (own.map(|own| !own.without_data), self.args.data.keeps_data()) {
            (Some(true), Some(false)) => ("all", format!("`bramble node set {name} --data none{store}`")),
            (Some(false), Some(true)) => ("none", format!("`bramble node set {name} --data all{store}`")),
            _ => return Ok(()),
        };
        Err(anyhow!(
            "{name} is already a node with --data {has}: it was left alone. Repeat the command without that option, or first \
             run {command}"
        ))
    }

    fn address_setup<'a>(&'a self, store: &'a Path) -> AddressSetup<'a> {
        let args = self.args;
        let docker = match &args.docker_plugin {
            PluginSocket::Auto => DockerArgs::default(),
            plugin => DockerArgs::at(plugin.docker().map(|docker| docker.path().to_owned())),
        };
        AddressSetup {
            machine: self.machine,
            store,
            output: &args.keepalived_config,
            interface: args.vip_interface.clone(),
            docker,
        }
    }

    /// Prints the command that adds the next machine, with a new token.
    fn print_join_command(&self, store: &Path, config: &Config) -> CommandResult {
        let token = admin::new_token(store, TOKEN_VALID)?;
        let disk = StoreDevice::under(store).map_or("", |device| device.disk_option());
        let hint = if disk.is_empty() {
            ""
        } else {
            "`lsblk` there shows the name of its DISK. "
        };
        say(&format!(
            "\nTo add another machine, run this there:\n\n    bramble bootstrap --peer {}{disk} --token \
             {token}\n\n{hint}The token admits one machine and is valid for a day. `bramble token{}` prints \
             another one.",
            config.listen,
            store_option(store)
        ));
        Ok(())
    }
}

/// Tells the administrator of a new cluster which snapshots it takes by default.
fn describe_schedule(store: &Path) -> CommandResult {
    let list: VolumeList = admin::ask_volumes(store, Action::List(Default::default()))?;
    if let Some(schedule) = list.default_snapshot_schedule {
        say(&format!(
            "snapshots: {schedule}, for all files. They live in free space, and go early when writes need \
             their room"
        ));
    }
    Ok(())
}

/// Brings this machine's Docker into the cluster's Swarm. Returns false if there is no Docker to do that
/// with.
fn join_swarm(store: &Path, config: &Config, plugin: &PluginSocket) -> Result<bool> {
    let Some(docker) = plugin.docker() else {
        return Ok(false);
    };

    let runtime = Runtime::new()?;
    if runtime.block_on(docker.own()) == Err(DockerError::Absent) {
        say(
            "Docker is not installed, so this machine does not join the Swarm. To join it later, install \
             Docker and repeat this command",
        );
        return Ok(false);
    }

    // A machine's role in the Swarm follows from whether its node votes in Raft, so the votes must be final.
    settle::wait_for_votes(store)?;
    let enroll = Enroll {
        name: &config.name,
        docker: &docker,
        peers: &Daemons::new(store)?,
        register: &TreeRegister {
            mount: config.mount.clone(),
            name: config.name.clone(),
            say: &say,
        },
        advertise: own_address(&Layout::new(Arc::new(RealDisk), store), config)?,
        say: &say,
    };
    let enrolled = runtime
        .block_on(enroll.run())
        .explain("this machine is not in the Swarm yet")?;

    let role = if enrolled.is_manager { "manager" } else { "worker" };
    say(&format!(
        "Swarm: this machine is a {role} of {}; {} machines, {} of them managers",
        enrolled.swarm_id, enrolled.nodes, enrolled.managers
    ));
    Ok(true)
}

/// Creates the mount point of a new node, and returns its configuration.
fn new_config(store: &Path, listen: NodeAddress, mount: &Path, name: Option<String>) -> Result<Config> {
    create_mount_point(mount)?;
    config_of(&MakeArgs {
        store: store.into(),
        listen,
        mount: mount.to_owned(),
        name,
        engine: EngineKind::default(),
        on_quorum_loss: OnQuorumLoss::default(),
    })
}

fn create_mount_point(mount: &Path) -> CommandResult {
    // A mount whose daemon has died fails each call, so `create_dir_all` would not see a directory there.
    if mount_point::mounted(mount)?.is_none() {
        std::fs::create_dir_all(mount)
            .map_err(|error| anyhow!("cannot create the mount point {}: {error}", mount.display()))?;
    }
    Ok(())
}

fn config(store: &Path) -> Result<Config> {
    Ok(Config::load(&Layout::new(Arc::new(RealDisk), store))?)
}
