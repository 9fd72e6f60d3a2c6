//! Makes the kernel's cached directories follow the renames of other nodes, without losing the mounts below
//! them.
//!
//! If a lookup contradicts a cached name, the kernel drops the name with all mounts below it. But if a lookup
//! finds a cached directory under another name, the kernel moves it there with its mounts. So after another
//! node has renamed a directory, the process that replays calls for inotify looks up the new name, before any
//! of its calls can look up the old one. Until then, the old name is *vacated*, and that process gets an
//! error for it, after which the kernel keeps its cache as it is.
//!
//! A directory can also be in the way: of another directory's move, or of a replayed call that needs an
//! invented answer for its name. It is then *parked* for a moment: the process looks up a temporary name, for
//! which the daemon returns that directory. A lookup of the real name puts it back.
//!
//! This protects the mounts only from that process. If an application looks up the old name before the kernel
//! has followed, it learns that the name is gone, and the kernel drops it. Moves beyond [`CHANGES_MAX`]
//! waiting ones are not followed.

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
    /// Notes a change of names by another node. Returns whether a directory now has a new name for the kernel
    /// to follow.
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

    /// Takes the next directory to move, with its present name. The caller has followed all earlier moves, so
    /// the vacated names end when none is left.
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

/// The temporary name of a parked directory. The birth time in it keeps users from guessing it. Its length
/// matters, too. The kernel stores short names inside its cached entry, and a name of this length elsewhere.
/// So parking does not overwrite the real name in the entry, which a request that is on its way may still
/// use.
pub(super) fn parking_name(directory: &Inode) -> Bytes {
    let Inode { ino, btime, .. } = directory;
    format!("{SCRATCH_NAME}-{ino:016x}-{:08x}{:08x}", btime.sec, btime.nsec).into()
}

/// The directory whose [`parking_name`] this is.
pub(crate) fn parked_directory(reader: &Reader, name: &[u8]) -> Result<Option<Inode>, KvError> {
    // The inode's number is in the 16 hexadecimal digits after the prefix and its dash.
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

    /// Moves directories that may be parked to their real names. Returns false if one has failed, and is
    /// queued again for [`EventMaker::follow_moves`].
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

    /// Moves a cached directory to `target`, or parks it if that fails. Returns whether it has parked it.
    fn move_or_park(&mut self, ino: Ino, target: &EntryPath) -> Result<bool, KvError> {
        let reader = self.vfs.backend.reader();
        let Some(name) = reader.inode(ino)?.as_ref().map(parking_name) else {
            return Ok(false);
        };

        for attempt in 0..REPLAY_TRIES {
            if self.look_up(target.clone()) || self.is_unavailable() {
                break;
            }

            // Park it in its new parent. The path of that parent can have a vacated name too, so each attempt
            // also tries twice as many of its ancestors. Ancestors are the last resort, because the
            // directory's `..` is wrong while it is parked in one.
            let mut parent = target.parent;
            for _ in 0..1 << attempt {
                if self.look_up(EntryPath {
                    parent,
                    name: name.clone(),
                }) {
                    return Ok(true);
                }
                match reader.inode(parent)? {
                    // A removed directory has the parent 0, and the root is its own parent.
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
