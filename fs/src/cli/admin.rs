//! Commands that send a request to this node's daemon.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_proto::admin_client::AdminClient;
use bramble_proto::{
    CommitChangesRequest, CreateTokenRequest, DrainRequest, HealthRequest, KeepNodeRequest,
    ReloadAddressesRequest, RemoveNodeRequest, ScrubRequest, StatusRequest,
};
use hyper_util::rt::TokioIo;
use raftstore::disk::RealDisk;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::args::{DEFAULT_STORE, store_option};
use super::daemon_error::DaemonError;
use super::runtime::Runtime;
use super::{CommandResult, text};
use crate::daemon::control::socket::short_socket_path;
use crate::daemon::offline::set_address::{self, ChangedAddress};
use crate::data_dir::address::NodeAddress;
use crate::data_dir::layout::{Identity, Layout, StoreError};
use crate::data_dir::memory_dir::served_layout;
use crate::status::{Status, Urgency};

/// A healthy node answers within this time.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);
/// Limit for all other requests.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// A slow device may need several seconds for all that a node keeps in memory.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

/// Calls the daemon of `store` from synchronous code.
pub(super) fn ask<T>(
    store: &Path,
    limit: Duration,
    call: impl AsyncFnOnce(AdminClient<Channel>) -> Result<T, tonic::Status>,
) -> Result<T, String> {
    let runtime = Runtime::new()?;
    Ok(runtime.block_on(ask_within(store, limit, call))?)
}

/// Connects to the daemon of `store`. Separate from the generic functions that use it, because the compiler
/// would otherwise copy the whole HTTP/2 client for each of them.
async fn connect(store: &Path) -> Result<AdminClient<Channel>, DaemonError> {
    let layout = served_layout(store);
    Identity::load(&layout)?;
    let socket = layout.control_socket();
    // The connector ignores this address and opens the socket.
    let endpoint = Endpoint::from_static("http://daemon").connect_timeout(HEALTH_TIMEOUT);
    let connector = service_fn(move |_| {
        let socket = socket.clone();
        async move {
            let (short, _dir) = short_socket_path(&socket)?;
            tokio::net::UnixStream::connect(short).await.map(TokioIo::new)
        }
    });
    let channel = endpoint.connect_with_connector(connector).await.map_err(|_| {
        let start_command = match store {
            store if store == Path::new(DEFAULT_STORE) => "systemctl start bramble".to_owned(),
            store => format!("bramble run{}", store_option(store)),
        };
        DaemonError::NotRunning {
            store: store.to_owned(),
            start_command,
        }
    })?;
    Ok(AdminClient::new(channel))
}

/// Calls the daemon of `store`, for at most `limit`.
async fn ask_within<T>(
    store: &Path,
    limit: Duration,
    call: impl AsyncFnOnce(AdminClient<Channel>) -> Result<T, tonic::Status>,
) -> Result<T, DaemonError> {
    let request = async {
        call(connect(store).await?)
            .await
            .map_err(|status| DaemonError::Request(status.into()))
    };
    let too_late = |_| DaemonError::TimedOut {
        store: store.to_owned(),
        limit_s: limit.as_secs(),
    };
    tokio::time::timeout(limit, request).await.map_err(too_late)?
}

async fn status_json(mut client: AdminClient<Channel>) -> Result<String, tonic::Status> {
    Ok(client.status(StatusRequest {}).await?.into_inner().json)
}

fn fetch_status(store: &Path) -> Result<String, String> {
    ask(store, TIMEOUT, status_json)
}

fn parse_status(json: &str) -> Result<Status, String> {
    serde_json::from_str(json).map_err(|error| {
        format!("the daemon has another version than this command: {error}. Restart the daemon")
    })
}

pub(super) fn parsed_status(store: &Path) -> Result<Status, String> {
    parse_status(&fetch_status(store)?)
}

/// Like [`parsed_status`], for asynchronous code.
pub(super) async fn status_within(store: &Path) -> Result<Status, String> {
    parse_status(&ask_within(store, TIMEOUT, status_json).await?)
}

pub(super) fn print_status_json(store: &Path) -> CommandResult {
    println!("{}", fetch_status(store)?);
    Ok(())
}

/// Prints the state of the cluster, and returns how urgently it needs attention.
pub(super) fn status(store: &Path, verbose: bool) -> Result<Urgency, String> {
    let status = parsed_status(store)?;
    if verbose {
        print!("{}\n{}", status.headline(), status.to_text());
    } else {
        print!("{}", status.summary());
    }
    Ok(status.urgency())
}

pub(super) fn nodes(store: &Path) -> CommandResult {
    print!("{}", parsed_status(store)?.nodes_table());
    Ok(())
}

pub(super) fn token(store: &Path, valid: Duration) -> CommandResult {
    println!("{}", new_token(store, valid)?);
    Ok(())
}

/// Like [`create_token`], for synchronous code.
pub(super) fn new_token(store: &Path, valid: Duration) -> Result<String, String> {
    let runtime = Runtime::new()?;
    runtime.block_on(create_token(store, valid))
}

pub(super) async fn create_token(store: &Path, valid: Duration) -> Result<String, String> {
    let request = CreateTokenRequest {
        valid_s: valid.as_secs(),
        for_card: false,
    };
    let call =
        async |mut client: AdminClient<Channel>| Ok(client.create_token(request).await?.into_inner().token);
    Ok(ask_within(store, TIMEOUT, call).await?)
}

