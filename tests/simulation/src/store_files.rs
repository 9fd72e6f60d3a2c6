//! The kinds of files in a store. A fault chooses the kind first, because most calls are those of the journal.

use std::path::{Path, PathBuf};

use raftstore::disk::{Disk as _, SimDisk};

use crate::node::STORE_PATH;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreFile {
    Journal,
    Pack,
    Metadata,
    /// The identity, the certificates, and the notes of the daemon.
    Note,
}

impl StoreFile {
    pub const ALL: [Self; 4] = [Self::Journal, Self::Pack, Self::Metadata, Self::Note];

    /// A directory has the kind of its files.
    pub fn of(path: &Path) -> Self {
        match path
            .strip_prefix(STORE_PATH)
            .ok()
            .and_then(|rest| rest.iter().next()?.to_str())
        {
            Some("journal") => Self::Journal,
            Some("chunks") => Self::Pack,
            Some("meta") => Self::Metadata,
            _ => Self::Note,
        }
    }

    /// The files of this kind that the daemon has written, and still uses.
    pub fn paths(self, disk: &SimDisk) -> Vec<PathBuf> {
        let (mut paths, mut unread) = (Vec::new(), vec![PathBuf::from(STORE_PATH)]);
        let is_used = |name: &&String| {
            !["config.json", "damaged-", "reserve"]
                .iter()
                .any(|other| name.starts_with(other))
        };
        while let Some(path) = unread.pop() {
            match disk.list(&path) {
                Ok(names) => unread.extend(names.iter().filter(is_used).map(|name| path.join(name))),
                Err(_) => paths.extend((Self::of(&path) == self).then_some(path)),
            }
        }
        paths
    }
}
