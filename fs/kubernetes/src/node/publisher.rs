//! Gives volumes to pods ("publishes" them), and keeps the daemon's holds equal to the pods' mounts.
//!
//! A *hold* tells Bramble's daemon that a pod on this node uses a volume, which keeps the volume from being
//! removed. An *exclusive* volume may be written on one node at a time. A writer's hold takes that volume's
//! lock, and so makes this node the *holder*. If the holder falls silent and another node wants the lock, the
//! old holder is *fenced*: its session and its mount end.
//!
//! To publish, the service takes a hold, and binds the volume's directory into the pod's directory. To
//! unpublish, it only removes the mount. One loop, `keep_holds`, then compares the holds with the kernel's
//! mount table, after each change and in each new session. So a pod can end while the daemon is away, and a
//! pod whose mount has died gets its lock again before the daemon replaces that mount.
//!
//! These rules hold:
//!
//! - A writer gets a working mount of an exclusive volume only while this node is the holder. The directory
//!   is opened between two holds, so a fence at any moment either refuses the second hold, or ends the mount
//!   to which the open directory belongs.
//! - The last writer's hold of an exclusive volume ends only when no container can write to it.
//! - A writer waits for the pods that the failover has evicted from this node (`evictions`).
//! - Only one task at a time changes the hold and the mount that a pod has of a volume (`PodTurn`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bramble_proto::volume_request::Action;
use bramble_proto::{PresenceResponse, VolumeUser};
use parking_lot::Mutex;
use rustix::mount::MountFlags;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::bind_mounts::{self, pod_mounts};
use super::csi::{UsageUnit, VolumeUsage};
use super::group;
use crate::daemon::{Daemon, DaemonError, ListedVolume, USER_PREFIX};
use crate::tree::{self, off_thread};
use crate::{FailureLog, evictions, mount_table};

/// How long a call waits for another node to release the volume, or for an evicted pod to end. Failing at
/// once would be slower, because the kubelet doubles its pause after each refusal, up to two minutes.
const HOLDER_PATIENCE: Duration = Duration::from_secs(15);
const HOLDER_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    #[error("{0}")]
    Invalid(String),
    #[error("an earlier call for this pod and volume is under way")]
    Busy,
    #[error(
        "the failover has evicted the pod with the uid {0}, which still has the volume: wait for its end, or delete it"
    )]
    Predecessor(String),
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    #[error("cannot use the volume's directory: {0}")]
    Mount(#[from] io::Error),
}

/// A volume at its path in the directory of a pod.
pub struct PodVolume {
    volume: String,
    pod_uid: String,
    /// Where the kubelet wants the mount.
    target: PathBuf,
}

impl PodVolume {
    pub fn new(volume: String, target: PathBuf) -> Result<Self, PublishError> {
        let pod_uid = bind_mounts::pod_uid_of(&target).map(String::from);
        let pod_uid =
            pod_uid.ok_or_else(|| PublishError::Invalid(format!("{target:?} is no volume of a pod")))?;
        Ok(Self {
            volume,
            pod_uid,
            target,
        })
    }
}

/// A request to publish a volume.
pub struct Publication {
    pub pod_volume: PodVolume,
    pub flags: MountFlags,
    /// The pod itself has `readOnly`, so its container runtime enforces that, too. `flags` can also be
    /// read-only for other reasons, such as a mount option.
    pub pod_only_reads: bool,
    /// The access mode allows writers on only one node, so the volume must be exclusive.
    pub has_one_writer: bool,
    /// The pod's `fsGroup`, which gets access to all files.
    pub group: Option<u32>,
}

pub struct Publisher {
    daemon: Daemon,
    /// This node's name in Bramble.
    pub node: String,
    mount: PathBuf,
    /// The volumes and pods that have a [`PodTurn`].
    turns: Mutex<BTreeSet<(String, String)>>,
    /// Wakes `keep_holds` when holds and mounts may differ.
    changed: Notify,
}

/// The right to change the hold and the mount that one pod has of one volume.
struct PodTurn<'a> {
    publisher: &'a Publisher,
    /// The volume's name and the pod's uid.
    key: (String, String),
}

impl PodTurn<'_> {
    fn user(&self, only_reads: bool) -> VolumeUser {
        let (volume, pod_uid) = self.key.clone();
        let user = format!("{USER_PREFIX}{pod_uid}");
        VolumeUser {
            volume,
            user,
            only_reads,
        }
    }

    /// Takes or renews the pod's hold. The daemon refuses a writer's hold while another node is the holder.
    async fn hold(&self, only_reads: bool) -> Result<ListedVolume, DaemonError> {
        self.publisher
            .daemon
            .act(Action::Hold(self.user(only_reads)))
            .await
    }
}

