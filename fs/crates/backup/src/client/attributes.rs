//! The attributes of the files and directories that Bramble creates in place of restic.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};
use serde::{Deserialize, Serialize};

use super::error::BackupError;

/// The limit of Linux for the value of an extended attribute, and for the list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// Repositories keep this form, so it never changes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct FileAttributes {
    uid: u32,
    gid: u32,
    mode: u32,
    /// Seconds and nanoseconds.
    mtime: (i64, i64),
    xattrs: BTreeMap<String, Vec<u8>>,
}

impl FileAttributes {
    pub(super) fn of(path: &Path) -> Result<Self, BackupError> {
        let found = path.metadata().map_err(BackupError::at(path))?;
        Ok(Self {
            uid: found.uid(),
            gid: found.gid(),
            mode: found.mode() & 0o7777,
            mtime: (found.mtime(), found.mtime_nsec()),
            xattrs: xattrs(path).map_err(BackupError::at(path))?,
        })
    }

    pub(super) fn apply(&self, path: &Path) -> Result<(), BackupError> {
        let apply = || {
            // This clears the set-user-id bit and the capabilities, so it comes first.
            chown(path, Some(self.uid), Some(self.gid))?;
            remove_acls(path);
            for (name, value) in &self.xattrs {
                rustix::fs::setxattr(path, name, value, XattrFlags::empty())?;
            }
            fs::set_permissions(path, fs::Permissions::from_mode(self.mode))?;
            let (tv_sec, tv_nsec) = self.mtime;
            let time = Timespec { tv_sec, tv_nsec };
            let times = Timestamps {
                last_access: time,
                last_modification: time,
            };
            io::Result::Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::empty())?)
        };
        apply().map_err(BackupError::at(path))
    }
}

/// A new file inherits the default ACL of its directory. Most files have none to remove.
pub(super) fn remove_acls(path: &Path) {
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        let _ = rustix::fs::removexattr(path, name);
    }
}

fn xattrs(path: &Path) -> rustix::io::Result<BTreeMap<String, Vec<u8>>> {
    let (mut names, mut value) = (vec![0_u8; XATTR_BYTES_MAX], vec![0_u8; XATTR_BYTES_MAX]);
    let names_len = rustix::fs::listxattr(path, &mut names[..])?;
    let names = names[..names_len]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty());
    names
        .map(|name| {
            let len = rustix::fs::getxattr(path, name, &mut value[..])?;
            Ok((String::from_utf8_lossy(name).into_owned(), value[..len].to_vec()))
        })
        .collect()
}
