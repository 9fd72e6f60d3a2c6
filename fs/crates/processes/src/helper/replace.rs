//! Puts the new mount in the place of the dead copies in one mount table. This runs in the privileged helper.
//!
//! A *dead copy* is a bind mount of a Bramble mount that has ended, as in a container. For each one, the
//! helper clones the same directory from the new mount, and adds the restrictions of the dead copy. It mounts
//! the clone *beneath* that copy, and then removes the copy. So no call ever sees the bare directory below.
//!
//! **An application never gets more of the tree than it had.** If the helper cannot be sure of that, it
//! refuses, and the application needs a restart. These are the dangers:
//!
//! - The table's processes can rename directories and plant links meanwhile. So each path is opened once,
//!   without following links, and then checked. The mount point must have the id of the dead copy, and the
//!   new directory must have the inode of the old one, unless a restore has replaced it.
//! - A mount inside the copy can hide a part of the tree, and cannot be moved, because no path leads to it
//!   any more. So the copy must have none. A failed lookup removes such a mount, so each mount that the
//!   container's runtime has declared must also still exist.
//! - Root in a user namespace could lift `ro` from a mount that is added later, and a clone has no mapped
//!   ids. So the helper replaces neither a restricted copy in such a namespace, nor an idmapped one.
//! - Another node may have written to an exclusive volume. So a writable copy of a withheld one stays dead.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use bramble_base::mount::mount_table::{self, MountEntry};
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, Statx, StatxAttributes, StatxFlags, makedev};
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde::{Deserialize, Serialize};

use crate::copies::{MountCopy, copies_of, shown_directory};
use crate::processes::ProcessKey;

