//! Network namespaces with a switch between them, and ports on the loopback address. No packet leaves the machine.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;

use rustix::net::{AddressFamily, SocketFlags, SocketType};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::command::run_line;
use crate::janitor::{JanitorProcess, Resource};
use crate::{HostError, Result};

pub fn add_netns(janitor: &JanitorProcess, name: &str) -> Result<()> {
    janitor.register(Resource::Netns, name)?;
    run_line(&format!("ip netns add {name}"))?;
    run_line(&format!("ip -n {name} link set lo up")).map(drop)
}

/// Creates the namespace `switch` with the interface `bridge`.
pub fn add_switch(janitor: &JanitorProcess, switch: &str) -> Result<()> {
    add_netns(janitor, switch)?;
    run_line(&format!("ip -n {switch} link add bridge up type bridge")).map(drop)
}

/// Creates the namespace `host`. A cable leads from its `eth0` to the interface `port` of the switch.
pub fn add_host(janitor: &JanitorProcess, host: &str, ip: &str, switch: &str, port: &str) -> Result<()> {
    add_netns(janitor, host)?;
    run_line(&format!(
        "ip -n {host} link add eth0 type veth peer name {port} netns {switch}"
    ))?;
    run_line(&format!("ip -n {host} addr add {ip}/24 dev eth0"))?;
    run_line(&format!("ip -n {host} link set eth0 up"))?;
    run_line(&format!("ip -n {switch} link set {port} master bridge up")).map(drop)
}

/// Moves the calling thread into a namespace. This must not be the main thread, or the janitor kills the process.
pub fn enter_netns(name: &str) -> Result<()> {
    let path = Path::new("/run/netns").join(name);
    File::open(&path)
        .and_then(|netns| {
            Ok(move_into_link_name_space(
                netns.as_fd(),
                Some(LinkNameSpaceType::Network),
            )?)
        })
        .map_err(HostError::io("enter", &path))
}

/// A port for a server that starts later. The kernel picks it for no other socket, and refuses connections until then.
#[derive(Debug)]
pub struct ReservedPort {
    pub address: SocketAddr,
    _socket: OwnedFd,
}

impl ReservedPort {
    pub fn new() -> io::Result<Self> {
        let socket = rustix::net::socket_with(
            AddressFamily::INET,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )?;
        // With this option, a server can listen on the port while this socket stays bound to it.
        rustix::net::sockopt::set_socket_reuseaddr(&socket, true)?;
        rustix::net::bind(&socket, &SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
        Ok(Self {
            address: rustix::net::getsockname(&socket)?.try_into()?,
            _socket: socket,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_reserved_port_refuses_connections_until_its_server_listens() {
        let port = ReservedPort::new().unwrap();
        assert!(TcpStream::connect(port.address).is_err());
        let _server = TcpListener::bind(port.address).unwrap();
        TcpStream::connect(port.address).unwrap();
    }
}
