//! `bramble card-boot`: turns a machine that has booted from a spare card into a node, without an
//! administrator.
//!
//! There are two cases, depending on whether the machine finds a store (a node's directory with all its
//! data):
//!
//! - Without a store, it waits until a node is dead, and joins under that node's name (`replace_dead_node`).
//! - With a store, only the old node's card has died, and its disk is in this machine. The machine continues
//!   as that node (`adopt_store`).
//!
//! Then it starts the daemon, takes the node's name as its host name, and sets up Docker Swarm and keepalived
//! like the node that has prepared the card.
//!
//! scripts/card/first-boot repeats the command after a failure or a power cut, so each step skips what is
//! done. The card's token is revoked only when the node is healthy. An earlier repetition that finds the new
//! store therefore takes the second case, and a later one neither.

use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use bramble_base::mount::mount_point;
use bramble_data_dir::address::NodeAddress;
use bramble_data_dir::files;
use bramble_data_dir::layout::Layout;
use bramble_data_dir::tls::Credentials;
use bramble_data_dir::token::JoinToken;
use bramble_docker::PluginSocket;
use bramble_proto::SilentNodesResponse;
use raftstore::disk::RealDisk;

use super::settings::CardSettings;
use super::{
    BOOT_DIR, NodeSetup, SETTINGS_FILE, SETUP_FILE, dead_node, discard_token, packages, read, read_token,
    write,
};
use crate::bootstrap::address::AddressSetup;
use crate::bootstrap::disk::{self, DiskRequest};
use crate::bootstrap::machine::{Machine, ThisMachine};
use crate::bootstrap::service::{self, StartMode};
use crate::bootstrap::{
    FSTAB, KEEPALIVED_CONFIG, advice, config, create, create_mount_point, join_swarm, new_config, say,
    set_address, source_address,
};
use crate::command::CommandResult;
use crate::command::runtime::Runtime;
use crate::command::store_arg::DEFAULT_STORE;
use crate::vip::check::DockerArgs;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn boot() -> CommandResult {
    let machine = &ThisMachine;
    let root = Path::new("/");
    let store = Path::new(DEFAULT_STORE);
    let setup: NodeSetup = serde_json::from_slice(&read(&root.join(SETUP_FILE))?)?;
    let layout = Layout::new(Arc::new(RealDisk), store);

    wait_until(|| mount_disk(machine, root, store));
    if !layout.identity().exists() {
        replace_dead_node(machine, root, store, &setup)?;
    } else if let Ok(token) = read_token(root) {
        adopt_store(machine, root, &layout, &token)?;
    }

    let config = config(store)?;
    create_mount_point(&config.mount)?;
    service::start(machine, StartMode::Systemd, store, &PluginSocket::Auto, &say)?;
    service::wait_healthy(store, StartMode::Systemd, &say)?;
    discard_token(store, root)?;

    // Take the host name of the dead machine, because the Swarm knows it by that name.
    save_host_name(root, &config.name, &config.listen)?;
    rustix::system::sethostname(config.name.as_bytes())?;

    // Packages need the internet. They come after the daemon's start, so that the cluster gets its node back
    // without it.
    for package in &setup.packages {
        if packages::installed_version(machine, package).is_none() {
            say(&format!("installing {package}"));
            packages::install(machine, package)?;
        }
    }

    let has_joined_swarm = setup.swarm && join_swarm(store, &config, &PluginSocket::Auto)?;
    let address = AddressSetup {
        machine,
        store,
        output: Path::new(KEEPALIVED_CONFIG),
        interface: None,
        docker: DockerArgs::default(),
    };
    match &setup.vip {
        Some(vip) => address.give_shared(vip)?,
        None => address.inherit(has_joined_swarm),
    }

    advice::print_for_machine();
    advice::print_for_node(store, &config.mount);
    say(&format!(
        "done: this machine is {} at {}. Reserve this address in your router, and prepare a new spare card",
        config.name, config.listen
    ));
    Ok(())
}

