//! The provisioner: creates, grows and deletes the Bramble volumes behind Kubernetes's PersistentVolumeClaims
//! ("claims").
//!
//! It works in rounds, on each node with an account. A round lists all claims, PersistentVolumes and volumes,
//! lets the pure functions of `plan` decide the steps, and carries them out. A step that fails or is refused
//! becomes an event of its object, which `kubectl describe` shows.
//!
//! - No step rests on a cache. A watch only tells when the next round is due.
//! - One node at a time carries steps out. It takes a `flock` in Bramble's filesystem, and then reads all
//!   objects again. It holds the lock only while it has steps, and no node waits for the lock: Bramble would
//!   end the mount of a holder that is silent for six seconds while another node waits.
//! - Each step changes Bramble first, and Kubernetes last. So after an interruption, Kubernetes still shows
//!   the need, and the next round repeats the step.

mod plan;
mod quantity;

use std::fmt::Debug;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use bramble_proto::VolumeRemove;
use bramble_proto::volume_request::Action;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Event, ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::CSIDriver;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions, WatchParams};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use serde_json::json;

use self::plan::{ClaimStep, StorageState};
use crate::FailureLog;
use crate::api::{DRIVER, ask, list_all, unless_present};
use crate::daemon::{Daemon, ListedVolume};
use crate::tree::{self, off_thread};

/// The longest pause after a round without work. Rounds must also come without a change, because a watch does
/// not notice a dead server.
const CALM_INTERVAL: Duration = Duration::from_secs(60);
/// The longest pause after a round that had work or has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The pause if another node has the lock. That node may have read the objects before their last change, so
/// this one must try again.
const LOCK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause between a change and its round, because Kubernetes changes a claim several times in a row.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

struct ClaimServer {
    client: Client,
    daemon: Daemon,
    mount: PathBuf,
}

/// The resource versions of the lists of claims and of PersistentVolumes. The watches begin there, so they
/// miss no change since a round has read the lists.
type ListVersions = [String; 2];

/// Runs rounds forever. `mount` is Bramble's mount point.
pub async fn serve(client: Client, daemon: Daemon, mount: PathBuf) {
    let server = ClaimServer {
        client,
        daemon,
        mount,
    };
    let mut log = FailureLog::default();
    loop {
        let Some(([claims, persistent], interval)) = log.note("serve claims", server.round().await) else {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        };

        tokio::select! {
            () = server.change_of::<PersistentVolumeClaim>(&claims) => {}
            () = server.change_of::<PersistentVolume>(&persistent) => {}
            () = tokio::time::sleep(interval) => {}
        }
        tokio::time::sleep(ROUND_PAUSE).await;
    }
}

impl ClaimServer {
    /// Waits until an object of the kind `K` has changed since `version`. If the watch fails or ends, returns
    /// after a pause.
    async fn change_of<K>(&self, version: &str)
    where
        K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let api = Api::<K>::all(self.client.clone());
        let params = WatchParams::default().disable_bookmarks();
        let change = async {
            std::pin::pin!(api.watch_metadata(&params, version).await.ok()?)
                .next()
                .await?
                .ok()
        };
        if change.await.is_none() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn read(&self) -> Result<(StorageState, ListVersions)> {
        let claims = list_all(&self.client).await?;
        let persistent = list_all(&self.client).await?;
        let versions =
            [claims.metadata, persistent.metadata].map(|list| list.resource_version.unwrap_or_default());

        let state = StorageState {
            claims: claims.items,
            persistent: persistent.items,
            classes: list_all(&self.client).await?.items,
            volumes: self.daemon.volumes().await?,
            driver: ask(Api::<CSIDriver>::all(self.client.clone()).get(DRIVER)).await?,
        };
        Ok((state, versions))
    }

