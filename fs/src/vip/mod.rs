//! `bramble vip`: writes this node's configuration for keepalived, which keeps a virtual address on a healthy
//! node.
//!
//! Visitors reach the cluster's websites at one IP address, which must move when its node fails. keepalived
//! does the moving: its instances elect a holder with the protocol VRRP. Each instance needs the addresses of
//! all other nodes, a priority of its own, and a router id and password that are the same everywhere. This
//! module derives the addresses, the priority and the default router id from the node's store. So it needs no
//! quorum, and the nodes agree without asking each other.
//!
//! `configure` gathers the input, and `configuration` turns it into text. The settings are saved in the
//! store, so that the file can be written again without options when a node joins or leaves. `check` is the
//! health check that keepalived runs, and `shared` hands the settings to a new node.
//!
//! A configuration that does not begin with `MARK` is the administrator's, and is never overwritten or
//! removed.

pub(crate) mod check;
mod paths;
mod shared;

use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use bramble_base::human::parse;
use bramble_data_dir::address::{NodeAddress, SystemResolver};
use bramble_data_dir::config::Config;
use bramble_data_dir::files;
use bramble_data_dir::layout::{self, Identity, Layout};
use clap::Args;
use raftstore::disk::{Disk, RealDisk};
use raftstore::meta::NodeId;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use self::check::DockerArgs;
use self::paths::keepalived_path;
pub(crate) use self::shared::SharedVip;
use crate::command::own_address::own_address;
use crate::command::store_arg::StoreArg;
use crate::command::token::read_secret;
use crate::command::{CommandResult, Explain as _};

pub(crate) const KEEPALIVED_CONFIG: &str = "/etc/keepalived/keepalived.conf";
/// First words of a configuration that this command has written. It overwrites no other file.
const MARK: &str = "# Written by `bramble vip`";
/// Priority of the node with the lowest id. VRRP reserves 255 for the owner of the address.
const PRIORITY_FIRST: usize = 250;
/// Largest difference between the priorities of two nodes in sequence. Nodes with very different priorities
/// do not take the address at the same moment when they start together.
const PRIORITY_STEP_MAX: usize = 40;
/// Longest password that VRRP allows, bytes.
const PASSWORD_BYTES_MAX: usize = 8;
/// Between two checks, seconds.
const CHECK_INTERVAL_S: u32 = 2;
/// keepalived ends a check after this time, seconds. [`self::check`] always ends earlier.
const CHECK_TIMEOUT_S: u32 = 5;
const ADDRESS_MISSING: &str = "add --address: the other options are used only together with it";

#[derive(Debug, Args)]
pub(crate) struct VipArgs {
    #[command(flatten)]
    store: StoreArg,
    /// Virtual address with its prefix length, such as 192.168.1.100/24 [default: that of the previous call].
    #[arg(long, value_parser = address)]
    address: Option<VirtualAddress>,
    /// Network interface for the virtual address [default: the one with the node's own address].
    #[arg(long)]
    interface: Option<String>,
    /// File with a password of up to 8 characters, the same on all nodes. VRRP sends it unencrypted, so it
    /// prevents mistakes, not attacks.
    #[arg(long)]
    password_file: Option<PathBuf>,
    /// VRRP router id from 1 to 255, the same on all nodes. No other VRRP router in the network may have it
    /// [default: derived from the cluster's id].
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..))]
    router_id: Option<u8>,
    #[command(flatten)]
    docker: DockerArgs,
    /// File to write, such as /etc/keepalived/keepalived.conf. The command overwrites only a file that it has
    /// written itself [default: standard output].
    #[arg(long)]
    output: Option<PathBuf>,
    /// Make this node forget the virtual address, and delete the configuration that this command has written.
    #[arg(long, conflicts_with_all = ["address", "interface", "password_file", "router_id", "docker_socket", "no_docker"])]
    remove: bool,
}

impl VipArgs {
    /// Arguments for `address`, with the defaults for password and router id.
    pub(crate) fn new(
        store: &Path,
        address: Option<VirtualAddress>,
        interface: Option<String>,
        docker: DockerArgs,
        output: &Path,
    ) -> Self {
        Self {
            store: store.into(),
            address,
            interface,
            password_file: None,
            router_id: None,
            docker,
            output: Some(output.to_owned()),
            remove: false,
        }
    }
}

