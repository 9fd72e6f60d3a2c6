//! How commands such as import and restore read and write a directory tree as the superuser.
//!
//! Containers own the files of such a tree, and can replace any of them with a symbolic link at any moment. A
//! command that followed the link would read or overwrite files of the host, with all privileges. Checking a
//! path first does not help, because it can change before its use.
//!
//! So an [`OpenTree`] keeps a descriptor of its root, and the kernel resolves each path from there with
//! `openat2`. That call refuses links, and any path that leaves the root. Calls that create, move or remove a
//! name open its directory in this way, and then pass only the last name to a system call that follows no
//! link.
//!
//! `attributes.rs` copies the metadata of files, and `free_space_guard.rs` stops a copy before it fills the
//! cluster.

mod attributes;
mod free_space_guard;

use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, RenameFlags, ResolveFlags};
use rustix::io::{Errno, Result};

pub use self::attributes::{FileAttributes, XattrSet, stat_of};
pub use self::free_space_guard::{FreeSpaceGuard, SnapshotSpaceRequest, SpaceShortage};

/// A path of an open file, for calls that do not accept a descriptor with O_PATH. If the file is a symbolic link, the
/// path leads to the link itself.
pub fn path_of(file: impl AsFd) -> String {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd())
}

/// Paths are relative to `root`. A path that leads through a link gives ELOOP. One into another mount gives
/// EXDEV, except after [`OpenTree::entering_mounts`].
pub struct OpenTree {
    pub root: OwnedFd,
    /// The name of the root in messages.
    pub name: PathBuf,
    /// `NO_XDEV`, or empty if paths may enter other mounts.
    mounts: ResolveFlags,
}

impl OpenTree {
    /// A tree below the open directory `root`.
    #[must_use]
    pub fn new(root: OwnedFd, name: &Path) -> Self {
        Self {
            root,
            name: name.to_owned(),
            mounts: ResolveFlags::NO_XDEV,
        }
    }

    /// Opens the tree at `path`. That path comes from the administrator, so it may contain links.
    /// [`OpenTree::sync`] fails on such a tree, because its root is not open for reading.
    /// [`OpenTree::subtree`] gives one that is.
    pub fn at(path: &Path) -> Result<Self> {
        Ok(Self::new(
            fs::open(
                path,
                OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
                Mode::empty(),
            )?,
            path,
        ))
    }

    /// Lets paths lead into other mounts below the root, as the source of an import needs it.
    #[must_use]
    pub fn entering_mounts(self) -> Self {
        Self {
            mounts: ResolveFlags::empty(),
            ..self
        }
    }

    /// The tree below the directory `path`, with its root open for reading. Its paths never enter other
    /// mounts, even if those of this tree may.
    pub fn subtree(&self, path: &Path) -> Result<Self> {
        Ok(Self::new(self.open(path, OFlags::DIRECTORY)?, &self.show(path)))
    }

    /// The name of `path` in messages.
    #[must_use]
    pub fn show(&self, path: &Path) -> PathBuf {
        self.name.join(path).components().collect()
    }

    /// Opens `path`, or the root if that is empty. With `O_PATH`, the last name may be a link, which is then
    /// opened itself. Only its owner can use a file that this creates.
    pub fn open(&self, path: &Path, flags: OFlags) -> Result<OwnedFd> {
        let path = if path.as_os_str().is_empty() {
            Path::new(".")
        } else {
            path
        };
        let mode = Mode::from_raw_mode(if flags.contains(OFlags::CREATE) { 0o600 } else { 0 });
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | self.mounts;

        fs::openat2(
            &self.root,
            path,
            flags | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            mode,
            resolve,
        )
    }

