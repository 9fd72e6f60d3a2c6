//! Sends a command's requests to this node's daemon: gRPC over the Unix socket in the node's store.
//!
//! Each request opens its own connection and has a time limit. [`ask_within`] does only that.
//!
//! Most requests need a majority of the voters. Without one, they hang or fail with an error that does not
//! name the cause. So [`ask`] also fetches the daemon's status, which needs no majority, if a request is slow
//! or fails. If the status shows an *outage*, which here means a missing majority, the administrator gets the
//! status's explanation.
//!
//! The other functions wrap single requests that several commands need.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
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
/// The limit for each request that has no limit of its own.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// The limit for [`flush`]. A slow device may need several seconds to write all changes that a node has in
/// memory.
const FLUSH_TIMEOUT: Duration = Duration::from_mins(1);
/// The limit for a request that walks a directory tree, and so takes longer for more files. It can be
/// generous, because the daemon itself ends a request that makes no progress.
pub(crate) const TREE_TIMEOUT: Duration = Duration::from_hours(24);

/// After this time without an answer, a command asks whether the majority is missing.
const SILENCE_MAX: Duration = Duration::from_millis(400);
/// The pause between two readings of a long request's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The limit for a request about volumes.
pub(crate) fn volume_timeout(action: &Action) -> Duration {
    match action {
        // These may walk a whole tree: to copy it, to count it, or to turn it into a volume or back.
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

/// Calls the daemon of `store` from synchronous code, for at most `limit`. If the cluster has no majority,
/// says so while the call waits, and in the error.
pub(crate) fn ask<T>(
    store: &Path,
    limit: Duration,
    call: impl AsyncFnOnce(AdminClient<Channel>) -> Result<T, tonic::Status>,
) -> Result<T> {
    let runtime = Runtime::new()?;
    Ok(runtime.block_on(ask_explained(store, limit, call))?)
}

/// The asynchronous form of [`ask`]. The call goes on after an outage has been announced, because the other
/// nodes may only be starting.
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

/// Prints why a slow request waits, if the reason is a missing majority. Never returns, so that only the
/// request ends the `select!` in which both run.
async fn announce_outage(store: &Path) -> ! {
    tokio::time::sleep(SILENCE_MAX).await;
    if let Some(outage) = outage(store).await {
        eprintln!("waiting: {outage}");
    }
    std::future::pending().await
}

/// The first sentence of `bramble status` if the majority is missing. `None` if it is there, or if the daemon
/// gives no status.
async fn outage(store: &Path) -> Option<String> {
    let status: Status = parse_answer(&ask_within(store, HEALTH_TIMEOUT, status_json).await.ok()?).ok()?;
    // If this node's journal has failed, the request's own error says more than the status.
    if status.cluster.quorum || status.journal.poisoned.is_some() {
        return None;
    }
    Some(status.findings().into_iter().next()?.text)
}

/// Connects to the daemon of `store`. Separate from the generic functions that use it, because the compiler
/// would otherwise copy the whole HTTP/2 client for each of them.
async fn connect(store: &Path) -> Result<AdminClient<Channel>, DaemonError> {
    // While `bramble move` changes the store's device, the store can be missing, and the error must not
    // advise creating a new one. Otherwise a missing store is the error, rather than a missing daemon.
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

/// Calls the daemon of `store`, for at most `limit`. Unlike [`ask`], it does not look for an outage.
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

/// The daemon's status as JSON, with the optional parts that `details` selects.
pub(crate) fn fetch_status(store: &Path, details: StatusDetails) -> Result<String> {
    let request = StatusRequest {
        details: Some(details),
    };
    let answer = ask_within(store, TIMEOUT, async |mut client| client.status(request).await);
    Ok(Runtime::new()?.block_on(answer)?.into_inner().json)
}

/// The details that make the status show the present state of Docker and of the virtual address, including
/// what the administrator has just changed there.
pub(crate) fn details_with_fresh_docker() -> StatusDetails {
    StatusDetails {
        docker: true,
        ..StatusDetails::default()
    }
}

/// Sends a request about volumes or snapshots, and returns the answer as JSON.
pub(crate) async fn send_volume_action(
    mut client: AdminClient<Channel>,
    action: Action,
) -> Result<String, tonic::Status> {
    let request = VolumeRequest { action: Some(action) };
    Ok(client.volume(request).await?.into_inner().json)
}

/// Sends a request about volumes or snapshots with the limit that fits it, and parses the answer.
pub(crate) fn ask_volumes<T: DeserializeOwned>(store: &Path, action: Action) -> Result<T> {
    parse_answer(&ask(store, volume_timeout(&action), async |client| {
        send_volume_action(client, action).await
    })?)
}

/// Waits a moment, and fetches the list of volumes, which has the progress of running copies and adoptions. A
/// command calls this in a loop beside its main request. An error gives an empty list, because that request
/// reports errors.
pub(crate) async fn next_progress(client: &AdminClient<Channel>) -> VolumeList {
    tokio::time::sleep(PROGRESS_INTERVAL).await;
    let json = send_volume_action(client.clone(), Action::List(Default::default())).await;
    parse_answer(&json.unwrap_or_default()).unwrap_or_default()
}

/// Parses JSON from the daemon. If that fails, the error assumes that the daemon runs another version.
pub(crate) fn parse_answer<T: DeserializeOwned>(json: &str) -> Result<T> {
    serde_json::from_str(json).map_err(|error| {
        anyhow!("the daemon has another version than this command: {error}. Restart the daemon")
    })
}

/// The daemon's status, without optional details.
pub(crate) fn parsed_status(store: &Path) -> Result<Status> {
    detailed_status(store, StatusDetails::default())
}

/// Like [`parsed_status`], but fails if the daemon has another version than this binary. For a command that
/// an older daemon cannot serve.
pub(crate) fn status_of_this_version(store: &Path) -> Result<Status> {
    let status = parsed_status(store)?;
    if status.version != env!("CARGO_PKG_VERSION") {
        bail!("the daemon has another version than this command: run `bramble upgrade` first");
    }
    Ok(status)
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

/// Has the cluster create a join token, which admits one node within the time `valid`.
pub(crate) async fn create_token(store: &Path, valid: Duration) -> Result<String> {
    let request = CreateTokenRequest {
        valid_s: valid.as_secs(),
        for_card: false,
    };
    let call =
        async |mut client: AdminClient<Channel>| Ok(client.create_token(request).await?.into_inner().token);
    Ok(ask_explained(store, TIMEOUT, call).await?)
}

/// Like [`explained_health`], for synchronous code. Fails if the node is unhealthy. `Some` is the reason for
/// which a healthy node refuses the virtual address.
pub(crate) fn require_health(store: &Path) -> Result<Option<String>> {
    let runtime = Runtime::new()?;
    Ok(runtime.block_on(explained_health(store))?)
}

/// Whether a node gives leadership and the virtual address away, because it is about to be switched off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Draining {
    On,
    Off,
}

pub(crate) fn set_draining(store: &Path, draining: Draining) -> CommandResult {
    let undo = draining == Draining::Off;
    ask(store, TIMEOUT, async |mut client| {
        client.drain(DrainRequest { undo }).await.map(drop)
    })
}

/// A callback for imports and restores. `df` counts the space of expiring snapshots as free. The callback
/// asks the daemon how many of those bytes a copy must leave, so that no snapshot is removed early. It gives
/// 0 if the request fails.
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

/// Like [`check_health`], but if the majority is missing, the error says so in the words of the status.
///
/// keepalived waits only briefly for its check, so the status request does not wait for the end of the health
/// request. It starts when that has failed or has taken [`SILENCE_MAX`], whichever comes first.
pub(crate) async fn explained_health(store: &Path) -> Result<Option<String>, DaemonError> {
    // `try_join!` returns at the first `Err`, and drops the other future. So in both futures, `Err` means
    // "this is the final answer", and `Ok` means "wait for the other future, too".
    let failed = Notify::new();
    let failure = async {
        match check_health(store).await {
            Err(error) if error.may_be_outage() => {
                failed.notify_one();
                Ok(error)
            }
            // The node is healthy, or an outage cannot be the cause. The status is not needed.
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

/// Fails unless the node is healthy. `Some` has the reason why a healthy node refuses the virtual address: it
/// is draining, or has found a second cluster.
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
