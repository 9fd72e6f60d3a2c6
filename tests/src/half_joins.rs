//! Callers without a certificate that begin to join and never finish.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream;
use http_body_util::StreamBody;
use hyper::Request;
use hyper::body::Frame;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;

use crate::Node;

/// Message sizes that the calls announce in turn, in bytes: the most that the server accepts from a caller
/// without a certificate, and the most that it accepts from a node.
const ANNOUNCED_BYTES: [u32; 2] = [8 << 10, 64 << 10];

/// Connections with incomplete calls. Dropping this value closes them.
pub struct HalfJoins {
    begun: Arc<AtomicUsize>,
    connections: usize,
    _runtime: Runtime,
}

impl HalfJoins {
    /// Opens `connections` connections to a node. Begins up to `calls` calls of `Join` on each, as many as
    /// the node allows. Each call sends all but the last byte of its message.
    ///
    /// # Panics
    /// If a connection is refused.
    #[must_use]
    pub fn start(node: &Node, connections: usize, calls: usize) -> Self {
        let runtime = Runtime::new().unwrap();
        let connector = connector(node);
        let begun = Arc::new(AtomicUsize::new(0));
        for _ in 0..connections {
            let stream = runtime.block_on(async {
                let stream = TcpStream::connect(&node.listen).await.unwrap();
                let name = ServerName::try_from("bramble").unwrap();
                connector.connect(name, stream).await.unwrap()
            });
            let begun = Arc::clone(&begun);
            runtime.spawn(async move {
                let client = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
                let Ok((client, connection)) = client else { return };
                for call in 0..calls {
                    let (mut client, request) = (client.clone(), half_join(call, Arc::clone(&begun)));
                    tokio::spawn(async move { client.send_request(request).await.map(drop) });
                }
                let _ = connection.await;
            });
        }
        Self {
            begun,
            connections,
            _runtime: runtime,
        }
    }

    /// Number of connections that the node has accepted.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.connections
    }

    /// Number of calls that have begun to send their message.
    #[must_use]
    pub fn begun(&self) -> usize {
        self.begun.load(Ordering::Relaxed)
    }
}

fn connector(node: &Node) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    let authority = CertificateDer::from_pem_file(node.store.join("tls/ca.pem")).unwrap();
    roots.add(authority).unwrap();
    #[expect(deprecated, reason = "see docs/design/dependencies.md")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    TlsConnector::from(Arc::new(config))
}

type HalfBody = StreamBody<stream::BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;

fn half_join(call: usize, begun: Arc<AtomicUsize>) -> Request<HalfBody> {
    let message = stream::once(async move {
        begun.fetch_add(1, Ordering::Relaxed);
        let announced = ANNOUNCED_BYTES[call % ANNOUNCED_BYTES.len()];
        // A gRPC message begins with a 0 (not compressed) and its length.
        let mut bytes = vec![0];
        bytes.extend(announced.to_be_bytes());
        bytes.resize(bytes.len() + announced as usize - 1, 0);
        Ok(Frame::data(Bytes::from(bytes)))
    });
    Request::post("https://bramble/bramble.v1.Cluster/Join")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(StreamBody::new(message.chain(stream::pending()).boxed()))
        .unwrap()
}
