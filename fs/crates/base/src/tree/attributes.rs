//! Reads a file's owner, mode, times, ACLs and extended attributes, and gives them to its copy.
//!
//! All functions take a descriptor, which may be opened with `O_PATH`, and may be that of a symbolic link.
//! Calls that refuse such a descriptor get its path in `/proc/self/fd`. So no call looks the file's name up
//! again, where a container could have put a link meanwhile.
//!
//! Writing compares first, and leaves a file alone that has the attributes already. The order matters: the
//! owner comes first, because chown clears setuid bits and file capabilities. The mode follows the extended
//! attributes, because setting an ACL changes it.

use std::collections::BTreeMap;
use std::os::fd::AsFd;

use raftstore::clock::Timestamp;
use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, StatxFlags, StatxTimestamp, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::{Errno, Result};

use super::path_of;

/// Linux's limit for one value, and for the list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;
/// SELinux lets nobody remove its label from a file.
const SELINUX_LABEL: &[u8] = b"security.selinux";

/// The extended attributes of a file, with its ACLs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct XattrSet(pub BTreeMap<Vec<u8>, Vec<u8>>);

impl XattrSet {
    /// The set is empty on a filesystem without extended attributes.
    pub fn read(file: impl AsFd) -> Result<Self> {
        let path = path_of(&file);
        let mut buffer = vec![0_u8; XATTR_BYTES_MAX];
        let names = match rustix::fs::listxattr(&path, &mut buffer[..]) {
            Ok(length) => buffer[..length].to_vec(),
            Err(Errno::NOTSUP | Errno::NODATA) => Vec::new(),
            Err(error) => return Err(error),
        };

        let mut values = BTreeMap::new();
        for name in names.split(|byte| *byte == 0) {
            if name.is_empty() {
                continue;
            }
            match rustix::fs::getxattr(&path, name, &mut buffer[..]) {
                Ok(length) => drop(values.insert(name.to_vec(), buffer[..length].to_vec())),
                // An application has just removed it.
                Err(Errno::NODATA) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self(values))
    }

    /// Gives `file` exactly these extended attributes, except that a surplus label of SELinux stays. Returns
    /// whether it has changed the file.
    pub fn write(&self, file: impl AsFd) -> Result<bool> {
        let path = path_of(&file);
        let present = Self::read(&file)?;
        // Remove the surplus ones, such as the ACLs that a new file has inherited from its directory.
        for name in present.0.keys().filter(|name| self.is_surplus(name)) {
            rustix::fs::removexattr(&path, &name[..])?;
        }

        for (name, value) in &self.0 {
            if present.0.get(name) != Some(value) {
                rustix::fs::setxattr(&path, &name[..], value, XattrFlags::empty())?;
            }
        }
        Ok(!self.matches(&present))
    }

    /// Whether [`Self::write`] would leave a file alone that has the attributes `present`.
    #[must_use]
    pub fn matches(&self, present: &Self) -> bool {
        let has_all = self
            .0
            .iter()
            .all(|(name, value)| present.0.get(name) == Some(value));
        has_all && !present.0.keys().any(|name| self.is_surplus(name))
    }

    fn is_surplus(&self, name: &[u8]) -> bool {
        !self.0.contains_key(name) && name != SELINUX_LABEL
    }
}

/// All that a copy gets from its original, apart from contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileAttributes {
    pub uid: u32,
    pub gid: u32,
    /// Without the kind of the file.
    pub mode: u32,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    pub xattrs: XattrSet,
}

impl FileAttributes {
    #[must_use]
    pub fn of(stat: &rustix::fs::Statx, xattrs: XattrSet) -> Self {
        let time = |time: StatxTimestamp| Timestamp {
            sec: time.tv_sec,
            nsec: time.tv_nsec,
        };
        Self {
            uid: stat.stx_uid,
            gid: stat.stx_gid,
            mode: u32::from(stat.stx_mode) & 0o7777,
            atime: time(stat.stx_atime),
            mtime: time(stat.stx_mtime),
            xattrs,
        }
    }

    pub fn read(file: impl AsFd) -> Result<Self> {
        Ok(Self::of(&stat_of(&file)?, XattrSet::read(&file)?))
    }

    /// Gives `file` this owner, mode, times and extended attributes. Returns whether any of them differed. A
    /// different access time alone does not count, and then stays.
    pub fn write(&self, file: impl AsFd) -> Result<bool> {
        let path = path_of(&file);
        let stat = stat_of(&file)?;
        let present = Self::of(&stat, XattrSet::default());

        let has_owner = (present.uid, present.gid) == (self.uid, self.gid);
        if !has_owner {
            let uid = Uid::from_raw_unchecked(self.uid);
            let gid = Gid::from_raw_unchecked(self.gid);
            rustix::fs::chownat(&file, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH)?;
        }

        let changed_xattrs = self.xattrs.write(&file)?;
        if !changed_xattrs && has_owner && (present.mode, present.mtime) == (self.mode, self.mtime) {
            return Ok(false);
        }

        // A symbolic link has no mode of its own.
        if FileType::from_raw_mode(stat.stx_mode.into()) != FileType::Symlink {
            rustix::fs::chmod(&path, Mode::from_raw_mode(self.mode))?;
        }

        let [last_access, last_modification] = [self.atime, self.mtime].map(|time| Timespec {
            tv_sec: time.sec,
            tv_nsec: time.nsec.into(),
        });
        rustix::fs::utimensat(
            CWD,
            &path,
            &Timestamps {
                last_access,
                last_modification,
            },
            AtFlags::empty(),
        )?;
        Ok(true)
    }
}

/// `statx` of an open file, which may be opened with `O_PATH`.
pub fn stat_of(file: impl AsFd) -> Result<rustix::fs::Statx> {
    rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_surplus_label_of_selinux_is_no_difference() {
        let one = |name: &[u8], value: u8| XattrSet(BTreeMap::from([(name.to_vec(), vec![value])]));
        let none = XattrSet::default();

        assert!(none.matches(&one(SELINUX_LABEL, 1)));
        assert!(!none.matches(&one(b"user.a", 1)));
        assert!(!one(SELINUX_LABEL, 1).matches(&none));
        assert!(!one(SELINUX_LABEL, 1).matches(&one(SELINUX_LABEL, 2)));
    }
}