/// The virtual IP address and its prefix length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VirtualAddress {
    pub(crate) ip: IpAddr,
    prefix: u8,
}

/// The settings of the virtual address. They are saved in the store, so that later calls need no options.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct VipSettings {
    address: VirtualAddress,
    interface: Option<String>,
    password_file: Option<PathBuf>,
    /// A copy of the password in `password_file`, which the daemon gives to joining nodes. The daemon cannot
    /// read that file itself, because it may lie in the daemon's own mount.
    password: Option<String>,
    router_id: Option<u8>,
    docker: DockerArgs,
}

/// Everything that determines the configuration.
struct ConfigurationInput<'a> {
    settings: &'a VipSettings,
    interface: String,
    /// The paths of Bramble's binary and of the store, for the command line of the health check.
    binary: String,
    store: String,
    config: &'a Config,
    /// This node's own address.
    own: IpAddr,
    /// Whether `own` is the interface's only address of its IP version, apart from the virtual one.
    /// keepalived then chooses the right source address by itself.
    is_own_alone: bool,
    identity: &'a Identity,
    /// The cluster's nodes, in the order of their ids.
    members: Vec<(NodeId, IpAddr)>,
}

pub(crate) fn vip(args: VipArgs) -> CommandResult {
    if args.remove {
        return remove(&args);
    }
    // `configure` cannot check this: `bramble bootstrap` gives it options for Docker also if the saved
    // settings apply.
    if args.address.is_none() && args.docker.is_given() {
        bail!("{ADDRESS_MISSING}");
    }

    let has_changed = configure(&args)?;
    if has_changed && let Some(path) = &args.output {
        println!("{} is written: now reload keepalived", path.display());
    }
    Ok(())
}

/// Deletes the saved settings, and keepalived's configuration if this command has written it.
fn remove(args: &VipArgs) -> CommandResult {
    let layout = Layout::new(Arc::new(RealDisk), &args.store);
    // Fail if `--store` names no store.
    Identity::load(&layout)?;

    let config = args.output.clone().unwrap_or_else(|| KEEPALIVED_CONFIG.into());
    let own_config = (!is_hand_written(&config)?).then_some(config);
    for path in own_config
        .into_iter()
        .chain([layout.vip()])
        .filter(|path| path.exists())
    {
        RealDisk
            .remove(&path)
            .and_then(|()| files::sync_parent(&RealDisk, &path))
            .cannot("remove", &path)?;
    }
    println!("this node has forgotten the virtual address: now run `systemctl stop keepalived`");
    Ok(())
}

/// Writes or prints keepalived's configuration, and saves the settings in the store. Returns whether the file
/// of `--output` has changed.
pub(crate) fn configure(args: &VipArgs) -> Result<bool> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk);
    let layout = Layout::new(Arc::clone(&disk), &args.store);
    let identity = Identity::load(&layout)?;
    let config = Config::load(&layout)?;
    let own = own_address(&layout, &config)?;

    let mut settings = choose_settings(args, &layout)?;
    settings.password = settings.password_file.as_deref().map(password).transpose()?;
    let store = std::path::absolute(&*args.store).cannot("resolve", &*args.store)?;

    // If the administrator has named the interface, a failure of this search is no error.
    let found = interface_of(own);
    let interface = match &settings.interface {
        Some(interface) => interface.clone(),
        None => found.as_ref().map_err(|why| anyhow!("{why}"))?.0.clone(),
    };
    let is_other = |ip: &IpAddr| ip.is_ipv4() == own.is_ipv4() && ![own, settings.address.ip].contains(ip);
    let input = ConfigurationInput {
        is_own_alone: found
            .is_ok_and(|(name, addresses)| name == interface && !addresses.iter().any(is_other)),
        interface,
        binary: keepalived_path(&std::env::current_exe()?)?,
        store: keepalived_path(&store)?,
        members: members(&layout, own, identity.node_id)?,
        settings: &settings,
        config: &config,
        own,
        identity: &identity,
    };

    let new_text = configuration(&input)?;
    let saved = serde_json::to_vec_pretty(&settings)?;
    let has_changed = match &args.output {
        None => {
            print!("{new_text}");
            false
        }
        Some(path) => write_configuration(&*disk, path, &new_text)?,
    };

    files::replace_file(&*disk, &layout.vip(), &saved, 0o600)
        .map_err(|error| anyhow!("cannot write {}: {error}", layout.vip().display()))?;
    Ok(has_changed)
}

