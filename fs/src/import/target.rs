//! The target of `bramble import`: the directory of Bramble's filesystem that gets the copies.
//!
//! The administrator names it by a path (`directory_path`), or as a volume, which the daemon creates if
//! necessary (`volume_path`). The target can be the whole filesystem. It then includes names and directories
//! that Bramble itself needs, which `check_names` and `is_shared` protect.

use std::path::{Component, Path, PathBuf};

use bramble_base::tree::{OpenTree, SnapshotSpaceRequest};
use bramble_proto::volume_request::Action;
use bramble_proto::{VolumeCreate, VolumeList as ListRequest};
use bramble_volumes::{VolumeList, VolumeStatus};
use raftstore::meta::{HIDDEN_MODE, VOLUMES_DIRECTORY};
use rustix::fs::Mode;
use rustix::io::Errno;
use serde::de::DeserializeOwned;

use super::error::{ImportError, ImportResult};
use super::listing::TreeListing;
use crate::command::{admin, tree};

/// Names in the root of the filesystem that Bramble itself uses.
const RESERVED: [&str; 2] = [tree::DIR, ".snapshots"];

pub(super) struct ImportTarget {
    /// The target's directory.
    pub(super) tree: OpenTree,
    /// The whole filesystem.
    pub(super) filesystem: OpenTree,
    /// The target, relative to the mount point.
    pub(super) path: PathBuf,
    /// Asks the daemon how much of the free space the import must leave, so that no snapshot is removed
    /// early.
    pub(super) snapshot_space: SnapshotSpaceRequest,
}

impl ImportTarget {
    /// Opens the directory `path` of the filesystem, and creates it if it is missing.
    pub(super) fn open(filesystem: OpenTree, path: PathBuf, store: &Path) -> ImportResult<Self> {
        let name = filesystem.show(&path);
        let mut reached = PathBuf::new();
        for part in &path {
            reached.push(part);
            // The directory of all volumes gets the restrictive mode that protects them.
            let is_hidden = reached == Path::new(VOLUMES_DIRECTORY);
            let mode = Mode::from_raw_mode(if is_hidden { HIDDEN_MODE } else { 0o755 });
            let parent = filesystem.parent(&reached);
            match parent.and_then(|(dir, name)| rustix::fs::mkdirat(dir, name, mode)) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(ImportError::io("create", &name, error)),
            }
        }

        Ok(Self {
            tree: filesystem
                .subtree(&path)
                .map_err(|error| ImportError::io("open", &name, error))?,
            filesystem,
            path,
            snapshot_space: admin::snapshot_space_request(store),
        })
    }

    /// Whether the target is the root of the filesystem.
    pub(super) fn is_whole_tree(&self) -> bool {
        self.path.as_os_str().is_empty()
    }

    /// Whether `path`, relative to the target, is the root of the filesystem or the directory of all volumes.
    /// The import shares these two with others: they may have other files, and they keep their owner and
    /// mode, which protect all volumes.
    pub(super) fn is_shared(&self, path: &Path) -> bool {
        let path = self.path.join(path);
        path.as_os_str().is_empty() || path == Path::new(VOLUMES_DIRECTORY)
    }

    /// Fails if the source has a name that Bramble itself uses.
    pub(super) fn check_names(&self, source: &TreeListing) -> ImportResult<()> {
        let mut reserved = RESERVED.iter().map(Path::new);
        match reserved.find(|name| self.is_whole_tree() && source.contains_key(*name)) {
            Some(name) => Err(ImportError::Reserved(self.tree.show(name))),
            None => Ok(()),
        }
    }

    /// Makes all changes of this node durable: they are then on the devices of a majority of the nodes.
    pub(super) fn sync(&self) -> ImportResult<()> {
        self.filesystem
            .sync()
            .map_err(|error| ImportError::io("sync", &self.tree.name, error))
    }
}

/// Returns the argument of `--to`, relative to the mount point.
pub(super) fn directory_path(given: &Path, mount: &Path) -> ImportResult<PathBuf> {
    let mut path = PathBuf::new();
    for part in given.strip_prefix(mount).unwrap_or(given).components() {
        match part {
            Component::Normal(name) => path.push(name),
            Component::CurDir => {}
            _ => {
                let path = given.to_owned();
                let mount = mount.to_owned();
                return Err(ImportError::OutsideTree { path, mount });
            }
        }
    }

    match RESERVED.iter().find(|name| path.starts_with(name)) {
        Some(name) => Err(ImportError::Reserved(mount.join(name))),
        None => Ok(path),
    }
}

/// Returns the directory of a volume, relative to the mount point. Creates the volume if it is missing.
pub(super) fn volume_path(name: &str, store: &Path, mount: &Path) -> ImportResult<PathBuf> {
    let list: VolumeList = ask_daemon(store, Action::List(ListRequest {}))?;
    let volume: VolumeStatus = match list.volumes.into_iter().find(|volume| volume.name == name) {
        Some(volume) => volume,
        None => {
            let create = VolumeCreate {
                name: name.to_owned(),
                ..VolumeCreate::default()
            };
            ask_daemon(store, Action::Create(create))?
        }
    };

    let moved = || {
        ImportError::Daemon(anyhow::anyhow!(
            "the directory of volume {name} was moved: give it with --to"
        ))
    };
    directory_path(Path::new(&volume.path.ok_or_else(moved)?), mount)
}

fn ask_daemon<T: DeserializeOwned>(store: &Path, action: Action) -> ImportResult<T> {
    admin::ask_volumes(store, action).map_err(ImportError::Daemon)
}
