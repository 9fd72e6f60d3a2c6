//! Serves the plugin over HTTP/1.1, with one request for each connection.
//!
//! Docker sends each call of its volume protocol as a POST with a JSON body. This file limits the size, time
//! and number of requests, and passes them to the [`VolumeDriver`]. If the driver cannot be sure of an answer
//! ([`NoAnswer`]), the connection closes without one. Docker's command then fails, but Docker keeps what it
//! knows about the volume.

use std::sync::Arc;
use std::time::Duration;

use bramble_base::task::SpawnBoxed as _;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::Body;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;

use super::driver::{Call, VolumeDriver};
use super::refusal::NoAnswer;

/// Content type of Docker's plugin protocol.
pub const CONTENT: &str = "application/vnd.docker.plugins.v1.2+json";
/// Largest body of a request, bytes.
const BODY_BYTES_MAX: usize = 64 << 10;
/// Largest header of a request, bytes.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// The plugin closes the connection of a client that has not sent its request within this time.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for concurrent connections. Further ones wait.
const CONNECTIONS_MAX: usize = 64;

/// Serves `driver` on `listener`. After `closing`, it returns once all requests are answered. Dropping the
/// future closes all connections.
pub async fn serve(listener: UnixListener, driver: Arc<VolumeDriver>, closing: Arc<Notify>) {
    let mut connections = JoinSet::new();
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
            return;
        };

        let stream = loop {
            let accepted = tokio::select! {
                // Accept all waiting connections before closing: Docker has already sent requests on them.
                biased;
                accepted = listener.accept() => accepted,
                () = closing.notified() => {
                    while connections.join_next().await.is_some() {}
                    return;
                }
            };
            match accepted {
                Ok((stream, _)) => break stream,
                Err(error) => {
                    // Most likely too many files are open. Try again when others have been closed.
                    tracing::warn!(%error, "cannot accept a connection from Docker");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        };

        let driver = Arc::clone(&driver);
        connections.spawn_boxed(async move {
            serve_connection(stream, driver).await;
            drop(permit);
        });

        // Free the tasks of the connections that have ended.
        while connections.try_join_next().is_some() {}
    }
}

async fn serve_connection(stream: UnixStream, driver: Arc<VolumeDriver>) {
    let service = service_fn(move |request| {
        let driver = Arc::clone(&driver);
        async move { answer(&driver, request).await }
    });
    // Without keep-alive. If an idle connection breaks, Docker cannot know whether its next request was
    // carried out.
    let connection = http1::Builder::new()
        .keep_alive(false)
        .timer(TokioTimer::new())
        .header_read_timeout(SEND_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a connection from Docker failed");
    }
}

/// Answers a request. After an error, hyper closes the connection without an answer.
async fn answer<B>(driver: &VolumeDriver, request: Request<B>) -> Result<Response<Full<Bytes>>, NoAnswer>
where
    B: Body<Data = Bytes>,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let Some(call) = Call::at(request.uri().path()) else {
        return Ok(refuse(StatusCode::NOT_FOUND, "unknown request"));
    };
    if request.method() != Method::POST {
        return Ok(refuse(StatusCode::METHOD_NOT_ALLOWED, "only POST is allowed"));
    }

    let body = Limited::new(request.into_body(), BODY_BYTES_MAX).collect();
    let body = match tokio::time::timeout(SEND_TIMEOUT, body).await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let what = format!("the request is larger than {BODY_BYTES_MAX} bytes");
            return Ok(refuse(StatusCode::PAYLOAD_TOO_LARGE, &what));
        }
        Ok(Err(error)) => return Err(NoAnswer(error.to_string())),
        Err(_) => return Err(NoAnswer("the client did not send its request in time".into())),
    };

    match driver.answer(call, &body).await {
        Ok(value) => Ok(response(StatusCode::OK, &value)),
        Err(error) => {
            tracing::warn!(?call, %error, "cannot answer Docker, so its command fails");
            Err(error)
        }
    }
}

fn refuse(status: StatusCode, why: &str) -> Response<Full<Bytes>> {
    response(status, &json!({ "Err": why }))
}

fn response(status: StatusCode, value: &Value) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(value.to_string())));
    *response.status_mut() = status;
    let content = hyper::header::HeaderValue::from_static(CONTENT);
    response.headers_mut().insert(CONTENT_TYPE, content);
    response
}
