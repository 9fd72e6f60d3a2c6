//! Lists the volumes of the driver `local` that have their files outside of Docker's own directory.
//!
//! Such a volume has the option `device`, which names a directory, a disk or an export of a file server. A
//! service may give only the volume's name, so `bramble status` needs this list to say where its files are.

use std::path::Path;

use super::DockerSocket;
use crate::paths::path_users::{LOCAL_DRIVER, resolve_links};
use crate::paths::storage::MountKind;
use crate::{DockerError, DockerMount, ServiceFiles};

impl DockerSocket {
    /// Returns the local volumes with a `device`. `bramble` is the mount point of the filesystem.
    pub async fn device_volumes(&self, bramble: &Path) -> Result<Vec<ServiceFiles>, DockerError> {
        let mut volumes: Vec<(DockerMount, MountKind)> = Vec::new();
        for volume in self.list_local_volumes().await? {
            let options = volume.options.unwrap_or_default();
            if options.contains_key("device") {
                let mount = DockerMount::of_volume(volume.name, LOCAL_DRIVER.into(), &options);
                volumes.push((mount, MountKind::of_volume(options)));
            }
        }

        resolve_links(volumes.iter_mut().map(|(mount, _)| mount).collect()).await;
        Ok(volumes
            .iter()
            .map(|(mount, kind)| kind.files(mount, bramble))
            .collect())
    }
}
