//! Sets up keepalived on a new node, so that the node can take the cluster's virtual address.
//!
//! The virtual address is one IP address that keepalived keeps on a healthy node. All nodes need the same
//! address, password and VRRP router id. So a new node takes them from the other nodes where it can.
//! `crate::vip` writes the configuration. This module chooses its settings, and starts the service. `bramble
//! bootstrap` and the first boot of a spare card call it once the daemon runs.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bramble_data_dir::files;
use bramble_data_dir::memory_dir::MemoryDir;

use super::machine::Machine;
use super::say;
use crate::command::{CommandResult, admin};
use crate::vip::check::DockerArgs;
use crate::vip::{self, SharedVip, VipArgs, VirtualAddress};

const UNIT: &str = "keepalived.service";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether a node has taken the address. After that, the setup goes on without an error.
const HOLDER_CHECKS_MAX: u32 = 15;

pub(super) struct AddressSetup<'a> {
    pub(super) machine: &'a dyn Machine,
    pub(super) store: &'a Path,
    /// keepalived's configuration file.
    pub(super) output: &'a Path,
    /// The network interface that the administrator has chosen.
    pub(super) interface: Option<String>,
    /// Which Docker must answer for this node to have the address.
    pub(super) docker: DockerArgs,
}

impl AddressSetup<'_> {
    /// Sets up the address that the administrator has given. If other nodes have that address already, this
    /// node also takes their password and router id.
    pub(super) fn give(&self, address: VirtualAddress) -> CommandResult {
        match SharedVip::of_cluster(self.store) {
            Ok(Some(shared)) if shared.address == address => self.give_shared(&shared),
            _ => self.apply(Some(address), |args| vip::configure(&args)),
        }
    }

    /// Sets up the address with settings that come from another node.
    pub(super) fn give_shared(&self, shared: &SharedVip) -> CommandResult {
        self.apply(None, |args| shared.configure(args))
    }

    /// Sets up the address if the administrator has given none: with this node's earlier settings, or else
    /// with those of the other nodes. The node also works without the address, so a failure is only a
    /// warning.
    pub(super) fn inherit(&self, has_joined_swarm: bool) {
        let inherited = if MemoryDir::of(self.store).device_store().vip().exists() {
            self.apply(None, |args| vip::configure(&args))
        } else {
            self.inherit_from_others(has_joined_swarm)
        };
        if let Err(why) = inherited {
            say(&format!(
                "WARNING: this command has set up no virtual address: {why}"
            ));
        }
    }

    fn inherit_from_others(&self, has_joined_swarm: bool) -> CommandResult {
        let Some(shared) = SharedVip::of_cluster(self.store)? else {
            return Ok(());
        };

        let ip = shared.address.ip;
        let status = admin::detailed_status(self.store, admin::details_with_fresh_docker())?;

        // If this command has just joined the Swarm, the daemon's status may not show that yet, and does not
        // count.
        if !has_joined_swarm
            && status
                .own_member()
                .is_some_and(|own| status.cluster.is_outside_of_swarm(own))
        {
            say(&format!(
                "note: this machine is not in the Swarm, so it does not take the virtual address {ip}"
            ));
            return Ok(());
        }

        say(&format!("this node inherits the virtual address {ip}"));
        self.give_shared(&shared)
    }

    /// Writes keepalived's configuration with `write`, which returns whether the file has changed. On a
    /// machine with systemd, then enables and reloads keepalived.
    fn apply(
        &self,
        address: Option<VirtualAddress>,
        write: impl FnOnce(VipArgs) -> Result<bool>,
    ) -> CommandResult {
        let parent = files::parent(self.output);
        std::fs::create_dir_all(parent).map_err(|error| anyhow!("{}: {error}", parent.display()))?;
        let has_changed = write(VipArgs::new(
            self.store,
            address,
            self.interface.clone(),
            self.docker.clone(),
            self.output,
        ))?;
        if has_changed {
            let next = if self.machine.has_systemd() {
                ""
            } else {
                ": now reload keepalived"
            };
            say(&format!("{} is written{next}", self.output.display()));
        }

        if !self.machine.has_systemd() {
            return Ok(());
        }
        if self.machine.run("systemctl", &["cat", UNIT]).is_err() {
            bail!("keepalived is not installed: `apt install keepalived`, then repeat this command");
        }
        self.machine.run("systemctl", &["enable", UNIT])?;
        self.machine.run("systemctl", &["reload-or-restart", UNIT])?;

        self.wait_for_holder()
    }

    /// Waits until some node has the address, or may have it for all that this node knows. Until then,
    /// `bramble status` reports a problem, and scripts run it right after `bootstrap`.
    fn wait_for_holder(&self) -> CommandResult {
        for _ in 0..HOLDER_CHECKS_MAX {
            let nodes = admin::detailed_status(self.store, admin::details_with_fresh_docker())?
                .cluster
                .nodes;
            if nodes
                .iter()
                .any(|node| node.holds_address() || node.is_host_unknown())
            {
                break;
            }
            std::thread::sleep(CHECK_INTERVAL);
        }
        Ok(())
    }
}
