//! Finds the file or directory for which this node most often commits because another node wants it.
//!
//! A node keeps its changes of a file in memory while it has the file's *lease*. When another node wants the
//! lease, that *forces* a commit of them, so nodes that take turns on a file are slow. The backend reports
//! each forced commit, and the daemon takes the counts at intervals. The result names the directory with the
//! most of them, or one inode in it, so that the administrator can see the cause. It is only a hint, so it
//! may rest on incomplete counts and an old path. Taking the counts resets them, so there must be only one
//! caller of [`Vfs::take_contention`].

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{FileKind, Ino, ROOT_INO};
use serde::{Deserialize, Serialize};

use crate::Vfs;
use crate::name_search::{NameSearch, SearchedName};

/// Inodes that are counted in one interval. Further ones are ignored.
const CONTENDED_INODES_MAX: usize = 1024;
/// Below this rate, forced commits slow nobody.
const FORCED_COMMITS_PER_S_MIN: u64 = 2;
const PATH_AGE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContentionKind {
    /// The bytes or locks of one file.
    File,
    /// Several files of a directory.
    Files,
    /// The names in a directory.
    Names,
}

/// What nodes contend for most, and how many commits that costs this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contention {
    pub kind: ContentionKind,
    /// From the filesystem's root.
    pub path: String,
    pub commits_per_s: u64,
}

#[derive(Default)]
pub(crate) struct ForcedCommits {
    counts: Mutex<BTreeMap<Ino, u64>>,
    /// The last reported inode, its path, and until when that path is reused. A search for it reads
    /// directories.
    path: Mutex<Option<(Ino, String, Moment)>>,
}

impl ForcedCommits {
    pub(crate) fn count(&self, ino: Ino) {
        let mut counts = self.counts.lock();
        if counts.len() < CONTENDED_INODES_MAX || counts.contains_key(&ino) {
            *counts.entry(ino).or_default() += 1;
        }
    }
}

impl Vfs {
    /// The worst contention in the `interval` since the last call.
    pub async fn take_contention(&self, interval: Duration) -> Result<Option<Contention>, KvError> {
        let counts = std::mem::take(&mut *self.load.forced.counts.lock());

        // Group the counts by directory. A directory, or a file whose parent is unknown, forms its own group.
        let mut directories = BTreeMap::<Ino, Vec<(u64, Ino)>>::new();
        for (ino, count) in counts {
            directories
                .entry(self.load.trees.parent_of(ino).unwrap_or(ino))
                .or_default()
                .push((count, ino));
        }

        // Tuples compare by their first field, so `max` finds the busiest inode of each group, and then the
        // busiest group.
        let totals = directories.into_iter().map(|(directory, inodes)| {
            (
                inodes.iter().map(|(count, _)| count).sum::<u64>(),
                directory,
                inodes.into_iter().max(),
            )
        });
        let Some((total, directory, Some((most, busiest)))) = totals.max() else {
            return Ok(None);
        };
        let commits_per_s = total / interval.as_secs().max(1);
        if commits_per_s < FORCED_COMMITS_PER_S_MIN {
            return Ok(None);
        }

        // Name a single file only if it causes more than half of its directory's commits.
        let (kind, ino) = match self.backend.reader().inode(busiest)? {
            Some(inode) if inode.kind == FileKind::Directory => (ContentionKind::Names, busiest),
            Some(_) if 2 * most > total => (ContentionKind::File, busiest),
            _ => (ContentionKind::Files, directory),
        };

        let now = self.clock.monotonic();
        let known = self.load.forced.path.lock().clone();
        let (path, until) = match known {
            Some((known, path, until)) if known == ino && now < until => (path, until),
            _ => (self.search_path(ino).await?, now + PATH_AGE_MAX),
        };
        *self.load.forced.path.lock() = Some((ino, path.clone(), until));
        Ok(Some(Contention {
            kind,
            path,
            commits_per_s,
        }))
    }

    async fn search_path(&self, ino: Ino) -> Result<String, KvError> {
        let reader = self.backend.reader();
        let mut search = NameSearch::new(reader.clone(), self.limits.name_search_entries_max);
        let found = match reader.inode(ino)? {
            _ if ino == ROOT_INO => return Ok("/".into()),
            None => SearchedName::Missing,
            Some(inode) => match self.load.trees.parent_of(ino).unwrap_or(inode.parent) {
                // The parent is unknown: only directories store theirs. Search the file's whole volume, or
                // other counted tree.
                0 => search.in_project(&inode).await?,
                parent => search.in_directory(parent, ino, drop).await?,
            },
        };
        match found {
            SearchedName::Found { parent, name } => search.path(parent, &name).await,
            _ => Ok(format!("(inode {ino})")),
        }
    }
}
