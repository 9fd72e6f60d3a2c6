//! Carries out the requests of Docker's volume protocol. [`super::server`] receives them over HTTP, and
//! [`VolumeStore`] manages the volumes.
//!
//! A volume is a directory of the mounted filesystem. `Mount` therefore mounts nothing. It records a *hold*
//! in the replicated state, which says that this node uses the volume, and returns the directory's path.
//! `Unmount` releases the hold. An *exclusive* volume can be held for writing by one node at a time.
//!
//! Invariants:
//!
//! - Docker gets only answers that are certain, because it forgets a volume if `Get` returns an error. In
//!   doubt, as without a quorum, the driver tries again as long as Docker waits, and then gives no answer.
//! - Docker gets a path only after a check that it leads to the volume in this daemon's mount.
//! - If the path does not reach the request's caller, the hold is released again.
//!
//! An *adopted* volume is an existing directory that `bramble volume adopt` has made a volume. Docker asks
//! each plugin for a name before it creates a local volume, so an adopted one is hidden from Docker until a
//! user names this driver for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_swarm::DockerSocket;
use bramble_volumes::{DockerAccess, NewVolume, VolumeStatus, VolumesError};
use raftstore::meta::{VOLUME_NAME_BYTES_MAX, VolumeError, is_volume_name};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, oneshot};

use super::refusal::{NoAnswer, Refusal};
use super::store::VolumeStore;
use super::tree::{DirectoryError, VolumeMount};

/// For all calls but `Create` and `Mount`. Docker waits for them for a minute.
const SHORT_TIMEOUT: Duration = Duration::from_secs(50);
/// For Create and Mount. Docker waits for them for two minutes.
const LONG_TIMEOUT: Duration = Duration::from_secs(110);
/// How long a mount waits while Swarm stops the holder of an exclusive volume. Its refusal must still reach
/// Docker.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(100);
const HANDOVER_INTERVAL: Duration = Duration::from_millis(250);
/// For a question to Docker during a mount. A Docker that starts its containers at the boot answers none
/// before their mounts have ended, so both would wait for each other.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Between two attempts to carry out a request.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Limit for concurrent mounts. They count until they have ended, even if the client has disconnected.
const MOUNTS_MAX: usize = 64;
/// Longer ids are cut off. Docker's ids have 64 bytes.
const ID_BYTES_MAX: usize = 80;
/// Id of clients that send none.
const NO_ID: &str = "unnamed";

/// The requests of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// Which protocols the plugin implements.
    Activate,
    /// Whether volumes exist on one node or on all.
    Capabilities,
    Create,
    Remove,
    /// Record that a container uses a volume, and return its path.
    Mount,
    /// Record that a container no longer uses a volume.
    Unmount,
    /// Return the path of a volume.
    Path,
    /// Describe one volume.
    Get,
    /// Describe all volumes.
    List,
}

impl Call {
    /// The call for the path of an HTTP request.
    #[must_use]
    pub fn at(path: &str) -> Option<Self> {
        Some(match path {
            "/Plugin.Activate" => Self::Activate,
            "/VolumeDriver.Capabilities" => Self::Capabilities,
            "/VolumeDriver.Create" => Self::Create,
            "/VolumeDriver.Remove" => Self::Remove,
            "/VolumeDriver.Mount" => Self::Mount,
            "/VolumeDriver.Unmount" => Self::Unmount,
            "/VolumeDriver.Path" => Self::Path,
            "/VolumeDriver.Get" => Self::Get,
            "/VolumeDriver.List" => Self::List,
            _ => return None,
        })
    }

    /// Whether the request contains the name of a volume.
    fn names_a_volume(self) -> bool {
        !matches!(self, Self::Activate | Self::Capabilities | Self::List)
    }

    fn timeout(self) -> Duration {
        match self {
            Self::Create | Self::Mount => LONG_TIMEOUT,
            _ => SHORT_TIMEOUT,
        }
    }
}

/// The body of a request. Other fields are ignored.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct DriverRequest {
    name: String,
    opts: Option<BTreeMap<String, String>>,
    #[serde(rename = "ID")]
    id: String,
}

