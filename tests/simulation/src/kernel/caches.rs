//! What the kernel remembers of names and inodes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::protocol::{Attributes, EntryReply};

/// Linux rounds each time to live up to its next tick.
const TICK: Duration = Duration::from_millis(4);

#[derive(Debug, Clone, Copy)]
pub struct CachedName {
    /// 0 if the name does not exist.
    pub ino: u64,
    pub valid_until: Duration,
}

#[derive(Default)]
pub struct CachedInode {
    pub attributes: Attributes,
    pub valid_until: Duration,
    /// [`Caches::version`] at the last change. Replies to older requests are ignored.
    version: u64,
    /// The whole file.
    pub pages: Option<Vec<u8>>,
    /// Reads into the page cache that wait for the daemon.
    pub page_reads: u32,
    pub open_files: u32,
    /// A call on this host has removed its last name.
    pub is_unlinked: bool,
    lock_holders: u32,
    is_locked_exclusively: bool,
}

impl CachedInode {
    pub fn try_lock(&mut self, is_exclusive: bool) -> bool {
        if self.is_locked() && (is_exclusive || self.is_locked_exclusively) {
            return false;
        }
        self.lock_holders += 1;
        self.is_locked_exclusively = is_exclusive;
        true
    }

    pub fn unlock(&mut self) {
        self.lock_holders -= 1;
    }

    pub fn is_locked(&self) -> bool {
        self.lock_holders > 0
    }

    pub fn drop_pages(&mut self) {
        self.pages = None;
    }

    /// Fails while a page is locked.
    pub fn try_drop_pages(&mut self) -> bool {
        self.drop_pages();
        self.page_reads == 0
    }
}

#[derive(Default)]
pub struct Caches {
    pub names: BTreeMap<(u64, String), CachedName>,
    inodes: BTreeMap<u64, CachedInode>,
    pub version: u64,
}

fn valid_until(now: Duration, ttl: Duration) -> Duration {
    if ttl.is_zero() {
        Duration::ZERO
    } else {
        now + ttl + TICK
    }
}

impl Caches {
    pub fn inode(&mut self, ino: u64) -> &mut CachedInode {
        self.inodes.entry(ino).or_default()
    }

    pub fn with_valid_attributes(&self, inodes: RangeInclusive<u64>, now: Duration) -> Vec<u64> {
        let valid = self
            .inodes
            .range(inodes)
            .filter(|(_, inode)| inode.valid_until > now);
        valid.map(|(ino, _)| *ino).collect()
    }

    pub fn valid_names_in(&self, dir: u64, now: Duration) -> Vec<(String, Duration)> {
        let names = self.names.range((dir, String::new())..);
        names
            .take_while(|((of, _), _)| *of == dir)
            .filter(|(_, cached)| cached.valid_until > now)
            .map(|((_, name), cached)| (name.clone(), cached.valid_until - now))
            .collect()
    }

    pub fn outdate_all(&mut self) {
        self.names
            .values_mut()
            .for_each(|name| name.valid_until = Duration::ZERO);
        self.inodes
            .values_mut()
            .for_each(|inode| inode.valid_until = Duration::ZERO);
    }

    pub fn drop_all_pages(&mut self) {
        self.inodes.values_mut().for_each(CachedInode::drop_pages);
    }

    /// Takes the attributes from the reply to a request that was sent at `version`.
    pub fn set_attributes(
        &mut self,
        ino: u64,
        (ttl, attributes): (Duration, Attributes),
        version: u64,
        now: Duration,
    ) {
        self.version += 1;
        let next_version = self.version;
        let inode = self.inode(ino);
        if inode.version > version && inode.attributes.mode != 0 {
            return;
        }
        if (inode.attributes.size, inode.attributes.mtime) != (attributes.size, attributes.mtime) {
            inode.drop_pages();
        }
        let ttl = if inode.version > version {
            Duration::ZERO
        } else {
            ttl
        };
        (inode.attributes, inode.valid_until, inode.version) =
            (attributes, valid_until(now, ttl), next_version);
    }

    pub fn set_name(&mut self, dir: u64, name: &str, entry: &EntryReply, version: u64, now: Duration) {
        let cached = CachedName {
            ino: entry.ino,
            valid_until: valid_until(now, entry.name_ttl),
        };
        self.names.insert((dir, name.to_owned()), cached);
        if entry.ino != 0 {
            self.set_attributes(entry.ino, (entry.attributes_ttl, entry.attributes), version, now);
        }
    }

    pub fn remove_name(&mut self, dir: u64, name: &str) -> Option<CachedName> {
        self.names.remove(&(dir, name.to_owned()))
    }

    /// Also makes replies that are on their way useless.
    pub fn outdate_attributes(&mut self, ino: u64) {
        self.version += 1;
        let version = self.version;
        let inode = self.inode(ino);
        (inode.valid_until, inode.version) = (Duration::ZERO, version);
    }

    /// A call on this host has changed the directory.
    pub fn directory_changed(&mut self, dir: u64) {
        self.inode(dir).valid_until = Duration::ZERO;
    }

    pub fn expire_name(&mut self, dir: u64, name: &str) {
        if let Some(cached) = self.names.get_mut(&(dir, name.to_owned())) {
            cached.valid_until = Duration::ZERO;
            self.directory_changed(dir);
        }
    }
}
