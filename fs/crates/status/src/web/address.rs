//! Chooses the address of the HTTP server, from the variable `BRAMBLE_WEB` and the node's own address.
//!
//! The variable can be on or off, a port, an IP address, or both. A wrong value leaves the server off,
//! because the administrator may have wanted to restrict it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bramble_base::human::parse;
use bramble_data_dir::address::NodeAddress;

/// The environment variable that moves the server or switches it off.
pub const WEB_VARIABLE: &str = "BRAMBLE_WEB";
const WEB_PORT: u16 = 7401;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{WEB_VARIABLE} is {0:?}: set it to off, a port, an IP address or IP:PORT, and restart the daemon")]
pub(super) struct WebSettingError(String);

/// The address to bind for a value of [`WEB_VARIABLE`], on a node that listens on `node`. `None` means off.
pub(super) fn choose(setting: &str, node: &NodeAddress) -> Result<Option<SocketAddr>, WebSettingError> {
    let text = parse::keyword(setting);
    let text = text.trim_start_matches("http://").trim_end_matches('/');
    let text = text.replace("localhost", "127.0.0.1");

    let on_port = |port| SocketAddr::new(default_ip(node), port);
    let address = match parse::boolean(&text) {
        Ok(is_on) => return Ok(is_on.then(|| on_port(WEB_PORT))),
        _ if text.is_empty() => Some(on_port(WEB_PORT)),
        _ => {
            let port = text.strip_prefix(':').unwrap_or(&text).parse().map(on_port);
            let ip = text.trim_matches(['[', ']']).parse();
            let with_ip = ip.map(|ip| SocketAddr::new(ip, WEB_PORT));
            port.or(with_ip).or_else(|_| text.parse()).ok()
        }
    };

    let usable = address.filter(|address| address.port() != 0);
    usable
        .map(Some)
        .ok_or_else(|| WebSettingError(setting.to_owned()))
}

/// The text of a warning if `setting` is no valid value of [`WEB_VARIABLE`].
#[must_use]
pub fn setting_warning(setting: &str) -> Option<String> {
    let any_node = SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into();
    choose(setting, &any_node).err().map(|error| error.to_string())
}

/// A wildcard address, because the page should also answer on the virtual address, which comes and goes. A
/// node on the loopback interface keeps its page there.
fn default_ip(node: &NodeAddress) -> IpAddr {
    match node {
        NodeAddress::Ip(node) if node.ip().is_loopback() => node.ip(),
        // Only IPv4, because a machine in a private IPv4 network often has a public IPv6 address too.
        NodeAddress::Ip(SocketAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
        _ => Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// The address at which clients reach a server that has bound `bound`.
pub(super) fn reached_at(bound: SocketAddr, node: &NodeAddress) -> NodeAddress {
    match node.clone() {
        _ if !bound.ip().is_unspecified() => bound.into(),
        NodeAddress::Ip(node) => SocketAddr::new(node.ip(), bound.port()).into(),
        NodeAddress::Name { host, .. } => NodeAddress::Name {
            host,
            port: bound.port(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setting_and_the_node_decide_the_address() {
        for (setting, node, bound, reached) in [
            ("", "192.0.2.1", "0.0.0.0:7401", "192.0.2.1:7401"),
            ("On", "127.0.0.5:9", "127.0.0.5:7401", "127.0.0.5:7401"),
            (" 8080\r", "pi-1", "[::]:8080", "pi-1:8080"),
            (":80 # moved", "2001:db8::1", "[::]:80", "[2001:db8::1]:80"),
            ("Localhost", "pi-1", "127.0.0.1:7401", "127.0.0.1:7401"),
            ("::1", "pi-1", "[::1]:7401", "[::1]:7401"),
            ("http://192.0.2.7:81/", "pi-1", "192.0.2.7:81", "192.0.2.7:81"),
        ] {
            let node = node.parse().unwrap();
            let address = choose(setting, &node).unwrap().unwrap();
            assert_eq!(address.to_string(), bound);
            assert_eq!(reached_at(address, &node).to_string(), reached);
        }
        let node = "pi-1".parse().unwrap();
        for off in ["off", "No", "0"] {
            assert_eq!(choose(off, &node), Ok(None));
        }
        for wrong in ["of", "74010", "127.0.0.1:0", "192.0.2"] {
            assert_eq!(choose(wrong, &node), Err(WebSettingError(wrong.into())));
            assert!(setting_warning(wrong).unwrap().contains(wrong));
        }
    }
}
