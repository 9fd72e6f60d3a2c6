//! The administrator's commands. Each one is a process on a node's host.

use std::sync::Arc;
use std::time::Duration;

use bramble_proto::admin_client::AdminClient;
use bramble_proto::{
    CreateTokenRequest, RemoveNodeRequest, ScrubRequest, SetNodeDataRequest, StatusRequest, VolumeList,
    VolumeRequest, VolumeRestore, VolumeSet, VolumeSnapshot, volume_request,
};
use bramble_tests::status::Status;
use bramble_volumes::{ALL_VOLUMES_OPTION, RestorePart, RestoreSource, RestoreTarget};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};

use crate::node::{Node, STORE_PATH};
use crate::os;

/// No command may take longer.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

pub type CommandResult<T> = Result<T, bramble_daemon::embedded::SetupError>;

fn run<T: Send + 'static, F: Future<Output = CommandResult<T>>>(
    node: &Node,
    command: impl FnOnce() -> F + Send + 'static,
) -> CommandResult<T> {
    let result = Arc::new(Mutex::new(None));
    let reported = result.clone();
    let process = os::spawn_process(node.host, move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let outcome = runtime.block_on(command());
        *reported.lock() = Some(outcome);
    });
    if !os::wait_for_exit(process, Some(os::now() + COMMAND_TIMEOUT)) {
        os::kill(process);
    }
    result.lock().take().unwrap_or_else(|| Err("no answer".into()))
}

async fn client() -> CommandResult<AdminClient<Channel>> {
    let connect = tower::service_fn(|_| async { UnixStream::connect(STORE_PATH).await.map(TokioIo::new) });
    Ok(AdminClient::new(
        Endpoint::from_static("http://daemon")
            .connect_with_connector(connect)
            .await?,
    ))
}

pub fn status(node: &Node) -> CommandResult<Status> {
    run(node, || async {
        let json = client()
            .await?
            .status(StatusRequest::default())
            .await?
            .into_inner()
            .json;
        Ok(Status(serde_json::from_str(&json)?))
    })
}

pub fn deaths_allowed(asked: &Node) -> usize {
    status(asked).unwrap().number("/nodes_may_fail") as usize
}

pub fn init(node: &Node, config: String) -> CommandResult<()> {
    let store = node.store();
    run(node, || async move { store.init(&config) })
}

pub fn join(node: &Node, config: String, peer: &Node) -> CommandResult<()> {
    let token = run(peer, || async {
        let request = CreateTokenRequest {
            valid_s: 600,
            for_card: false,
        };
        Ok(client().await?.create_token(request).await?.into_inner().token)
    })?;
    let (store, peer) = (node.store(), peer.address().to_string());
    run(node, || async move { store.join(&config, &peer, &token).await })
}

pub fn remove_node(on: &Node, node: String) -> CommandResult<()> {
    run(on, || async {
        client()
            .await?
            .remove_node(RemoveNodeRequest { node, force: false })
            .await?;
        Ok(())
    })
}

pub fn set_node_data(on: &Node, node: String, keeps_data: bool) -> CommandResult<()> {
    run(on, move || async move {
        client()
            .await?
            .set_node_data(SetNodeDataRequest { node, keeps_data })
            .await?;
        Ok(())
    })
}

pub fn scrub(on: &Node) -> CommandResult<()> {
    run(on, || async {
        client().await?.scrub(ScrubRequest {}).await?;
        Ok(())
    })
}

pub fn volume(on: &Node, action: volume_request::Action) -> CommandResult<()> {
    ask_volumes(on, action).map(drop)
}

/// Sets the schedule of a volume, or the default.
pub fn set_schedule(on: &Node, of_volume: Option<&str>, schedule: &str) -> CommandResult<()> {
    let mut request = VolumeSet {
        name: of_volume.unwrap_or_default().into(),
        ..VolumeSet::default()
    };
    request.options.insert("snapshots".into(), schedule.into());
    if of_volume.is_none() {
        request.options.insert(ALL_VOLUMES_OPTION.into(), "true".into());
    }
    volume(on, volume_request::Action::Set(request))
}

/// As `volume ls --json`.
pub fn volumes(on: &Node) -> CommandResult<serde_json::Value> {
    Ok(serde_json::from_str(&ask_volumes(
        on,
        volume_request::Action::List(VolumeList {}),
    )?)?)
}

pub fn snapshot(volumes: &[&str], name: &str) -> VolumeSnapshot {
    VolumeSnapshot {
        volumes: volumes.iter().map(ToString::to_string).collect(),
        name: name.into(),
        ..VolumeSnapshot::default()
    }
}

/// A part with a slash in front is a plain directory.
pub fn restore(parts: &[&str], snapshot: &str) -> volume_request::Action {
    let part = |name: &&str| {
        let (target, path) = match name.strip_prefix('/') {
            Some(path) => (RestoreTarget::Plain(path.into()), path.into()),
            None => (RestoreTarget::Volume((*name).into()), String::new()),
        };
        let (volume, snapshot) = (target.volume().into(), snapshot.into());
        RestorePart::Tree(
            target,
            RestoreSource {
                volume,
                snapshot,
                path,
            },
        )
    };
    let json = serde_json::to_string(&Vec::from_iter(parts.iter().map(part))).unwrap();
    volume_request::Action::Restore(VolumeRestore { json })
}

pub fn ask_volumes(on: &Node, action: volume_request::Action) -> CommandResult<String> {
    run(on, || async {
        let action = Some(action);
        Ok(client()
            .await?
            .volume(VolumeRequest { action })
            .await?
            .into_inner()
            .json)
    })
}
