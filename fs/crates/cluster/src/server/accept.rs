//! Accepts connections on the node's port, does their TLS handshakes, and sorts them for four servers
//! (`listen.rs`).
//!
//! The handshake shows the kind of a connection. The first rule that fits decides:
//!
//! 1. The caller shows no certificate. It may be a machine that wants to join: a *joiner*.
//! 2. The caller has selected a protocol with *frames* (ALPN). These are messages with only a length before
//!    them, which carry log entries and batches without gRPC (`frames.rs`).
//! 3. The caller has asked for the server name `node-ID.bramble` (SNI), and not for the name that all nodes
//!    share. By convention, such a connection carries chunks, the pieces of file data. A separate runtime
//!    serves it, so that file data cannot delay Raft.
//! 4. Any other connection carries a member's ordinary gRPC calls.
//!
//! Anyone on the network can connect without a certificate. Such callers must not use up the memory or the
//! open files that the nodes need:
//!
//! - They reach only the server for joiners, because rule 1 comes first. If a caller does show a certificate,
//!   TLS checks it against the cluster's authority.
//! - Handshakes and joiners are limited in number and in time.
//! - At a limit, a new caller displaces an old one from the address with the most connections. So idle
//!   connections cannot lock a real node out.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bramble_base::task::SpawnBoxed as _;
use bramble_data_dir::tls;
use futures::future::{BoxFuture, Fuse, FusedFuture as _};
use futures::{FutureExt, StreamExt};
use rustls::ServerConfig;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::{Connected, TcpIncoming};

use super::buffered_socket::BufferedSocket;
use super::connection_slots::ConnectionSlots;
use crate::frames::FrameProtocol;
use crate::silent_peers;

/// Concurrent TLS handshakes. If there are more, an old one is aborted. That hardly hits a real node, whose
/// handshake takes milliseconds.
const HANDSHAKES_MAX: usize = 256;
/// A caller that takes longer for the TLS handshake is dropped.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections without a certificate. If there are more, an old one is closed.
const JOINERS_MAX: usize = 64;
/// Those of them that come from one address.
const JOINERS_PER_ADDRESS_MAX: usize = 8;
/// Accepted connections that wait for their server.
const QUEUED_MAX: usize = 8;
/// A connection without a certificate is closed after this time, which is longer than any join takes.
const JOIN_TIMEOUT: Duration = Duration::from_secs(40);
/// Pause after a failed accept. If no open files are left, the next attempt fails as well, and the loop would
/// spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A connection of a caller that has shown a certificate of this cluster.
pub type MemberConnection = TlsStream<BufferedSocket>;

/// A connection of a caller without a certificate. It closes itself after [`JOIN_TIMEOUT`], or when it is
/// evicted.
pub struct JoinerConnection {
    stream: TlsStream<BufferedSocket>,
    /// Completes when the connection must close.
    end: Fuse<BoxFuture<'static, ()>>,
}

impl JoinerConnection {
    fn new(stream: TlsStream<BufferedSocket>, evicted: oneshot::Receiver<()>) -> Self {
        let end = async move {
            let _ = tokio::time::timeout(JOIN_TIMEOUT, evicted).await;
        };
        let end = end.boxed().fuse();
        Self { stream, end }
    }

