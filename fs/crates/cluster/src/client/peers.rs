//! This node's connections to the other nodes, all over TLS.
//!
//! On a single connection, a Raft snapshot or a chunk (up to 1 MiB of file data) would delay the heartbeats
//! that keep the leader in office. So [`Peers`] keeps one gRPC channel for each address and kind of traffic
//! ([`Lane`]). A channel connects at its first call, and again at the next call after it has broken. Each
//! attempt to connect has a timeout.
//!
//! Log entries and batches of changes use no gRPC, but *frames*: messages with only a length before them
//! (`frames.rs`). [`Peers::open_frames`] opens such a connection, and its caller owns it.
//!
//! TLS proves that a peer belongs to the cluster, but only the lane for chunks also checks which node it is.
//! So Raft's messages name their target themselves. Lanes keep no order among each other. Dropping a channel
//! from [`Peers`] cancels no call, because each caller has its own clone.
//!
//! Throughout, `listen` is the address on which a node listens: IP:PORT or NAME:PORT.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bramble_data_dir::address::{Resolver, SystemResolver};
use bramble_data_dir::tls;
use futures::future::BoxFuture;
use hyper::rt::Executor;
use parking_lot::Mutex;
use raftstore::meta::NodeId;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tower::BoxError;

use super::names::HostNames;
use super::wire::{WireError, innermost};
use crate::frames::FrameProtocol;

/// Largest message, bytes. It must hold the largest log entry, which has almost 4 MiB.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// A peer that does not accept a connection within this time counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The same, including the lookup of a host name and the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// HTTP/2's flow control: the bytes that a sender may have in flight in one call. The server uses it too.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The same for all calls of one connection together.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// [`is_refused`] waits this long. A machine that has not answered by then may still run a daemon.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(200);

/// A kind of traffic. Each has its own connection to each peer, so that it never waits behind another kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Heartbeats, votes, keep-alives, leases, reads, and proposals other than batches: small and urgent.
    Urgent,
    /// Raft's snapshots.
    Bulk,
    /// Measurements of the link, which must not wait behind other messages. Also node reports (a node's
    /// warnings and counters for `status`). Both exceed one packet, so a link with a wrong MTU drops them. In
    /// the urgent lane, they would then block the small keep-alives.
    Probes,
    /// Chunks to and from the peer with this id. Both ends serve this connection on a separate Tokio runtime,
    /// so that file data cannot delay Raft.
    Chunks(NodeId),
}

/// Spawns the tasks of a connection on a runtime.
struct RuntimeExecutor(Handle);

impl Executor<BoxFuture<'static, ()>> for RuntimeExecutor {
    fn execute(&self, task: BoxFuture<'static, ()>) {
        self.0.spawn(task);
    }
}

/// A connection that carries frames, and no gRPC.
pub type FrameConnection = TlsStream<TcpStream>;

/// All connections of this node.
pub struct Peers {
    tls: ClientTlsConfig,
    /// The TLS settings for connections with frames. `None` in callers that only use gRPC: only a running
    /// node sends log entries and batches.
    frame_tls: Option<rustls::ClientConfig>,
    names: Arc<HostNames>,
    /// Runtime for [`Lane::Chunks`]. Without it, the caller's runtime is used.
    chunk_runtime: Option<Handle>,
    /// The gRPC channels, by address and lane.
    channels: Mutex<HashMap<(String, Lane), Channel>>,
}

impl Peers {
    /// `tls` proves to other nodes who this node is.
    #[must_use]
    pub fn new(tls: ClientTlsConfig) -> Self {
        Self::with_resolver(tls, Arc::new(SystemResolver))
    }

    /// Like [`Peers::new`], but `resolver` looks up the host names.
    #[must_use]
    pub fn with_resolver(tls: ClientTlsConfig, resolver: Arc<dyn Resolver>) -> Self {
        Self {
            tls,
            names: Arc::new(HostNames::new(resolver)),
            frame_tls: None,
            chunk_runtime: None,
            channels: Mutex::default(),
        }
    }

    /// Makes `runtime` serve the connections for chunks.
    #[must_use]
    pub fn with_chunk_runtime(mut self, runtime: Handle) -> Self {
        self.chunk_runtime = Some(runtime);
        self
    }

    /// Enables [`Peers::open_frames`], with these TLS settings.
    #[must_use]
    pub fn with_frames(mut self, tls: rustls::ClientConfig) -> Self {
        self.frame_tls = Some(tls);
        self
    }