pub(super) fn remove(store: &Path, node: String, force: bool) -> CommandResult {
    let request = RemoveNodeRequest { node, force };
    let message = ask(store, TIMEOUT, async |mut client| {
        Ok(client.remove_node(request).await?.into_inner().message)
    })?;
    println!("{message}");
    Ok(())
}

/// Cancels the removal of a node.
pub(super) fn keep(store: &Path, node: String) -> CommandResult {
    let request = KeepNodeRequest { node };
    let message = ask(store, TIMEOUT, async |mut client| {
        Ok(client.keep_node(request).await?.into_inner().message)
    })?;
    println!("{message}");
    Ok(())
}

/// Sets the address of a node in the store of this node.
pub(super) fn set_address(store: &Path, node: &str, listen: &NodeAddress) -> CommandResult {
    let layout = Layout::new(Arc::new(RealDisk), store);
    Identity::load(&layout).map_err(text)?;
    let changed = set_address::set_address(&layout, node, listen).map_err(text)?;
    if changed == ChangedAddress::Own {
        println!("{node} will listen on {listen} after its daemon has been restarted");
        return Ok(());
    }
    let reload = ask_within(store, TIMEOUT, async |mut client| {
        client.reload_addresses(ReloadAddressesRequest {}).await.map(drop)
    });
    // If no daemon runs, the next one reads the new address when it starts.
    if let Err(why) = Runtime::new()?.block_on(reload)
        && !matches!(why, DaemonError::NotRunning { .. })
    {
        return Err(format!(
            "the address was saved, but the daemon does not use it yet: {why}. Restart the daemon"
        ));
    }
    println!("this node now reaches {node} at {listen}");
    Ok(())
}

pub(super) fn health(store: &Path) -> CommandResult {
    is_healthy(store)?;
    println!("healthy");
    Ok(())
}

/// Like [`check_health`], for synchronous code.
pub(super) fn is_healthy(store: &Path) -> Result<Option<String>, String> {
    let runtime = Runtime::new()?;
    Ok(runtime.block_on(check_health(store))?)
}

pub(super) fn set_draining(store: &Path, on: bool) -> CommandResult {
    ask(store, TIMEOUT, async |mut client| {
        client.drain(DrainRequest { undo: !on }).await.map(drop)
    })
}

/// Commits what programs on this node have written.
pub(super) fn flush(store: &Path) -> CommandResult {
    ask(store, FLUSH_TIMEOUT, async |mut client| {
        client.commit_changes(CommitChangesRequest {}).await.map(drop)
    })
}

/// Prints the progress of the scrub; with `now`, starts one instead.
pub(super) fn scrub(store: &Path, now: bool) -> CommandResult {
    if !now {
        print!("{}", parsed_status(store)?.scrub_text());
        return Ok(());
    }
    let answer = ask(store, TIMEOUT, async |mut client| {
        Ok(client.scrub(ScrubRequest {}).await?.into_inner())
    })?;
    println!(
        "this node {} all its chunks; `bramble scrub` shows the progress",
        if answer.under_way {
            "is already reading"
        } else {
            "now reads"
        }
    );
    Ok(())
}

/// Between two checks of [`wait`].
const WAIT_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until the node of `store` is healthy. Services that need the filesystem should not start before.
/// After `limit`, or if the node can never become healthy, the command succeeds with a warning: then other
/// services of this machine can start.
pub(super) fn wait(store: &Path, limit: Option<Duration>) -> CommandResult {
    let identity = served_layout(store).identity();
    let exists = identity.try_exists();
    if !exists.map_err(|error| StoreError::io(&identity, error).to_string())? {
        println!("there is no store at {}: nothing to wait for", store.display());
        return Ok(());
    }
    let runtime = Runtime::new()?;
    let begun = Instant::now();
    let mut last_reason = String::new();
    runtime.block_on(async {
        while let Err(error) = check_health(store).await {
            let why = error.to_string();
            if matches!(error, DaemonError::Removed(_)) {
                println!("WARNING: not waiting for the filesystem: {why}");
                return;
            }
            if let Some(limit) = limit.filter(|limit| begun.elapsed() >= *limit) {
                println!("WARNING: the filesystem is not ready after {} s: {why}", limit.as_secs());
                return;
            }
            if why != last_reason {
                println!("waiting: {why}");
                if last_reason.is_empty() && limit.is_none() {
                    println!(
                        "To start Docker without the filesystem, set BRAMBLE_DOCKER_WAIT=no in /etc/bramble/environment, \
                         and run `systemctl restart docker`"
                    );
                }
                last_reason = why;
            }
            tokio::time::sleep(WAIT_INTERVAL).await;
        }
        println!("healthy");
    });
    Ok(())
}

/// Checks that the node is healthy. Returns why it must not have the virtual address all the same.
pub(super) async fn check_health(store: &Path) -> Result<Option<String>, DaemonError> {
    let call =
        async |mut client: AdminClient<Channel>| Ok(client.health(HealthRequest {}).await?.into_inner());
    let health = ask_within(store, HEALTH_TIMEOUT, call).await?;
    if health.healthy {
        // Older daemons give no reason.
        let reason = Some(health.reason).filter(|reason| !reason.is_empty());
        Ok(health
            .draining
            .then(|| reason.unwrap_or_else(|| "this node is draining".into())))
    } else {
        Err(DaemonError::of_unhealthy(health))
    }
}
