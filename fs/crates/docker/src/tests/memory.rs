//! Volumes in memory, with their directories in a temporary directory.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use async_trait::async_trait;
use bramble_backend::BackendError;
use bramble_posix::FsError;
use bramble_volumes::status::UserStatus;
use bramble_volumes::{ADOPTED_LABEL, DockerAccess, NewVolume, VolumeStatus, VolumesError};
use raftstore::meta::{VolumeError, VolumeOptions};
use tokio::sync::{Mutex, watch};

use crate::store::VolumeStore;

/// Name of the node on which the plugin runs.
pub const NODE: &str = "pi-1";

/// How [`MemoryVolumes`] react to calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mood {
    Answer,
    /// Return the error that there is no quorum.
    Fail,
    /// Wait until the mood changes.
    Wait,
    /// Answer, except for `hold`, which waits until the mood changes.
    WaitToHold,
}

#[derive(Debug, Clone)]
struct MemoryVolume {
    options: VolumeOptions,
    root: u64,
    holds: BTreeMap<String, u32>,
    labels: BTreeMap<String, String>,
}

pub struct MemoryVolumes {
    root: PathBuf,
    volumes: Mutex<BTreeMap<String, MemoryVolume>>,
    mood: watch::Sender<Mood>,
    /// Number of calls of `hold`.
    begun: watch::Sender<u32>,
}

impl MemoryVolumes {
    /// No volumes yet. Their directories will be in `root`.
    pub fn new(root: PathBuf) -> Self {
        Self {
            root,
            volumes: Mutex::default(),
            mood: watch::channel(Mood::Answer).0,
            begun: watch::channel(0).0,
        }
    }

    pub fn set_mood(&self, mood: Mood) {
        self.mood.send_replace(mood);
    }

    /// How often each id uses a volume. The ids are without the part for the boot.
    pub async fn holds(&self, name: &str) -> BTreeMap<String, u32> {
        let volume = self.volumes.lock().await;
        let Some(volume) = volume.get(name) else {
            return BTreeMap::new();
        };
        let plain = |(id, count): (&String, &u32)| (id.split('@').next().unwrap().to_owned(), *count);
        volume.holds.iter().map(plain).collect()
    }

    pub async fn names(&self) -> Vec<String> {
        self.volumes.lock().await.keys().cloned().collect()
    }

    /// Waits until `hold` has been called `holds` times.
    pub async fn has_begun(&self, holds: u32) {
        let mut begun = self.begun.subscribe();
        begun.wait_for(|count| *count >= holds).await.unwrap();
    }

    async fn ready(&self, moods: &[Mood]) -> Result<(), VolumesError> {
        let mut mood = self.mood.subscribe();
        let mood = *mood.wait_for(|mood| !moods.contains(mood)).await.unwrap();
        if mood == Mood::Fail {
            let error = BackendError::NoQuorum("one of three".into());
            return Err(VolumesError::Filesystem(FsError::Backend(error)));
        }
        Ok(())
    }
}

fn describe(name: &str, volume: &MemoryVolume) -> VolumeStatus {
    let user = |(id, count): (&String, &u32)| UserStatus {
        node: NODE.into(),
        id: id.clone(),
        count: *count,
    };
    VolumeStatus {
        name: name.into(),
        path: Some(volume.options.path_for(name)),
        root: volume.root,
        size_bytes: Some(volume.options.limits.bytes).filter(|bytes| *bytes > 0),
        used_bytes: 4096,
        inodes: 1,
        replicas: 3,
        health: "ok".into(),
        keep: volume.options.keep,
        created: "2023-11-14T22:13:20Z".into(),
        labels: volume.labels.clone(),
        users: volume.holds.iter().map(user).collect(),
        ..VolumeStatus::default()
    }
}

fn unknown(name: &str) -> VolumesError {
    VolumeError::Unknown(name.into()).into()
}

#[async_trait]
impl VolumeStore for MemoryVolumes {
    async fn create(&self, name: &str, new: NewVolume) -> Result<(), VolumesError> {
        let options = new.options;
        self.ready(&[Mood::Wait]).await?;
        let mut all = self.volumes.lock().await;
        if let Some(volume) = all.get(name) {
            if volume.options != options {
                let (name, option) = (name.into(), "option".into());
                return Err(VolumeError::Differs { name, option }.into());
            }
            return Ok(());
        }
        let directory = self.root.join(options.path_for(name));
        std::fs::create_dir_all(&directory).unwrap();
        let volume = MemoryVolume {
            options,
            root: directory.metadata().unwrap().ino(),
            holds: BTreeMap::new(),
            labels: BTreeMap::new(),
        };
        all.insert(name.into(), volume);
        Ok(())
    }

    async fn get(&self, name: &str) -> Result<VolumeStatus, VolumesError> {
        self.ready(&[Mood::Wait]).await?;
        let all = self.volumes.lock().await;
        let volume = all.get(name).ok_or_else(|| unknown(name))?;
        Ok(describe(name, volume))
    }

    async fn list(&self) -> Result<Vec<VolumeStatus>, VolumesError> {
        self.ready(&[Mood::Wait]).await?;
        let all = self.volumes.lock().await;
        Ok(all.iter().map(|(name, volume)| describe(name, volume)).collect())
    }

    async fn remove(&self, name: &str) -> Result<(), VolumesError> {
        self.ready(&[Mood::Wait]).await?;
        let mut all = self.volumes.lock().await;
        let volume = all.get(name).ok_or_else(|| unknown(name))?;
        if !volume.holds.is_empty() {
            let (volume, users) = (name.into(), NODE.into());
            return Err(VolumesError::InUse { volume, users });
        }
        if !volume.options.keep {
            std::fs::remove_dir_all(self.root.join(describe(name, volume).path.unwrap())).unwrap();
        }
        all.remove(name);
        Ok(())
    }

    async fn set_docker_access(&self, name: &str, access: DockerAccess) -> Result<(), VolumesError> {
        let mut all = self.volumes.lock().await;
        let volume = all.get_mut(name).ok_or_else(|| unknown(name))?;
        volume.labels.insert(ADOPTED_LABEL.into(), access.word().into());
        Ok(())
    }

    async fn hold(&self, name: &str, id: &str) -> Result<VolumeStatus, VolumesError> {
        self.begun.send_modify(|begun| *begun += 1);
        self.ready(&[Mood::Wait, Mood::WaitToHold]).await?;
        let mut all = self.volumes.lock().await;
        let volume = all.get_mut(name).ok_or_else(|| unknown(name))?;
        *volume.holds.entry(id.into()).or_default() += 1;
        Ok(describe(name, volume))
    }

    async fn release(&self, name: &str, id: &str) -> Result<(), VolumesError> {
        self.ready(&[Mood::Wait]).await?;
        let mut all = self.volumes.lock().await;
        let volume = all.get_mut(name).ok_or_else(|| unknown(name))?;
        if let Some(count) = volume.holds.get_mut(id) {
            *count -= 1;
            if *count == 0 {
                volume.holds.remove(id);
            }
        }
        Ok(())
    }
}
