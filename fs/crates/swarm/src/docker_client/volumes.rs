//! Lists the local volumes that have their files elsewhere than in Docker's own directory.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize as _;
use serde_json::Value;

use super::DockerSocket;
use crate::paths::path_users::{LOCAL_DRIVER, resolve_links};
use crate::paths::storage::MountKind;
use crate::services::{list, string};
use crate::{DockerError, DockerMount, ServiceFiles};

impl DockerSocket {
    /// Returns the local volumes with a `device`. `bramble` is the mount point of the filesystem.
    pub async fn device_volumes(&self, bramble: &Path) -> Result<Vec<ServiceFiles>, DockerError> {
        // {"driver":["local"]}
        let listed: Value = self
            .get("/volumes?filters=%7B%22driver%22%3A%5B%22local%22%5D%7D")
            .await?;
        let mut volumes = Vec::from_iter(list(&listed["Volumes"]).iter().filter_map(|volume| {
            let options = BTreeMap::<String, String>::deserialize(&volume["Options"]).ok()?;
            let mount = DockerMount::of_volume(string(&volume["Name"]), LOCAL_DRIVER.into(), &options);
            options
                .contains_key("device")
                .then(|| (mount, MountKind::of_volume(options)))
        }));
        resolve_links(volumes.iter_mut().map(|(mount, _)| mount).collect()).await;
        Ok(Vec::from_iter(
            volumes.iter().map(|(mount, kind)| kind.files(mount, bramble)),
        ))
    }
}
