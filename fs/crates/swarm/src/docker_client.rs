//! [`DockerSocket`], the client of Docker's HTTP API on a Unix socket. Podman's socket speaks the same API.
//!
//! This file has the transport, and the requests about Swarm's nodes. `mounts.rs` and `volumes.rs` list
//! containers, services and volumes with their paths, and `runs.rs` stops and restarts them.
//!
//! The client keeps no connection. Each call first asks Docker for its version of the API, and then sends its
//! request, both within one time limit. Docker's refusal becomes [`DockerError::Refused`], and a missing or
//! broken answer becomes [`DockerError::Silent`].
//!
//! A request can have a side effect: if systemd listens on the socket, a connection starts a Docker that the
//! administrator has stopped. So background tasks first check [`DockerSocket::is_running`], which only looks
//! at a file.

mod mounts;
pub(crate) mod runs;
mod volumes;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bramble_base::systemctl::systemctl;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::net::UnixStream;

use crate::containers::{Container, ContainerDetails};
use crate::docker::{
    DRAIN_LABEL, Docker, DockerError, DrainOrigin, JoinTokens, OwnSwarm, SHUTDOWN_LABEL, SwarmNode,
    SwarmRole, SwarmState,
};
use crate::paths::path_users::{DockerMount, PathUser};
use crate::{SwarmTask, api, images};

pub const DEFAULT_SOCKET: &str = "/run/docker.sock";
/// For one call. It must outlast the slow ones: Docker itself gives up joining a Swarm after 20 s.
const TIMEOUT: Duration = Duration::from_secs(40);
/// Longest accepted answer, bytes.
const ANSWER_BYTES_MAX: usize = 8 << 20;
/// How often a machine reports to the managers of a new Swarm. They give it up after three missing reports,
/// and start its tasks elsewhere. Docker's own value is 5 s.
const HEARTBEAT_NS: u64 = 2_000_000_000;
/// The newest version of Docker's API that this binary asks for: that of Docker 29.
const API_VERSION_MAX: (u32, u32) = (1, 52);
/// How often to try an update of a node that Swarm refuses because it names an old version.
const UPDATE_ATTEMPTS_MAX: u32 = 20;
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// Where Swarm's managers listen.
const LISTEN: &str = "0.0.0.0:2377";

/// Docker behind a Unix socket.
#[derive(Debug, Clone)]
pub struct DockerSocket {
    socket: PathBuf,
    /// Whether Docker should be installed. If its socket is missing, it then counts as silent rather than
    /// absent.
    installed: bool,
    /// The mounts of each container of the last listing, by the container's id, with volumes and symbolic
    /// links resolved. They can be cached, because Docker does not change a volume while a container has it.
    container_mounts: Arc<Mutex<BTreeMap<String, Vec<DockerMount>>>>,
}

/// The file with the process id of the Docker daemon at `socket`. It exists only while that daemon runs.
#[must_use]
pub fn pid_file(socket: &Path) -> PathBuf {
    socket.with_file_name("docker.pid")
}

/// Whether Docker is a service of systemd that does not run. systemd may listen on its socket all the same,
/// and a connection would start Docker again.
pub async fn is_service_stopped() -> bool {
    let state = systemctl(&["show", "--value", "--property=ActiveState", "docker.service"]).await;
    matches!(state.unwrap_or_default().trim(), "inactive" | "failed")
}

impl DockerSocket {
    /// The Docker that should be at `socket`. If the socket is missing, calls fail with
    /// [`DockerError::Silent`].
    #[must_use]
    pub fn new(socket: &Path) -> Self {
        Self {
            socket: socket.to_owned(),
            installed: true,
            container_mounts: Arc::default(),
        }
    }

    /// For a machine that may have no Docker. If the socket is missing, calls fail with
    /// [`DockerError::Absent`].
    #[must_use]
    pub fn optional(socket: &Path) -> Self {
        Self {
            installed: false,
            ..Self::new(socket)
        }
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.socket
    }

