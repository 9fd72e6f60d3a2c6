//! Makes the machine that has booted from a card a node. scripts/card/first-boot repeats this after a failure or a
//! power cut, so each step skips what is done.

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
    let (machine, root, store) = (&ThisMachine, Path::new("/"), Path::new(DEFAULT_STORE));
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
    // The Swarm knows the dead machine by its host name.
    save_host_name(root, &config.name, &config.listen)?;
    rustix::system::sethostname(config.name.as_bytes())?;

    // The filesystem comes first, because only the following steps need the internet.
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

/// Logs a reason only when it changes, because a machine can wait for years.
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

fn mount_disk(machine: &dyn Machine, root: &Path, store: &Path) -> CommandResult {
    let at = files::parent(store);
    if !settings(root)?.separate_disk || mount_point::mounted(at)?.is_some() {
        return Ok(());
    }
    // The search mounts each disk read-only. If systemd mounted fstab's disk meanwhile, it would stay read-only.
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
    // apt can take minutes, in which the node may have come back.
    let (name, listen, peer, _) = wait_until(find);
    say(&format!("replacing {name}"));
    let config = new_config(store, listen.into(), &setup.mount, Some(name))?;
    let peer = peer.into();
    let join = create::join(Arc::new(RealDisk), store, &config, &peer, &token);
    Ok(Runtime::new()?.block_on(join).map(drop)?)
}

/// Continues in the new binary, if one is installed.
fn follow_upgrade(machine: &dyn Machine, cluster: &SilentNodesResponse) -> CommandResult {
    if packages::follow_upgrade(machine, cluster)? {
        say("Bramble is upgraded, because the cluster is newer than this card");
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
    // DNS decides the address of a host name.
    if let NodeAddress::Ip(old) = config.listen {
        let own = wait_until(|| source_address(old));
        if own != old.ip() {
            set_address(layout, &config.name, &SocketAddr::new(own, old.port()).into())?;
        }
    }
    Ok(())
}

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
    // Imager has cloud-init write /etc/hosts from the template at each boot, and no setting in /etc overrides that.
    for hosts in ["etc/hosts", "etc/cloud/templates/hosts.debian.tmpl"].map(|file| root.join(file)) {
        // sudo looks the host name up. But a node that listens on its name must not find a loopback address.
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