    /// Runs one round. Returns the versions that it has read, and the longest wait until the next round.
    async fn round(&self) -> Result<(ListVersions, Duration)> {
        let (mut state, mut versions) = self.read().await?;

        // Refusals only become events, which need no lock.
        let mut lock = None;
        if state.tasks().iter().any(|(_, step)| step.is_ok()) {
            let mount = self.mount.clone();
            lock = off_thread(move || tree::lock_claims(&mount)).await?;
            if lock.is_none() {
                return Ok((versions, LOCK_INTERVAL));
            }
            // Another node may have done the steps before this one got the lock.
            (state, versions) = self.read().await?;
        }

        let tasks = state.tasks();
        let interval = if tasks.is_empty() {
            CALM_INTERVAL
        } else {
            RETRY_INTERVAL
        };

        for (object, step) in tasks {
            // The reason of the event, should the step fail. Only a claim has a namespace.
            let reason = match step {
                Ok(ClaimStep::Grow { .. }) => "VolumeResizeFailed",
                Ok(ClaimStep::Label { .. }) => "VolumeLabelFailed",
                _ if object.namespace.is_some() => "ProvisioningFailed",
                _ => "VolumeFailedDelete",
            };
            let done = match step {
                Ok(step) => self.carry_out(&object, step).await,
                Err(refusal) => Err(refusal.into()),
            };
            if let Err(error) = done {
                self.report(&object, reason, &format!("{error:#}")).await?;
            }
        }

        drop(lock);
        Ok((versions, interval))
    }

    /// Does one step for `object`: first in Bramble, and then in Kubernetes.
    async fn carry_out(&self, object: &ObjectReference, step: ClaimStep) -> Result<()> {
        let name = object.name.as_deref().unwrap_or_default();
        let all_persistent = Api::<PersistentVolume>::all(self.client.clone());
        let create = async |persistent| {
            let persistent = serde_json::from_value(persistent)?;
            ask(async { unless_present(all_persistent.create(&PostParams::default(), &persistent).await) })
                .await
        };

        match step {
            ClaimStep::Provide { volume, persistent } => {
                if let Some(volume) = volume {
                    self.daemon.act::<ListedVolume>(Action::Create(volume)).await?;
                }
                create(persistent).await?;
            }
            ClaimStep::TakeOver {
                volume,
                options,
                persistent,
            } => {
                for (option, value) in options {
                    self.daemon.set(&volume, &option, &value).await?;
                }
                create(persistent).await?;
            }
            ClaimStep::Grow {
                volume,
                persistent,
                size_bytes,
            } => {
                if let Some(volume) = volume {
                    self.daemon
                        .set(&volume, "size", &format!("{size_bytes}B"))
                        .await?;
                }

                let capacity = json!({ "capacity": { "storage": quantity::size_text(size_bytes) } });
                let params = PatchParams::default();
                ask(all_persistent.patch(&persistent, &params, &Patch::Merge(json!({ "spec": capacity }))))
                    .await?;
                let namespace = object.namespace.as_deref().unwrap_or_default();
                let claims = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), namespace);
                ask(claims.patch_status(name, &params, &Patch::Merge(json!({ "status": capacity })))).await?;
            }
            ClaimStep::Label { volume, key, value } => {
                self.daemon.set(&volume, key, &value).await?;
            }
            ClaimStep::Delete { volume } => {
                if let Some(name) = volume {
                    let removal = VolumeRemove {
                        name,
                        ..VolumeRemove::default()
                    };
                    self.daemon.act::<ListedVolume>(Action::Remove(removal)).await?;
                }

                let same = Preconditions {
                    uid: object.uid.clone(),
                    resource_version: None,
                };
                ask(all_persistent.delete_opt(name, &DeleteParams::default().preconditions(same))).await?;
            }
        }
        Ok(())
    }

    /// Creates a warning event for `object`. The event's name is a hash of the object and the message, so all
    /// nodes and rounds together create only one.
    async fn report(&self, object: &ObjectReference, reason: &str, message: &str) -> Result<()> {
        let key = BuildHasherDefault::<DefaultHasher>::new().hash_one((&object.uid, message));
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let event = serde_json::from_value(json!({
            "metadata": { "name": format!("{DRIVER}.{key:016x}") },
            "involvedObject": object,
            "type": "Warning",
            "reason": reason,
            "message": message,
            "source": { "component": DRIVER },
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }))?;

        let events = Api::<Event>::namespaced(
            self.client.clone(),
            object.namespace.as_deref().unwrap_or("default"),
        );
        ask(async { unless_present(events.create(&PostParams::default(), &event).await) }).await
    }
}
