//! Tells a restore what it would disturb if it replaced a path outside of volumes.

use raftstore::kv::KvError;
use raftstore::meta::{Ino, ProjectKind, ProjectLimits, ROOT_INO, Reader};
use serde::{Deserialize, Serialize};

use super::service::{PAGE, Volumes, VolumesError};

/// Docker gives no volume this name, so only bind mounts match.
const NO_VOLUME: &str = "/";

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PathClaims {
    /// Such as "web on node pi1".
    pub users: Vec<String>,
    /// The directories that no rename can enter, relative to the mount point. A former volume has no limits.
    pub quotas: Vec<(String, ProjectLimits)>,
}

impl Volumes {
    pub async fn path_claims(&self, path: &[u8]) -> Result<PathClaims, VolumesError> {
        let (reader, mut claims, mut top) = (self.reader().await?, PathClaims::default(), ROOT_INO);
        for name in path.split(|byte| *byte == b'/') {
            top = self.parts.vfs.lookup(top, name).await?.ino;
        }
        let (path, nodes) = (String::from_utf8_lossy(path), reader.nodes()?);
        let asked = nodes
            .iter()
            .map(|node| self.parts.nodes.containers(node.id, NO_VOLUME, Some(&path)));
        for (node, found) in nodes.iter().zip(futures::future::join_all(asked).await) {
            claims.users.extend(
                found
                    .unwrap_or_default()
                    .active
                    .iter()
                    .map(|name| format!("{name} on node {}", node.name)),
            );
        }
        if claims.users.is_empty() {
            claims.users.extend(
                self.opener_below(&reader, top)
                    .await?
                    .map(|node| format!("a program on node {node}")),
            );
        }
        for project in reader
            .projects()?
            .iter()
            .filter(|project| project.kind == ProjectKind::Directory)
        {
            claims.quotas.extend(
                path_below(&reader, top, project.root)?
                    .map(|below| (format!("{path}{below}"), project.limits)),
            );
        }
        Ok(claims)
    }
}

/// The names from `top` to `directory`, each after a slash. `None` if it is somewhere else.
fn path_below(reader: &Reader, top: Ino, mut directory: Ino) -> Result<Option<String>, KvError> {
    let (mut path, mut cookie) = (String::new(), 0);
    while directory != top {
        let Some(inode) = reader.inode(directory)?.filter(|_| directory != ROOT_INO) else {
            return Ok(None);
        };
        let items = reader.list(inode.parent, cookie, PAGE)?;
        match (
            items.iter().find(|item| item.entry.ino == directory),
            items.last(),
        ) {
            (Some(item), _) => {
                (path, directory, cookie) = (
                    format!("/{}{path}", String::from_utf8_lossy(&item.name)),
                    inode.parent,
                    0,
                )
            }
            (None, Some(last)) => cookie = last.entry.cookie,
            (None, None) => return Ok(None),
        }
    }
    Ok(Some(path))
}