    /// Returns the directory of `path`, and the name in it.
    pub fn parent<'a>(&self, path: &'a Path) -> Result<(OwnedFd, &'a OsStr)> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        Ok((self.open(parent, OFlags::PATH | OFlags::DIRECTORY)?, name))
    }

    pub fn kind(&self, path: &Path) -> Result<FileType> {
        Ok(FileType::from_raw_mode(
            fs::fstat(self.open(path, OFlags::PATH)?)?.st_mode,
        ))
    }

    /// The names in a directory. They are all read first, so that the caller can rename them without
    /// disturbing the listing.
    pub fn names(&self, path: &Path) -> Result<Vec<PathBuf>> {
        let entries = fs::Dir::new(self.open(path, OFlags::DIRECTORY)?)?.collect::<Result<Vec<_>>>()?;
        let names = entries
            .iter()
            .map(|entry| OsStr::from_bytes(entry.file_name().to_bytes()));
        Ok(names
            .filter(|name| *name != "." && *name != "..")
            .map(PathBuf::from)
            .collect())
    }

    /// Only its owner, the superuser, can enter the new directory until it gets its attributes.
    pub fn make_directory(&self, path: &Path) -> Result<()> {
        let (dir, name) = self.parent(path)?;
        fs::mkdirat(dir, name, Mode::RWXU)
    }

    /// As `mkdir -p`.
    pub fn make_directories(&self, path: &Path) -> Result<()> {
        let mut reached = PathBuf::new();
        for name in path {
            reached.push(name);
            match self.make_directory(&reached) {
                Err(Errno::EXIST) => {}
                made => made?,
            }
        }
        Ok(())
    }

    /// Creates a symbolic link to `link_text`, or a device, a pipe or a socket.
    pub fn make_special(&self, path: &Path, kind: FileType, rdev: u64, link_text: &[u8]) -> Result<()> {
        let (dir, name) = self.parent(path)?;
        match kind {
            FileType::Symlink => fs::symlinkat(link_text, dir, name),
            _ => fs::mknodat(dir, name, kind, Mode::empty(), rdev),
        }
    }

    pub fn link(&self, existing: &Path, new: &Path) -> Result<()> {
        let (from, name) = self.parent(existing)?;
        let (to, new_name) = self.parent(new)?;
        fs::linkat(from, name, to, new_name, AtFlags::empty())
    }

    /// Fails with EEXIST if `new` exists.
    pub fn rename(&self, old: &Path, new: &Path) -> Result<()> {
        let (from, name) = self.parent(old)?;
        let (to, new_name) = self.parent(new)?;
        fs::renameat_with(from, name, to, new_name, RenameFlags::NOREPLACE)
    }

    pub fn remove(&self, path: &Path, flags: AtFlags) -> Result<()> {
        let (dir, name) = self.parent(path)?;
        fs::unlinkat(dir, name, flags)
    }

    pub fn attributes(&self, path: &Path) -> Result<FileAttributes> {
        FileAttributes::read(self.open(path, OFlags::PATH)?)
    }

    pub fn set_attributes(&self, path: &Path, attributes: &FileAttributes) -> Result<()> {
        attributes.write(self.open(path, OFlags::PATH)?).map(drop)
    }

    /// Makes all changes of the filesystem durable. The root must have been opened for reading before those
    /// changes were made: the kernel reports only the write errors that follow an open.
    pub fn sync(&self) -> Result<()> {
        fs::syncfs(&self.root)?;

        // Most kernels do not pass syncfs to a FUSE daemon, so Bramble treats an fsync of the mount's root as
        // one. Climb to that root: there, `..` would leave the mount, or is the same directory.
        let mut top = rustix::io::fcntl_dupfd_cloexec(&self.root, 0)?;
        let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
        while let Ok(above) = fs::openat2(&top, "..", flags, Mode::empty(), ResolveFlags::NO_XDEV)
            && fs::fstat(&above)?.st_ino != fs::fstat(&top)?.st_ino
        {
            top = above;
        }

        match fs::fsync(top) {
            // Some network filesystems cannot sync a directory.
            Err(Errno::INVAL) => Ok(()),
            synced => synced,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_call_leaves_the_tree() {
        let [inside, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [tree, other] = [&inside, &outside].map(|dir| OpenTree::at(dir.path()).unwrap());
        let [link, behind, own] = ["link", "link/a/b", "a/b"].map(Path::new);
        tree.make_special(link, FileType::Symlink, 0, outside.path().as_os_str().as_bytes())
            .unwrap();
        tree.make_directories(own)
            .and(other.make_directories(own))
            .unwrap();
        let attributes = FileAttributes {
            mode: 0o777,
            ..tree.attributes(own).unwrap()
        };
        for result in [
            tree.make_directory(behind),
            tree.rename(own, behind),
            tree.remove(behind, AtFlags::REMOVEDIR),
            tree.set_attributes(behind, &attributes),
        ] {
            assert_eq!(result, Err(Errno::LOOP));
        }
        tree.set_attributes(link, &attributes).unwrap();
        assert_ne!(other.attributes(Path::new("")).unwrap().mode, 0o777);
        assert_eq!(
            OpenTree::at(Path::new("/")).unwrap().kind(Path::new("proc")),
            Err(Errno::XDEV)
        );
        tree.subtree(own).unwrap().sync().unwrap();
    }
}