    /// Whether Docker has written the file with its process id. Without it, Docker was stopped or never
    /// started.
    #[must_use]
    pub fn is_running(&self) -> bool {
        pid_file(&self.socket).exists()
    }

    /// Whether the process that Docker's pid file names exists. A killed Docker leaves that file behind, so
    /// this tells it from a Docker that only stalls.
    #[must_use]
    pub fn has_process(&self) -> bool {
        let id = std::fs::read_to_string(pid_file(&self.socket));
        id.is_ok_and(|id| Path::new("/proc").join(id.trim()).exists())
    }

    /// Whether systemd is about to start this Docker, or `bramble-drain.service`, whose start ends the drain
    /// of Docker's last stop. Always false for another socket than the default one.
    pub async fn is_starting(&self) -> bool {
        if self.socket != Path::new(DEFAULT_SOCKET) {
            return false;
        }

        let jobs = systemctl(&[
            "list-jobs",
            "--no-legend",
            "docker.service",
            "bramble-drain.service",
        ])
        .await;
        // Each line has the number, the unit, the type and the state of a job.
        jobs.unwrap_or_default()
            .split_whitespace()
            .any(|word| matches!(word, "start" | "restart"))
    }

    /// Makes Docker ask all its volume plugins, as `docker volume ls` does.
    pub async fn ask_plugins(&self) -> Result<(), DockerError> {
        self.call(Method::GET, "/volumes", None).await.map(drop)
    }

    /// Fails unless Docker runs. Sends no request, because a connection to systemd's socket would start a
    /// stopped Docker.
    pub fn check_running(&self) -> Result<(), DockerError> {
        match (self.is_running(), self.installed) {
            (true, _) => Ok(()),
            (false, true) => Err(self.silent("it is stopped")),
            (false, false) => Err(DockerError::Absent),
        }
    }

    /// Sends Docker's own health request. The caller sets the time limit.
    pub async fn ping(&self) -> Result<(), DockerError> {
        answer_body(self.send_request(Method::GET, "/_ping", None).await?).map(drop)
    }

    /// Returns the tasks of all services, also the ended ones. Only for managers.
    pub async fn tasks(&self) -> Result<Vec<SwarmTask>, DockerError> {
        self.get("/tasks").await
    }

    /// Returns the tags, digests and ids of the images on this machine, for [`crate::has_image`].
    pub async fn image_names(&self) -> Result<Vec<String>, DockerError> {
        // An item that is `null` must not hide the other images.
        let images: Vec<Option<api::Image>> = self.get("/images/json").await?;
        Ok(images.iter().flatten().flat_map(images::names).collect())
    }

    /// Sets a node's availability to `active`, `pause` or `drain`. The same update replaces the labels of an
    /// earlier drain with those of `origin`, if there is one. Only for managers.
    pub async fn set_availability(
        &self,
        node_id: &str,
        availability: &str,
        origin: Option<DrainOrigin<'_>>,
    ) -> Result<(), DockerError> {
        self.update_node(node_id, |spec| {
            spec.availability = availability.into();
            let labels = spec.labels.get_or_insert_default();
            labels.retain(|label, _| ![DRAIN_LABEL, SHUTDOWN_LABEL].contains(&label.as_str()));
            if let Some(origin) = origin {
                labels.insert(DRAIN_LABEL.into(), origin.availability.into());
                if origin.is_shutdown {
                    labels.insert(SHUTDOWN_LABEL.into(), "true".into());
                }
            }
        })
        .await
    }

    /// Gives a node its former availability back, if a shutdown has drained it. The check is part of the
    /// update, so any other drain stays, even one that has just replaced that of the shutdown. Only for
    /// managers.
    pub async fn end_shutdown_drain(&self, node_id: &str) -> Result<(), DockerError> {
        self.update_node(node_id, |spec| {
            let labels = spec.labels.get_or_insert_default();
            if spec.availability == "drain"
                && labels.remove(SHUTDOWN_LABEL).is_some()
                && let Some(before) = labels.remove(DRAIN_LABEL)
            {
                spec.availability = before;
            }
        })
        .await
    }