    /// Opens a new connection for `protocol`. It is not cached or shared, because answers are matched with
    /// requests only by their order.
    pub async fn open_frames(
        &self,
        listen: &str,
        protocol: FrameProtocol,
    ) -> Result<FrameConnection, WireError> {
        let Some(mut config) = self.frame_tls.clone() else {
            return Err(WireError::Malformed("this caller sends no frames".into()));
        };
        config.alpn_protocols = vec![protocol.name().to_vec()];

        let open = async {
            let uri = format!("https://{listen}").parse()?;
            let name = tls::SERVER_NAME.try_into()?;
            let socket = self.names.open(uri, CONNECT_TIMEOUT).await?.into_inner();
            Ok::<_, BoxError>(TlsConnector::from(Arc::new(config)).connect(name, socket).await?)
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, open)
            .await
            .map_err(|_| WireError::Unreachable("no answer in time".into()))?
            .map_err(|error| WireError::Unreachable(innermost(&*error)))
    }

    /// Returns the gRPC channel to the node on `listen`, and creates it if there is none.
    ///
    /// # Errors
    /// If the address is malformed. This method does not connect, so an unreachable peer shows only in the
    /// calls on the channel.
    pub fn channel(&self, listen: &str, lane: Lane) -> Result<Channel, WireError> {
        let mut channels = self.channels.lock();
        let key = (listen.to_owned(), lane);
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }

        let endpoint = match lane {
            Lane::Urgent | Lane::Bulk | Lane::Probes => endpoint(listen, self.tls.clone())?,
            Lane::Chunks(node) => {
                // Asking for the peer's own name (SNI), and not for the name that all nodes share, tells its
                // server that this connection is for chunks. TLS also checks that it is the right node.
                let endpoint = endpoint(listen, self.tls.clone().domain_name(tls::node_name(node)))?;
                match &self.chunk_runtime {
                    Some(runtime) => endpoint.executor(RuntimeExecutor(runtime.clone())),
                    None => endpoint,
                }
            }
        };

        let channel = self.names.connect(&endpoint, CONNECT_TIMEOUT);
        channels.insert(key, channel.clone());
        Ok(channel)
    }

    /// Makes the next call open a new connection. After a brief outage, an old connection may hang for much
    /// longer, until TCP tries again.
    pub fn renew(&self, listen: &str, lane: Lane) {
        let key = (listen.to_owned(), lane);
        self.channels.lock().remove(&key);
    }

    /// Drops connections to addresses that no member uses any more.
    pub fn retain(&self, is_used: impl Fn(&str) -> bool) {
        self.channels.lock().retain(|(listen, _), _| is_used(listen));
    }
}

/// True if the machine of `listen` (IP:PORT) is up, and reports that no process listens there. False if it
/// does not answer in time.
pub async fn is_refused(listen: &str) -> bool {
    let connecting = tokio::net::TcpStream::connect(listen);
    let connected = tokio::time::timeout(REFUSAL_TIMEOUT, connecting).await;
    let refused = |error: &std::io::Error| error.kind() == std::io::ErrorKind::ConnectionRefused;
    matches!(connected, Ok(Err(error)) if refused(&error))
}

/// Describes a connection to the node that listens on `listen`.
///
/// # Errors
/// If the address or the certificates are malformed.
pub fn endpoint(listen: &str, tls: ClientTlsConfig) -> Result<Endpoint, WireError> {
    let unusable = |error: tonic::transport::Error| WireError::Unreachable(format!("{listen}: {error}"));
    let endpoint = Endpoint::from_shared(format!("https://{listen}")).map_err(unusable)?;
    Ok(endpoint
        .tls_config(tls)
        .map_err(unusable)?
        .connect_timeout(HANDSHAKE_TIMEOUT)
        .tcp_nodelay(true)
        .initial_stream_window_size(Some(STREAM_WINDOW_BYTES))
        .initial_connection_window_size(Some(CONNECTION_WINDOW_BYTES)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_where_nobody_listens_is_told_from_one_that_is_busy() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listen = socket.local_addr().unwrap().to_string();
        assert!(is_refused(&listen).await);
        let _listener = socket.listen(8).unwrap();
        assert!(
            !is_refused(&listen).await,
            "nobody accepts, but a process is there"
        );
        assert!(!is_refused("no address").await);
    }
}
