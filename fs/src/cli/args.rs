//! The commands and their arguments, for clap. `dispatch` in `mod.rs` calls the function of each.
//!
//! The doc comments in this file are the help texts. `--help`, the man pages and docs/COMMANDS.md are made
//! from them. A variant without a doc comment takes its help from the struct of its arguments. The hidden
//! commands and options are not for the administrator: the daemon, the units of systemd or the package call
//! them.

use std::path::PathBuf;
use std::time::Duration;

use bramble_base::human::parse;
use bramble_daemon::process::variables::parse_wait_limit;
use bramble_data_dir::address::NodeAddress;
use bramble_docker::PluginSocket;
use clap::{Parser, Subcommand};

use super::alert::AlertArgs;
use super::backup::BackupArgs;
use super::events::EventsArgs;
use super::rekey::RekeyArgs;
use super::token::TokenCommand;
use super::top::TopArgs;
use super::undelete::UndeleteArgs;
use super::volume_args::VolumeCommand;
use crate::bootstrap::BootstrapArgs;
use crate::bootstrap::card::prepare::CardArgs;
use crate::bootstrap::store_move::MoveArgs;
use crate::command::new_node::{DataArg, DataRole, MakeArgs};
use crate::command::store_arg::StoreArg;
use crate::command::token::TokenSource;
use crate::import::ImportArgs;
use crate::vip::VipArgs;
use crate::vip::check::DockerArgs;

const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("BRAMBLE_COMMIT"), ")");

