//! The source of `bramble import`: a local directory, or a directory of a GlusterFS volume.
//!
//! `ImportSource::find` decides once which of the two the administrator has named, and refuses sources that
//! would give a wrong copy. A path in a mounted GlusterFS volume counts as that volume, because the import
//! makes mounts of its own. Each pass of the import then calls `view`, which opens and lists the source anew.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bramble_base::mount::mount_table;
use bramble_base::tree::OpenTree;

use super::error::{ImportError, ImportResult};
use super::gluster::GlusterDirectory;
use super::listing::{TreeListing, list_tree};

/// GlusterFS sets this attribute on the root of each brick, the directory in which one server keeps its part
/// of a volume. A brick may lack files or parts of them, so it is no source.
const BRICK_XATTR: &str = "trusted.glusterfs.volume-id";

pub(super) enum ImportSource {
    Directory {
        path: PathBuf,
        device: u64,
    },
    Gluster {
        /// What messages call the source.
        name: PathBuf,
        directory: GlusterDirectory,
    },
}

/// The source as one pass sees it.
pub(super) struct SourceView {
    pub(super) tree: OpenTree,
    pub(super) listing: TreeListing,
}

impl ImportSource {
    /// Identifies and checks the source. `given` is a directory or `SERVER:/VOLUME`. `mount` is this node's
    /// mount point of Bramble, and `store` its store, which the source must not contain.
    pub(super) fn find(given: &Path, mount: &Path, store: &Path) -> ImportResult<Self> {
        let path = match given.canonicalize() {
            Ok(path) => path,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let name = given.to_owned();
                return match given.to_str().and_then(GlusterDirectory::parse) {
                    Some(directory) => Ok(Self::Gluster { name, directory }),
                    None => Err(ImportError::NoSource(name)),
                };
            }
            Err(error) => return Err(ImportError::io("open", given, error)),
        };
        let found = fs::metadata(&path).map_err(|error| ImportError::io("open", given, error))?;
        if !found.is_dir() {
            return Err(ImportError::SourceNotDirectory(path));
        }

        // A source in Bramble's own filesystem must lie strictly below `mount`. Through another mount, its
        // path would not show `check_apart` whether it contains the target.
        let is_below = |mount: PathBuf| path.parent().is_some_and(|parent| parent.starts_with(mount));
        if fs::metadata(mount).is_ok_and(|tree| tree.dev() == found.dev())
            && !mount.canonicalize().is_ok_and(is_below)
        {
            return Err(ImportError::SourceInTree(path));
        }
        if store.canonicalize().is_ok_and(|store| store.starts_with(&path)) {
            return Err(ImportError::SourceHasStore(path));
        }

        let table = mount_table::read_own()
            .map_err(|error| ImportError::io("read", Path::new(mount_table::OWN_PATH), error))?;
        if let Some(directory) = GlusterDirectory::mounted_at(&table, &path) {
            return Ok(Self::Gluster {
                name: path,
                directory,
            });
        }

        let is_brick = |dir: &&Path| rustix::fs::getxattr(*dir, BRICK_XATTR, &mut [0_u8; 64][..]).is_ok();
        if let Some(brick) = path.ancestors().find(is_brick) {
            return Err(ImportError::Brick(brick.to_owned()));
        }

        let device = found.dev();
        Ok(Self::Directory { path, device })
    }

    /// Fails if the source contains the target, or the target the source. `target` is relative to `mount`.
    pub(super) fn check_apart(&self, mount: &Path, target: &Path) -> ImportResult<()> {
        let target = mount
            .canonicalize()
            .unwrap_or_else(|_| mount.to_owned())
            .join(target);
        match self {
            Self::Directory { path, .. } if path.starts_with(&target) || target.starts_with(path) => {
                Err(ImportError::Overlap {
                    from: path.clone(),
                    target,
                })
            }
            _ => Ok(()),
        }
    }

    /// What messages call the source.
    pub(super) fn name(&self) -> &Path {
        match self {
            Self::Directory { path: name, .. } | Self::Gluster { name, .. } => name,
        }
    }

    /// Whether a canonical path leads into the source. `table` is this machine's mount table.
    pub(super) fn contains(&self, table: &str, path: &Path) -> bool {
        match self {
            Self::Directory { path: source, .. } => path.starts_with(source),
            Self::Gluster { directory, .. } => GlusterDirectory::mounted_at(table, path)
                .is_some_and(|found| found.full_path().starts_with(directory.full_path())),
        }
    }

    /// Identifies the source in the record of an import.
    pub(super) fn origin(&self) -> String {
        match self {
            Self::Directory { path, .. } => path.display().to_string(),
            Self::Gluster { directory, .. } => directory.origin(),
        }
    }

    /// The device number of the source's files, to recognise them among the open files of processes. `None`
    /// for GlusterFS, where each mount has its own number. There the inode number is enough, because it is
    /// random, and the same in all mounts.
    pub(super) fn device(&self) -> Option<u64> {
        match self {
            Self::Directory { device, .. } => Some(*device),
            Self::Gluster { .. } => None,
        }
    }

    /// Opens the source's root. For GlusterFS, each call makes a new mount, which has nothing in its caches.
    pub(super) fn open(&self) -> ImportResult<OpenTree> {
        match self {
            Self::Gluster { name, directory } => directory.mount(name),
            Self::Directory { path, .. } => OpenTree::at(path)
                .map(OpenTree::entering_mounts)
                .map_err(|error| ImportError::io("open", path, error)),
        }
    }

    /// Opens and lists the source. Fails if it is empty.
    pub(super) fn view(&self) -> ImportResult<SourceView> {
        let tree = self.open()?;
        let listing = list_tree(&tree, |_| true)?;
        // The listing has only the root. That is how a mount point without its filesystem looks, and a pass
        // would then remove all copies.
        if listing.len() == 1 {
            return Err(ImportError::EmptySource(tree.name));
        }
        Ok(SourceView { tree, listing })
    }
}
