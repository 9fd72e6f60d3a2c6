//! Restricts or hides the mounts that the kernel has passed on to a sandbox. This runs in the privileged
//! helper.
//!
//! A new mount reaches a sandbox with the machine's options, although the sandbox may have had it read-only,
//! or not at all. `access.rs` works out what is missing, and this file applies that in the sandbox's mount
//! namespace. It sends no request to the filesystem, so it works while the daemon does not answer yet.

use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags, MoveMountFlags};
use serde::{Deserialize, Serialize};

use super::replace::{OpenTable, ReplaceError, attach, set_options};
use crate::processes::ProcessKey;

/// One change in the sandbox's mount table.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MountLimit {
    pub(crate) point: String,
    /// The mount in which `point` must lie. Otherwise the table has changed since the daemon read it.
    pub(crate) mount_id: String,
    /// The flags of `mount_setattr` to add. `None` hides the mount point below an empty directory.
    pub(crate) flags: Option<u32>,
}

/// The request to apply `limits` in one sandbox.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Restriction {
    /// A process of the sandbox.
    pub(crate) process: ProcessKey,
    pub(crate) limits: Vec<MountLimit>,
}

impl Restriction {
    /// Goes on after an error, and returns the first one.
    pub(super) fn run(&self) -> Result<(), ReplaceError> {
        let open = OpenTable::of(self.process)?;
        // Try all limits first, because collecting into one `Result` stops at the first error.
        let results: Vec<Result<(), ReplaceError>> =
            self.limits.iter().map(|limit| limit.apply(&open)).collect();
        results.into_iter().collect()
    }
}

impl MountLimit {
    fn apply(&self, open: &OpenTable) -> Result<(), ReplaceError> {
        let (mount, _) = open.open_mount(&self.point, &self.mount_id)?;
        let change = || -> std::io::Result<()> {
            match self.flags.map(MountAttrFlags::from_bits_retain) {
                Some(flags) => set_options(&mount, flags, MountPropagationFlags::empty()),
                None => Ok(attach(&empty_mount()?, &mount, MoveMountFlags::empty())?),
            }
        };
        Ok(open.inside(change)??)
    }
}

/// Creates a detached, empty and read-only filesystem, whose root has the mode 0.
fn empty_mount() -> Result<OwnedFd, Errno> {
    let filesystem = rustix::mount::fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_set_string(&filesystem, "mode", "0")?;
    rustix::mount::fsconfig_create(&filesystem)?;
    rustix::mount::fsmount(
        &filesystem,
        FsMountFlags::FSMOUNT_CLOEXEC,
        MountAttrFlags::MOUNT_ATTR_RDONLY,
    )
}
