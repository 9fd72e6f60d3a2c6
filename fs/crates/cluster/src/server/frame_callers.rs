//! The server side of the connections on which other nodes, the *callers*, send [`frames`]. Those are
//! messages with only a length before them, which cost less than gRPC.
//!
//! A connection carries either the leader's append requests, which go to [`RaftService`], or a follower's
//! proposals (changes that it asks the leader to commit), which go to [`MetaService`]. `accept.rs` has done
//! the TLS handshake, in which the caller has chosen between the two. Each connection gets a task.
//!
//! - Answers have the order of the requests, because frames have no ids. Proposals are handled one at a time,
//!   and append requests overlap.
//! - No gRPC interceptor protects these connections, so this module refuses removed nodes itself: at the
//!   start of each connection, and again for each proposal. Append requests are not checked again. Only a
//!   leader sends them, and once the remaining nodes have elected another one, Raft refuses them by their
//!   lower term.

use std::sync::Arc;

use bramble_base::task::SpawnBoxed as _;
use bramble_proto::RaftRequest;
use bytes::Bytes;
use futures::StreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use super::accept::MemberConnection;
use super::auth::MemberAuth;
use super::connection_slots::ConnectionSlots;
use super::meta::MetaService;
use super::raft::RaftService;
use crate::client::wire::{WireError, decode};
use crate::frames::{self, FrameProtocol};

/// Each other node needs one connection. But while this node's device hangs, the connections that callers
/// have given up remain. Beyond this number, an old one is closed. That is safe even during a request: its
/// caller treats the outcome as unknown, as after any broken connection.
const CONNECTIONS_MAX: usize = 256;

#[derive(Clone)]
pub(super) struct FrameServer {
    pub(super) auth: MemberAuth,
    pub(super) raft: Arc<RaftService>,
    pub(super) meta: Arc<MetaService>,
}

impl FrameServer {
    /// Serves each connection from `callers`. Dropping this future closes all connections.
    pub(super) async fn run(self, mut callers: mpsc::Receiver<(FrameProtocol, MemberConnection)>) {
        let mut tasks = JoinSet::new();
        // The limits in total and for each address. One address may use all slots.
        let mut running = ConnectionSlots::new(CONNECTIONS_MAX, CONNECTIONS_MAX);
        while let Some((protocol, connection)) = callers.recv().await {
            // Forget the tasks that have ended.
            while tasks.try_join_next().is_some() {}
            // `get_ref` returns the TCP socket and the TLS session.
            let Ok(caller) = connection.get_ref().0.peer_addr() else {
                continue;
            };

            let server = self.clone();
            let task = tasks.spawn_boxed(async move {
                if let Err(error) = server.serve(protocol, connection).await {
                    tracing::debug!(%error, ?protocol, "a connection failed");
                }
            });

            if let Some(evicted) = running.admit(caller.ip(), task, AbortHandle::is_finished) {
                evicted.abort();
            }
        }
    }

    /// Answers the requests of one connection until it ends.
    async fn serve(&self, protocol: FrameProtocol, connection: MemberConnection) -> Result<(), WireError> {
        let certificates = connection
            .get_ref()
            .1
            .peer_certificates()
            .unwrap_or_default()
            .to_vec();
        let (input, mut output) = tokio::io::split(connection);
        let mut requests = frames::receive(input);

        match (protocol, self.auth.member_of(&certificates)) {
            (_, Err(refusal)) => {
                // Read the first request, and answer it with the refusal. Closing a socket with unread data
                // resets the connection, which would discard the answer.
                requests.next().await;
                frames::send(&mut output, &Err::<(), _>(refusal)).await?;
            }
            (FrameProtocol::Append, Ok(_)) => {
                // Raft reads the requests in a task of its own, which would keep the socket open after this
                // one has ended or was aborted. Dropping `_serving` ends the requests, and so that task too.
                let (_serving, ended) = tokio::sync::oneshot::channel::<()>();
                let requests = requests.map(|frame| with_target(&frame?)).take_until(ended);
                let mut answers = self.raft.append_all(requests.boxed());
                while let Some(answer) = answers.next().await {
                    frames::send(&mut output, &answer).await?;
                }
            }
            (FrameProtocol::Propose, Ok(_)) => {
                while let Some(frame) = requests.next().await.transpose()? {
                    let answer = async {
                        // The caller may have been removed since it connected.
                        let caller = self.auth.member_of(&certificates)?;
                        self.meta.propose_for(caller, decode(&frame)?).await
                    };
                    frames::send(&mut output, &answer.await).await?;
                }
            }
        }

        // The caller may have gone already.
        let _ = output.shutdown().await;
        Ok(())
    }
}

/// Splits a frame into the id of the node that it is meant for, and the append request, which stays encoded.
fn with_target(frame: &Bytes) -> Result<RaftRequest, WireError> {
    let (target, rest) =
        postcard::take_from_bytes(frame).map_err(|error| WireError::Malformed(format!("{error:?}")))?;
    let data = frame.slice_ref(rest);
    Ok(RaftRequest { target, data })
}
