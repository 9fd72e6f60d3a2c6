//! The client of this node's Bramble daemon. Like the command line, it speaks gRPC on the daemon's control
//! socket.
//!
//! The Kubernetes service asks the daemon for two things:
//!
//! - Actions on volumes. One of them takes a *hold*, which records that a pod on this node uses the volume.
//!   An *exclusive* volume can be written on one node at a time, its *holder*, and a writer's hold makes this
//!   node the holder.
//! - The *presence*: this node's name, mount point and session, and for how long the leader has not heard
//!   from each node.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use bramble_proto::admin_client::AdminClient;
use bramble_proto::volume_request::Action;
use bramble_proto::{PresenceRequest, PresenceResponse, VolumeList, VolumeRequest, VolumeSet};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use crate::FailureLog;

/// The daemon's control sockets, in the order to try. The paths are fixed, like the store of
/// `bramble.service`. The first exists only while the store's device has failed, and the daemon works from
/// memory.
const SOCKETS: [&str; 2] = [
    "/run/bramble/var-lib-bramble-store/memory/store/control.sock",
    "/var/lib/bramble/store/control.sock",
];
const PRESENCE_INTERVAL: Duration = Duration::from_secs(1);
const PRESENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// Enough for the list of 4,096 volumes with their snapshots.
const ANSWER_BYTES_MAX: usize = 256 << 20;
/// The id of a pod's hold is this prefix and the pod's uid. The daemon's listing can add words after a space.
pub const USER_PREFIX: &str = "pod ";

#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The daemon has understood the request, and says why it does not fulfil it.
    #[error("{0}")]
    Refused(String),
    /// The daemon does not run, or cannot serve the request now.
    #[error("Bramble does not answer ({0}): `bramble status` says why")]
    Silent(String),
    /// The daemon does not know the request, or its answer cannot be parsed.
    #[error("Bramble's daemon is older than this program: update its package, and run `bramble upgrade`")]
    Outdated,
}

impl From<tonic::Status> for DaemonError {
    fn from(status: tonic::Status) -> Self {
        match status.code() {
            Code::PermissionDenied => Self::Refused(status.message().to_owned()),
            Code::Unimplemented | Code::InvalidArgument => Self::Outdated,
            _ => Self::Silent(status.message().to_owned()),
        }
    }
}

/// The fields of `bramble volume ls --json` that this binary needs.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct ListedVolume {
    pub name: String,
    /// The volume's directory, relative to the mount point. `None` if a directory above it was renamed.
    pub path: Option<String>,
    /// The quota. `None` for no limit.
    pub size_bytes: Option<u64>,
    pub used_bytes: u64,
    pub inodes: u64,
    pub labels: BTreeMap<String, String>,
    /// The holds on all nodes.
    pub users: Vec<ListedUser>,
    pub exclusive: bool,
    /// The node that may write to an exclusive volume now.
    #[serde(rename = "owner")]
    pub holder: Option<String>,
}

impl ListedVolume {
    /// The uids of the pods that hold this volume on `node`.
    pub fn pods_on(&self, node: &str) -> BTreeSet<&str> {
        let users = self.users.iter().filter(|user| user.node == node);
        users
            .filter_map(|user| user.id.strip_prefix(USER_PREFIX)?.split(' ').next())
            .collect()
    }
}

/// One hold of a volume.
#[derive(Debug, Clone, Deserialize)]
pub struct ListedUser {
    pub node: String,
    pub id: String,
}

#[derive(Deserialize)]
struct VolumeListing {
    volumes: Vec<ListedVolume>,
}

#[derive(Clone)]
pub struct Daemon(AdminClient<Channel>);

impl Daemon {
    /// Connects with the first request, and again after each restart of the daemon.
    pub fn new() -> Self {
        let connector = tower::service_fn(async |_| {
            let stream = match UnixStream::connect(SOCKETS[0]).await {
                Err(_) => UnixStream::connect(SOCKETS[1]).await,
                connected => connected,
            };
            stream.map(TokioIo::new)
        });
        // The connector ignores this address.
        let channel = Endpoint::from_static("http://daemon").connect_with_connector_lazy(connector);
        Self(AdminClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX))
    }

    pub async fn presence(&self) -> Result<PresenceResponse, DaemonError> {
        let mut client = self.0.clone();
        let answer = tokio::time::timeout(PRESENCE_TIMEOUT, client.presence(PresenceRequest {})).await;
        Ok(answer
            .map_err(|late| DaemonError::Silent(late.to_string()))??
            .into_inner())
    }

    /// Starts a task that asks for the presence each second, and waits for the first answer. The channel also
    /// gets a value after a failed request: the last answer with an empty `silent_ms`.
    pub async fn watch_presence(&self) -> watch::Receiver<PresenceResponse> {
        let daemon = self.clone();
        let (sender, mut receiver) = watch::channel(PresenceResponse::default());
        tokio::spawn(async move {
            let mut log = FailureLog::default();
            loop {
                let answer = log.note("ask the daemon", daemon.presence().await.map_err(Into::into));
                sender.send_modify(|known| match answer {
                    Some(answer) => *known = answer,
                    None => known.silent_ms.clear(),
                });
                tokio::time::sleep(PRESENCE_INTERVAL).await;
            }
        });

        drop(receiver.wait_for(|presence| !presence.node.is_empty()).await);
        receiver
    }

    /// Runs an action on volumes, and parses the JSON of its answer. Has no time limit, because a large clone
    /// takes long. The daemon itself ends a request that makes no progress.
    pub async fn act<T: DeserializeOwned>(&self, action: Action) -> Result<T, DaemonError> {
        let request = VolumeRequest { action: Some(action) };
        let json = self.0.clone().volume(request).await?.into_inner().json;
        serde_json::from_str(&json).map_err(|_| DaemonError::Outdated)
    }

    pub async fn volume(&self, name: &str) -> Result<ListedVolume, DaemonError> {
        self.act(Action::Get(name.to_owned())).await
    }

    pub async fn volumes(&self) -> Result<Vec<ListedVolume>, DaemonError> {
        Ok(self
            .act::<VolumeListing>(Action::List(VolumeList {}))
            .await?
            .volumes)
    }

    /// Sets one option or label of a volume.
    pub async fn set(&self, volume: &str, option: &str, value: &str) -> Result<ListedVolume, DaemonError> {
        let name = volume.to_owned();
        let options = HashMap::from([(option.into(), value.into())]);
        self.act(Action::Set(VolumeSet { name, options })).await
    }
}