/// Opens a location without opening the file there.
const PATH_ONLY: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// The request to replace the dead copies in one mount table.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Replacement {
    /// A process that has the table.
    pub(crate) process: ProcessKey,
    pub(crate) dead_devices: Vec<u64>,
    /// Where the machine has the new mount.
    pub(crate) mount_point: PathBuf,
    pub(crate) new_device: u64,
    /// The mount points that a container had at its start.
    pub(crate) declared: Vec<PathBuf>,
    /// The directories of exclusive volumes, from the tree's root. A writable copy within one of them stays
    /// dead.
    #[serde(default)]
    pub(crate) withheld: Vec<PathBuf>,
    /// After a restore: the ids of the only copies to replace. Their paths lead to other inodes now.
    #[serde(default)]
    pub(crate) restored: Option<Vec<String>>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ReplaceError {
    #[error("{0:?} has another mount inside")]
    InnerMount(String),
    #[error("the mount on {0:?} is gone")]
    LostMount(PathBuf),
    #[error("{0:?} showed a directory that is gone, or has another name now")]
    OtherDirectory(String),
    #[error("a new mount on {0:?} could not keep its options")]
    Options(String),
    #[error("{0:?} showed an exclusive volume, which this node has lost with the mount")]
    Withheld(String),
    #[error("the mounts have changed meanwhile")]
    Changed,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<Errno> for ReplaceError {
    fn from(errno: Errno) -> Self {
        Self::Io(errno.into())
    }
}

/// Descriptors for working in the mount namespace of another process, and for coming back.
pub(super) struct OpenTable {
    /// That process's root directory, at which the paths of its table begin.
    root: OwnedFd,
    namespace: OwnedFd,
    own_namespace: OwnedFd,
    /// The helper's `/proc/self/fd`.
    own_descriptors: OwnedFd,
    /// The process is in another user namespace, whose root could lift the restrictions of a new mount.
    has_own_users: bool,
}

impl OpenTable {
    pub(super) fn of(process: ProcessKey) -> Result<Self, ReplaceError> {
        let path = |file| process.path(file);
        Ok(Self {
            root: rustix::fs::open(path("root"), PATH_ONLY, Mode::empty())?,
            namespace: open_namespace(&path("ns/mnt"))?,
            own_namespace: open_namespace(Path::new("/proc/self/ns/mnt"))?,
            own_descriptors: rustix::fs::open("/proc/self/fd", PATH_ONLY, Mode::empty())?,
            has_own_users: path("ns/user").read_link()? != Path::new("/proc/self/ns/user").read_link()?,
        })
    }

    /// Opens the path `point` of the table, and returns it with its inode. Fails unless it lies in the mount
    /// `mount_id`.
    pub(super) fn open_mount(&self, point: &str, mount_id: &str) -> Result<(OwnedFd, u64), ReplaceError> {
        let mount = open_within(&self.root, point)?;
        let found = describe(&mount)?;
        (found.stx_mnt_id.to_string() == mount_id)
            .then_some((mount, found.stx_ino))
            .ok_or(ReplaceError::Changed)
    }

    /// Makes `calls` in the other mount namespace, and returns to the helper's own.
    pub(super) fn inside<T>(&self, calls: impl FnOnce() -> T) -> Result<T, Errno> {
        enter(&self.namespace)?;
        let result = calls();
        enter(&self.own_namespace).map(|()| result)
    }

    /// Detaches the mount behind a descriptor. umount(2) takes only a path, and the other namespace may have
    /// no /proc. So the path is the descriptor's number, relative to the helper's own `/proc/self/fd`.
    fn unmount(&self, mount: &OwnedFd) -> Result<(), Errno> {
        rustix::process::fchdir(&self.own_descriptors)?;
        rustix::mount::unmount(mount.as_raw_fd().to_string(), UnmountFlags::DETACH)
    }
}

impl Replacement {
    /// Replaces all copies that it can, and returns the first error. The calling process must have only one
    /// thread, or the kernel would not let it enter a mount namespace.
    pub(super) fn run(&self) -> Result<(), ReplaceError> {
        let open = OpenTable::of(self.process)?;
        let table = mount_table::read(&self.process.path("mountinfo"))?;
        // If the process still lives, its id has named no other one meanwhile.
        self.process.stat().ok_or(ReplaceError::Changed)?;
        // A failed lookup in a dead mount removes the mounts inside it. They may have hidden a part of the tree.
        let is_lost = |point: &&PathBuf| {
            mount_table::mounted_on(&table, point).next().is_none() && !leads_to_mount(&open.root, point)
        };
        if let Some(point) = self.declared.iter().find(is_lost) {
            return Err(ReplaceError::LostMount(point.clone()));
        }

        let mut copies = copies_of(&table, &self.dead_devices);
        copies.retain(|copy| {
            self.restored
                .as_ref()
                .is_none_or(|ids| ids.iter().any(|id| id == copy.entry.id))
        });
        // Try all copies first, because collecting into one `Result` stops at the first error.
        let results: Vec<Result<(), ReplaceError>> =
            copies.iter().map(|copy| self.replace(copy, &open)).collect();
        results.into_iter().collect()
    }

    fn replace(&self, copy: &MountCopy<'_>, open: &OpenTable) -> Result<(), ReplaceError> {
        let entry = &copy.entry;
        let point = entry.point();
        let limits = copy.restrictions();
        let root = shown_directory(entry);

        if !entry.has_option("ro") && self.withheld.iter().any(|volume| root.starts_with(volume)) {
            return Err(ReplaceError::Withheld(point));
        }
        if !copy.inner.is_empty() {
            return Err(ReplaceError::InnerMount(point));
        }
        if entry.has_option("idmapped") || (open.has_own_users && !limits.is_empty()) {
            return Err(ReplaceError::Options(point));
        }

        let (dead, inode) = open.open_mount(&point, entry.id)?;
        let new = self.clone_directory(entry, inode)?;
        set_options(&new, limits, propagation(entry))?;

        // Three calls can fail: entering or leaving the namespace, attaching, and unmounting.
        let swap = || attach(&new, &dead, MoveMountFlags::MOVE_MOUNT_BENEATH).map(|()| open.unmount(&dead));
        Ok(open.inside(swap).flatten().flatten()?)
    }

    /// Returns a detached bind mount of what the dead copy shows, taken from the new mount. A file has the
    /// same inode number in each mount, so `inode` proves that the path still leads to the same one.
    fn clone_directory(&self, entry: &MountEntry<'_>, inode: u64) -> Result<OwnedFd, ReplaceError> {
        let tree = rustix::fs::open(&self.mount_point, PATH_ONLY, Mode::empty())?;
        let device = describe(&tree).map(|root| makedev(root.stx_dev_major, root.stx_dev_minor))?;
        if device != self.new_device {
            return Err(ReplaceError::Changed);
        }

        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let directory = match open_resolved(&tree, &shown_directory(entry), resolve) {
            Ok(directory) if self.restored.is_some() || describe(&directory)?.stx_ino == inode => directory,
            Ok(_) | Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => {
                return Err(ReplaceError::OtherDirectory(entry.point()));
            }
            Err(error) => return Err(error.into()),
        };

        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        Ok(rustix::mount::open_tree(directory, "", flags)?)
    }
}

fn open_namespace(link: &Path) -> Result<OwnedFd, Errno> {
    rustix::fs::open(link, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
}

fn enter(namespace: &OwnedFd) -> Result<(), Errno> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))
}

