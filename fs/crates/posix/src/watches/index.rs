//! The inodes that have inotify watches on this node, and a way from an inode to its names in watched
//! directories.
//!
//! **Problem.** When another node writes to a file, the watcher of its directory needs an event with the
//! file's name. But the change names only the inode, and the metadata has no index from inodes to names. A
//! full index of all watched names would take much memory.
//!
//! **Method.** A *cookie* is the position of a name in its directory. Files that were made together have
//! neighbouring inode numbers and neighbouring cookies. So a [`Row`] says only: some inode of this group of
//! 32 numbers may have a name among these 32 cookies of this directory. [`WatchIndex::names_of`] reads those
//! few entries from the metadata, and keeps the ones that match.
//!
//! **Invariant.** The rows cover every name in a watched directory, up to [`ROWS_MAX`]. For that, the index
//! reads a directory when its watch appears, and the thread that makes the events (`announcer.rs`) passes
//! each later name to [`WatchIndex::add_name`]. If that thread has missed changes, it calls
//! [`WatchIndex::rebuild`]. Rows of removed names do no harm, and stay until the next rebuild.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::kv::KvError;
use raftstore::meta::{DirItem, Dirent, FileKind, Ino, Reader};

use super::{EntryPath, WatchMasks};

const GROUP_INODES: u64 = 32;
const GROUP_COOKIES: u64 = 32;
/// About 12 MB. Reading directories stops at this limit. The files beyond it get events when they are
/// created, renamed or removed, but none for writes or changed attributes.
const ROWS_MAX: usize = 262_144;
/// The index is rebuilt, which drops the rows of removed names, when it has twice the rows that were read
/// from directories, plus this many.
const GROWTH_ROWS_MIN: usize = 16_384;
const LIST_ITEMS_MAX: usize = 256;

/// For each inode, its names in watched directories.
pub(super) type WatchedNames = BTreeMap<Ino, Vec<(EntryPath, FileKind)>>;

/// A hint where the names of some inodes are. The order of the fields sorts the rows by inode.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    /// The inode number, divided by [`GROUP_INODES`].
    inode_group: u64,
    directory: Ino,
    /// The cookie, divided by [`GROUP_COOKIES`].
    cookie_group: u64,
}

impl Row {
    fn of(directory: Ino, entry: Dirent) -> Self {
        Self {
            inode_group: entry.ino / GROUP_INODES,
            directory,
            cookie_group: entry.cookie / GROUP_COOKIES,
        }
    }

    /// The lowest possible row of a group of inodes.
    fn first_of(inode_group: u64) -> Self {
        Self {
            inode_group,
            directory: 0,
            cookie_group: 0,
        }
    }
}

pub(super) struct WatchIndex {
    reader: Reader,
    masks: WatchMasks,
    rows: BTreeSet<Row>,
    /// With this many rows, the next new name causes a rebuild.
    rebuild_at_rows: usize,
}

