//! System calls with a name.

use std::sync::Arc;

use rand::RngExt as _;
use rustix::fs::{OFlags, RenameFlags};

use super::Kernel;
use super::files::KernelFile;
use super::protocol::{Attributes, Fields, Opcode, Request};
use crate::os::{self, Errno};

/// Under memory pressure, the kernel drops a cached name. It does so before one lookup in this many.
const EVICTING_LOOKUPS: u32 = 50;

/// How a name is looked up.
#[derive(Clone, Copy)]
struct Walk {
    /// The daemon must confirm a cached name.
    revalidates: bool,
    /// The caller has locked the directory.
    has_lock: bool,
}

impl Walk {
    fn locked(revalidates: bool) -> Self {
        let has_lock = true;
        Self {
            revalidates,
            has_lock,
        }
    }

    fn unlocked(revalidates: bool) -> Self {
        let has_lock = false;
        Self {
            revalidates,
            has_lock,
        }
    }
}

impl Kernel {
    /// After ESTALE, Linux repeats a call once, and trusts no cached name.
    pub(super) fn retrying<T>(&self, call: impl Fn(bool) -> Result<T, Errno>) -> Result<T, Errno> {
        self.connection.check_open()?;
        match call(false) {
            Err(libc::ESTALE) => call(true),
            result => result,
        }
    }

    pub(super) fn attributes(&self, ino: u64) -> Result<Attributes, Errno> {
        let version = {
            let mut caches = self.caches.lock();
            let inode = caches.inode(ino);
            if self.now() < inode.valid_until {
                return Ok(inode.attributes);
            }
            caches.version
        };
        let reply = self
            .connection
            .call(Request::new(Opcode::GetAttributes, ino).u64(0).u64(0))?;
        let reply = Fields(&reply).attributes_reply();
        self.caches.lock().set_attributes(ino, reply, version, self.now());
        Ok(reply.1)
    }

    /// Returns the inode of a name, or `None` if there is no such name.
    fn lookup(&self, dir: u64, name: &str, walk: Walk) -> Result<Option<u64>, Errno> {
        // For the check of permissions.
        self.attributes(dir)?;
        if os::random(|rng| rng.random_ratio(1, EVICTING_LOOKUPS)) {
            self.caches.lock().remove_name(dir, name);
        }
        let ask = |accepts: &dyn Fn(u64) -> bool| {
            let version = self.caches.lock().version;
            let reply = self
                .connection
                .call(Request::new(Opcode::Lookup, dir).name(name))?;
            let entry = Fields(&reply).entry_reply();
            if accepts(entry.ino) {
                self.caches
                    .lock()
                    .set_name(dir, name, &entry, version, self.now());
            }
            Ok::<_, Errno>(entry.ino)
        };
        let key = (dir, name.to_owned());
        let cached = self.caches.lock().names.get(&key).copied();
        if let Some(cached) = cached {
            let is_valid = self.now() < cached.valid_until && !walk.revalidates;
            // Another thread may have renamed or removed the name meanwhile.
            let is_same = |ino| {
                ino == cached.ino
                    && self
                        .caches
                        .lock()
                        .names
                        .get(&key)
                        .is_some_and(|now| now.ino == ino)
            };
            if is_valid || (cached.ino != 0 && ask(&is_same) == Ok(cached.ino)) {
                return Ok(Some(cached.ino).filter(|ino| *ino != 0));
            }
            self.caches.lock().remove_name(dir, name);
        }
        let ino = if walk.has_lock {
            ask(&|_| true)
        } else {
            self.locked(dir, false, || ask(&|_| true))
        };
        Ok(Some(ino?).filter(|ino| *ino != 0))
    }

    fn existing(&self, dir: u64, name: &str, walk: Walk) -> Result<u64, Errno> {
        self.lookup(dir, name, walk)?.ok_or(libc::ENOENT)
    }