/// The node on which the plugin runs.
#[derive(Debug, Clone)]
pub struct LocalNode {
    pub node: String,
    /// Id of the machine's current boot. Docker's mounts end with a boot.
    pub boot: String,
}

/// Answers the requests of one plugin.
pub struct VolumeDriver {
    volumes: Arc<dyn VolumeStore>,
    mount_point: Arc<VolumeMount>,
    local: LocalNode,
    /// One permit for each `Mount` in progress.
    mounts: Arc<Semaphore>,
    /// For asking whether Swarm is stopping the holder of an exclusive volume.
    pub(super) docker: Option<DockerSocket>,
}

impl VolumeDriver {
    /// Serves `volumes`, whose directories are below the mount point.
    #[must_use]
    pub fn new(volumes: Arc<dyn VolumeStore>, mount_point: VolumeMount, local: LocalNode) -> Self {
        Self {
            volumes,
            mount_point: Arc::new(mount_point),
            local,
            mounts: Arc::new(Semaphore::new(MOUNTS_MAX)),
            docker: None,
        }
    }

    /// Answers a request. A refusal is an answer, too: `{"Err": ...}`. The error means that the connection
    /// must be closed without an answer.
    pub async fn answer(&self, call: Call, body: &[u8]) -> Result<Value, NoAnswer> {
        if body.is_empty() && call.names_a_volume() {
            // After a broken connection, Docker repeats the request for up to 30 s, but without its body. An error as
            // the answer would make it forget the volume.
            return Err(NoAnswer("Docker has repeated a request without its body".into()));
        }

        let request = match request(call, body) {
            Ok(request) => request,
            Err(refusal) => return refusal.to_answer(),
        };

        // Docker cannot repeat the request properly, so the plugin does, as long as Docker waits.
        let mut last = NoAnswer("the cluster does not answer: `bramble status` says why".into());

        let attempts = async {
            loop {
                let answer = match self.carry_out(call, &request).await {
                    Err(refusal) if call == Call::Get => refusal.to_get_answer(),
                    other => other.or_else(|refusal| refusal.to_answer()),
                };
                match answer {
                    Ok(answer) => return answer,
                    Err(why) => last = why,
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };

        let answer = tokio::time::timeout(call.timeout(), attempts).await;
        answer.map_err(|_| last)
    }

    async fn carry_out(&self, call: Call, request: &DriverRequest) -> Result<Value, Refusal> {
        let name = request.name.as_str();
        match call {
            // Answered without a quorum. If `Capabilities` failed, Docker would assume that volumes are local
            // to a node.
            Call::Activate => Ok(json!({ "Implements": ["VolumeDriver"] })),
            Call::Capabilities => Ok(json!({ "Capabilities": { "Scope": "global" }, "Err": "" })),
            Call::Create => {
                let given = request.opts.clone().unwrap_or_default();
                let new = NewVolume::parse(&given).map_err(Refusal::BadOption)?;
                match self.access(name).await? {
                    // Docker sends `Create` only if the user has named the driver, so show the adopted volume
                    // from now on.
                    Some(_) => self.volumes.set_docker_access(name, DockerAccess::Shown).await?,
                    None => self.volumes.create(name, new).await?,
                }
                Ok(done())
            }
            Call::Remove => self.remove(name).await,
            Call::Mount => self.mount_after_handover(name, &self.id(request)).await,
            Call::Unmount => match self.volumes.release(name, &self.id(request)).await {
                Err(error) if !error.is_unknown() => Err(error.into()),
                _ => Ok(done()),
            },
            Call::Path => {
                let volume = self.volumes.get(name).await?;
                Ok(mount_answer(
                    &self.mount_point.directory(path(&volume)?, volume.root).await?,
                ))
            }
            Call::Get => {
                let volume = self.volumes.get(name).await?;
                if volume.is_hidden_from_docker() {
                    return Err(VolumesError::from(VolumeError::Unknown(volume.name)).into());
                }
                Ok(json!({ "Volume": self.describe_with_status(&volume), "Err": "" }))
            }
            Call::List => {
                let volumes = self.volumes.list().await?;
                let volumes: Vec<_> = volumes
                    .iter()
                    .filter(|volume| !volume.is_hidden_from_docker())
                    .map(|volume| self.describe(volume))
                    .collect();
                Ok(json!({ "Volumes": volumes, "Err": "" }))
            }
        }
    }

    /// Whether Docker may see an adopted volume. `None` for any other name.
    async fn access(&self, name: &str) -> Result<Option<DockerAccess>, VolumesError> {
        match self.volumes.get(name).await {
            Err(error) if error.is_unknown() => Ok(None),
            found => Ok(DockerAccess::of(&found?.labels)),
        }
    }

    async fn remove(&self, name: &str) -> Result<Value, Refusal> {
        let removed = match self.access(name).await? {
            // An adopted volume is only hidden again. Stacks may still bind its directory, and need its
            // snapshots.
            Some(_) => self.volumes.set_docker_access(name, DockerAccess::Hidden).await,
            None => self.volumes.remove(name).await,
        };

        match removed {
            Err(VolumesError::InUse { volume, users }) => Err(Refusal::InUse { volume, users }),
            // An earlier attempt or another node may have removed it.
            Err(error) if !error.is_unknown() => Err(error.into()),
            _ => Ok(done()),
        }
    }

    /// Like [`Self::mount`], but waits while Swarm stops the task that holds an exclusive volume on another
    /// node.
    ///
    /// During an update, Swarm creates the new task's container while the old one still stops, and Docker
    /// mounts the volume at once, to fill it from the image. A refusal would fail the update.
    async fn mount_after_handover(&self, name: &str, id: &str) -> Result<Value, Refusal> {
        let deadline = tokio::time::Instant::now() + HANDOVER_TIMEOUT;
        let mut may_be_handed_over = true;
        loop {
            match (self.mount(name, id.to_owned()).await, &self.docker) {
                (Err(Refusal::Volumes(VolumesError::HeldElsewhere { .. })), Some(docker))
                    if may_be_handed_over =>
                {
                    // If Swarm is stopping no such task, that task may have just ended. So one more attempt
                    // follows in any case.
                    let answer =
                        tokio::time::timeout(QUESTION_TIMEOUT, docker.may_be_stopping_user_of(name)).await;
                    may_be_handed_over =
                        matches!(answer, Ok(Ok(true))) && tokio::time::Instant::now() < deadline;
                    tokio::time::sleep(HANDOVER_INTERVAL).await;
                }
                (answer, _) => return answer,
            }
        }
    }

    /// Records that a container uses the volume, and returns the path. Releases the volume again if the
    /// answer cannot be delivered.
    async fn mount(&self, name: &str, id: String) -> Result<Value, Refusal> {
        // Check before recording the hold. Without a quorum, the call fails here, and leaves no proposal
        // behind that could still commit a hold later.
        let volume = self.volumes.get(name).await?;
        self.mount_point.directory(path(&volume)?, volume.root).await?;

        let permit = Arc::clone(&self.mounts).acquire_owned().await;
        let permit = permit.map_err(|_| Refusal::Stopping)?;
        let volumes = Arc::clone(&self.volumes);
        let mount_point = Arc::clone(&self.mount_point);
        let (sender, receiver) = oneshot::channel();
        let name = name.to_owned();
        // A separate task, so that it completes even if Docker disconnects.
        task::spawn(async move {
            let _permit = permit;
            let volume = match volumes.hold(&name, &id).await {
                Ok(volume) => volume,
                Err(error) => return drop(sender.send(Err(Refusal::from(error)))),
            };

            // Check again: the filesystem may have been unmounted meanwhile.
            let directory = match path(&volume) {
                Ok(path) => mount_point
                    .directory(path, volume.root)
                    .await
                    .map_err(Refusal::from),
                Err(refusal) => Err(refusal),
            };

            let usable = directory.is_ok();
            if sender.send(directory).is_err() || !usable {
                tracing::info!(
                    volume = name,
                    "Docker did not get the volume's path: the volume is released again"
                );
                if let Err(error) = volumes.release(&name, &id).await {
                    tracing::warn!(
                        volume = name,
                        %error,
                        "cannot release the volume now"
                    );
                }
            }
        });

        let directory = receiver.await.map_err(|_| Refusal::Stopping)??;
        Ok(mount_answer(&directory))
    }

    /// Releases volumes that Docker used on this node before the machine's last boot.
    pub async fn release_earlier_boots(&self) -> Result<(), VolumesError> {
        let this_boot = format!("@{}", self.local.boot);
        for volume in self.volumes.list().await? {
            for user in volume.users {
                // This plugin ends the id of each hold with `@` and the id of the boot. A hold without `@`
                // names no boot, and stays.
                if user.node != self.local.node || user.id.ends_with(&this_boot) || !user.id.contains('@') {
                    continue;
                }
                tracing::info!(
                    volume = volume.name,
                    "the volume is released: the machine has rebooted since Docker mounted it"
                );
                for _ in 0..user.count {
                    self.volumes.release(&volume.name, &user.id).await?;
                }
            }
        }
        Ok(())
    }

    /// The id under which the volume is held: `ID@BOOT`, with Docker's id for the mount and the id of the
    /// machine's boot.
    fn id(&self, request: &DriverRequest) -> String {
        let given = match request.id.as_str() {
            "" => NO_ID,
            id => id,
        };
        let plain = given.chars().filter(|c| c.is_ascii_graphic() && *c != '@');
        let id: String = plain.take(ID_BYTES_MAX).collect();
        format!("{id}@{}", self.local.boot)
    }

    /// A volume as `List` returns it.
    fn describe(&self, volume: &VolumeStatus) -> Value {
        let directory = volume.path.as_deref().map(|path| self.mount_point.path(path));
        json!({
            "Name": volume.name,
            "Mountpoint": directory.map(|path| path.to_string_lossy().into_owned()).unwrap_or_default(),
            "CreatedAt": volume.created,
        })
    }

    /// A volume as `Get` returns it. `docker volume inspect` shows the status.
    fn describe_with_status(&self, volume: &VolumeStatus) -> Value {
        let nodes: Vec<_> = volume.users.iter().map(|user| user.node.as_str()).collect();
        let mut out = self.describe(volume);
        out["Status"] = json!({
            "path": volume.path,
            "size_bytes": volume.size_bytes,
            "used_bytes": volume.used_bytes,
            "inodes_max": volume.inodes_max,
            "inodes": volume.inodes,
            "replicas": volume.replicas,
            "health": volume.health,
            "keep": volume.keep,
            "in_use_on": nodes,
        });
        out
    }
}

/// Parses the body of a request.
fn request(call: Call, body: &[u8]) -> Result<DriverRequest, Refusal> {
    // Docker sends some calls without a body.
    if !call.names_a_volume() {
        return Ok(DriverRequest::default());
    }

    let request: DriverRequest = serde_json::from_slice(body)
        .map_err(|error| Refusal::BadRequest(format!("cannot parse the request: {error}")))?;
    if !is_volume_name(&request.name) {
        let name = request.name.chars().take(VOLUME_NAME_BYTES_MAX).collect();
        let error = VolumeError::BadName(name);
        return Err(Refusal::BadRequest(error.to_string()));
    }
    Ok(request)
}

/// The volume's directory, relative to the mount point. Fails if no path leads to it any more.
fn path(volume: &VolumeStatus) -> Result<&str, Refusal> {
    let moved = || {
        let why = "a directory above it was renamed or removed".to_owned();
        DirectoryError::NoDirectory(volume.name.clone().into(), why)
    };
    volume.path.as_deref().ok_or_else(|| moved().into())
}

fn mount_answer(directory: &std::path::Path) -> Value {
    json!({ "Mountpoint": directory.to_string_lossy(), "Err": "" })
}

fn done() -> Value {
    json!({ "Err": "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_requests() {
        bramble_fuzz::json::<DriverRequest>(r#"{"Name": "web", "Opts": {"size": "1G"}, "ID": "abc"}"#);
    }
}