/// The settings from the command line. Without `--address`, those of the last call.
fn choose_settings(args: &VipArgs, layout: &Layout) -> Result<VipSettings> {
    if let Some(address) = args.address {
        return Ok(VipSettings {
            address,
            interface: args.interface.clone(),
            password_file: args
                .password_file
                .as_deref()
                .map(std::path::absolute)
                .transpose()?,
            password: None,
            router_id: args.router_id,
            docker: args.docker.clone(),
        });
    }

    if args.interface.is_some() || args.password_file.is_some() || args.router_id.is_some() {
        bail!("{ADDRESS_MISSING}");
    }
    saved_settings(layout)
}

fn saved_settings(layout: &Layout) -> Result<VipSettings> {
    let saved = files::read(&**layout.disk(), &layout.vip());
    let saved = saved.map_err(|_| {
        anyhow!(
            "no virtual address is known: add --address 192.168.1.100/24, for example. Later calls remember \
         it"
        )
    })?;
    serde_json::from_slice(&saved).map_err(|error| {
        anyhow!(
            "{} is damaged ({error}): add --address to replace it",
            layout.vip().display()
        )
    })
}

/// All nodes of the cluster, with this one. They are read from the store, so this works without a quorum.
fn members(layout: &Layout, own_ip: IpAddr, own: NodeId) -> Result<Vec<(NodeId, IpAddr)>> {
    let mut members = vec![(own, own_ip)];
    for (id, member) in layout::load_members(layout) {
        if id == own {
            continue;
        }
        let unusable = format!("cannot use the address of node {}", member.name);
        let listen = member.listen.parse::<NodeAddress>().explain(&unusable)?;
        let address = listen.resolve(&SystemResolver).explain(&unusable)?;
        members.push((id, address.ip()));
    }
    members.sort_unstable_by_key(|(id, _)| *id);
    Ok(members)
}

/// The text of keepalived's configuration. Fails if the addresses cannot work together.
fn configuration(input: &ConfigurationInput) -> Result<String> {
    let own = input.own;
    let address = input.settings.address;
    let peers: Vec<IpAddr> = input
        .members
        .iter()
        .map(|(_, ip)| *ip)
        .filter(|ip| *ip != own)
        .collect();

    // Exactly one member, this node, may have this machine's address.
    if own.is_loopback() || input.members.len() - peers.len() != 1 {
        bail!(
            "several nodes run on this machine ({own}): a virtual address needs each node on its own machine"
        );
    }
    if input
        .members
        .iter()
        .any(|(_, ip)| ip.is_ipv4() != address.ip.is_ipv4())
    {
        bail!(
            "the virtual address {} and the nodes' addresses must all be IPv4, or all IPv6",
            address.ip
        );
    }
    if input.members.iter().any(|(_, ip)| *ip == address.ip) {
        bail!(
            "{} is the address of a node: choose a free one as the virtual address",
            address.ip
        );
    }

    let rank = input
        .members
        .iter()
        .position(|(id, _)| *id == input.identity.node_id);
    let priority = rank.and_then(|rank| priority(rank, input.members.len()));
    let priority = priority.ok_or_else(|| anyhow!("the cluster has too many nodes for VRRP's priorities"))?;
    let router_id = input
        .settings
        .router_id
        .unwrap_or_else(|| router_id(&input.identity.cluster_id));

    // Name the source address only if keepalived could choose a wrong one. With that line, keepalived 2.2.7
    // needs a reload if it starts before the machine has its address.
    let source = if input.is_own_alone {
        String::new()
    } else {
        format!("    unicast_src_ip {own}\n")
    };

    let mut out = String::new();
    // Writing to a String cannot fail.
    let _ = write!(
        out,
        "{MARK} for node {name}. It is written again when a node joins or leaves: changes are then lost.\n\
         global_defs {{\n    router_id {name}\n    enable_script_security\n    script_user root\n    \
         # Otherwise keepalived ends if the interface appears late, as a USB adapter can.\n    dynamic_interfaces\n}}\n\n\
         # Fails unless this node is healthy and not draining. Until the first check, it counts as failed.\n\
         vrrp_script bramble {{\n    script \"{binary} health --vip --store {store}{docker}\"\n    \
         interval {CHECK_INTERVAL_S}\n    timeout {CHECK_TIMEOUT_S}\n    fall 2\n    rise 2\n    init_fail\n}}\n\n\
         vrrp_instance bramble {{\n    \
         # The address stays on a healthy node, because each move interrupts connections.\n    \
         state BACKUP\n    nopreempt\n    interface {interface}\n    virtual_router_id {router_id}\n    \
         priority {priority}\n    advert_int 1\n{source}    unicast_peer {{\n",
        name = input.config.name,
        binary = input.binary,
        store = input.store,
        docker = input.settings.docker.to_arguments()?,
        interface = input.interface,
    );
    for peer in peers {
        let _ = writeln!(out, "        {peer}");
    }
    out.push_str("    }\n");
    if let Some(password) = &input.settings.password {
        let _ = writeln!(
            out,
            "    authentication {{\n        auth_type PASS\n        auth_pass {password}\n    }}"
        );
    }
    let _ = writeln!(
        out,
        "    virtual_ipaddress {{\n        {}/{} dev {}\n    }}\n    track_script {{\n        bramble\n    }}\n}}",
        address.ip, address.prefix, input.interface
    );
    Ok(out)
}