    /// Sends a request that creates a name. Returns the inode and the rest of the reply.
    fn create(&self, dir: u64, name: &str, request: Request) -> Result<(u64, Vec<u8>), Errno> {
        let reply = self.connection.call(request);
        let mut caches = self.caches.lock();
        caches.remove_name(dir, name);
        let reply = reply?;
        let (mut fields, version) = (Fields(&reply), caches.version);
        let entry = fields.entry_reply();
        caches.set_name(dir, name, &entry, version, self.now());
        caches.directory_changed(dir);
        Ok((entry.ino, fields.0.to_vec()))
    }

    pub(super) fn open_at(
        self: &Arc<Self>,
        start: u64,
        path: &str,
        flags: OFlags,
        mode: u32,
    ) -> Result<KernelFile, Errno> {
        self.retrying(|revalidates| {
            let mut names = path.split('/').filter(|name| !name.is_empty());
            let last = flags
                .contains(OFlags::CREATE)
                .then(|| names.next_back())
                .flatten();
            let mut ino = names.try_fold(start, |dir, name| {
                self.existing(dir, name, Walk::unlocked(revalidates))
            })?;
            if let Some(name) = last {
                let (dir, is_exclusive) = (ino, flags.contains(OFlags::EXCL));
                let found = self.locked(dir, true, || {
                    match self.lookup(dir, name, Walk::locked(revalidates || is_exclusive))? {
                        Some(_) if is_exclusive => Err(libc::EEXIST),
                        Some(ino) => Ok((ino, None)),
                        None => {
                            let request = Request::new(Opcode::Create, dir).u32(flags.bits());
                            let (ino, opened) =
                                self.create(dir, name, request.u32(libc::S_IFREG | mode).u64(0).name(name))?;
                            Ok((ino, Some(opened)))
                        }
                    }
                })?;
                match found {
                    (created, Some(opened)) => {
                        return Ok(KernelFile::new(self, created, flags, false, &opened));
                    }
                    (existing, None) => ino = existing,
                }
            }
            let is_dir = self.attributes(ino)?.is_dir();
            let opcode = if is_dir { Opcode::OpenDir } else { Opcode::Open };
            let sent_flags = flags - OFlags::CREATE - OFlags::EXCL;
            let opened = self
                .connection
                .call(Request::new(opcode, ino).u32(sent_flags.bits()).u32(0))?;
            Ok(KernelFile::new(self, ino, flags, is_dir, &opened))
        })
    }

    pub(super) fn resolve(&self, start: u64, path: &str, revalidates: bool) -> Result<u64, Errno> {
        let (dir, name) = self.parent_of(start, path, revalidates)?;
        self.existing(dir, name, Walk::unlocked(revalidates))
    }

    pub(super) fn make_dir(&self, dir: u64, name: &str) -> Result<(), Errno> {
        let make = || match self.lookup(dir, name, Walk::locked(true))? {
            Some(_) => Err(libc::EEXIST),
            None => self
                .create(
                    dir,
                    name,
                    Request::new(Opcode::MakeDir, dir).u32(0o777).u32(0).name(name),
                )
                .map(drop),
        };
        self.retrying(|_| self.locked(dir, true, make))
    }

    pub(super) fn link(&self, start: u64, existing: &str, path: &str) -> Result<(), Errno> {
        self.retrying(|revalidates| {
            let ino = self.resolve(start, existing, revalidates)?;
            let (dir, name) = self.parent_of(start, path, revalidates)?;
            let request = Request::new(Opcode::Link, dir).u64(ino).name(name);
            self.locked(dir, true, || self.create(dir, name, request))
                .map(drop)
        })
    }

    pub(super) fn symlink(&self, dir: u64, name: &str, target: &str) -> Result<(), Errno> {
        let request = Request::new(Opcode::Symlink, dir).name(name).name(target);
        self.locked(dir, true, || self.create(dir, name, request))
            .map(drop)
    }

