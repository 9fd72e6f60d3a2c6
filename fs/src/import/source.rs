//! Checks and opens the source of an import.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bramble_base::mount::mount_table;
use bramble_base::tree::OpenTree;

use super::error::{ImportError, ImportResult};
use super::gluster::GlusterDirectory;
use super::listing::{TreeListing, list_tree};

/// GlusterFS sets this attribute on the root of each brick.
const BRICK_XATTR: &str = "trusted.glusterfs.volume-id";

pub(super) enum ImportSource {
    Directory {
        path: PathBuf,
        device: u64,
    },
    Gluster {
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
    /// `given` is a directory or `SERVER:/VOLUME`. `mount` and `store` are those of this node.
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
        // Through another mount of the filesystem, the path would not show whether the source contains the target.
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

    /// The device of the source's files. On GlusterFS each mount has its own, but inode numbers are random and the same
    /// in all mounts.
    pub(super) fn device(&self) -> Option<u64> {
        match self {
            Self::Directory { device, .. } => Some(*device),
            Self::Gluster { .. } => None,
        }
    }

    pub(super) fn open(&self) -> ImportResult<OpenTree> {
        match self {
            Self::Gluster { name, directory } => directory.mount(name),
            Self::Directory { path, .. } => OpenTree::at(path)
                .map(OpenTree::entering_mounts)
                .map_err(|error| ImportError::io("open", path, error)),
        }
    }

    pub(super) fn view(&self) -> ImportResult<SourceView> {
        let tree = self.open()?;
        let listing = list_tree(&tree, |_| true)?;
        // A mount point without its filesystem is empty. A pass would remove all copies.
        if listing.len() == 1 {
            return Err(ImportError::EmptySource(tree.name));
        }
        Ok(SourceView { tree, listing })
    }
}
