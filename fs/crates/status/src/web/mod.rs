//! The read-only HTTP server of a node: the status page at `/`, and metrics for Prometheus at `/metrics`.
//!
//! The server has no password, so it shows no paths, secrets or names of applications. It runs inside the
//! daemon, and no problem of it stops the node: while the port is taken, this module reports that and tries
//! again. Several nodes on one machine often listen on 7400, 7401 and so on. So the server, whose default
//! port is 7401, gives its port up when a node asks for it.
//!
//! `address.rs` chooses the address, `server.rs` answers requests, and `cache.rs` limits how often they
//! collect a status. `metrics.rs` and `page.rs` render it, the latter with `html.rs`, `chart.rs` and
//! `axis.rs`.

mod address;
mod axis;
mod cache;
mod chart;
#[cfg(test)]
mod example;
mod html;
mod metrics;
mod page;
mod server;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::backoff::next_backoff;
use futures::FutureExt as _;

pub use self::address::{WEB_VARIABLE, setting_warning};
use self::cache::StatusCache;
use super::{Inspector, WebStatus};
use bramble_data_dir::address::NodeAddress;
use bramble_data_dir::web_port::WebPort;

/// The pause between two attempts to bind doubles from the first value to the second.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(2);
const RETRY_PAUSE_MAX: Duration = Duration::from_mins(10);

#[derive(Debug, thiserror::Error)]
enum WebPortError {
    #[error("a node on this machine needs port {0}. Choose another port with {WEB_VARIABLE}")]
    NodePort(u16),
    #[error("cannot listen on {0}: {1}. Choose another address or port with {WEB_VARIABLE}")]
    Bind(SocketAddr, io::Error),
}

/// Runs the server of the node that listens on `node`. `setting` is the value of [`WEB_VARIABLE`]. Problems go to the
/// log and into the status, and never stop the node.
pub async fn serve(inspector: Arc<Inspector>, node: NodeAddress, setting: String) {
    let address = match address::choose(&setting, &node) {
        Ok(Some(address)) => address,
        Ok(None) => return,
        Err(error) => return report_problem(&inspector, &error),
    };

    let reached_at = address::reached_at(address, &node).to_string();
    let mut pause = RETRY_PAUSE_MIN;
    loop {
        let error = serve_on(address, &reached_at, Arc::clone(&inspector)).await;
        report_problem(&inspector, &error);
        if matches!(error, WebPortError::NodePort(_)) {
            pause = RETRY_PAUSE_MAX;
        }
        tokio::time::sleep(pause).await;
        pause = next_backoff(pause, RETRY_PAUSE_MIN, RETRY_PAUSE_MAX);
    }
}

/// Serves for as long as the port is available, and returns why it no longer is.
async fn serve_on(address: SocketAddr, reached_at: &str, inspector: Arc<Inspector>) -> WebPortError {
    // A member with this address asks for the port only when it starts. Leave the port alone, so that the
    // administrator learns of the conflict before that.
    if inspector.has_member_at(reached_at) {
        return WebPortError::NodePort(address.port());
    }
    let port = match WebPort::bind(address).await {
        Ok(port) => port,
        Err(error) => return WebPortError::Bind(address, error),
    };

    let url = Some(format!("http://{reached_at}/"));
    tracing::info!(url, "serving the status page and the metrics");
    inspector.set_web(&WebStatus { url, problem: None });

    let cache = StatusCache::new(move |details| {
        let inspector = Arc::clone(&inspector);
        async move { inspector.status_with(details).await }.boxed()
    });
    let requester = tokio::select! {
        never = server::accept(&port.listener, &cache) => match never {},
        requester = port.requested() => requester,
    };

    // The requester is a starting node. It binds the port as soon as its stream closes, so the port must be
    // released first.
    drop(port);
    drop(requester);
    WebPortError::NodePort(address.port())
}

/// Puts the problem into the status, and logs it if it is new.
fn report_problem(inspector: &Inspector, error: &dyn std::error::Error) {
    let problem = Some(error.to_string());
    if inspector.set_web(&WebStatus { url: None, problem }) {
        tracing::warn!(%error, "this node serves no status page and no metrics");
    }
}