    pub(super) fn remove(&self, dir: u64, name: &str, opcode: Opcode) -> Result<(), Errno> {
        let remove = |revalidates| {
            let ino = self.existing(dir, name, Walk::locked(revalidates))?;
            if opcode == Opcode::Unlink && self.caches.lock().inode(ino).attributes.is_dir() {
                return Err(libc::EISDIR);
            }
            let reply = self.connection.call(Request::new(opcode, dir).name(name));
            let mut caches = self.caches.lock();
            if matches!(reply, Ok(_) | Err(libc::ENOENT)) {
                caches.remove_name(dir, name);
            }
            reply?;
            caches.outdate_attributes(ino);
            caches.directory_changed(dir);
            drop(caches);
            self.put_inode(ino, |inode| inode.is_unlinked = inode.attributes.links == 1);
            Ok(())
        };
        self.retrying(|revalidates| self.locked(dir, true, || remove(revalidates)))
    }

    /// The directory of a path, and its last name.
    fn parent_of<'a>(&self, start: u64, path: &'a str, revalidates: bool) -> Result<(u64, &'a str), Errno> {
        let mut names = path.split('/').filter(|name| !name.is_empty());
        let last = names.next_back().unwrap();
        let dir = names.try_fold(start, |dir, name| {
            self.existing(dir, name, Walk::unlocked(revalidates))
        })?;
        Ok((dir, last))
    }

    pub(super) fn rename(&self, start: u64, from: &str, to: &str, flags: RenameFlags) -> Result<(), Errno> {
        os::set_renaming(true);
        let renamed = self.retrying(|revalidates| {
            let from = self.parent_of(start, from, revalidates)?;
            let to = self.parent_of(start, to, revalidates)?;
            let rename = || self.rename_locked([from, to], flags, revalidates);
            self.locked(from.0.min(to.0), true, || {
                if from.0 == to.0 {
                    rename()
                } else {
                    self.locked(from.0.max(to.0), true, rename)
                }
            })
        });
        os::set_renaming(false);
        renamed
    }

    fn rename_locked(
        &self,
        [(dir, from), (new_dir, to)]: [(u64, &str); 2],
        flags: RenameFlags,
        revalidates: bool,
    ) -> Result<(), Errno> {
        let exchanges = flags.contains(RenameFlags::EXCHANGE);
        let source = self.existing(dir, from, Walk::locked(revalidates))?;
        let target = self.lookup(new_dir, to, Walk::locked(revalidates || !exchanges))?;
        match target {
            Some(_) if flags.contains(RenameFlags::NOREPLACE) => return Err(libc::EEXIST),
            None if exchanges => return Err(libc::ENOENT),
            Some(target) if target == source => return Ok(()),
            _ => {}
        }
        let request = Request::new(Opcode::Rename, dir)
            .u64(new_dir)
            .u32(flags.bits())
            .u32(0);
        let reply = self.connection.call(request.name(from).name(to));
        let mut caches = self.caches.lock();
        if matches!(reply, Ok(_) | Err(libc::ENOENT)) {
            let (moved, replaced) = (caches.remove_name(dir, from), caches.remove_name(new_dir, to));
            reply.as_ref().map_err(|error| *error)?;
            // Each name keeps its time to live.
            caches
                .names
                .extend(moved.map(|moved| ((new_dir, to.to_owned()), moved)));
            caches.names.extend(
                replaced
                    .filter(|_| exchanges)
                    .map(|other| ((dir, from.to_owned()), other)),
            );
            for ino in target.into_iter().chain([source]) {
                caches.outdate_attributes(ino);
            }
            caches.directory_changed(dir);
            caches.directory_changed(new_dir);
            drop(caches);
            if let Some(replaced) = target.filter(|_| !exchanges) {
                self.put_inode(replaced, |inode| inode.is_unlinked = inode.attributes.links == 1);
            }
        }
        reply.map(drop)
    }
}
