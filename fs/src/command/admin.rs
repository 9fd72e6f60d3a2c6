//! Sends requests to this node's daemon.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow};
use bramble_base::human::DAY_S;
use bramble_base::tree::SnapshotSpaceRequest;
use bramble_daemon::control::socket::short_socket_path;
use bramble_data_dir::layout::Identity;
use bramble_data_dir::memory_dir::{MemoryDir, served_layout};
use bramble_data_dir::move_gate::MoveGate;
use bramble_proto::admin_client::AdminClient;
use bramble_proto::volume_request::Action;
use bramble_proto::{
    CommitChangesRequest, CreateTokenRequest, DrainRequest, HealthRequest, StatusDetails, StatusRequest,
    VolumeRequest,
};
use bramble_status::Status;
use bramble_volumes::VolumeList;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::CommandResult;
use super::daemon_error::DaemonError;
use super::runtime::Runtime;
use super::store_arg::{DEFAULT_STORE, store_option};

/// A healthy node answers within this time.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);
/// Limit for all other requests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// A slow device may need several seconds for all that a node keeps in memory.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
/// For a request that takes longer for more files. The daemon itself ends one that makes no progress.
pub(crate) const TREE_TIMEOUT: Duration = Duration::from_secs(DAY_S);

/// After this time without an answer, a command asks whether the majority is missing.
const SILENCE_MAX: Duration = Duration::from_millis(400);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The limit for a request about volumes.
pub(crate) fn volume_timeout(action: &Action) -> Duration {
    match action {
        // These copy, adopt, dissolve or count a tree.
        Action::Create(_)
        | Action::Remove(_)
        | Action::Restore(_)
        | Action::Snapshot(_)
        | Action::Quota(_)
        | Action::Survey(_)
        | Action::TopDirectories(_) => TREE_TIMEOUT,
        Action::List(_)
        | Action::Get(_)
        | Action::Hold(_)
        | Action::Release(_)
        | Action::Set(_)
        | Action::HideSnapshots(_)
        | Action::Locate(_)
        | Action::Moments(_)
        | Action::SnapshotSpace(_) => TIMEOUT,
    }
}

/// Like [`ask_explained`], for synchronous code.
pub(crate) fn ask<T>(
    store: &Path,
    limit: Duration,
    call: impl AsyncFnOnce(AdminClient<Channel>) -> Result<T, tonic::Status>,
) -> Result<T> {
    let runtime = Runtime::new()?;
    Ok(runtime.block_on(ask_explained(store, limit, call))?)
}

/// Like [`ask_within`], but reports a missing majority: while the call waits, and as its error. The call goes on after the
/// first report, because the nodes may only be starting.
async fn ask_explained<T>(
    store: &Path,
    limit: Duration,
    call: impl AsyncFnOnce(AdminClient<Channel>) -> Result<T, tonic::Status>,
) -> Result<T, DaemonError> {
    let answer = tokio::select! {
        answer = ask_within(store, limit, call) => answer,
        never = announce_outage(store) => match never {},
    };
    match answer {
        Err(error) if error.may_be_outage() => Err(match outage(store).await {
            Some(outage) => error.caused_by(outage),
            None => error,
        }),
        answer => answer,
    }
}

async fn announce_outage(store: &Path) -> Infallible {
    tokio::time::sleep(SILENCE_MAX).await;
    if let Some(outage) = outage(store).await {
        eprintln!("waiting: {outage}");
    }
    std::future::pending().await
}

/// The first sentence of `bramble status`, if the majority is missing.
async fn outage(store: &Path) -> Option<String> {
    let status: Status = parse_answer(&ask_within(store, HEALTH_TIMEOUT, status_json).await.ok()?).ok()?;
    // The error of a failed journal says more.
    if status.cluster.quorum || status.journal.poisoned.is_some() {
        return None;
    }
    Some(status.findings().into_iter().next()?.text)
}

/// Connects to the daemon of `store`. Separate from the generic functions that use it, because the compiler
/// would otherwise copy the whole HTTP/2 client for each of them.
async fn connect(store: &Path) -> Result<AdminClient<Channel>, DaemonError> {
    MoveGate::check(&MemoryDir::of(store))?;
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
        let advice = match MemoryDir::of(store).last_error() {
            Some(error) => {
                format!("the last one has failed: {error}\nCorrect that, and start it with `{start_command}`")
            }
            None => format!("start it with `{start_command}`"),
        };
        DaemonError::NotRunning {
            store: store.to_owned(),
            advice,
        }
    })?;
    Ok(AdminClient::new(channel))
}

/// Calls the daemon of `store`, for at most `limit`.
pub(crate) async fn ask_within<T>(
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
    Ok(client.status(StatusRequest::default()).await?.into_inner().json)
}

pub(crate) fn fetch_status(store: &Path, details: StatusDetails) -> Result<String> {
    let request = StatusRequest {
        details: Some(details),
    };
    let answer = ask_within(store, TIMEOUT, async |mut client| client.status(request).await);
    Ok(Runtime::new()?.block_on(answer)?.into_inner().json)
}

