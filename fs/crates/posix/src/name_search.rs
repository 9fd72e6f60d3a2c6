//! Finds the name or the path of an inode, for warnings and for the rules that depend on a file's name.
//!
//! The metadata has no index from inodes to names, and only directories know their parent. So a search reads
//! directories, up to a limit of entries. It reads this node's copy of the metadata without waiting for other
//! nodes, so its result may be out of date. Renames during a search can make it miss a file, or visit a
//! directory twice. It still ends, because each entry that it reads counts against the limit.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use raftstore::kv::KvError;
use raftstore::meta::{FileKind, Ino, Inode, ROOT_INO, Reader};

use super::Vfs;

/// Entries that a search reads before it lets other tasks run.
const PAGE_ENTRIES: usize = 256;

/// A log message waits at most this long for the path of its file.
const DESCRIPTION_TIME_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SearchedName {
    Found {
        parent: Ino,
        name: Bytes,
    },
    Missing,
    /// The search has reached its limit.
    Unknown,
}

/// One or more searches that share a limit of entries.
pub(super) struct NameSearch {
    reader: Reader,
    entries_left: usize,
}

impl NameSearch {
    pub(super) fn new(reader: Reader, entries_max: usize) -> Self {
        Self {
            reader,
            entries_left: entries_max,
        }
    }

    /// Searches the directories of the file's *project* from the top down. A project is a directory tree
    /// whose use is counted, such as a volume. For a file in no project, it searches the directories that are
    /// in none.
    pub(super) async fn in_project(&mut self, file: &Inode) -> Result<SearchedName, KvError> {
        let root = self
            .reader
            .project(file.project)?
            .map_or(ROOT_INO, |project| project.root);
        let mut directories = VecDeque::from([root]);
        while let Some(parent) = directories.pop_front() {
            if self
                .reader
                .inode(parent)?
                .is_some_and(|directory| directory.project == file.project)
            {
                match self
                    .in_directory(parent, file.ino, |below| directories.push_back(below))
                    .await?
                {
                    SearchedName::Missing => {}
                    outcome => return Ok(outcome),
                }
            }
        }
        Ok(SearchedName::Missing)
    }

    /// The path of `name` from the filesystem's root. It begins with `...` if the search ends before the
    /// root.
    pub(super) async fn path(&mut self, mut directory: Ino, name: &[u8]) -> Result<String, KvError> {
        let mut path = format!("/{}", String::from_utf8_lossy(name));
        while directory != ROOT_INO {
            // A directory that is gone gets the parent 0. That has no entries, so the path begins with `...`.
            let parent = self.reader.inode(directory)?.map_or(0, |inode| inode.parent);
            let SearchedName::Found { name, .. } = self.in_directory(parent, directory, drop).await? else {
                return Ok(format!("...{path}"));
            };
            path = format!("/{}{path}", String::from_utf8_lossy(&name));
            directory = parent;
        }
        Ok(path)
    }

    /// Searches one directory for `ino`. Calls `on_directory` for each subdirectory that it passes.
    pub(super) async fn in_directory(
        &mut self,
        parent: Ino,
        ino: Ino,
        mut on_directory: impl FnMut(Ino),
    ) -> Result<SearchedName, KvError> {
        let mut cookie = 0;
        while self.entries_left > 0 {
            tokio::task::yield_now().await;
            let page = self
                .reader
                .list(parent, cookie, PAGE_ENTRIES.min(self.entries_left))?;
            if page.is_empty() {
                return Ok(SearchedName::Missing);
            }
            for item in page {
                self.entries_left -= 1;
                cookie = item.entry.cookie;
                if item.entry.ino == ino {
                    return Ok(SearchedName::Found {
                        parent,
                        name: item.name,
                    });
                }
                if item.entry.kind == FileKind::Directory {
                    on_directory(item.entry.ino);
                }
            }
        }
        Ok(SearchedName::Unknown)
    }
}

impl Vfs {
    /// Names a file for the log: by its path, or by its inode if the search fails.
    pub async fn describe_file(&self, ino: Ino) -> String {
        let mut search = NameSearch::new(self.backend.reader(), self.limits.name_search_entries_max);
        let path = async move {
            let inode = search.reader.inode(ino).ok()??;
            if inode.kind == FileKind::Directory {
                return search.path(ino, b"").await.ok();
            }
            match search.in_project(&inode).await.ok()? {
                SearchedName::Found { parent, name } => search.path(parent, &name).await.ok(),
                SearchedName::Missing | SearchedName::Unknown => None,
            }
        };

        let found = tokio::time::timeout(DESCRIPTION_TIME_MAX, async {
            // The device may hang. So the search runs on a blocking thread, never on that of the tasks, and
            // keeps the mutex `description_turn` until it ends, even after the timeout. A hanging device then
            // costs one thread at most.
            let turn = self.description_turn.clone().lock_owned().await;
            let search = tokio::task::spawn_blocking(|| (futures::executor::block_on(path), turn));
            search.await.ok()?.0
        });
        found
            .await
            .ok()
            .flatten()
            .unwrap_or_else(|| format!("inode {ino}"))
    }
}