/// Repeats `attempt` until it succeeds. Logs a reason only when it changes, because a machine can wait for
/// years.
fn wait_until<T>(attempt: impl Fn() -> Result<T>) -> T {
    let mut last_reason = String::new();
    loop {
        match attempt().map_err(|why| why.to_string()) {
            Ok(value) => return value,
            Err(why) if why == last_reason => {}
            Err(why) => {
                say(&format!("waiting: {why}"));
                last_reason = why;
            }
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
}

fn settings(root: &Path) -> Result<CardSettings> {
    CardSettings::parse(&read(&root.join(BOOT_DIR).join(SETTINGS_FILE))?)
}

/// Mounts the store's disk, if the card's settings ask for one. Never erases a disk.
fn mount_disk(machine: &dyn Machine, root: &Path, store: &Path) -> CommandResult {
    let at = files::parent(store);
    if !settings(root)?.separate_disk || mount_point::mounted(at)?.is_some() {
        return Ok(());
    }

    // If an earlier run has put a disk into fstab and that disk is present, let systemd mount it. The search
    // below mounts each disk read-only for a moment. If systemd mounted the same disk meanwhile, it would
    // stay read-only.
    let point = at.to_string_lossy();
    let source = machine.run("findmnt", &["--fstab", "-no", "SOURCE", &point]);
    if source.and_then(|tag| machine.run("findfs", &[&tag])).is_ok() {
        return machine.run("systemctl", &["start", &point]).map(drop);
    }

    let device = disk::find_usable(machine).map_err(|why| {
        anyhow!("{why}. To keep the store on this card, write separate-disk = no in {SETTINGS_FILE}")
    })?;
    let request = DiskRequest {
        device: &device,
        erase: None,
        at,
        fstab: Path::new(FSTAB),
    };
    disk::prepare(machine, &request, &say)
}

/// Waits until a node is dead, and joins under its name. The new node has this machine's IP address and the
/// dead node's port.
fn replace_dead_node(machine: &dyn Machine, root: &Path, store: &Path, setup: &NodeSetup) -> CommandResult {
    let token = read_token(root)?;
    let find = || {
        let settings = settings(root)?;
        let (peer, cluster) = dead_node::ask(&settings.peers, &token)?;
        let own = source_address(peer)?;
        let dead = dead_node::choose(&cluster.nodes, settings.wait, own, dead_node::is_running)?;
        let port = dead.listen.parse::<NodeAddress>()?.port();
        Ok((dead.name.clone(), SocketAddr::new(own, port), peer, cluster))
    };

    let (.., cluster) = wait_until(find);
    follow_upgrade(machine, &cluster)?;

    // Ask again: apt can take minutes, in which the node may have come back.
    let (name, listen, peer, _) = wait_until(find);
    say(&format!("replacing {name}"));
    let config = new_config(store, listen.into(), &setup.mount, Some(name))?;
    let peer = peer.into();
    let join = create::join(Arc::new(RealDisk), store, &config, &peer, &token);
    Ok(Runtime::new()?.block_on(join).map(drop)?)
}

/// Upgrades Bramble if the cluster is newer than the card. The new binary then replaces this process, and
/// starts the command from its beginning.
fn follow_upgrade(machine: &dyn Machine, cluster: &SilentNodesResponse) -> CommandResult {
    if packages::follow_upgrade(machine, cluster)? {
        say("Bramble is upgraded, because the cluster is newer than this card");
        // `exec` returns only if it fails.
        bail!(Command::new("bramble").arg("card-boot").exec());
    }
    Ok(())
}

/// Prepares for the start of an existing store: only the card of a node has died, and its disk is in this machine.
fn adopt_store(machine: &dyn Machine, root: &Path, layout: &Layout, token: &JoinToken) -> CommandResult {
    let authority = Credentials::load(layout)?.authority;
    ensure!(
        authority.fingerprint()? == token.ca_fingerprint,
        "the disk holds a store of another cluster, or only one of card and disk is older than `bramble rekey`: \
             switch this machine off, and change the disk or prepare the card again"
    );

    let peers = settings(root)?.peers;
    // No answer is needed: the cluster may lack a majority until this store is back.
    if let Ok((_, cluster)) = dead_node::ask(&peers, token) {
        follow_upgrade(machine, &cluster)?;
    }

    let config = config(layout.root())?;
    // The new machine may have got another IP address, which the store must learn. A node that listens on a
    // host name needs no change, because DNS decides its address.
    if let NodeAddress::Ip(old) = config.listen {
        let own = wait_until(|| source_address(old));
        if own != old.ip() {
            set_address(layout, &config.name, &SocketAddr::new(own, old.port()).into())?;
        }
    }
    Ok(())
}

/// Writes the files below `root` that give the machine the host name `name` at each boot.
pub(super) fn save_host_name(root: &Path, name: &str, listen: &NodeAddress) -> CommandResult {
    // cloud-init would restore the name from Raspberry Pi Imager at each boot.
    let cloud_init = root.join("etc/cloud/cloud.cfg.d");
    if cloud_init.is_dir() {
        write(
            &cloud_init.join("99-bramble.cfg"),
            "preserve_hostname: true\n",
            0o644,
        )?;
    }

    // Raspberry Pi Imager has cloud-init write /etc/hosts from a template at each boot, and no setting in
    // /etc overrides that. So the template gets the same change.
    for hosts in ["etc/hosts", "etc/cloud/templates/hosts.debian.tmpl"].map(|file| root.join(file)) {
        // sudo looks the host name up, so it gets Debian's usual entry, 127.0.1.1. But a node that listens on
        // a name must not resolve that name to a loopback address.
        if !hosts.exists() || matches!(listen, NodeAddress::Name { .. }) {
            continue;
        }
        let old = String::from_utf8_lossy(&read(&hosts)?).into_owned();
        let others: Vec<&str> = old
            .lines()
            .filter(|line| line.split_whitespace().next() != Some("127.0.1.1"))
            .collect();
        write(
            &hosts,
            &format!("{}\n127.0.1.1\t{name}\n", others.join("\n")),
            0o644,
        )?;
    }

    write(&root.join("etc/hostname"), &format!("{name}\n"), 0o644)
}
