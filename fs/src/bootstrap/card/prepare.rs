//! `bramble card`: turns a freshly flashed SD card with Raspberry Pi OS into a spare card. A machine that
//! boots from such a card replaces a dead node by itself.
//!
//! The command runs on a healthy node, with the card in a reader. It mounts the card's two partitions
//! read-only, and makes all checks before it writes, so a wrong device stays unchanged. Then it copies
//! Bramble's package, this node's setup and its kernel settings.
//!
//! The join token comes last, after a sync. It never expires, so the cluster should only have one for a card
//! that is complete. If the card was prepared before, its old token is revoked.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Error, Result, anyhow, bail, ensure};
use bramble_base::human::{human_time, parse};
use bramble_base::mount::mount_point;
use bramble_data_dir::files;
use bramble_data_dir::token::{JoinToken, token_id};
use bramble_docker::PluginSocket;
use bramble_proto::CreateTokenRequest;
use bramble_swarm::{Docker as _, DockerError, SwarmState};
use clap::Args;
use raftstore::disk::RealDisk;

use super::settings::{CardSettings, wait_time};
use super::{
    BOOT_DIR, CARD_DIR, NodeSetup, SETTINGS_FILE, SETUP_FILE, TOKEN_FILE, boot_partition, discard_token,
    packages, write,
};
use crate::bootstrap::disk::{self, Device};
use crate::bootstrap::machine::{Machine, ThisMachine};
use crate::bootstrap::{config, say};
use crate::command::runtime::Runtime;
use crate::command::store_arg::StoreArg;
use crate::command::{CommandResult, Explain as _, admin, token};
use crate::vip::SharedVip;

/// The package's script that copies Bramble and the service for the first boot to a card.
const COPY_SOFTWARE: &str = "/usr/lib/bramble/card/copy-software";

#[derive(Debug, Args)]
pub(crate) struct CardArgs {
    /// The card in a card reader, such as /dev/sdb. `lsblk` lists the devices.
    device: PathBuf,
    /// A node counts as dead after this time without contact. It must be longer than a reboot.
    #[arg(long, value_name = "TIME", value_parser = wait_time, default_value = "10m")]
    wait: Duration,
    /// Whether the new node keeps its store on a USB stick or disk, instead of the card [default: as this node].
    #[arg(long, value_name = "yes|no", value_parser = parse::boolean)]
    separate_disk: Option<bool>,
    #[command(flatten)]
    store: StoreArg,
}

pub(crate) fn prepare(args: &CardArgs) -> CommandResult {
    mount_point::check_privileges()?;
    let machine = &ThisMachine;
    let store = &*args.store;
    let name = args.device.display().to_string();
    let refused = |why: Error| anyhow!("cannot prepare {name}: {why}. Nothing was written");
    let (boot, root) = open_card(machine, &name).map_err(refused)?;
    let setup = node_setup(machine, store).map_err(refused)?;
    let settings = settings(args).map_err(refused)?;

    boot.make_writable()?;
    root.make_writable()?;
    discard_token(store, &root.at)?;
    files::create_private_dir(&RealDisk, &root.at.join(CARD_DIR)).cannot("create", root.at.join(CARD_DIR))?;
    machine.run("sh", &[COPY_SOFTWARE, &root.at.to_string_lossy()])?;
    write(&root.at.join(SETUP_FILE), &serde_json::to_string(&setup)?, 0o600)?;
    boot_partition::write(&boot.at, SETTINGS_FILE, &settings.to_string())?;
    let differences = boot_partition::carry_over(&Path::new("/").join(BOOT_DIR), &boot.at)?;
    machine.run(
        "sync",
        &[
            "--file-system",
            &boot.at.to_string_lossy(),
            &root.at.to_string_lossy(),
        ],
    )?;

    let id = add_token(store, &root.at)?;

    say(&format!(
        "{name} is a spare card. A Pi that boots from it replaces a node that has been silent for {}.",
        human_time(args.wait.as_secs())
    ));
    if !setup.packages.is_empty() {
        say(&format!("It also installs {}.", setup.packages.join(" and ")));
    }
    say(if settings.separate_disk {
        "It needs the dead node's disk, or one with an empty ext4 filesystem."
    } else {
        "It keeps its store on the card."
    });
    if !differences.is_empty() {
        say("These settings differ. Edit the card's boot partition if the new Pi needs them:");
        say(&format!("    {}", differences.join("\n    ")));
    }
    say(&format!(
        "Keep the card like a key. If you lose it, read \"A stolen machine or a lost card\" in RECOVERY.md, and run: bramble token rm {id}"
    ));
    Ok(())
}

/// Has the cluster create a token for the card at `root`, and writes it there. Revokes it if the write fails.
/// Returns the token's id.
fn add_token(store: &Path, root: &Path) -> Result<String> {
    // `valid_s` does not count for a card, whose token never expires.
    let request = CreateTokenRequest {
        valid_s: 0,
        for_card: true,
    };
    let created = admin::ask(store, admin::TIMEOUT, async |mut client| {
        client.create_token(request).await
    })?;
    let token: JoinToken = created.into_inner().token.parse()?;
    let id = token_id(&token.hash());

    let written = write(&root.join(TOKEN_FILE), &token.to_string(), 0o600);
    if written.is_err() {
        token::remove(store, &id)?;
    }
    written.map(|()| id)
}

