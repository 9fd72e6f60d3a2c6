//! Copies owners, modes, times, ACLs and extended attributes.

use std::collections::BTreeMap;
use std::os::fd::AsFd;

use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, StatxTimestamp, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::{Errno, Result};

use super::listing::{FileStamp, path_of, stat_of};
use super::record::digest;

/// Linux's limit for one value, and for the list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// Attributes that GlusterFS keeps for itself. `SGI_ACL` is the copy of an ACL that XFS shows on a brick.
const GLUSTER_PREFIXES: [&str; 9] = [
    "glusterfs.",
    "trusted.SGI_ACL_",
    "trusted.afr.",
    "trusted.bit-rot.",
    "trusted.distribute.",
    "trusted.ec.",
    "trusted.gfid",
    "trusted.glusterfs.",
    "trusted.pgfid.",
];

/// The extended attributes of a file, with its ACLs and without those of GlusterFS.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct XattrSet(BTreeMap<Vec<u8>, Vec<u8>>);

impl XattrSet {
    pub(super) fn read(file: impl AsFd) -> Result<Self> {
        let path = path_of(&file);
        let mut buffer = vec![0_u8; XATTR_BYTES_MAX];
        let names = match rustix::fs::listxattr(&path, &mut buffer[..]) {
            Ok(length) => buffer[..length].to_vec(),
            Err(Errno::NOTSUP | Errno::NODATA) => Vec::new(),
            Err(error) => return Err(error),
        };
        let is_glusters = |name: &[u8]| {
            GLUSTER_PREFIXES
                .iter()
                .any(|prefix| name.starts_with(prefix.as_bytes()))
        };
        let mut values = BTreeMap::new();
        for name in names.split(|byte| *byte == 0) {
            if name.is_empty() || is_glusters(name) {
                continue;
            }
            match rustix::fs::getxattr(&path, name, &mut buffer[..]) {
                Ok(length) => drop(values.insert(name.to_vec(), buffer[..length].to_vec())),
                // A program has just removed it.
                Err(Errno::NODATA) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self(values))
    }

    pub(super) fn digest(&self) -> u64 {
        let parts = self.0.iter().flat_map(|(name, value)| [&name[..], &value[..]]);
        digest(&parts.collect::<Vec<_>>())
    }

    /// Gives `file` exactly these attributes. Returns whether that has changed it.
    pub(super) fn write(&self, file: impl AsFd) -> Result<bool> {
        let (path, present) = (path_of(&file), Self::read(&file)?);
        // A new file also has the ACLs that it has inherited from its directory.
        for name in present.0.keys().filter(|name| !self.0.contains_key(*name)) {
            rustix::fs::removexattr(&path, &name[..])?;
        }
        for (name, value) in &self.0 {
            if present.0.get(name) != Some(value) {
                rustix::fs::setxattr(&path, &name[..], value, XattrFlags::empty())?;
            }
        }
        Ok(present != *self)
    }
}

/// All that a copy gets from its original, apart from contents.
pub(super) struct FileAttributes {
    pub(super) stamp: FileStamp,
    pub(super) atime: StatxTimestamp,
    pub(super) xattrs: XattrSet,
}

impl FileAttributes {
    /// Gives `file` these attributes. Returns whether that has changed it.
    pub(super) fn write(&self, file: impl AsFd) -> Result<bool> {
        let (path, wanted) = (path_of(&file), &self.stamp);
        let present = FileStamp::of(&stat_of(&file)?);
        // The owner comes first, because chown clears set-user-id bits and file capabilities.
        if (present.uid, present.gid) != (wanted.uid, wanted.gid) {
            let (uid, gid) = (
                Uid::from_raw_unchecked(wanted.uid),
                Gid::from_raw_unchecked(wanted.gid),
            );
            rustix::fs::chownat(&file, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
        }
        if !self.xattrs.write(&file)? && present.looks_like(wanted) {
            return Ok(false);
        }
        if wanted.kind() != FileType::Symlink {
            rustix::fs::chmod(&path, Mode::from_raw_mode(wanted.mode))?;
        }
        let time = |tv_sec, nsec: u32| Timespec {
            tv_sec,
            tv_nsec: nsec.into(),
        };
        let times = Timestamps {
            last_access: time(self.atime.tv_sec, self.atime.tv_nsec),
            last_modification: time(wanted.mtime.sec, wanted.mtime.nsec),
        };
        rustix::fs::utimensat(CWD, &path, &times, AtFlags::empty())?;
        Ok(true)
    }

    pub(super) fn are_those_of(&self, file: impl AsFd) -> Result<bool> {
        Ok(FileStamp::of(&stat_of(&file)?).looks_like(&self.stamp) && XattrSet::read(&file)? == self.xattrs)
    }
}