    /// Fails once the connection must close. Each read and write calls this first, which also makes the end
    /// wake the waiting task.
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.end.is_terminated() || self.end.poll_unpin(context).is_ready() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

impl AsyncRead for JoinerConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for JoinerConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // A caller that reads nothing must not keep its connection either.
        self.check(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl Connected for JoinerConnection {
    type ConnectInfo = <TlsStream<BufferedSocket> as Connected>::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

/// Where accepted connections go.
#[derive(Clone)]
struct ConnectionSenders {
    members: mpsc::Sender<io::Result<MemberConnection>>,
    chunk_callers: mpsc::Sender<io::Result<MemberConnection>>,
    frame_callers: mpsc::Sender<(FrameProtocol, MemberConnection)>,
    joiners: mpsc::Sender<TlsStream<BufferedSocket>>,
}

/// Streams of accepted connections, and the future that accepts them.
pub struct Accepted<F> {
    /// The ordinary gRPC connections of callers with a certificate.
    pub members: ReceiverStream<io::Result<MemberConnection>>,
    /// Their connections for chunks. The runtime for chunks polls these sockets.
    pub chunk_callers: ReceiverStream<io::Result<MemberConnection>>,
    /// Their connections with frames, each with the protocol that the caller has selected.
    pub frame_callers: mpsc::Receiver<(FrameProtocol, MemberConnection)>,
    /// Callers without a certificate.
    pub joiners: ReceiverStream<io::Result<JoinerConnection>>,
    /// Accepts for as long as it is polled.
    pub accept: F,
}

/// Accepts connections from `listener`. `chunk_runtime` serves the connections for chunks.
pub fn accept(
    listener: TcpListener,
    mut tls: Arc<ServerConfig>,
    chunk_runtime: Handle,
) -> Accepted<impl Future<Output = ()> + Send> {
    // TLS selects the first protocol in the server's list that the caller offers. So the protocols with
    // frames go before HTTP/2, which the list has already.
    let names = FrameProtocol::ALL.map(|protocol| protocol.name().to_vec());
    Arc::make_mut(&mut tls).alpn_protocols.splice(..0, names);

    let (frame_callers, accepted_frame_callers) = mpsc::channel(QUEUED_MAX);
    let (members, accepted_members) = mpsc::channel(QUEUED_MAX);
    let (chunk_callers, accepted_chunk_callers) = mpsc::channel(QUEUED_MAX);
    // Joiners pass two queues: `admit_joiners` between them limits their number.
    let (joiners, found_joiners) = mpsc::channel(QUEUED_MAX);
    let (admitted, accepted_joiners) = mpsc::channel(QUEUED_MAX);
    let senders = ConnectionSenders {
        members,
        chunk_callers,
        frame_callers,
        joiners,
    };

    let handshakes = Handshakes { tls, chunk_runtime };
    let accept = async move {
        tokio::join!(
            shake_hands(listener, handshakes, senders),
            admit_joiners(found_joiners, admitted),
        );
    };

    Accepted {
        members: ReceiverStream::new(accepted_members),
        chunk_callers: ReceiverStream::new(accepted_chunk_callers),
        frame_callers: accepted_frame_callers,
        joiners: ReceiverStream::new(accepted_joiners),
        accept,
    }
}

/// Makes TLS connections of TCP connections.
#[derive(Clone)]
struct Handshakes {
    tls: Arc<ServerConfig>,
    chunk_runtime: Handle,
}

impl Handshakes {
    /// Does the TLS handshake. Returns the connection, and whether it is for chunks.
    async fn accept(&self, stream: TcpStream) -> io::Result<(MemberConnection, bool)> {
        // Read only the caller's first message, which has the server name that it asks for.
        let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let is_for_chunks = begun.client_hello().server_name().is_some_and(tls::is_node_name);

        // A socket belongs to the runtime in which it was registered. Move it to the runtime for chunks.
        let mut socket = begun.io;
        if is_for_chunks {
            let unregistered = socket.into_std()?;
            let _context = self.chunk_runtime.enter();
            socket = TcpStream::from_std(unregistered)?;
        }

        let begun = StartHandshake::from_parts(begun.accepted, BufferedSocket::new(socket));
        Ok((begun.into_stream(Arc::clone(&self.tls)).await?, is_for_chunks))
    }
}

/// Accepts TCP connections. Each gets a task that does its handshake, and passes it to the right sender.
async fn shake_hands(listener: TcpListener, handshakes: Handshakes, senders: ConnectionSenders) {
    let mut incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    // Dropping this future aborts the handshakes.
    let mut tasks = JoinSet::new();
    let mut running = ConnectionSlots::new(HANDSHAKES_MAX, HANDSHAKES_MAX);
    loop {
        let accepted = tokio::select! {
            accepted = incoming.next() => accepted,
            Some(_) = tasks.join_next() => continue,
        };
        let stream = match accepted {
            Some(Ok(stream)) => stream,
            Some(Err(error)) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
            None => return,
        };

        // Sets TCP options with which the kernel closes the connection if the caller falls silent.
        let Ok(caller) = silent_peers::configure_accepted(&stream).and_then(|()| stream.peer_addr()) else {
            // The caller has gone.
            continue;
        };

        let handshakes = handshakes.clone();
        let senders = senders.clone();
        let task = tasks.spawn_boxed(async move {
            let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshakes.accept(stream));
            let Ok(Ok((stream, is_for_chunks))) = handshake.await else {
                return;
            };

            // `get_ref` gives the socket and the state of TLS. Sending waits while the queue is full, and
            // fails only if that server has stopped.
            if stream.get_ref().1.peer_certificates().is_none() {
                let _ = senders.joiners.send(stream).await;
            } else if let Some(protocol) = stream.get_ref().1.alpn_protocol().and_then(FrameProtocol::named) {
                let _ = senders.frame_callers.send((protocol, stream)).await;
            } else if is_for_chunks {
                let _ = senders.chunk_callers.send(Ok(stream)).await;
            } else {
                let _ = senders.members.send(Ok(stream)).await;
            }
        });

        if let Some(evicted) = running.admit(caller.ip(), task, AbortHandle::is_finished) {
            evicted.abort();
        }
    }
}

/// Passes connections without a certificate on to their server, and closes old ones to stay within the
/// limits.
async fn admit_joiners(
    mut found: mpsc::Receiver<TlsStream<BufferedSocket>>,
    admitted: mpsc::Sender<io::Result<JoinerConnection>>,
) {
    let mut open = ConnectionSlots::new(JOINERS_MAX, JOINERS_PER_ADDRESS_MAX);
    while let Some(stream) = found.recv().await {
        let Ok(caller) = stream.get_ref().0.peer_addr() else {
            continue;
        };

        let (end, evicted) = oneshot::channel();
        // If another connection loses its slot, `admit` returns its sender. Dropping the sender closes that
        // connection.
        drop(open.admit(caller.ip(), end, oneshot::Sender::is_closed));

        if admitted
            .send(Ok(JoinerConnection::new(stream, evicted)))
            .await
            .is_err()
        {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
