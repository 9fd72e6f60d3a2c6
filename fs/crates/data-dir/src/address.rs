//! Where a node is reached: an IP address or a host name, with a port.
//!
//! A `NodeAddress` is what the administrator has typed. It is stored, and sent to other nodes, as text. A
//! host name stays a name, and is resolved when it is used, because its address may change. Resolving skips
//! the addresses that other machines cannot reach, such as the loopback address that Debian gives a machine's
//! own name in /etc/hosts.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::str::FromStr;

use bramble_base::human::parse;
use serde::{Deserialize, Serialize};

/// The port of an address that names none.
pub const DEFAULT_PORT: u16 = 7400;
/// Longest host name, bytes.
const HOST_BYTES_MAX: usize = 253;

/// `IP:PORT` or `NAME:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum NodeAddress {
    /// A fixed address.
    Ip(SocketAddr),
    /// A name, whose address may change.
    Name { host: String, port: u16 },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
/// A text that is no address.
#[error(
    "{0:?} is not an address: give an IP address or a host name, with or without a port, as in 192.168.1.11 or pi-1.lan:7400"
)]
pub struct AddressSyntax(String);

/// Why a host name cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The machine's resolver has no answer.
    #[error("this machine cannot resolve the host name {0} ({1}): correct it, or give an IP address")]
    Unknown(String, String),
    /// There is no usable address in the answer.
    #[error("the host name {0} has no usable address: correct it, or give an IP address")]
    Nothing(String),
    /// A loopback address, which other machines cannot reach.
    #[error(
        "the host name {0} resolves to {1} on this machine, which other machines cannot reach: \
         correct /etc/hosts, or give an IP address"
    )]
    Loopback(String, IpAddr),
    /// No answer in time.
    #[error("looking up the host name {0} took too long: check the DNS server, or give an IP address")]
    Slow(String),
}

/// Finds the addresses of hosts. Blocks.
pub trait Resolver: Send + Sync + 'static {
    /// All addresses of `host`.
    fn look_up(&self, host: &str) -> io::Result<Vec<IpAddr>>;
}

/// The machine's own resolver.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemResolver;

impl Resolver for SystemResolver {
    fn look_up(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        Ok((host, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
    }
}

/// The addresses of `host` that other machines can reach; IPv4 first. Fails if there is none.
pub fn addresses_of(resolver: &dyn Resolver, host: &str) -> Result<Vec<IpAddr>, NameError> {
    let found = resolver
        .look_up(host)
        .map_err(|error| NameError::Unknown(host.to_owned(), error.to_string()))?;

    // A link-local address needs an interface, which a name does not give.
    let is_usable = |ip: &IpAddr| match ip {
        IpAddr::V4(_) => true,
        IpAddr::V6(ip) => !ip.is_unicast_link_local(),
    };
    let (loopback, mut others): (Vec<IpAddr>, Vec<IpAddr>) =
        found.into_iter().filter(is_usable).partition(IpAddr::is_loopback);
    others.sort_by_key(IpAddr::is_ipv6);

    match loopback.first() {
        _ if !others.is_empty() => Ok(others),
        Some(ip) => Err(NameError::Loopback(host.to_owned(), *ip)),
        None => Err(NameError::Nothing(host.to_owned())),
    }
}

impl NodeAddress {
    #[must_use]
    pub fn port(&self) -> u16 {
        match self {
            Self::Ip(address) => address.port(),
            Self::Name { port, .. } => *port,
        }
    }

    /// The address that it has now. Blocks if it is a name.
    pub fn resolve(&self, resolver: &dyn Resolver) -> Result<SocketAddr, NameError> {
        match self {
            Self::Ip(address) => Ok(*address),
            Self::Name { host, port } => {
                let addresses = addresses_of(resolver, host)?;
                let first = addresses
                    .first()
                    .ok_or_else(|| NameError::Nothing(host.clone()))?;
                Ok(SocketAddr::new(*first, *port))
            }
        }
    }

    /// Listens on this address. For a name, listens on all addresses of this machine, since the name's
    /// address may change.
    pub fn listen(&self) -> io::Result<std::net::TcpListener> {
        match self {
            Self::Ip(address) => std::net::TcpListener::bind(address),
            // The first call fails if this machine has no IPv6.
            Self::Name { port, .. } => std::net::TcpListener::bind((Ipv6Addr::UNSPECIFIED, *port))
                .or_else(|_| std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, *port))),
        }
    }
}