/// The settings that the administrator can edit later. All present nodes become the card's peers.
fn settings(args: &CardArgs) -> Result<CardSettings> {
    let status = admin::parsed_status(&args.store)?;
    let nodes = status.cluster.nodes;
    // By default, the card keeps its store on the same kind of device as this node. A node without data is no
    // good model: if it has no disk, the card would ignore the working disk of a dead node.
    if args.separate_disk.is_none()
        && nodes
            .iter()
            .any(|node| node.id == status.node.id && node.without_data)
    {
        bail!(
            "this node keeps no data, so its device may not suit the node that the card replaces: add \
                    --separate-disk yes for a store on a USB disk, or --separate-disk no for one on the card"
        );
    }

    let has_disk = mount_point::mounted(files::parent(&args.store))?.is_some();
    Ok(CardSettings {
        peers: nodes
            .iter()
            .map(|node| node.listen.parse())
            .collect::<Result<_, _>>()?,
        wait: args.wait,
        separate_disk: args.separate_disk.unwrap_or(has_disk),
    })
}

/// Finds out what the new machine needs in order to be like this one.
fn node_setup(machine: &dyn Machine, store: &Path) -> Result<NodeSetup> {
    admin::require_health(store)?;
    let runtime = Runtime::new()?;
    let swarm = match PluginSocket::Auto
        .docker()
        .map(|docker| runtime.block_on(docker.own()))
    {
        None | Some(Err(DockerError::Absent)) => false,
        Some(own) => own?.state != SwarmState::Inactive,
    };

    let vip = SharedVip::load(store)?;
    let docker = ["docker-ce", "docker.io"]
        .into_iter()
        .find(|name| packages::installed_version(machine, name).is_some());
    let packages = [
        docker.or(swarm.then_some("docker.io")),
        vip.as_ref().map(|_| "keepalived"),
    ];
    Ok(NodeSetup {
        mount: config(store)?.mount,
        packages: packages.into_iter().flatten().map(str::to_owned).collect(),
        swarm,
        vip,
    })
}

/// Mounts and checks the card. Returns the boot partition and the root partition.
fn open_card<'a>(machine: &'a dyn Machine, name: &str) -> Result<(CardPartition<'a>, CardPartition<'a>)> {
    let whole_card = "give the whole card with its two partitions of Raspberry Pi OS, such as /dev/sdb. `lsblk` lists the devices";
    let device = disk::find_device(machine, name).map_err(|_| anyhow!(whole_card))?;
    let [boot, root] = device.children.as_slice() else {
        bail!(whole_card);
    };
    let boot = CardPartition::open(machine, boot)?;
    let root = CardPartition::open(machine, root)?;
    check_system(machine, &boot.at, &root.at)?;
    Ok((boot, root))
}

/// Checks that the card has a fresh system that can run this machine's package.
pub(super) fn check_system(machine: &dyn Machine, boot: &Path, root: &Path) -> CommandResult {
    if !boot.join("cmdline.txt").exists() || !root.join(BOOT_DIR).is_dir() {
        bail!("it does not hold Raspberry Pi OS 12 or newer: flash it with Raspberry Pi Imager");
    }
    if root.join("usr/bin/bramble").exists() {
        bail!("Bramble is installed on it: use a freshly flashed card");
    }

    let architecture = |root: &Path, package: &str| {
        let database = format!("--admindir={}", root.join("var/lib/dpkg").display());
        machine.run("dpkg-query", &[&database, "-W", "-f", "${Architecture}", package])
    };
    let own = architecture(Path::new("/"), "bramble").map_err(|_| {
        anyhow!("the card gets a copy of Bramble's Debian package, which is not installed on this machine")
    })?;
    let of_card = architecture(root, "dpkg")?;
    ensure!(
        of_card == own,
        "its system is for {of_card}, and this node's package for {own}: flash the system that this node has"
    );
    Ok(())
}

/// A mounted partition of the card. If this command has mounted it, the mount is read-only at first, and ends
/// with this value. A mount that a desktop has made is used as it is, and stays.
struct CardPartition<'a> {
    machine: &'a dyn Machine,
    at: PathBuf,
    is_own_mount: bool,
}

impl<'a> CardPartition<'a> {
    fn open(machine: &'a dyn Machine, device: &Device) -> Result<Self> {
        if let Some(at) = device.mounts().pop() {
            return Ok(Self {
                machine,
                at: at.into(),
                is_own_mount: false,
            });
        }

        // A `TempDir` would delete the card's files if the unmount failed.
        let at = tempfile::tempdir()
            .cannot("create a directory in", std::env::temp_dir())?
            .keep();
        let partition = Self {
            machine,
            at,
            is_own_mount: true,
        };
        machine.run(
            "mount",
            &[
                "-o",
                "ro,nosuid,nodev",
                &device.path,
                &partition.at.to_string_lossy(),
            ],
        )?;
        Ok(partition)
    }

    fn make_writable(&self) -> CommandResult {
        if self.is_own_mount {
            self.machine
                .run("mount", &["-o", "remount,rw", &self.at.to_string_lossy()])?;
        }
        Ok(())
    }
}

impl Drop for CardPartition<'_> {
    fn drop(&mut self) {
        if self.is_own_mount {
            let _ = self
                .machine
                .run("umount", &["--lazy", &self.at.to_string_lossy()]);
            let _ = std::fs::remove_dir(&self.at);
        }
    }
}
