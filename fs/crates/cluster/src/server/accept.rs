//! Accepts connections from other machines, and separates callers without a certificate from the nodes.
//!
//! Only a joining machine has no certificate yet. But anyone on the network can connect without one. So such
//! connections are few and short, and have their own server. They cannot use up the memory or the open files
//! that the nodes need.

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

/// Concurrent TLS handshakes. If there are more, an old one is aborted: an honest caller needs milliseconds.
const HANDSHAKES_MAX: usize = 256;
/// A caller that takes longer for the TLS handshake is dropped.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections without a certificate. If there are more, an old one is closed.
const JOINERS_MAX: usize = 64;
/// Those of them that come from one address.
const JOINERS_PER_ADDRESS_MAX: usize = 8;
/// Accepted connections that wait for their server.
const QUEUED_MAX: usize = 8;
/// Longer than any join takes.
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
    /// Callers with a certificate.
    pub members: ReceiverStream<io::Result<MemberConnection>>,
    /// The same, for chunks. The runtime for chunks polls their sockets.
    pub chunk_callers: ReceiverStream<io::Result<MemberConnection>>,
    /// The same, for frames.
    pub frame_callers: mpsc::Receiver<(FrameProtocol, MemberConnection)>,
    /// Callers without one.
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
    // Before HTTP/2, because the server's order decides.
    let names = FrameProtocol::ALL.map(|protocol| protocol.name().to_vec());
    Arc::make_mut(&mut tls).alpn_protocols.splice(..0, names);
    let (frame_callers, accepted_frame_callers) = mpsc::channel(QUEUED_MAX);
    let (members, accepted_members) = mpsc::channel(QUEUED_MAX);
    let (chunk_callers, accepted_chunk_callers) = mpsc::channel(QUEUED_MAX);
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
    /// Returns the connection, and whether it is for chunks: then the caller has asked for this node by its own name.
    async fn accept(&self, stream: TcpStream) -> io::Result<(MemberConnection, bool)> {
        let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let is_for_chunks = begun.client_hello().server_name().is_some_and(tls::is_node_name);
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
        let Ok(caller) = silent_peers::close_accepted(&stream).and_then(|()| stream.peer_addr()) else {
            // The caller has gone.
            continue;
        };
        let (handshakes, senders) = (handshakes.clone(), senders.clone());
        let task = tasks.spawn_boxed(async move {
            let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshakes.accept(stream));
            let Ok(Ok((stream, is_for_chunks))) = handshake.await else {
                return;
            };
            // This waits while the channel is full, and fails only if the server has stopped.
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
        // Dropping its sender ends a connection.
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
