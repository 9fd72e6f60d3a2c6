//! Gives volumes to pods, and keeps the daemon's holds equal to the pods' mounts.
//!
//! A hold keeps a volume from being removed. For an exclusive volume, a writer's hold also makes this node the holder.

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

/// After a refusal, the kubelet doubles its pause up to two minutes. So a call waits this long for a holder or a pod that is stopping.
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

pub struct Publication {
    pub pod_volume: PodVolume,
    pub flags: MountFlags,
    /// The pod itself has `readOnly`, so its runtime enforces that, too.
    pub pod_only_reads: bool,
    pub has_one_writer: bool,
    pub group: Option<u32>,
}

pub struct Publisher {
    daemon: Daemon,
    pub node: String,
    mount: PathBuf,
    /// The volumes and pods that have a [`PodTurn`].
    turns: Mutex<BTreeSet<(String, String)>>,
    /// Holds and mounts may differ.
    changed: Notify,
}

/// The right to change the hold and the mount that one pod has of one volume.
struct PodTurn<'a>(&'a Publisher, (String, String));

impl PodTurn<'_> {
    fn user(&self, only_reads: bool) -> VolumeUser {
        let (volume, pod_uid) = self.1.clone();
        let user = format!("{USER_PREFIX}{pod_uid}");
        VolumeUser {
            volume,
            user,
            only_reads,
        }
    }

    async fn hold(&self, only_reads: bool) -> Result<ListedVolume, DaemonError> {
        self.0.daemon.act(Action::Hold(self.user(only_reads))).await
    }
}

impl Drop for PodTurn<'_> {
    fn drop(&mut self) {
        self.0.turns.lock().remove(&self.1);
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

    fn turn(&self, volume: &str, pod_uid: &str) -> Result<PodTurn<'_>, PublishError> {
        let key = (volume.to_owned(), pod_uid.to_owned());
        let is_free = self.turns.lock().insert(key.clone());
        is_free.then(|| PodTurn(self, key)).ok_or(PublishError::Busy)
    }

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
            // A reader takes no lock, and a runtime can bind a read-only mount as writable.
            let advice = "give the pod's claim `readOnly: true`";
            return Err(PublishError::Invalid(format!(
                "volume {} is exclusive: {advice}",
                volume.name
            )));
        }
        if has_one_writer && !only_reads && !volume.exclusive {
            // The administrator has named an existing volume in a PersistentVolume.
            self.daemon.set(&volume.name, "exclusive", "true").await?;
        }
        let deadline = Instant::now() + HOLDER_PATIENCE;
        if !only_reads {
            self.await_evicted_pods(volume, &pod_volume.pod_uid, deadline).await?;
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
        // The node may have been fenced since the first hold. A later fence also ends the mount of `directory`.
        turn.hold(only_reads).await?;
        let mounting = move || {
            if let Some(group) = group.filter(|_| !only_reads) {
                group::hand_over(&directory, group)?;
            }
            bind_mounts::bind(&directory, &pod_volume.target, flags)
        };
        Ok(off_thread(mounting).await?)
    }

    /// Their holds end only when no container can write.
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

    pub async fn usage(&self, pod_volume: PodVolume) -> Result<Vec<VolumeUsage>, PublishError> {
        // This fails without a quorum, so no thread begins to wait in the mount.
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
        // The cluster may have less free space than the quota, so statfs does not tell what the volume uses.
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

    /// Compares holds and mounts after each change, and in each new session: a node owns nothing beyond its session.
    pub async fn keep_holds(self: Arc<Self>, mut presence: watch::Receiver<PresenceResponse>) {
        let (mut settled_session, mut log) = (None, FailureLog::default());
        loop {
            let session = Some(presence.borrow_and_update().session);
            if settled_session != session {
                settled_session = log
                    .note("update the holds of pods", self.settle().await)
                    .and(session);
            }
            tokio::select! {
                () = self.changed.notified() => settled_session = None,
                _ = presence.changed() => {}
            }
        }
    }

    /// Goes on after an error, and returns the last one.
    async fn settle(&self) -> anyhow::Result<()> {
        let (volumes, mut outcome) = (self.daemon.volumes().await?, Ok(()));
        let mounts = pod_mounts(&mount_table::read_own()?);
        for volume in &volumes {
            let directory = Path::new(volume.path.as_deref().unwrap_or("/"));
            let held = volume.pods_on(&self.node);
            let mounted = mounts.iter().filter(|mount| mount.directory == directory);
            let mounted =
                BTreeMap::from_iter(mounted.map(|mount| (mount.pod_uid.as_str(), mount.only_reads)));
            let lacks_lock = volume.exclusive && volume.holder.as_ref() != Some(&self.node);
            for pod_uid in held.iter().chain(mounted.keys()).collect::<BTreeSet<_>>() {
                let has_all = |only_reads: &bool| held.contains(pod_uid) && (*only_reads || !lacks_lock);
                if !mounted.get(pod_uid).is_some_and(has_all) {
                    outcome = self.settle_pod(volume, directory, pod_uid).await.and(outcome);
                }
            }
        }
        outcome
    }

    async fn settle_pod(&self, volume: &ListedVolume, directory: &Path, pod_uid: &str) -> anyhow::Result<()> {
        let turn = self.turn(&volume.name, pod_uid)?;
        let mut mounts = pod_mounts(&mount_table::read_own()?);
        mounts.retain(|mount| mount.directory == directory);
        if let Some(own) = mounts.iter().find(|mount| mount.pod_uid == pod_uid) {
            // The daemon replaces the dead mount of an exclusive volume only after this.
            return Ok(turn.hold(own.only_reads).await.map(drop)?);
        }
        if volume.exclusive && mounts.iter().all(|mount| mount.only_reads) {
            // A kubelet that has restarted can unpublish the volumes of a deleted pod before it ends its containers.
            let (directory, mount) = (directory.to_owned(), self.mount.clone());
            if off_thread(move || bind_mounts::has_writing_container(&directory, &mount)).await? {
                anyhow::bail!("a container still has the volume {}", volume.name);
            }
        }
        Ok(self.daemon.act(Action::Release(turn.user(false))).await?)
    }
}