impl From<SocketAddr> for NodeAddress {
    fn from(address: SocketAddr) -> Self {
        Self::Ip(address)
    }
}

impl fmt::Display for NodeAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ip(address) => address.fmt(f),
            Self::Name { host, port } => write!(f, "{host}:{port}"),
        }
    }
}

impl FromStr for NodeAddress {
    type Err = AddressSyntax;

    fn from_str(text: &str) -> Result<Self, AddressSyntax> {
        // `parse::bare` strips quotes, and a comment that begins with `#`. But `IP#PORT` is the notation of
        // dnsmasq. Keep that text whole, so that it is refused, and does not silently get the default port.
        let has_port = text
            .split_once('#')
            .is_some_and(|(_, rest)| rest.parse::<u16>().is_ok());
        let text = if has_port { text } else { parse::bare(text) };

        if let Ok(address) = text.parse().or_else(|_| format!("{text}:{DEFAULT_PORT}").parse()) {
            return Ok(Self::Ip(address));
        }
        // An IPv6 address without brackets has colons, but no port.
        if let Ok(ip) = text.parse() {
            return Ok(Self::Ip(SocketAddr::new(ip, DEFAULT_PORT)));
        }

        let wrong = || AddressSyntax(text.to_owned());
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().map_err(|_| wrong())?),
            None => (text, DEFAULT_PORT),
        };
        // As a name, `localhost` would be refused when it resolves to a loopback address.
        if host.eq_ignore_ascii_case("localhost") {
            return Ok(Self::Ip(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)));
        }
        if is_host_name(host) {
            let host = host.to_owned();
            Ok(Self::Name { host, port })
        } else {
            Err(wrong())
        }
    }
}

fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
    };
    // A text that ends with a number was meant as an IP address.
    let last = text.rsplit('.').next().unwrap_or_default();
    text.len() <= HOST_BYTES_MAX
        && text.split('.').all(is_label)
        && !last.bytes().all(|byte| byte.is_ascii_digit())
}

impl TryFrom<String> for NodeAddress {
    type Error = AddressSyntax;

    fn try_from(text: String) -> Result<Self, AddressSyntax> {
        text.parse()
    }
}

impl From<NodeAddress> for String {
    fn from(address: NodeAddress) -> Self {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves every name to these addresses.
    struct FixedResolver(&'static [&'static str]);

    impl Resolver for FixedResolver {
        fn look_up(&self, _host: &str) -> io::Result<Vec<IpAddr>> {
            Ok(self.0.iter().map(|ip| ip.parse().unwrap()).collect())
        }
    }

    #[test]
    fn addresses_and_names_survive_a_round_trip() {
        for text in ["192.0.2.1:7400", "[2001:db8::1]:7400", "pi-1:7400", "pi-1.lan:80"] {
            assert_eq!(text.parse::<NodeAddress>().unwrap().to_string(), text);
        }
        for (typed, meant) in [
            ("localhost:7400", "127.0.0.1:7400"),
            ("192.0.2.1", "192.0.2.1:7400"),
            (" 192.0.2.1:99\u{a0}", "192.0.2.1:99"),
            ("2001:db8::1", "[2001:db8::1]:7400"),
            ("[2001:db8::1]", "[2001:db8::1]:7400"),
            ("pi-1", "pi-1:7400"),
        ] {
            assert_eq!(typed.parse::<NodeAddress>().unwrap().to_string(), meant);
        }
        for wrong in [
            "",
            "7400",
            "192.0.2:7400",
            "pi 1:7400",
            "pi..lan:1",
            ":1",
            "pi-1:x",
        ] {
            assert!(wrong.parse::<NodeAddress>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn names_that_lead_nowhere_are_explained() {
        let name: NodeAddress = "pi-1:7400".parse().unwrap();
        let resolve = |found: &'static [&'static str]| name.resolve(&FixedResolver(found));
        let both = resolve(&["127.0.1.1", "fe80::1", "2001:db8::1", "192.0.2.1"]);
        assert_eq!(both.unwrap().to_string(), "192.0.2.1:7400");
        assert_eq!(resolve(&["fe80::1"]), Err(NameError::Nothing("pi-1".into())));
        let why = resolve(&["127.0.1.1"]).unwrap_err().to_string();
        assert!(why.contains("127.0.1.1") && why.contains("/etc/hosts"), "{why}");
    }
}
