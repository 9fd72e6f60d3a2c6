//! Hands the settings of the virtual address from one node to a new one.
//!
//! keepalived keeps that address on one healthy node, but only if all nodes have the same address, password
//! and VRRP router id. A node with other settings would take the address beside its holder. So a joining node
//! asks the daemons of the others for their settings (`of_cluster`), and a spare card carries those of the
//! node that has prepared it (`load`).

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, anyhow};
use bramble_data_dir::files;
use bramble_data_dir::layout::Layout;
use bramble_proto::VirtualAddressRequest;
use raftstore::disk::RealDisk;
use serde::{Deserialize, Serialize};

use super::{VipArgs, VipSettings, VirtualAddress, configure, password, saved_settings};
use crate::command::Explain as _;
use crate::command::all_nodes;

/// The settings that a new node takes over. A spare card stores them as JSON.
#[derive(Serialize, Deserialize)]
pub(crate) struct SharedVip {
    pub(crate) address: VirtualAddress,
    password: Option<String>,
    router_id: Option<u8>,
    /// Counts only on a machine that has such an interface.
    interface: Option<String>,
}

impl From<VipSettings> for SharedVip {
    fn from(saved: VipSettings) -> Self {
        Self {
            address: saved.address,
            password: saved.password,
            router_id: saved.router_id,
            interface: saved.interface,
        }
    }
}

impl SharedVip {
    /// This node's settings, with the present password from its file. `None` if this node has no virtual
    /// address.
    pub(crate) fn load(store: &Path) -> Result<Option<Self>> {
        let layout = Layout::new(Arc::new(RealDisk), store);
        if !layout.vip().exists() {
            return Ok(None);
        }

        let mut saved = saved_settings(&layout)?;
        saved.password = saved.password_file.as_deref().map(password).transpose()?;
        Ok(Some(saved.into()))
    }

    /// Asks all nodes, and returns the settings of the first one that has complete ones. `None` if the
    /// cluster has no virtual address. Fails if it has one whose password is unknown, or if no other node
    /// answers.
    pub(crate) fn of_cluster(store: &Path) -> Result<Option<Self>> {
        let answers = all_nodes::ask(store, VirtualAddressRequest {}, |answer| Ok(answer.json))?;
        let all = answers
            .given
            .iter()
            .filter_map(|(_, json)| serde_json::from_str::<VipSettings>(json).ok());

        // Settings that an older version has saved name a password file, but have no copy of the password.
        let (complete, older): (Vec<_>, Vec<_>) =
            all.partition(|saved| saved.password.is_some() == saved.password_file.is_some());
        match complete.into_iter().next() {
            // Without the password, this node would take the address beside its holder.
            None if !older.is_empty() => Err(anyhow!(
                "the other nodes have saved no copy of keepalived's password. \
                 Run `bramble vip` on one of them"
            )),
            // The one answer is this node's own, so it is unknown whether the cluster has an address.
            None if answers.given.len() == 1 && !answers.missing.is_empty() => Err(anyhow!(
                "it cannot ask {}. If the cluster has an address, add --vip",
                answers.missing.join(", ")
            )),
            found => Ok(found.map(Self::from)),
        }
    }

    /// Writes keepalived's configuration with these settings, and the password to a file beside it. `args`
    /// gives the rest, and its interface takes precedence. Returns whether the configuration has changed.
    pub(crate) fn configure(&self, mut args: VipArgs) -> Result<bool> {
        let interface = self
            .interface
            .clone()
            .filter(|name| Path::new("/sys/class/net").join(name).exists());
        args.address = Some(self.address);
        args.router_id = self.router_id;
        args.interface = args.interface.or(interface);

        if let (Some(password), Some(output)) = (&self.password, &args.output) {
            let path = args
                .password_file
                .insert(output.with_file_name("bramble-password"));
            files::replace_file(&RealDisk, path, password.as_bytes(), 0o600).cannot("write", &path)?;
        }

        configure(&args)
    }
}
