//! What the plugin needs from [`Volumes`], which manages the cluster's volumes. It is a trait so that tests
//! can replace it with volumes in memory.

use async_trait::async_trait;
use bramble_volumes::{DockerAccess, NewVolume, Removal, VolumeStatus, Volumes, VolumesError};

/// Manages volumes by name. All calls can be repeated. Without a quorum, they wait or return an error.
#[async_trait]
pub trait VolumeStore: Send + Sync + 'static {
    /// Creates a volume. Succeeds if it already exists with the same options, and fails if it has others.
    async fn create(&self, name: &str, new: NewVolume) -> Result<(), VolumesError>;

    /// Describes a volume. The error is [`VolumesError::is_unknown`] only if there is a quorum and the volume
    /// does not exist. The plugin relies on that, because Docker forgets a volume that is called unknown.
    async fn get(&self, name: &str) -> Result<VolumeStatus, VolumesError>;

    async fn list(&self) -> Result<Vec<VolumeStatus>, VolumesError>;

    /// Removes a volume. A snapshot keeps its data, unless it has the option `keep`. Fails if the volume is
    /// in use.
    async fn remove(&self, name: &str) -> Result<(), VolumesError>;

    /// Shows a volume to Docker, or hides it. Only for a volume that `bramble volume adopt` has made from a
    /// directory.
    async fn set_docker_access(&self, name: &str, access: DockerAccess) -> Result<(), VolumesError>;

    /// Records one more use of the volume by `id` on this node.
    async fn hold(&self, name: &str, id: &str) -> Result<VolumeStatus, VolumesError>;

    /// Ends one use that [`VolumeStore::hold`] recorded. Succeeds if there is none.
    async fn release(&self, name: &str, id: &str) -> Result<(), VolumesError>;
}

#[async_trait]
impl VolumeStore for Volumes {
    async fn create(&self, name: &str, new: NewVolume) -> Result<(), VolumesError> {
        let labels = std::collections::BTreeMap::new();
        Volumes::create(self, name, new, labels).await.map(drop)
    }

    async fn get(&self, name: &str) -> Result<VolumeStatus, VolumesError> {
        Volumes::get(self, name).await
    }

    async fn list(&self) -> Result<Vec<VolumeStatus>, VolumesError> {
        Ok(Volumes::list(self).await?.volumes)
    }

    async fn remove(&self, name: &str) -> Result<(), VolumesError> {
        Volumes::remove(self, name, Removal::default()).await.map(drop)
    }

    async fn set_docker_access(&self, name: &str, access: DockerAccess) -> Result<(), VolumesError> {
        Volumes::set_docker_access(self, name, access).await.map(drop)
    }

    async fn hold(&self, name: &str, id: &str) -> Result<VolumeStatus, VolumesError> {
        Volumes::hold(self, name, id).await
    }

    async fn release(&self, name: &str, id: &str) -> Result<(), VolumesError> {
        Volumes::release(self, name, id).await
    }
}
