//! Keeps the kernel's cached directories in their places.
//!
//! If a lookup contradicts a cached name, the kernel drops the name with all mounts below it. But if a lookup finds a
//! cached directory under another name, the kernel moves it there with its mounts. So a directory that is in the way is
//! *parked* under a name of its own for a moment.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftstore::kv::KvError;
use raftstore::meta::{FileKind, Ino, Inode, Reader};

use super::changes::{CHANGES_MAX, NameChange};
use super::events::{EventMaker, REPLAY_PAUSE, REPLAY_TRIES};
use super::{EntryPath, SCRATCH_NAME};

/// The changes of directories that the kernel has not followed yet.
#[derive(Default)]
pub(super) struct DirectoryMoves {
    /// The present name of each directory that has left one. `None` if it is removed.
    targets: BTreeMap<Ino, Option<EntryPath>>,
    /// The kernel may have a moved directory at these names or below them, so no replay may look them up.
    pub(super) vacated: BTreeSet<EntryPath>,
}

impl DirectoryMoves {
    /// Returns whether a directory has moved.
    pub(super) fn note(&mut self, NameChange { entry, from, to }: &NameChange) -> bool {
        if let Some(from) = from
            && entry.kind == FileKind::Directory
            && self.vacated.len().max(self.targets.len()) < CHANGES_MAX
        {
            self.vacated.insert(from.clone());
            self.targets.insert(entry.ino, None);
        }
        let Some(target) = self.targets.get_mut(&entry.ino) else {
            return false;
        };
        target.clone_from(to);
        to.is_some()
    }

    /// The caller has followed all earlier moves.
    fn next_target(&mut self) -> Option<(Ino, EntryPath)> {
        while let Some((ino, target)) = self.targets.pop_first() {
            if let Some(target) = target {
                return Some((ino, target));
            }
        }
        self.vacated.clear();
        None
    }
}

/// The birth time keeps users from guessing the name. The kernel stores a name of this length outside of the cached entry,
/// so a request that is on its way keeps the real name.
pub(super) fn parking_name(directory: &Inode) -> Bytes {
    let Inode { ino, btime, .. } = directory;
    format!("{SCRATCH_NAME}-{ino:016x}-{:08x}{:08x}", btime.sec, btime.nsec).into()
}

/// The directory whose [`parking_name`] this is.
pub(crate) fn parked_directory(reader: &Reader, name: &[u8]) -> Result<Option<Inode>, KvError> {
    let number = name
        .strip_prefix(SCRATCH_NAME.as_bytes())
        .and_then(|rest| str::from_utf8(rest.get(1..17)?).ok());
    let Some(ino) = number.and_then(|number| Ino::from_str_radix(number, 16).ok()) else {
        return Ok(None);
    };
    Ok(reader.inode(ino)?.filter(|inode| {
        inode.kind == FileKind::Directory && inode.parent != 0 && parking_name(inode) == name
    }))
}

impl EventMaker {
    /// Gives each cached directory that another node has moved its present name.
    pub(super) fn follow_moves(&mut self) -> Result<(), KvError> {
        for _ in 0..REPLAY_TRIES {
            let mut parked = Vec::new();
            loop {
                let Some((ino, target)) = self.changes.settled().moves.next_target() else {
                    break;
                };
                if self.is_cached_at(ino, &target)? && self.move_or_park(ino, &target)? {
                    parked.push((ino, target));
                }
            }
            if self.put_back(parked)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns false if a directory is left to [`EventMaker::follow_moves`].
    pub(super) fn put_back(&mut self, directories: Vec<(Ino, EntryPath)>) -> Result<bool, KvError> {
        let mut is_done = true;
        for (ino, path) in directories {
            if self.is_cached_at(ino, &path)? && !self.look_up(path.clone()) {
                self.changes.lock().moves.targets.entry(ino).or_insert(Some(path));
                is_done = false;
            }
        }
        Ok(is_done)
    }

    /// Returns whether it has parked the directory.
    fn move_or_park(&mut self, ino: Ino, target: &EntryPath) -> Result<bool, KvError> {
        let reader = self.vfs.backend.reader();
        let Some(name) = reader.inode(ino)?.as_ref().map(parking_name) else {
            return Ok(false);
        };
        for attempt in 0..REPLAY_TRIES {
            if self.look_up(target.clone()) || self.is_unavailable() {
                break;
            }
            // The way to the new parent can have a vacated name, too. Higher directories come late, because `..` is wrong there.
            let mut parent = target.parent;
            for _ in 0..1 << attempt {
                if self.look_up(EntryPath {
                    parent,
                    name: name.clone(),
                }) {
                    return Ok(true);
                }
                match reader.inode(parent)? {
                    Some(inode) if ![0, parent].contains(&inode.parent) => parent = inode.parent,
                    _ => break,
                }
            }
            // The kernel moves no directory while an application changes its old parent.
            std::thread::sleep(REPLAY_PAUSE * (1 << attempt));
        }
        Ok(false)
    }
}
