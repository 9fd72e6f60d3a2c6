//! The watched inodes, and the names that files have in the watched directories.
//!
//! A write names only its inode, and the metadata has no index from inodes to names. Files that were made together have
//! neighbouring numbers and cookies, so one row of this index covers many of them.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::kv::KvError;
use raftstore::meta::{DirItem, Dirent, FileKind, Ino, Reader};

use super::{EntryPath, WatchMasks};

const BLOCK_INODES: u64 = 32;
const PAGE_COOKIES: u64 = 32;
/// About 12 MB. Files beyond the limit get events only for their names.
const ROWS_MAX: usize = 262_144;
/// Rows of removed names stay until the index has doubled, and has grown by this much.
const GROWTH_ROWS_MIN: usize = 16_384;
const LIST_ITEMS_MAX: usize = 256;

/// For each inode, its names in watched directories.
pub(super) type WatchedNames = BTreeMap<Ino, Vec<(EntryPath, FileKind)>>;

pub(super) struct WatchIndex {
    reader: Reader,
    masks: WatchMasks,
    /// A block of inode numbers, a directory, and a page of its cookies.
    rows: BTreeSet<(u64, Ino, u64)>,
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

    pub(super) fn set_watches(&mut self, masks: WatchMasks) -> Result<(), KvError> {
        let added: Vec<Ino> = masks
            .keys()
            .copied()
            .filter(|ino| !self.is_watched(*ino))
            .collect();
        if masks.len() - added.len() < self.masks.len() {
            self.rows
                .retain(|(_, directory, _)| masks.contains_key(directory));
        }
        self.masks = masks;
        self.read_directories(&added)
    }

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
                    .extend(items.iter().map(|item| row(*directory, item.entry)));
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

    pub(super) fn add_name(&mut self, directory: Ino, entry: Dirent) -> Result<(), KvError> {
        if self.rows.len() >= self.rebuild_at_rows {
            self.rebuild()?;
        }
        if self.is_watched(directory) {
            self.rows.insert(row(directory, entry));
        }
        Ok(())
    }

    pub(super) fn names_of(&self, inodes: &BTreeSet<Ino>) -> Result<WatchedNames, KvError> {
        let blocks: BTreeSet<u64> = inodes.iter().map(|ino| ino / BLOCK_INODES).collect();
        let rows = blocks
            .iter()
            .flat_map(|block| self.rows.range((*block, 0, 0)..(block + 1, 0, 0)));
        let pages: BTreeSet<(Ino, u64)> = rows.map(|(_, directory, page)| (*directory, *page)).collect();
        let mut names = WatchedNames::new();
        for (parent, page) in pages {
            let after = (page * PAGE_COOKIES).saturating_sub(1);
            for DirItem { name, entry } in self.reader.list(parent, after, PAGE_COOKIES as usize)? {
                if entry.cookie / PAGE_COOKIES == page && inodes.contains(&entry.ino) {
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

fn row(directory: Ino, entry: Dirent) -> (u64, Ino, u64) {
    (entry.ino / BLOCK_INODES, directory, entry.cookie / PAGE_COOKIES)
}

/// The entries after `cookie`, which moves on. `None` at the end.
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