/// The priority of the node at position `rank`: from 1 to 254, and different for each of `nodes`. `None` if
/// there are too many nodes for that.
fn priority(rank: usize, nodes: usize) -> Option<usize> {
    let step = ((PRIORITY_FIRST - 1) / nodes.max(1)).min(PRIORITY_STEP_MAX);
    (step > 0).then_some(PRIORITY_FIRST - rank * step)
}

/// The default VRRP router id: from 1 to 255, the same on all nodes, and most likely different from that of a
/// second cluster in the same network.
fn router_id(cluster_id: &str) -> u8 {
    let hash = Sha256::digest(cluster_id.as_bytes());
    let number = u16::from_be_bytes([hash[0], hash[1]]);
    u8::try_from(number % 255).unwrap_or(0) + 1
}

/// Reads the password from a file that may also have comments. Accepts only what VRRP and keepalived's syntax
/// allow.
fn password(path: &Path) -> Result<String> {
    let text = read_secret(path);
    let text = text.map_err(|error| anyhow!("cannot read the password from {}: {error}", path.display()))?;
    let mut lines = parse::content_lines(&text);
    let (number, line) = lines.next().unwrap_or((1, ""));
    if let Some((number, _)) = lines.next() {
        bail!(
            "{} has a second password in line {number}: remove it",
            path.display()
        );
    }

    let password = parse::bare(line);
    // A `#` directly after the password may be meant as a part of it, and must not be dropped as a comment.
    let usable = (1..=PASSWORD_BYTES_MAX).contains(&password.len())
        && !line.contains(&format!("{password}#"))
        && password
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'+'));
    if usable {
        Ok(password.to_owned())
    } else {
        Err(anyhow!(
            "the password in {} is not usable: in line {number}, write up to {PASSWORD_BYTES_MAX} letters, digits, \
             '-', '_', '.' or '+'",
            path.display()
        ))
    }
}

/// The name of the network interface with the address `ip`, and all its addresses.
fn interface_of(ip: IpAddr) -> Result<(String, Vec<IpAddr>)> {
    #[derive(Deserialize)]
    struct Interface {
        ifname: String,
        addr_info: Vec<Assigned>,
    }
    #[derive(Deserialize)]
    struct Assigned {
        local: Option<IpAddr>,
    }

    let unknown = |why: String| {
        anyhow!("cannot find the network interface with the address {ip} ({why}): add --interface")
    };
    let output = Command::new("ip").args(["-json", "address", "show"]).output();
    let output = output.map_err(|error| unknown(format!("ip: {error}")))?;
    let all: Vec<Interface> =
        serde_json::from_slice(&output.stdout).map_err(|error| unknown(format!("ip: {error}")))?;

    all.into_iter()
        .map(|interface| {
            let addresses = interface.addr_info.iter().filter_map(|assigned| assigned.local);
            (interface.ifname, addresses.collect::<Vec<IpAddr>>())
        })
        .find(|(_, addresses)| addresses.contains(&ip))
        .ok_or_else(|| unknown("no interface has it".into()))
}

