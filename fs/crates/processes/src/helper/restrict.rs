//! Limits the mounts that the kernel has passed on to a sandbox. That sends no request to their filesystem.

use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MountPropagationFlags, MoveMountFlags};
use serde::{Deserialize, Serialize};

use super::replace::{OpenTable, ReplaceError, attach, set_options};
use crate::processes::ProcessKey;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MountLimit {
    pub(crate) point: String,
    pub(crate) mount_id: String,
    /// The flags of `mount_setattr` to add. `None` hides the mount point below an empty directory.
    pub(crate) flags: Option<u32>,
}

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
        let results = Vec::from_iter(self.limits.iter().map(|limit| {
            let (mount, _) = open.open_mount(&limit.point, &limit.mount_id)?;
            Ok(
                open.inside(|| match limit.flags.map(MountAttrFlags::from_bits_retain) {
                    Some(flags) => set_options(&mount, flags, MountPropagationFlags::empty()),
                    None => Ok(attach(&empty_mount()?, &mount, MoveMountFlags::empty())?),
                })??,
            )
        }));
        results.into_iter().collect()
    }
}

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