    /// Reads a node's specification, applies `change`, and writes it back. Swarm accepts the write only if it
    /// names the node's latest version. Otherwise this begins again with the read.
    async fn update_node(
        &self,
        node_id: &str,
        change: impl Fn(&mut DockerNodeSpec),
    ) -> Result<(), DockerError> {
        let path = node_path(node_id)?;
        let mut attempts = 0;
        loop {
            let mut node: DockerNode = self.get(&path).await?;
            change(&mut node.spec);

            let update = format!("{path}/update?version={}", node.version.index);
            attempts += 1;
            match self.call(Method::POST, &update, Some(json!(node.spec))).await {
                // Swarm has changed the node since the read, or this manager lags behind the leader.
                Err(DockerError::Refused(why))
                    if why.contains("out of sequence") && attempts < UPDATE_ATTEMPTS_MAX =>
                {
                    tokio::time::sleep(UPDATE_INTERVAL).await;
                }
                answer => return answer.map(drop),
            }
        }
    }

    pub async fn inspect_container(&self, id: &str) -> Result<ContainerDetails, DockerError> {
        self.get(&format!("/containers/{id}/json")).await
    }

    pub async fn start_container(&self, id: &str) -> Result<(), DockerError> {
        self.call(Method::POST, &format!("/containers/{id}/start"), None)
            .await
            .map(drop)
    }

    fn silent(&self, why: impl std::fmt::Display) -> DockerError {
        DockerError::Silent(self.socket.display().to_string(), why.to_string())
    }

    /// Sends one request with the negotiated version of the API, and returns the body of a successful answer.
    async fn call(&self, method: Method, path: &str, body: Option<Value>) -> Result<Bytes, DockerError> {
        if !self.installed && !self.socket.exists() {
            return Err(DockerError::Absent);
        }

        let exchange = async {
            let path = format!("{}{path}", self.version_prefix().await?);
            answer_body(self.send_request(method, &path, body).await?)
        };
        match tokio::time::timeout(TIMEOUT, exchange).await {
            Ok(answer) => answer,
            Err(_) => Err(self.silent(format!("no answer within {} s", TIMEOUT.as_secs()))),
        }
    }

    /// Returns the prefix of a request's path, such as `/v1.41`: Docker's version of the API, but at most
    /// [`API_VERSION_MAX`]. No fixed version suits both Docker 20.10 and 29. Each call asks again, because
    /// Docker can be upgraded between two calls. Behind a proxy that hides the version, the prefix is empty.
    async fn version_prefix(&self) -> Result<String, DockerError> {
        let answer = self.send_request(Method::GET, "/_ping", None).await?;
        let version = answer.headers().get("api-version").and_then(|version| {
            let (major, minor) = version.to_str().ok()?.split_once('.')?;
            Some(API_VERSION_MAX.min((major.parse().ok()?, minor.parse().ok()?)))
        });
        Ok(version.map_or_else(String::new, |(major, minor)| format!("/v{major}.{minor}")))
    }

    /// Exchanges one request and its answer on a new connection, without a time limit.
    async fn send_request(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Response<Bytes>, DockerError> {
        let stream = UnixStream::connect(&self.socket).await;
        let stream = stream.map_err(|error| self.silent(error))?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| self.silent(error))?;

        let bytes = body.map_or_else(Bytes::new, |body| body.to_string().into());
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, "docker")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(bytes))
            .map_err(|error| self.silent(error))?;

        let exchange = async {
            let response = sender.send_request(request).await;
            let response = response.map_err(|error| self.silent(error))?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
            let body = body.map_err(|error| self.silent(error))?;
            Ok(Response::from_parts(head, body.to_bytes()))
        };

        // hyper moves bytes only while `connection` is polled, so both futures run together.
        tokio::pin!(exchange);
        tokio::select! {
            answer = &mut exchange => answer,
            // Docker may close the connection right after its answer, which is then still to be read.
            _ = connection => exchange.await,
        }
    }

    async fn get<T: serde::de::DeserializeOwned>(&self, path: &str) -> Result<T, DockerError> {
        let answer = self.call(Method::GET, path, None).await?;
        serde_json::from_slice(&answer).map_err(|error| DockerError::Refused(format!("{path}: {error}")))
    }
}