fn open_resolved(root: &OwnedFd, path: &Path, resolve: ResolveFlags) -> Result<OwnedFd, Errno> {
    rustix::fs::openat2(root, path, PATH_ONLY, Mode::empty(), resolve)
}

/// Opens `path` as a process with this `root` sees it, and refuses symbolic links.
fn open_within(root: &OwnedFd, path: &str) -> Result<OwnedFd, Errno> {
    open_resolved(
        root,
        Path::new(path),
        ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
    )
}

/// Whether `path` leads to the root of a mount. This follows links, as a runtime does when it makes a
/// declared mount: one for /var/run can lie on /run.
fn leads_to_mount(root: &OwnedFd, path: &Path) -> bool {
    let found = open_resolved(root, path, ResolveFlags::IN_ROOT).and_then(|location| describe(&location));
    found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Returns the inode and the mount id from the kernel's cache. It sends no request, so it works on a dead
/// mount.
fn describe(location: &OwnedFd) -> Result<Statx, Errno> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    rustix::fs::statx(location, "", flags, StatxFlags::INO | StatxFlags::MNT_ID)
}

/// Mounts the detached `mount` at `location`.
pub(super) fn attach(mount: &OwnedFd, location: &OwnedFd, flags: MoveMountFlags) -> Result<(), Errno> {
    let by_descriptors = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    rustix::mount::move_mount(mount, "", location, "", flags | by_descriptors)
}

/// The propagation that the dead copy had. A clone begins as a peer of the machine's mount. If it stayed one,
/// the later mounts of a container would appear on the machine too.
fn propagation(entry: &MountEntry<'_>) -> MountPropagationFlags {
    if entry.is_slave() {
        MountPropagationFlags::DOWNSTREAM
    } else if entry.is_shared() {
        MountPropagationFlags::SHARED
    } else {
        MountPropagationFlags::PRIVATE
    }
}

/// Adds restrictions to a mount, and sets its propagation unless that is empty. It never lifts a restriction.
pub(super) fn set_options(
    mount: &OwnedFd,
    added: MountAttrFlags,
    propagation: MountPropagationFlags,
) -> io::Result<()> {
    let options = libc::mount_attr {
        attr_set: added.bits().into(),
        attr_clr: 0,
        propagation: propagation.bits().into(),
        userns_fd: 0,
    };
    // SAFETY: the kernel only reads the empty string and `options`, whose size it gets.
    #[expect(unsafe_code, reason = "no crate that we use has mount_setattr")]
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const options,
            size_of_val(&options),
        )
    };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