/// A replicated POSIX filesystem for small clusters of Raspberry Pis.
#[derive(Debug, Parser)]
#[command(name = "bramble", version = VERSION, about, arg_required_else_help = true)]
pub(super) struct Cli {
    #[command(subcommand)]
    pub(super) command: Command,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Create a new cluster with this machine as its first node.
    ///
    /// Prints a join token for the second node. Then start this node with `bramble run`.
    Init {
        #[command(flatten)]
        make: MakeArgs,
        /// How long the printed token is valid after this node's first start: 30s, 10m, 1h or 2d.
        #[arg(long, value_parser = parse::duration, default_value = "24h")]
        token_valid: Duration,
    },
    /// Create a node that joins an existing cluster.
    ///
    /// Then start it with `bramble run`.
    Join {
        #[command(flatten)]
        make: MakeArgs,
        /// Address of any node that runs: IP or NAME, with :PORT unless the port is 7400.
        #[arg(long)]
        peer: NodeAddress,
        #[command(flatten)]
        token: TokenSource,
        #[command(flatten)]
        data: DataArg,
    },
    /// Set up this machine as a node, in one command.
    ///
    /// Prepares the disk, creates or joins a cluster, starts the daemon, and adds this machine to the
    /// cluster's Docker Swarm. You can repeat the command at any time: it skips what is done.
    ///
    /// To replace a dead node, run the command on a blank machine with the dead node's name.
    Bootstrap(BootstrapArgs),
    Move(MoveArgs),
    /// Prepare a spare card. A Pi that boots from it replaces a dead node by itself.
    ///
    /// First flash Raspberry Pi OS to the card, and put it into a card reader of this node. The card works once, for
    /// any node, and does not expire.
    Card(CardArgs),
    Backup(BackupArgs),
    Undelete(UndeleteArgs),
    Top(TopArgs),
    /// Do the backup run that this node has claimed. The daemon runs this command.
    #[command(hide = true)]
    BackupWorker {
        #[command(flatten)]
        store: StoreArg,
        #[arg(long)]
        run: u64,
        #[arg(long)]
        start: u32,
    },
    /// Replace a dead node with this machine. A spare card runs this command.
    #[command(hide = true)]
    CardBoot,
    Import(ImportArgs),
    /// Run this node in the foreground and mount the filesystem, until SIGTERM.
    ///
    /// If you have installed the package, use `systemctl start bramble` instead.
    Run {
        #[command(flatten)]
        store: StoreArg,
        /// Exit when the parent process exits.
        #[arg(long, hide = true)]
        die_with_parent: bool,
        /// Where to serve the Docker volume plugin: `auto` for /run/docker/plugins/bramble.sock if Docker is
        /// installed, `off`, or the absolute path of a socket.
        #[arg(long, value_name = "auto|off|SOCKET", default_value = "auto")]
        docker_plugin: PluginSocket,
    },
    /// Show whether the cluster is healthy, and what to do if not.
    ///
    /// The answer begins with OK, LOOK or ACT. LOOK means that the files can be used, but a node needs
    /// attention. ACT means that files or sites cannot be used, or soon cannot.
    ///
    /// The exit status is 0 for OK, 1 for LOOK, and 2 for ACT or if the daemon does not answer. With --json,
    /// it is 0 if the daemon answers, and 1 if not.
    Status {
        #[command(flatten)]
        store: StoreArg,
        /// Also show details of the cluster and of this node.
        #[arg(long, short, conflicts_with = "json")]
        verbose: bool,
        /// Print all details as JSON, for scripts.
        #[arg(long)]
        json: bool,
    },
    /// Show what fills the devices, and how much more fits.
    ///
    /// The first line is the answer. The tables show the parts of each device, and the largest volumes with
    /// their growth.
    Df {
        #[command(flatten)]
        store: StoreArg,
        /// Count all files of the plain directories, which are in no volume. That can take minutes.
        #[arg(long)]
        all: bool,
        /// Print all figures and all volumes as JSON, for scripts.
        #[arg(long)]
        json: bool,
    },
    Events(EventsArgs),
    /// Print a join token, which admits one node to the cluster. Or list or remove tokens.
    #[command(args_conflicts_with_subcommands = true)]
    Token {
        #[command(subcommand)]
        command: Option<TokenCommand>,
        #[command(flatten)]
        store: StoreArg,
        /// How long the token is valid: 30s, 10m, 1h or 2d, at most 30d.
        #[arg(long, value_parser = parse::duration, default_value = "1h")]
        valid: Duration,
    },
    /// List or remove nodes, or change their address or data.
    Node {
        #[command(subcommand)]
        command: NodeCommand,
    },
    /// Manage volumes and snapshots, and take a broken site back to an earlier hour.
    Volume {
        #[command(subcommand)]
        command: VolumeCommand,
    },
    /// Check that the filesystem works on this node.
    ///
    /// The exit status is 0 if the filesystem is mounted and answers, and a majority of the nodes can be
    /// reached. Otherwise the command says what is wrong, and the exit status is 1.
    Health {
        #[command(flatten)]
        store: StoreArg,
        /// Check whether this node may have the virtual address: Docker must answer, the filesystem must
        /// accept writes, and the node must not be draining. keepalived runs this check every 2 s.
        #[arg(long)]
        vip: bool,
        #[command(flatten)]
        docker: DockerArgs,
    },
    /// Configure keepalived, so that a virtual IP address is always on a healthy node.
    ///
    /// Run the command on every node, with the same address. Then reload keepalived.
    Vip(VipArgs),
    /// Prepare this node for a shutdown: hand over leadership and the virtual address.
    ///
    /// The data stays on the node, and the files stay available there. The node stays drained after a
    /// restart, until you run `bramble drain --undo`. A plain reboot needs no such command: it hands over by itself.
    ///
    /// If the cluster would stop without this node, the command says so. On a terminal, it also asks.
    Drain {
        #[command(flatten)]
        store: StoreArg,
        /// Undo all that the drain did, also in Swarm.
        #[arg(long)]
        undo: bool,
        /// Also move Docker Swarm's tasks to other nodes. With --undo, also end a drain that was set through Docker.
        /// Works on Swarm managers only. The command fails if a service does not return on another node.
        #[arg(long)]
        swarm: bool,
        /// For bramble-drain.service: only move Swarm's tasks, until the machine is off. With --undo, end only such a drain.
        #[arg(long, hide = true, conflicts_with = "swarm")]
        shutdown: bool,
        /// For docker.service: wait until Docker has stopped on all machines that shut down.
        #[arg(long, hide = true, requires = "shutdown", conflicts_with = "undo")]
        docker_stopped: bool,
        /// For bramble-drain.service: Docker stops, and the machine stays on.
        #[arg(long, hide = true, requires = "shutdown", conflicts_with_all = ["undo", "docker_stopped"])]
        only_docker: bool,
    },
    /// Start the newly installed binary on all nodes, one after the other.
    ///
    /// First install the new package on each machine. Applications that use the files only notice a short pause. The command
    /// needs a cluster without problems, and stops at the first node that does not come back well.
    Upgrade {
        #[command(flatten)]
        store: StoreArg,
    },
    /// Get a message on a phone, by mail or in an executable when the cluster needs attention.
    Alert {
        #[command(subcommand)]
        command: AlertArgs,
    },
    /// Show the progress of the scrub, which looks for damaged data.
    ///
    /// The scrub reads all data of this node every few days. The node repairs damaged data from other nodes.
    Scrub {
        #[command(flatten)]
        store: StoreArg,
        /// Start a scrub now. It continues in the background.
        #[arg(long)]
        now: bool,
    },
    /// Restart the cluster from this node alone, after most nodes were lost for good.
    ///
    /// All other nodes are removed from the cluster, and what only they have is lost. The command first shows
    /// how recent this node's data is and what is missing, and asks you to confirm.
    ///
    /// Stop the daemon first. Run the command on one node only. That node must keep data.
    Recover {
        #[command(flatten)]
        store: StoreArg,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    Rekey(RekeyArgs),
    /// Copy all files out of a store, without a cluster.
    ///
    /// The daemon must be stopped. The store is not changed, and can also be on the card of a dead machine.
    /// If the store lacks parts of a file, the copy has zeros there, and the command lists the file and ends
    /// with an error.
    Export {
        #[command(flatten)]
        store: StoreArg,
        /// Where to copy the files: a new or empty directory, on a device with enough space for all of them.
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
        /// The store of another node, for the data that the first store lacks. You can repeat this option.
        #[arg(long, value_name = "DIR")]
        chunks_from: Vec<PathBuf>,
        /// Copy the snapshots of volumes as well. Each takes as much space as a full copy.
        #[arg(long)]
        snapshots: bool,
    },
    /// Write man pages and shell completions, for packages.
    #[command(hide = true)]
    Generate {
        /// Directory for the man pages.
        #[arg(long)]
        man: Option<PathBuf>,
        /// Directory for the completions.
        #[arg(long)]
        completions: Option<PathBuf>,
    },
    /// Send notifications to the kernel. The daemon starts this command.
    #[command(hide = true)]
    NotifyKernel,
    /// End applications and replace dead mounts. The daemon starts this command, through systemd if it can.
    #[command(hide = true)]
    RepairMounts,
    /// Replay the calls of other nodes for inotify. The daemon starts this command.
    #[command(hide = true)]
    ReplayCalls {
        /// Mount point.
        mount: PathBuf,
    },
    /// Check whether the mount answers. The daemon starts this command to check its own mount.
    #[command(hide = true)]
    ProbeMount {
        /// Mount point.
        #[arg(long)]
        mount: PathBuf,
        /// Check only the threads that serve the mount. They answer without a quorum, too.
        #[arg(long)]
        threads: bool,
        /// Print what is at this path, which should be a directory of the filesystem.
        #[arg(long, requires = "device")]
        directory: Option<PathBuf>,
        /// Expected device number of the filesystem.
        #[arg(long)]
        device: Option<u64>,
    },
    /// Write a test file, for `health --vip`.
    #[command(hide = true)]
    ProbeWrite {
        /// Mount point.
        #[arg(long)]
        mount: PathBuf,
        /// The node's name.
        #[arg(long)]
        name: String,
    },
    /// Wait until this node is healthy.
    ///
    /// For services that need the filesystem. The command ends at once if this machine has no store, or if its
    /// node was removed from the cluster.
    Wait {
        #[command(flatten)]
        store: StoreArg,
        /// Wait at most this long, for example 10m. `no` does not wait, and `none` sets no limit [default: the variable
        /// BRAMBLE_DOCKER_WAIT, or none].
        #[arg(long, value_name = "TIME", value_parser = parse_wait_limit)]
        limit: Option<Duration>,
        /// Only print the limit, in the form that timeout(1) takes.
        #[arg(long, hide = true)]
        print_limit: bool,
    },
    /// Try Bramble: run three nodes on this machine until Ctrl-C.
    ///
    /// At the end, the nodes and all files in them are deleted.
    Demo {
        /// Directory for the mounts (node1 to node3) and the nodes' data (store1 to store3) [default:
        /// bramble-demo in the directory for temporary files].
        dir: Option<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum NodeCommand {
    /// List the nodes.
    Ls {
        #[command(flatten)]
        store: StoreArg,
    },
    /// Set the address of a node, in this node's store.
    ///
    /// If one node has a new address, run the command there and restart its daemon. If all nodes have new
    /// addresses, they cannot find each other: run the command on every node, once for each new address, and
    /// restart the daemons. This works without a quorum.
    Address {
        #[command(flatten)]
        store: StoreArg,
        /// Name of the node that has a new address. It can be this node.
        node: String,
        /// The new address: IP or NAME, with :PORT unless the port is 7400.
        listen: NodeAddress,
    },
    /// Remove a node from the cluster for good.
    ///
    /// With four nodes or more, the others first copy the node's data. If this takes more than some seconds,
    /// the command says so. Then repeat it when `bramble status` shows no node that is copying.
    ///
    /// The command first drains the node's machine in Swarm, and waits until its tasks run elsewhere. So run it on a
    /// manager. It prints the commands that take the machine out of the Swarm.
    ///
    /// If several nodes are dead, remove them first, one after the other.
    Rm {
        #[command(flatten)]
        store: StoreArg,
        /// Name or id of the node.
        node: String,
        /// Remove the node even if it has the only good copy of some data. That data is then lost. Also go on if Swarm's tasks
        /// cannot move away.
        #[arg(long)]
        force: bool,
        /// Only say what this would do to space and safety.
        #[arg(long)]
        dry_run: bool,
    },
    /// Decide whether a node keeps file data.
    ///
    /// A node without data mounts the filesystem like any other. Beside two nodes with data, it is their witness: it
    /// votes, and keeps new data only while one of them is away.
    Set {
        #[command(flatten)]
        store: StoreArg,
        /// Name or id of the node.
        node: String,
        /// The file data that the node keeps.
        #[arg(long, ignore_case = true)]
        data: DataRole,
        /// Only say what this would do to space and safety.
        #[arg(long)]
        dry_run: bool,
    },
    /// Cancel the removal of a node while the others still copy its data.
    Keep {
        #[command(flatten)]
        store: StoreArg,
        /// Name of the node.
        node: String,
    },
}

/// Writes the limit of `bramble wait` as an argument of timeout(1), which knows fewer spellings.
///
/// Before Docker starts, its unit first waits for the store's disk under timeout(1), and then runs `bramble
/// wait`. `--print-limit` gives the first wait the limit of the second.
pub(super) fn timeout_argument(limit: Duration) -> String {
    match limit {
        Duration::MAX => "infinity".into(),
        // Our zero means "do not wait", but for timeout(1), 0 means no limit.
        Duration::ZERO => "0.001".into(),
        limit => limit.as_secs().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_arguments_are_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_help_lists_each_visible_command_once() {
        let help = crate::cli::help::grouped(Cli::command())
            .render_help()
            .to_string();
        for command in Cli::command().get_subcommands() {
            let lines = help.matches(&format!("\n  {} ", command.get_name())).count();
            assert_eq!(lines, usize::from(!command.is_hide_set()), "{command}");
        }
        assert!(help.lines().all(|line| line.len() <= 100), "{help}");
    }

    #[test]
    fn both_waits_of_docker_get_the_same_limit() {
        for (typed, argument) in [("10 min", "600"), ("1", "1"), ("No", "0.001"), ("", "infinity")] {
            assert_eq!(timeout_argument(parse_wait_limit(typed).unwrap()), argument);
        }
    }
}