impl Drop for PodTurn<'_> {
    fn drop(&mut self) {
        self.publisher.turns.lock().remove(&self.key);
    }
}

impl Publisher {
    pub fn new(daemon: Daemon, presence: &PresenceResponse) -> Self {
        Self {
            daemon,
            node: presence.node.clone(),
            mount: presence.mount.clone().into(),
            turns: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Does not wait: fails with `Busy` if another task has the turn.
    fn turn(&self, volume: &str, pod_uid: &str) -> Result<PodTurn<'_>, PublishError> {
        let key = (volume.to_owned(), pod_uid.to_owned());
        let is_free = self.turns.lock().insert(key.clone());
        if !is_free {
            return Err(PublishError::Busy);
        }
        Ok(PodTurn { publisher: self, key })
    }

    /// Can be repeated. After a failure, `keep_holds` releases a hold that has got no mount.
    pub async fn publish(&self, wanted: Publication) -> Result<(), PublishError> {
        let turn = self.turn(&wanted.pod_volume.volume, &wanted.pod_volume.pod_uid)?;
        let mounted = self.hold_and_mount(&turn, wanted).await;
        mounted.inspect_err(|_| self.changed.notify_one())
    }

    async fn hold_and_mount(&self, turn: &PodTurn<'_>, wanted: Publication) -> Result<(), PublishError> {
        let Publication {
            pod_volume,
            flags,
            pod_only_reads,
            has_one_writer,
            group,
        } = wanted;
        let only_reads = flags.contains(MountFlags::RDONLY);
        let volume = self.daemon.volume(&pod_volume.volume).await?;

        if volume.exclusive && only_reads && !pod_only_reads {
            // A reader's hold takes no lock, and a container runtime can bind a read-only mount as writable.
            // Only the pod's own `readOnly` rules that out.
            let advice = "give the pod's claim `readOnly: true`";
            return Err(PublishError::Invalid(format!(
                "volume {} is exclusive: {advice}",
                volume.name
            )));
        }
        if has_one_writer && !only_reads && !volume.exclusive {
            // The provisioner makes such volumes exclusive. This one is an existing volume that the
            // administrator has named in a PersistentVolume.
            self.daemon.set(&volume.name, "exclusive", "true").await?;
        }

        let deadline = Instant::now() + HOLDER_PATIENCE;
        if !only_reads {
            self.await_evicted_pods(volume, &pod_volume.pod_uid, deadline)
                .await?;
        }
        let volume = loop {
            match turn.hold(only_reads).await {
                Err(DaemonError::Refused(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(HOLDER_INTERVAL).await
                }
                held => break held?,
            }
        };

        let path = volume
            .path
            .ok_or(io::Error::other("a directory above it was renamed"))?;
        let mount = self.mount.clone();
        let directory = off_thread(move || tree::open_directory(&mount, &path)).await?;
        // Hold again: the node may have been fenced since the first hold, and `directory` may belong to the
        // mount of a new session, which has no lock. A later fence ends the mount of `directory`.
        turn.hold(only_reads).await?;

        let mounting = move || {
            if !only_reads && let Some(group) = group {
                group::hand_over(&directory, group)?;
            }
            bind_mounts::bind(&directory, &pod_volume.target, flags)
        };
        Ok(off_thread(mounting).await?)
    }

    /// Waits until no other pod that the failover has evicted holds the volume on this node. Such a hold
    /// lasts while its pod can write.
    async fn await_evicted_pods(
        &self,
        mut volume: ListedVolume,
        own_uid: &str,
        deadline: Instant,
    ) -> Result<(), PublishError> {
        loop {
            let mut lingering = evictions::lingering(&volume, &self.node);
            lingering.remove(own_uid);
            match lingering.into_iter().next() {
                None => return Ok(()),
                Some(uid) if Instant::now() > deadline => return Err(PublishError::Predecessor(uid.into())),
                Some(_) => tokio::time::sleep(HOLDER_INTERVAL).await,
            }
            volume = self.daemon.volume(&volume.name).await?;
        }
    }

    /// Leaves the hold to [`Publisher::keep_holds`], so that a pod can end while the daemon is away.
    pub async fn unpublish(&self, pod_volume: PodVolume) -> Result<(), PublishError> {
        let _turn = self.turn(&pod_volume.volume, &pod_volume.pod_uid)?;
        off_thread(move || bind_mounts::unbind(&pod_volume.target)).await?;
        self.changed.notify_one();
        Ok(())
    }

    /// The volume's bytes and inodes, for the kubelet's metrics.
    pub async fn usage(&self, pod_volume: PodVolume) -> Result<Vec<VolumeUsage>, PublishError> {
        // Ask the daemon first. That fails without a quorum, where `statvfs` would leave a thread waiting in
        // the mount.
        let volume = self.daemon.volume(&pod_volume.volume).await?;
        let space = off_thread(move || Ok(rustix::fs::statvfs(&pod_volume.target)?)).await?;

        let usage = |unit: UsageUnit, numbers: [u64; 3]| {
            let [total, available, used] = numbers.map(|number| number.try_into().unwrap_or(i64::MAX));
            VolumeUsage {
                available,
                total,
                used,
                unit: unit.into(),
            }
        };
        // What is used comes from the daemon. Total minus available would be wrong if the cluster has less
        // free space than the quota has left.
        let [total_bytes, available_bytes] =
            [space.f_blocks, space.f_bavail].map(|blocks| blocks * space.f_frsize);
        Ok(vec![
            usage(
                UsageUnit::Bytes,
                [total_bytes, available_bytes, volume.used_bytes],
            ),
            usage(UsageUnit::Inodes, [space.f_files, space.f_ffree, volume.inodes]),
        ])
    }

    /// Runs `settle` after each change, and in each new session, because the node's locks end with its
    /// session. After a failure, it tries again with the next presence, which comes each second.
    pub async fn keep_holds(self: Arc<Self>, mut presence: watch::Receiver<PresenceResponse>) {
        let mut settled_session = None;
        let mut log = FailureLog::default();
        loop {
            let session = Some(presence.borrow_and_update().session);
            if settled_session != session {
                let has_settled = log
                    .note("update the holds of pods", self.settle().await)
                    .is_some();
                settled_session = if has_settled { session } else { None };
            }

            tokio::select! {
                () = self.changed.notified() => settled_session = None,
                _ = presence.changed() => {}
            }
        }
    }

    /// Corrects the hold of each pod whose hold and mount disagree. Goes on after an error, and returns the
    /// last one.
    async fn settle(&self) -> anyhow::Result<()> {
        let volumes = self.daemon.volumes().await?;
        let mut outcome = Ok(());
        let mounts = pod_mounts(&mount_table::read_own()?);

        for volume in &volumes {
            let directory = Path::new(volume.path.as_deref().unwrap_or("/"));
            let held = volume.pods_on(&self.node);
            let mounted = mounts.iter().filter(|mount| mount.directory == directory);
            // For each pod with a mount: whether it only reads.
            let mounted: BTreeMap<&str, bool> = mounted
                .map(|mount| (mount.pod_uid.as_str(), mount.only_reads))
                .collect();
            let lacks_lock = volume.exclusive && volume.holder.as_ref() != Some(&self.node);

            for pod_uid in held.iter().chain(mounted.keys()).collect::<BTreeSet<_>>() {
                // A pod is in order if it has a mount and a hold, and if this node has the lock that a writer
                // needs.
                let has_all = |only_reads: &bool| held.contains(pod_uid) && (*only_reads || !lacks_lock);
                if !mounted.get(pod_uid).is_some_and(has_all) {
                    outcome = self.settle_pod(volume, directory, pod_uid).await.and(outcome);
                }
            }
        }
        outcome
    }

    /// Takes the pod's hold if it has a mount, and otherwise releases it. Reads the mount table again once it
    /// has the turn, because a call of the kubelet may have come between.
    async fn settle_pod(&self, volume: &ListedVolume, directory: &Path, pod_uid: &str) -> anyhow::Result<()> {
        let turn = self.turn(&volume.name, pod_uid)?;
        let mut mounts = pod_mounts(&mount_table::read_own()?);
        mounts.retain(|mount| mount.directory == directory);

        if let Some(own) = mounts.iter().find(|mount| mount.pod_uid == pod_uid) {
            // If the mount is dead and the volume exclusive, the daemon replaces the mount only after this
            // hold.
            return Ok(turn.hold(own.only_reads).await.map(drop)?);
        }

        // No writing pod has a mount any more, so this release may give the lock up.
        if volume.exclusive && mounts.iter().all(|mount| mount.only_reads) {
            // A container can still have the volume: a kubelet that has restarted can unpublish the volumes
            // of a deleted pod before it ends that pod's containers.
            let directory = directory.to_owned();
            let mount = self.mount.clone();
            if off_thread(move || bind_mounts::has_writing_container(&directory, &mount)).await? {
                anyhow::bail!("a container still has the volume {}", volume.name);
            }
        }

        Ok(self.daemon.act(Action::Release(turn.user(false))).await?)
    }
}
