//! Finds the IP address at which other machines reach this one.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, anyhow};
use bramble_data_dir::address::{NodeAddress, SystemResolver};
use bramble_data_dir::config::Config;
use bramble_data_dir::layout::{self, Layout};

/// Addresses that are reserved for documentation, so only the default route leads to them. They serve to ask
/// the kernel for the source address of that route. Nothing is sent to them.
const DISTANT_ADDRESSES: [&str; 2] = ["203.0.113.1", "2001:db8::1"];

/// The node's IP address for Swarm and keepalived.
///
/// That is the address to which the node's `listen` setting resolves, unless the setting is an mDNS name
/// (`.local`). avahi resolves the machine's own name to the address of any interface, which can be a bridge
/// of Docker. So for such a name, the function takes the address from which this machine reaches another
/// node, or else that of the default route.
pub(crate) fn own_address(layout: &Layout, config: &Config) -> Result<IpAddr> {
    let resolved = config.listen.resolve(&SystemResolver)?.ip();
    if !matches!(&config.listen, NodeAddress::Name { host, .. } if host.to_lowercase().ends_with(".local")) {
        return Ok(resolved);
    }

    let members = layout::load_members(layout);
    let others = members
        .iter()
        .filter(|(_, member)| member.listen != config.listen.to_string());
    let routed = others
        .map(|(_, member)| member.listen.as_str())
        .chain(DISTANT_ADDRESSES)
        .filter_map(|address| address.parse::<NodeAddress>().ok()?.resolve(&SystemResolver).ok())
        .filter(|address| address.is_ipv4() == resolved.is_ipv4())
        .find_map(|address| source_address(address).ok());
    Ok(routed.unwrap_or(resolved))
}

/// The address from which this machine reaches `peer`. The kernel chooses it when a UDP socket connects, and
/// sends nothing.
pub(crate) fn source_address(peer: SocketAddr) -> Result<IpAddr> {
    let any: SocketAddr = if peer.is_ipv4() {
        ([0, 0, 0, 0], 0).into()
    } else {
        ([0; 16], 0).into()
    };
    let asked = std::net::UdpSocket::bind(any).and_then(|socket| {
        socket.connect(peer)?;
        socket.local_addr()
    });
    asked
        .map(|local| local.ip())
        .map_err(|error| anyhow!("no network route leads to {peer} ({error}): check --peer, or add --listen"))
}
