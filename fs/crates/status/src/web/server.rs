//! Answers HTTP requests, one for each connection.
//!
//! Anybody in the network can connect, and the server shares its process with the filesystem. So everything
//! that a client can use up has a limit: the rate of new connections, their number, the time of each, and the
//! size of its headers.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bytes::Bytes;
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use super::cache::{StatusCache, WebView};

const CONNECTIONS_MAX: usize = 64;
/// This is generous, because browsers also send the cookies of all websites on the same host.
pub(super) const HEADER_BYTES_MAX: usize = 32 << 10;
/// Time for the request, the collection and the response together.
pub(super) const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Limits the rate of requests, because the server shares its thread with the filesystem.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

const HTML: &str = "text/html; charset=utf-8";
const PLAIN: &str = "text/plain; charset=utf-8";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Accepts connections for ever. Dropping the future closes all of them.
pub(super) async fn accept(listener: &TcpListener, cache: &Arc<StatusCache>) -> Infallible {
    let mut connections: VecDeque<AbortOnDropHandle<()>> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                connections.retain(|connection| !connection.is_finished());
                if connections.len() == CONNECTIONS_MAX {
                    // Dropping the handle closes the oldest connection, so idle clients cannot lock others
                    // out.
                    connections.pop_front();
                }
                let connection = task::spawn(serve_connection(stream, Arc::clone(cache)));
                connections.push_back(AbortOnDropHandle::new(connection));
            }
            Err(error) => tracing::debug!(%error, "cannot accept an HTTP connection"),
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}

pub(super) async fn serve_connection(stream: impl AsyncRead + AsyncWrite + Unpin, cache: Arc<StatusCache>) {
    let service = service_fn(|request| answer(Arc::clone(&cache), request.map(drop)));
    let connection = http1::Builder::new()
        .keep_alive(false)
        // netcat closes its side after the request.
        .half_close(true)
        .max_buf_size(HEADER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    if let Ok(Err(error)) = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await {
        tracing::debug!(%error, "an HTTP connection failed");
    }
}

async fn answer(cache: Arc<StatusCache>, request: Request<()>) -> hyper::http::Result<Response<Full<Bytes>>> {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let (code, content_type, body) = match request.uri().path().trim_end_matches('/') {
        _ if !is_read => (
            StatusCode::METHOD_NOT_ALLOWED,
            PLAIN,
            "This server is read-only.\n".into(),
        ),
        "" => (StatusCode::OK, HTML, cache.get(WebView::Page).await),
        "/metrics" => (StatusCode::OK, PROMETHEUS, cache.get(WebView::Metrics).await),
        _ => (
            StatusCode::NOT_FOUND,
            PLAIN,
            "This server has only / and /metrics.\n".into(),
        ),
    };

    Response::builder()
        .status(code)
        .header(header::CONTENT_TYPE, content_type)
        .header(header::ALLOW, "GET, HEAD")
        .header(header::CACHE_CONTROL, "no-store")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CONTENT_SECURITY_POLICY, &*super::page::SECURITY_POLICY)
        .body(Full::new(body))
}
