//! Holds the port of a daemon's HTTP server (the status page), and releases it to a node that needs it.
//!
//! Several nodes on one machine often listen on 7400, 7401 and 7402. The HTTP server of the first may then
//! have taken the port that the second needs to talk to the cluster, which matters more. So each server also
//! listens on an abstract Unix socket, where another process can ask for the port. Like a port, such a socket
//! belongs to a network namespace and ends with its process.
//!
//! No bytes are exchanged. The node connects (`listen_with_priority`), and the server closes first its port
//! and then that connection (`WebPort::requested`).

use std::io::{self, Read as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net as unix;
use std::time::Duration;

use tokio::net::{TcpListener, UnixListener, UnixStream};

use super::address::NodeAddress;

/// The name of a server's abstract socket is this prefix and the server's address.
const SOCKET_PREFIX: &str = "bramble-web/";
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a refused request. Any user can connect to an abstract socket, and this limits the work
/// that others can cause.
const REFUSAL_PAUSE: Duration = Duration::from_millis(10);

/// The HTTP server's listener, and the socket on which nodes ask for its port.
pub struct WebPort {
    pub listener: TcpListener,
    release_requests: UnixListener,
}

impl WebPort {
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        // This socket comes first, so that a node never finds the port taken and nobody to ask.
        let release_requests = UnixListener::bind(format!("\0{SOCKET_PREFIX}{address}"))?;
        let listener = match TcpListener::bind(address).await {
            // The machine may have no IPv6.
            Err(_) if address.ip() == Ipv6Addr::UNSPECIFIED => {
                TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await?
            }
            bound => bound?,
        };
        Ok(Self {
            listener,
            release_requests,
        })
    }

    /// Waits until a process of the same user asks for the port. The caller must close the port, and then
    /// drop the returned stream, for which that process waits.
    pub async fn requested(&self) -> UnixStream {
        let own_uid = rustix::process::geteuid().as_raw();
        loop {
            match self.release_requests.accept().await {
                Ok((stream, _)) if stream.peer_cred().is_ok_and(|peer| peer.uid() == own_uid) => {
                    return stream;
                }
                _ => tokio::time::sleep(REFUSAL_PAUSE).await,
            }
        }
    }
}

/// Listens on a node's address. If the HTTP server of another node has the port, that server releases it first.
pub fn listen_with_priority(node: &NodeAddress) -> io::Result<std::net::TcpListener> {
    match node.listen() {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
        outcome => return outcome,
    }

    // The kernel lists all abstract sockets, and the names of ours have the addresses of the servers.
    let sockets = std::fs::read("/proc/net/unix").unwrap_or_default();
    let sockets = String::from_utf8_lossy(&sockets);
    let servers = sockets
        .lines()
        .filter_map(|line| line.split_once(SOCKET_PREFIX)?.1.parse().ok());
    for server in servers.filter(|server| conflicts(*server, node)) {
        // If the server keeps the port, the next call reports that.
        let _ = request_release(server);
    }

    node.listen()
}

/// Whether an HTTP server at `server` keeps a node from listening on `node`. A node with a host name listens
/// on all addresses.
fn conflicts(server: SocketAddr, node: &NodeAddress) -> bool {
    let has_other_ip = matches!(node, NodeAddress::Ip(node) if node.ip() != server.ip());
    server.port() == node.port() && (server.ip().is_unspecified() || !has_other_ip)
}

/// Asks the server for its port, and waits until it closes the connection.
fn request_release(server: SocketAddr) -> io::Result<()> {
    let name = unix::SocketAddr::from_abstract_name(format!("{SOCKET_PREFIX}{server}"))?;
    let mut stream = unix::UnixStream::connect_addr(&name)?;
    stream.set_read_timeout(Some(RELEASE_TIMEOUT))?;
    stream.read(&mut [0]).map(drop)
}