/// Whether another tool or an administrator has written this configuration.
pub(crate) fn is_hand_written(path: &Path) -> Result<bool> {
    match files::read_text(&RealDisk, path) {
        Ok(text) => Ok(is_hand_written_text(&text)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(anyhow!("cannot read {}: {error}", path.display())),
    }
}

fn is_hand_written_text(text: &str) -> bool {
    !text.starts_with(MARK) && !text.trim().is_empty()
}

/// Writes the configuration, unless the file has it already. Only root can read it, because it may contain a
/// password.
fn write_configuration(disk: &dyn Disk, path: &Path, new_text: &str) -> Result<bool> {
    let name = path.display();
    match files::read_text(disk, path) {
        Ok(old) if old == new_text => {
            println!("{name} is up to date");
            return Ok(false);
        }
        Ok(old) if is_hand_written_text(&old) => {
            bail!(
                "{name} was not written by `bramble vip`, and is left as it is: move it away, or add the \
                 output of `bramble vip` to it yourself"
            );
        }
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            bail!("cannot read {name}: {error}");
        }
        _ => {}
    }

    files::replace_file(disk, path, new_text.as_bytes(), 0o600)
        .map_err(|error| anyhow!("cannot write {name}: {error}"))?;
    Ok(true)
}

/// Parses an address with its prefix length.
pub(crate) fn address(text: &str) -> Result<VirtualAddress> {
    let wrong = || anyhow!("give an IP address with its prefix length, such as 192.168.1.100/24");
    let (ip, prefix) = parse::bare(text).split_once('/').ok_or_else(wrong)?;
    let ip: IpAddr = ip.parse().map_err(|_| wrong())?;
    let prefix: u8 = prefix.parse().map_err(|_| wrong())?;

    let longest = if ip.is_ipv4() { 32 } else { 128 };
    if prefix == 0 || prefix > longest || ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() {
        return Err(wrong());
    }
    Ok(VirtualAddress { ip, prefix })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bramble_data_dir::config::{OnQuorumLoss, ResourceLimits};

    fn config(listen: &str) -> Config {
        Config {
            name: "pi-2".into(),
            listen: listen.parse().unwrap(),
            mount: "/mnt/cluster".into(),
            engine: raftstore::kv::EngineKind::default(),
            on_quorum_loss: OnQuorumLoss::default(),
            mount_options: Vec::new(),
            compression: None,
            limits: ResourceLimits::default(),
        }
    }

    fn written(listen: &str, virtual_address: &str, members: &[(NodeId, &str)]) -> Result<String> {
        let settings = VipSettings {
            address: address(virtual_address).unwrap(),
            interface: None,
            password_file: None,
            password: Some("secret".into()),
            router_id: None,
            docker: DockerArgs::default(),
        };
        let identity = Identity {
            format_version: 1,
            cluster_id: "c".into(),
            node_id: 2,
            founder: false,
            first_token: None,
            started: true,
            takeover: None,
            is_temporary: false,
        };
        configuration(&ConfigurationInput {
            settings: &settings,
            interface: "eth0".into(),
            binary: "/usr/bin/bramble".into(),
            store: "/var/lib/bramble/store".into(),
            config: &config(listen),
            own: listen.parse::<std::net::SocketAddr>().unwrap().ip(),
            is_own_alone: false,
            identity: &identity,
            members: members
                .iter()
                .map(|(id, ip)| (*id, ip.parse().unwrap()))
                .collect(),
        })
    }

    #[test]
    fn a_configuration_names_the_peers_and_a_priority_of_its_own() {
        let three = [(1, "192.0.2.1"), (2, "192.0.2.2"), (7, "192.0.2.7")];
        let text = written("192.0.2.2:7400", "192.0.2.100/24", &three).unwrap();
        for line in [
            "    state BACKUP\n    nopreempt\n",
            "    priority 210\n",
            "    unicast_src_ip 192.0.2.2\n    unicast_peer {\n        192.0.2.1\n        192.0.2.7\n    }\n",
            "    script \"/usr/bin/bramble health --vip --store /var/lib/bramble/store\"\n",
            "    init_fail\n",
            "        auth_pass secret\n",
            "        192.0.2.100/24 dev eth0\n",
        ] {
            assert!(text.contains(line), "{line:?} is missing in:\n{text}");
        }
        assert!(text.starts_with(MARK));
    }

    #[test]
    fn addresses_that_cannot_work_are_refused() {
        let one = [(2, "192.0.2.2")];
        assert!(written("192.0.2.2:7400", "192.0.2.2/24", &one).is_err());
        assert!(written("192.0.2.2:7400", "2001:db8::1/64", &one).is_err());
        assert!(written("127.0.0.1:7400", "192.0.2.9/24", &[(2, "127.0.0.1")]).is_err());
        assert!(
            written(
                "192.0.2.2:7400",
                "192.0.2.9/24",
                &[(1, "192.0.2.2"), (2, "192.0.2.2")]
            )
            .is_err()
        );
        for wrong in [
            "192.0.2.2",
            "192.0.2.2/33",
            "192.0.2.2/0",
            "x/24",
            "127.0.0.1/8",
            "0.0.0.0/8",
            "224.0.0.1/8",
        ] {
            assert!(address(wrong).is_err(), "{wrong}");
        }
        assert_eq!(address("2001:db8::7/64").unwrap().prefix, 64);
        assert!(keepalived_path(Path::new("/a b")).is_err() && keepalived_path(Path::new("/a\"")).is_err());
    }

    #[test]
    fn the_options_for_docker_need_an_address() {
        let dir = tempfile::tempdir().unwrap();
        let output = dir.path().join("keepalived.conf");
        for socket in [None, Some(dir.path().join("docker.sock"))] {
            let args = VipArgs::new(dir.path(), None, None, DockerArgs::at(socket), &output);
            let refusal = vip(args).unwrap_err().to_string();
            assert!(refusal.starts_with("add --address"), "{refusal}");
        }
    }

    #[test]
    fn priorities_differ() {
        for nodes in 1..=249 {
            let all: std::collections::BTreeSet<_> =
                (0..nodes).map(|rank| priority(rank, nodes).unwrap()).collect();
            assert!(all.len() == nodes && all.first() >= Some(&1) && all.last() < Some(&255));
        }
        assert_eq!(priority(0, 250), None);
    }

    #[test]
    fn clusters_get_numbers_that_vrrp_allows() {
        let ids: std::collections::BTreeSet<u8> = (0..2000).map(|n| router_id(&n.to_string())).collect();
        assert!(!ids.contains(&0) && ids.len() > 240);
    }

    #[test]
    fn a_hand_written_configuration_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keepalived.conf");
        let ours = format!("{MARK} one");
        write_configuration(&RealDisk, &path, &ours).unwrap();
        write_configuration(&RealDisk, &path, &ours).unwrap();
        write_configuration(&RealDisk, &path, &format!("{MARK} two")).unwrap();
        files::replace_file(&RealDisk, &path, b"vrrp_instance mine {}", 0o644).unwrap();
        assert!(
            write_configuration(&RealDisk, &path, &ours)
                .unwrap_err()
                .to_string()
                .contains("move it away")
        );
    }

    #[test]
    fn passwords_fit_into_vrrp() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("password");
        let read = |text: &str| {
            files::replace_file(&RealDisk, &path, text.as_bytes(), 0o600).unwrap();
            password(&path)
        };
        assert_eq!(read("12345678\n").unwrap(), "12345678");
        assert_eq!(read("\u{feff}# VRRP\r\n 'aB' # new\r\n").unwrap(), "aB");
        for wrong in ["", "\n", "123456789", "a b", "a}", "a#b", "a\nb"] {
            assert!(read(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn fuzz_the_file() {
        bramble_fuzz::json::<VipSettings>(
            r#"{"address": {"ip": "192.0.2.9", "prefix": 24}, "docker": {"no_docker": true}}"#,
        );
    }
}