/// For a status that shows what the administrator has just done to Docker or to the virtual address.
pub(crate) fn fresh_docker() -> StatusDetails {
    StatusDetails {
        docker: true,
        ..StatusDetails::default()
    }
}

pub(crate) async fn send_volume_action(
    mut client: AdminClient<Channel>,
    action: Action,
) -> Result<String, tonic::Status> {
    let request = VolumeRequest { action: Some(action) };
    Ok(client.volume(request).await?.into_inner().json)
}

pub(crate) fn ask_volumes<T: DeserializeOwned>(store: &Path, action: Action) -> Result<T> {
    parse_answer(&ask(store, volume_timeout(&action), async |client| {
        send_volume_action(client, action).await
    })?)
}

/// Waits a moment, and lists the volumes. An error gives an empty list, because the main request reports it.
pub(crate) async fn next_progress(client: &AdminClient<Channel>) -> VolumeList {
    tokio::time::sleep(PROGRESS_INTERVAL).await;
    let json = send_volume_action(client.clone(), Action::List(Default::default())).await;
    parse_answer(&json.unwrap_or_default()).unwrap_or_default()
}

pub(crate) fn parse_answer<T: DeserializeOwned>(json: &str) -> Result<T> {
    serde_json::from_str(json).map_err(|error| {
        anyhow!("the daemon has another version than this command: {error}. Restart the daemon")
    })
}

pub(crate) fn parsed_status(store: &Path) -> Result<Status> {
    detailed_status(store, StatusDetails::default())
}

/// For a command that an older daemon cannot serve.
pub(crate) fn status_of_this_version(store: &Path) -> Result<Status> {
    let status = Some(parsed_status(store)?).filter(|status| status.version == env!("CARGO_PKG_VERSION"));
    status.ok_or_else(|| {
        anyhow!("the daemon has another version than this command: run `bramble upgrade` first")
    })
}

pub(crate) fn detailed_status(store: &Path, details: StatusDetails) -> Result<Status> {
    parse_answer(&fetch_status(store, details)?)
}

/// Like [`parsed_status`], for asynchronous code.
pub(crate) async fn status_within(store: &Path) -> Result<Status> {
    parse_answer(&ask_within(store, TIMEOUT, status_json).await?)
}

/// Like [`create_token`], for synchronous code.
pub(crate) fn new_token(store: &Path, valid: Duration) -> Result<String> {
    let runtime = Runtime::new()?;
    runtime.block_on(create_token(store, valid))
}

pub(crate) async fn create_token(store: &Path, valid: Duration) -> Result<String> {
    let request = CreateTokenRequest {
        valid_s: valid.as_secs(),
        for_card: false,
    };
    let call =
        async |mut client: AdminClient<Channel>| Ok(client.create_token(request).await?.into_inner().token);
    Ok(ask_explained(store, TIMEOUT, call).await?)
}

/// Like [`explained_health`], for synchronous code.
pub(crate) fn is_healthy(store: &Path) -> Result<Option<String>> {
    let runtime = Runtime::new()?;
    Ok(runtime.block_on(explained_health(store))?)
}

pub(crate) fn set_draining(store: &Path, on: bool) -> CommandResult {
    ask(store, TIMEOUT, async |mut client| {
        client.drain(DrainRequest { undo: !on }).await.map(drop)
    })
}

pub(crate) fn snapshot_space_request(store: &Path) -> SnapshotSpaceRequest {
    let store = store.to_owned();
    Box::new(move || ask_volumes(&store, Action::SnapshotSpace(Default::default())).unwrap_or(0))
}

/// Commits what applications on this node have written.
pub(crate) fn flush(store: &Path) -> CommandResult {
    ask(store, FLUSH_TIMEOUT, async |mut client| {
        client
            .commit_changes(CommitChangesRequest::default())
            .await
            .map(drop)
    })
}

/// Like [`check_health`], but reports a missing majority. The two requests overlap, because keepalived waits only briefly.
pub(crate) async fn explained_health(store: &Path) -> Result<Option<String>, DaemonError> {
    let failed = Notify::new();
    let failure = async {
        match check_health(store).await {
            Err(error) if error.may_be_outage() => {
                failed.notify_one();
                Ok(error)
            }
            // This ends the other request.
            answer => Err(answer),
        }
    };
    let cause = async {
        let _ = tokio::time::timeout(SILENCE_MAX, failed.notified()).await;
        Ok(outage(store).await)
    };
    match tokio::try_join!(failure, cause) {
        Ok((error, outage)) => Err(outage.map_or(error, DaemonError::Unhealthy)),
        Err(answer) => answer,
    }
}

/// Checks that the node is healthy. Returns why it must not have the virtual address all the same.
pub(crate) async fn check_health(store: &Path) -> Result<Option<String>, DaemonError> {
    let call =
        async |mut client: AdminClient<Channel>| Ok(client.health(HealthRequest {}).await?.into_inner());
    let health = ask_within(store, HEALTH_TIMEOUT, call).await?;
    if health.healthy {
        Ok(health.draining.then_some(health.reason))
    } else {
        Err(DaemonError::of_unhealthy(health))
    }
}