/// Returns the body of a successful answer, or else Docker's message as the error.
fn answer_body(response: Response<Bytes>) -> Result<Bytes, DockerError> {
    if response.status().is_success() {
        return Ok(response.into_body());
    }

    let failure: api::Failure = serde_json::from_slice(response.body()).unwrap_or_default();
    let message = failure.message.unwrap_or_else(|| response.status().to_string());
    Err(DockerError::Refused(message))
}

/// The answer to `GET /info`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Info {
    name: String,
    #[serde(default)]
    swarm: InfoSwarm,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct InfoSwarm {
    #[serde(rename = "NodeID")]
    node_id: String,
    local_node_state: String,
    error: String,
    /// Whether this machine is a manager.
    control_available: bool,
    remote_managers: Option<Vec<InfoManager>>,
    cluster: Option<InfoCluster>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct InfoManager {
    #[serde(rename = "NodeID")]
    node_id: String,
    addr: String,
}

#[derive(Deserialize, Default)]
struct InfoCluster {
    #[serde(rename = "ID", default)]
    id: String,
}

impl From<Info> for OwnSwarm {
    fn from(info: Info) -> Self {
        let swarm = info.swarm;
        let mut managers = swarm.remote_managers.unwrap_or_default();

        // `false` sorts first, so a manager lists itself before the others.
        managers.sort_by_key(|manager| manager.node_id != swarm.node_id);

        let swarm_id = swarm.cluster.map(|cluster| cluster.id);
        Self {
            hostname: info.name,
            state: SwarmState::parse(&swarm.local_node_state).unwrap_or(SwarmState::Error),
            error: swarm.error,
            node_id: swarm.node_id,
            swarm_id: swarm_id.filter(|id| swarm.control_available && !id.is_empty()),
            managers: managers.into_iter().map(|manager| manager.addr).collect(),
        }
    }
}

/// An item of `GET /nodes`.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct DockerNode {
    #[serde(rename = "ID")]
    id: String,
    version: DockerNodeVersion,
    spec: DockerNodeSpec,
    description: DockerNodeDescription,
    status: DockerNodeStatus,
    manager_status: Option<ManagerStatus>,
}

