//! Gives a node the cluster's virtual address, and starts keepalived.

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
const HOLDER_CHECKS_MAX: u32 = 15;

pub(super) struct AddressSetup<'a> {
    pub(super) machine: &'a dyn Machine,
    pub(super) store: &'a Path,
    /// keepalived's configuration file.
    pub(super) output: &'a Path,
    pub(super) interface: Option<String>,
    pub(super) docker: DockerArgs,
}

impl AddressSetup<'_> {
    /// If the cluster has this address already, its password and its router id apply.
    pub(super) fn give(&self, address: VirtualAddress) -> CommandResult {
        match SharedVip::of_cluster(self.store) {
            Ok(Some(shared)) if shared.address == address => self.give_shared(&shared),
            _ => self.apply(Some(address), |args| vip::configure(&args)),
        }
    }

    pub(super) fn give_shared(&self, shared: &SharedVip) -> CommandResult {
        self.apply(None, |args| shared.configure(args))
    }

    /// Uses this node's earlier settings, or else those of the others. The node works without, so a failure is a warning.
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
        let (ip, status) = (
            shared.address.ip,
            admin::detailed_status(self.store, admin::fresh_docker())?,
        );
        // The daemon may not know of the join yet.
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

    /// Until a node has the address, `status` says ACT. Scripts run it right after `bootstrap`.
    fn wait_for_holder(&self) -> CommandResult {
        for _ in 0..HOLDER_CHECKS_MAX {
            let nodes = admin::detailed_status(self.store, admin::fresh_docker())?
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
