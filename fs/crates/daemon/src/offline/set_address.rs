//! Changes a node's address in one store, without the cluster.
//!
//! Nodes find each other by the addresses in the replicated state, which only a leader can change. If all
//! machines have new addresses, they cannot elect one. So the administrator tells each store directly.
//!
//! A node's own address is in its configuration. For another node, the store gets an *override*
//! ([`address_overrides`]), which names the address that it replaces. It applies only while the replicated
//! state still has that old address, so it cannot hide a later change.

use bramble_data_dir::address::NodeAddress;
use bramble_data_dir::address_overrides::{self, SetAddress};
use bramble_data_dir::config::{Config, ConfigError};
use bramble_data_dir::layout::{self, Layout, StoreError};
use bramble_data_dir::listen::{ListenError, check_listen};

#[derive(Debug, thiserror::Error)]
pub enum SetAddressError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("this node knows no node {name}, but {names}")]
    UnknownNode { name: String, names: String },
}

/// Whose address [`set_address`] has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangedAddress {
    /// This node's own. It listens there from its next start on.
    Own,
    /// Another node's. This node connects to it there.
    Other,
}

/// Sets the address of the node `name` in the store of `layout`, durably.
pub fn set_address(
    layout: &Layout,
    name: &str,
    listen: &NodeAddress,
) -> Result<ChangedAddress, SetAddressError> {
    let mut config = Config::load(layout)?;
    if name == config.name {
        config.listen = listen.clone();
        config.validate()?;
        check_listen(listen)?;
        let saved = config.save(layout);
        saved.map_err(|error| StoreError::io(&layout.config(), error))?;
        return Ok(ChangedAddress::Own);
    }

    let mut members = layout::load_members(layout);
    let names: Vec<&str> = members.iter().map(|(_, member)| member.name.as_str()).collect();
    let names = names.join(", ");
    let Some((_, member)) = members.iter_mut().find(|(_, member)| member.name == name) else {
        return Err(SetAddressError::UnknownNode {
            name: name.to_owned(),
            names,
        });
    };

    let mut overrides = address_overrides::load(layout);
    let earlier = overrides
        .iter()
        .find(|set| set.name == name && set.listen == member.listen);
    let set = SetAddress {
        name: name.to_owned(),
        listen: listen.to_string(),
        // After an earlier override, `member.listen` is that override's address, which the replicated state
        // has never had. The new override must replace the same address as the earlier one.
        instead_of: earlier.map_or_else(|| member.listen.clone(), |set| set.instead_of.clone()),
    };

    member.listen.clone_from(&set.listen);
    overrides.retain(|other| other.name != name);
    overrides.push(set);
    layout::save_json(layout, &layout.addresses(), &overrides)?;
    layout::save_members(layout, &members)?;
    Ok(ChangedAddress::Other)
}