#[derive(Serialize, Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct DockerNodeSpec {
    role: String,
    availability: String,
    labels: Option<BTreeMap<String, String>>,
    /// An update replaces the whole specification, so the fields that Bramble does not know must go back too.
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct DockerNodeVersion {
    index: u64,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct DockerNodeDescription {
    hostname: String,
    #[serde(deserialize_with = "api::or_default")]
    resources: api::Resources,
    #[serde(deserialize_with = "api::or_default")]
    engine: DockerNodeEngine,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct DockerNodeEngine {
    engine_version: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct DockerNodeStatus {
    state: String,
    addr: String,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct ManagerStatus {
    reachability: String,
}

impl From<DockerNode> for SwarmNode {
    fn from(node: DockerNode) -> Self {
        let is_down = node.status.state == "down";
        let release = node.description.engine.engine_version.split('.').next();
        let docker_release: u32 = release.and_then(|release| release.parse().ok()).unwrap_or(0);
        Self {
            memory_bytes: node.description.resources.memory_bytes,
            docker_release,
            id: node.id,
            hostname: node.description.hostname,
            address: node.status.addr,
            // A member of the managers' Raft group has a `manager_status`, also while it is being demoted.
            // The role alone counts only for a living machine: after `docker swarm init --force-new-cluster`,
            // a dead manager keeps its role, but is no member any more.
            is_manager: node.manager_status.is_some() || node.spec.role == "manager" && !is_down,
            is_reachable: node
                .manager_status
                .is_some_and(|status| status.reachability == "reachable"),
            is_down,
            is_unconfirmed: matches!(node.status.state.as_str(), "unknown" | "disconnected"),
            availability: node.spec.availability,
            labels: node.spec.labels.unwrap_or_default(),
        }
    }
}

#[async_trait]
impl Docker for DockerSocket {
    fn is_stopped(&self) -> bool {
        !self.is_running()
    }

    async fn own(&self) -> Result<OwnSwarm, DockerError> {
        self.get::<Info>("/info").await.map(OwnSwarm::from)
    }

    async fn containers(&self) -> Result<Vec<Container>, DockerError> {
        self.check_running()?;
        self.list_containers().await
    }

    async fn path_users(&self) -> Result<Vec<PathUser>, DockerError> {
        self.list_path_users().await
    }

    async fn nodes(&self) -> Result<Vec<SwarmNode>, DockerError> {
        let nodes: Vec<DockerNode> = self.get("/nodes").await?;
        Ok(nodes.into_iter().map(SwarmNode::from).collect())
    }

    async fn tokens(&self) -> Result<JoinTokens, DockerError> {
        let swarm: api::Swarm = self.get("/swarm").await?;
        let missing = || DockerError::Refused("it returned no join tokens".into());
        Ok(JoinTokens {
            manager: swarm.join_tokens.manager.ok_or_else(missing)?,
            worker: swarm.join_tokens.worker.ok_or_else(missing)?,
        })
    }

    async fn init(&self, advertise: IpAddr) -> Result<(), DockerError> {
        let body = json!({
            "ListenAddr": LISTEN,
            "AdvertiseAddr": advertise.to_string(),
            "ForceNewCluster": false,
            "Spec": { "Dispatcher": { "HeartbeatPeriod": HEARTBEAT_NS } },
        });
        self.call(Method::POST, "/swarm/init", Some(body)).await.map(drop)
    }

    async fn join(&self, advertise: IpAddr, managers: &[String], token: &str) -> Result<(), DockerError> {
        let body = json!({
            "ListenAddr": LISTEN,
            "AdvertiseAddr": advertise.to_string(),
            "RemoteAddrs": managers,
            "JoinToken": token,
        });
        self.call(Method::POST, "/swarm/join", Some(body)).await.map(drop)
    }

    async fn leave(&self) -> Result<(), DockerError> {
        self.call(Method::POST, "/swarm/leave?force=true", None)
            .await
            .map(drop)
    }

    async fn set_role(&self, node_id: &str, role: SwarmRole) -> Result<(), DockerError> {
        let role = match role {
            SwarmRole::Manager => "manager",
            SwarmRole::Worker => "worker",
        };
        self.update_node(node_id, |spec| spec.role = role.into()).await
    }

    async fn remove(&self, node_id: &str) -> Result<(), DockerError> {
        // Not forced, so Docker itself refuses to remove a node that is not down.
        self.call(Method::DELETE, &node_path(node_id)?, None)
            .await
            .map(drop)
    }
}

/// Returns the path of a node in the API. It refuses an id with anything but letters and digits, which could
/// lead to another path.
fn node_path(node_id: &str) -> Result<String, DockerError> {
    let usable = !node_id.is_empty() && node_id.bytes().all(|b| b.is_ascii_alphanumeric());
    if usable {
        Ok(format!("/nodes/{node_id}"))
    } else {
        Err(DockerError::Refused(format!(
            "{node_id:?} is not the id of a Swarm node"
        )))
    }
}

#[cfg(test)]
mod tests;
