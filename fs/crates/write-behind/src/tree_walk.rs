//! Finds the entries that follow a file in its tree, so that `file_runs.rs` can request their *leases*, the
//! leader's permissions to use them, before an application gets there.
//!
//! A call names only an inode, and a file's inode does not know its directory or its name. So
//! [`RecentEntries`] remembers where applications have recently found inodes: the directory, and the
//! *cookie*, which is the position in its listing. From these positions of a file and of the directories
//! above it, a [`TreeWalk`] goes on as `find` would.
//!
//! The table has a fixed size, and its positions may be overwritten or outdated. That is harmless, because
//! the walk is only a guess at which leases will be needed. Each call still checks that the node holds the
//! leases that it really needs. The caller takes only a limited number of entries from a walk.

use std::collections::VecDeque;

use raftstore::kv::KvError;
use raftstore::meta::{Dirent, FileKind, Ino, Reader};

/// Slots for files. Directories have as many of their own, so that files do not push them out: an application
/// stays in one directory for long.
const SLOTS: usize = 2048;
/// The most levels of a walk. It needs a limit, because directories move, so outdated positions can form a
/// cycle.
const DEPTH_MAX: usize = 32;
/// Entries that a walk reads from a listing at a time.
const PAGE_ENTRIES: usize = 32;

#[derive(Debug, Clone, Copy, Default)]
struct EntryPosition {
    ino: Ino,
    directory: Ino,
    cookie: u64,
}

/// The positions at which applications have recently found inodes. They may be outdated.
pub(super) struct RecentEntries(Vec<EntryPosition>);

impl Default for RecentEntries {
    fn default() -> Self {
        Self(vec![EntryPosition::default(); 2 * SLOTS])
    }
}

impl RecentEntries {
    /// Remembers an entry of `directory`. It replaces the inode that had the same slot.
    pub(super) fn note(&mut self, directory: Ino, Dirent { ino, kind, cookie }: Dirent) {
        if let Some(position) = self.0.get_mut(slot(ino, kind)) {
            *position = EntryPosition {
                ino,
                directory,
                cookie,
            };
        }
    }

    /// A walk that begins after `file`, and can ascend as far as the positions of its directories are known.
    /// `None` for a directory, and for a file whose position is unknown. All kinds other than directories
    /// count as files.
    pub(super) fn walk_after(&self, file: Ino) -> Option<TreeWalk> {
        let find = |ino, kind| self.0.get(slot(ino, kind)).filter(|position| position.ino == ino);
        let first = find(file, FileKind::Regular)?;

        let mut levels: Vec<_> =
            std::iter::successors(Some(first), |below| find(below.directory, FileKind::Directory))
                .take(DEPTH_MAX)
                .map(|position| WalkLevel::after(position.directory, position.cookie))
                .collect();
        levels.reverse();
        Some(TreeWalk(levels))
    }
}

/// Files have the even slots, and directories the odd ones.
fn slot(ino: Ino, kind: FileKind) -> usize {
    let index = usize::try_from(ino % SLOTS as u64).unwrap_or_default();
    2 * index + usize::from(kind == FileKind::Directory)
}

/// A directory that the walk is in.
struct WalkLevel {
    directory: Ino,
    /// The position of the last visited entry. 0 is before the first one.
    cookie: u64,
    /// Entries that are read, and not visited yet.
    page: VecDeque<Dirent>,
}

impl WalkLevel {
    fn after(directory: Ino, cookie: u64) -> Self {
        let page = VecDeque::new();
        Self {
            directory,
            cookie,
            page,
        }
    }
}

/// Visits entries as `find` does: in listing order, and each directory before its contents.
pub(super) struct TreeWalk(Vec<WalkLevel>);

impl TreeWalk {
    /// The directories that the walk has entered and not left, the highest first.
    pub(super) fn path(&self) -> impl DoubleEndedIterator<Item = Ino> {
        self.0.iter().map(|level| level.directory)
    }

    /// The next entry. `None` at the end of the highest directory.
    pub(super) fn next_entry(&mut self, reader: &Reader) -> Result<Option<Dirent>, KvError> {
        while let Some(level) = self.0.last_mut() {
            if level.page.is_empty() {
                let items = reader.list(level.directory, level.cookie, PAGE_ENTRIES)?;
                level.page.extend(items.iter().map(|item| item.entry));
            }
            if let Some(entry) = level.page.pop_front() {
                level.cookie = entry.cookie;
                if entry.kind == FileKind::Directory && self.0.len() < DEPTH_MAX {
                    self.0.push(WalkLevel::after(entry.ino, 0));
                }
                return Ok(Some(entry));
            }
            self.0.pop();
        }
        Ok(None)
    }
}