impl WatchIndex {
    pub(super) fn new(reader: Reader) -> Self {
        Self {
            reader,
            masks: WatchMasks::new(),
            rows: BTreeSet::new(),
            rebuild_at_rows: GROWTH_ROWS_MIN,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.masks.is_empty()
    }

    pub(super) fn is_watched(&self, ino: Ino) -> bool {
        self.masks.contains_key(&ino)
    }

    /// Whether a watcher of the inode wants one of these events.
    pub(super) fn wants(&self, ino: Ino, events: u32) -> bool {
        self.masks.get(&ino).is_some_and(|mask| mask & events != 0)
    }

    pub(super) fn watched(&self) -> Vec<Ino> {
        self.masks.keys().copied().collect()
    }

    /// Takes the result of a search for watches. Drops the rows of ended watches, and reads the newly watched
    /// directories.
    pub(super) fn set_watches(&mut self, masks: WatchMasks) -> Result<(), KvError> {
        let added: Vec<Ino> = masks
            .keys()
            .copied()
            .filter(|ino| !self.is_watched(*ino))
            .collect();
        let kept_watches = masks.len() - added.len();
        let has_ended_watches = kept_watches < self.masks.len();
        if has_ended_watches {
            self.rows.retain(|row| masks.contains_key(&row.directory));
        }

        self.masks = masks;
        self.read_directories(&added)
    }

    /// Reads all watched directories again. Afterwards no row is stale, and none is missing after a gap in
    /// the queue of changes.
    pub(super) fn rebuild(&mut self) -> Result<(), KvError> {
        self.rows.clear();
        self.rebuild_at_rows = GROWTH_ROWS_MIN;
        self.read_directories(&self.watched())
    }

    fn read_directories(&mut self, directories: &[Ino]) -> Result<(), KvError> {
        let rows_before = self.rows.len();
        for directory in directories {
            let mut cookie = 0;
            while self.rows.len() < ROWS_MAX
                && let Some(items) = next_items(&self.reader, *directory, &mut cookie)?
            {
                self.rows
                    .extend(items.iter().map(|item| Row::of(*directory, item.entry)));
            }
        }

        if rows_before < ROWS_MAX && self.rows.len() >= ROWS_MAX {
            tracing::warn!(
                "the watched directories have too many files: inotify misses other nodes' writes to some"
            );
        }

        let grown = self.rebuild_at_rows + 2 * (self.rows.len() - rows_before);
        self.rebuild_at_rows = grown.min(ROWS_MAX + GROWTH_ROWS_MIN);
        Ok(())
    }

    /// Notes a new name. This may exceed [`ROWS_MAX`], but only by [`GROWTH_ROWS_MIN`], when a rebuild
    /// follows.
    pub(super) fn add_name(&mut self, directory: Ino, entry: Dirent) -> Result<(), KvError> {
        if self.rows.len() >= self.rebuild_at_rows {
            self.rebuild()?;
        }
        if self.is_watched(directory) {
            self.rows.insert(Row::of(directory, entry));
        }
        Ok(())
    }

    /// The present names of these inodes in watched directories.
    pub(super) fn names_of(&self, inodes: &BTreeSet<Ino>) -> Result<WatchedNames, KvError> {
        let inode_groups: BTreeSet<u64> = inodes.iter().map(|ino| ino / GROUP_INODES).collect();
        let rows = inode_groups
            .iter()
            .flat_map(|group| self.rows.range(Row::first_of(*group)..Row::first_of(*group + 1)));
        let candidates: BTreeSet<(Ino, u64)> = rows.map(|row| (row.directory, row.cookie_group)).collect();

        let mut names = WatchedNames::new();
        for (parent, cookie_group) in candidates {
            // `list` begins after the given cookie, so give it the one before the group's first.
            let after = (cookie_group * GROUP_COOKIES).saturating_sub(1);
            for DirItem { name, entry } in self.reader.list(parent, after, GROUP_COOKIES as usize)? {
                if entry.cookie / GROUP_COOKIES == cookie_group && inodes.contains(&entry.ino) {
                    names
                        .entry(entry.ino)
                        .or_default()
                        .push((EntryPath { parent, name }, entry.kind));
                }
            }
        }
        Ok(names)
    }
}

/// The next entries of a directory, or `None` at its end. `cookie` starts at 0 and moves on. `u64::MAX` in it
/// says that the last entries were returned.
pub(super) fn next_items(
    reader: &Reader,
    directory: Ino,
    cookie: &mut u64,
) -> Result<Option<Vec<DirItem>>, KvError> {
    if *cookie == u64::MAX {
        return Ok(None);
    }
    let items = reader.list(directory, *cookie, LIST_ITEMS_MAX)?;
    *cookie = items
        .get(LIST_ITEMS_MAX - 1)
        .map_or(u64::MAX, |last| last.entry.cookie);
    Ok(Some(items))
}
