//! Runs all servers behind the node's one port for other nodes.
//!
//! `accept.rs` sorts each connection after its TLS handshake, and [`serve_peers`] gives each kind a server:
//!
//! - *Members*: the gRPC services for Raft, metadata and the cluster.
//! - *Chunk callers*: the gRPC service for file data, on a runtime of its own, so that it cannot delay Raft.
//! - *Frame callers*: log entries and batches of changes, in a cheaper protocol than gRPC (`frames.rs`).
//! - *Joiners*, which have no certificate: only the cluster service, with small buffers and one call at a
//!   time, because anyone on the network can reach it.
//!
//! [`MemberAuth`] refuses removed nodes in front of the services for Raft, metadata and chunks. The cluster
//! service and the server for frames check their callers themselves.

use std::future::Future;
use std::sync::Arc;

use bramble_data_dir::tls::{Credentials, TlsError};
use bramble_proto::chunk_server::ChunkServer;
use bramble_proto::cluster_server::ClusterServer;
use bramble_proto::meta_server::MetaServer;
use bramble_proto::raft_server::RaftServer;
use futures::{FutureExt as _, TryFutureExt as _};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;

use super::accept::accept;
use super::auth::MemberAuth;
use super::chunk::ChunkService;
use super::cluster::ClusterService;
use super::frame_callers::FrameServer;
use super::meta::MetaService;
use super::raft::RaftService;
use crate::client::peers::{CONNECTION_WINDOW_BYTES, MESSAGE_BYTES_MAX, STREAM_WINDOW_BYTES};

/// Concurrent requests on one connection.
const STREAMS_MAX: u32 = 1024;

/// Largest HTTP/2 frame with data of a chunk. The sender needs a system call for each one, and the default is 16 KiB.
const CHUNK_FRAME_BYTES_MAX: u32 = 64 << 10;

/// The handlers of the four gRPC services.
pub struct Services {
    pub raft: RaftService,
    pub meta: MetaService,
    pub chunk: ChunkService,
    pub cluster: ClusterService,
}

/// Largest message of a caller without a certificate, bytes. A request to sign a key takes less than 1 KiB.
const JOIN_BYTES_MAX: usize = 8 << 10;
/// Largest message of a member to the cluster service, bytes.
const CLUSTER_BYTES_MAX: usize = 64 << 10;

/// Why other nodes cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A server has failed.
    #[error(transparent)]
    Transport(#[from] tonic::transport::Error),
    /// The runtime for chunks has ended.
    #[error(transparent)]
    Runtime(#[from] JoinError),
}

/// Serves other nodes until `stop` is done. `chunk_runtime` serves the connections for chunks.
///
/// # Errors
/// If the certificates cannot be used, or a server fails.
pub async fn serve_peers(
    listener: TcpListener,
    credentials: &Credentials,
    auth: MemberAuth,
    services: Services,
    chunk_runtime: Handle,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), ServeError> {
    let accepted = accept(listener, credentials.server_config()?, chunk_runtime.clone());
    let stop = stop.shared();
    let cluster = Arc::new(services.cluster);
    let frames = FrameServer {
        auth: auth.clone(),
        raft: Arc::new(services.raft),
        meta: Arc::new(services.meta),
    };

    macro_rules! sized {
        ($server:expr) => {
            $server
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX)
        };
    }
    let server = || {
        Server::builder()
            .max_concurrent_streams(Some(STREAMS_MAX))
            .initial_stream_window_size(Some(STREAM_WINDOW_BYTES))
            .initial_connection_window_size(Some(CONNECTION_WINDOW_BYTES))
    };

    let chunk_callers = server()
        .max_frame_size(Some(CHUNK_FRAME_BYTES_MAX))
        .add_service(InterceptedService::new(
            sized!(ChunkServer::new(services.chunk)),
            auth.clone(),
        ))
        .serve_with_incoming_shutdown(accepted.chunk_callers, stop.clone());
    let chunk_callers = AbortOnDropHandle::new(chunk_runtime.spawn(chunk_callers.boxed()));
    let chunk_callers = async { chunk_callers.await?.map_err(ServeError::from) };

    let members = server()
        .add_service(InterceptedService::new(
            sized!(RaftServer::from_arc(Arc::clone(&frames.raft))),
            auth.clone(),
        ))
        .add_service(InterceptedService::new(
            sized!(MetaServer::from_arc(Arc::clone(&frames.meta))),
            auth,
        ))
        // This service checks its callers itself: a node whose id was removed may still ask to rejoin.
        .add_service(
            ClusterServer::from_arc(Arc::clone(&cluster)).max_decoding_message_size(CLUSTER_BYTES_MAX),
        )
        .serve_with_incoming_shutdown(accepted.members, stop.clone())
        .map_err(ServeError::from);

    // Every method but `Join`, `SilentNodes` and `Forecast` refuses a caller without a certificate. Those
    // three need a join token.
    let joiners = Server::builder()
        .max_concurrent_streams(Some(1))
        .http2_max_header_list_size(Some(16 << 10))
        .initial_stream_window_size(Some(64 << 10))
        .initial_connection_window_size(Some(64 << 10))
        .add_service(ClusterServer::from_arc(cluster).max_decoding_message_size(JOIN_BYTES_MAX))
        .serve_with_incoming_shutdown(accepted.joiners, stop)
        .map_err(ServeError::from);

    tokio::select! {
        served = async { tokio::try_join!(members, joiners, chunk_callers) } => served.map(drop),
        () = accepted.accept => Ok(()),
        () = frames.run(accepted.frame_callers) => Ok(()),
    }
}
