//! Lets one node at a time use a SQLite database in WAL mode.
//!
//! All processes of such a database change its WAL index, the file `NAME-shm`, through a shared mapping. Two nodes
//! would overwrite each other's changes, and so lose rows. Each process holds a read lock on one byte of the index while
//! it has the mapping. This node refuses that lock while another node holds it.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::meta::{Ino, Lock, LockKind};

use super::name_search::{NameSearch, SearchedName};
use super::vfs::present;
use super::{FsError, LockRequest, Vfs};

const INDEX_SUFFIX: &[u8] = b"-shm";
/// SQLite calls this byte the dead man's switch. A process that finds it unlocked rebuilds the index.
const IN_USE_BYTE: u64 = 128;
/// Files in [`WalIndexes`]. A search finds a forgotten name again.
const FILES_MAX: usize = 256;
const WARNINGS_MAX: usize = 16;
/// `status` names a database for at most this time after its last refusal.
const WARNING_TIME: Duration = Duration::from_secs(3600);

/// The files that may be WAL indexes, the least recently used first.
#[derive(Default)]
pub(super) struct WalIndexes(Mutex<VecDeque<IndexCandidate>>);

#[derive(Clone)]
struct IndexCandidate {
    ino: Ino,
    name: SearchedName,
    /// The time of the last refusal, and the description of the database.
    refusal: Option<(Duration, String)>,
}

impl WalIndexes {
    /// A lock request has no name, so this remembers the names that lookups have seen.
    pub(super) fn note_name(&self, parent: Ino, name: &[u8], ino: Ino) {
        if name.ends_with(INDEX_SUFFIX) {
            let name = SearchedName::Found {
                parent,
                name: Bytes::copy_from_slice(name),
            };
            if self.get(ino).is_none_or(|known| known.name != name) {
                self.put(IndexCandidate {
                    ino,
                    name,
                    refusal: None,
                });
            }
        }
    }

    fn get(&self, ino: Ino) -> Option<IndexCandidate> {
        self.0.lock().iter().find(|file| file.ino == ino).cloned()
    }

    fn put(&self, file: IndexCandidate) {
        let mut files = self.0.lock();
        files.retain(|known| known.ino != file.ino);
        if files.len() == FILES_MAX {
            files.pop_front();
        }
        files.push_back(file);
    }
}

impl Vfs {
    /// If SQLite makes this request to use a database that another node uses, returns that node's lock.
    pub(super) async fn wal_index_blocker(&self, request: &LockRequest) -> Result<Option<Lock>, FsError> {
        let is_sqlite_request = request.kind == LockKind::Posix
            && (request.range.start, request.range.end) == (IN_USE_BYTE, IN_USE_BYTE);
        if !is_sqlite_request {
            return Ok(None);
        }
        self.backend.refresh_shared_locks(request.ino).await?;
        let Some(held) = self.foreign_in_use_lock(request.ino)? else {
            return Ok(None);
        };
        // In a box, because few requests need this large future.
        let is_refused = Box::pin(self.refuse_if_wal_index(request.ino)).await?;
        // F_GETLK must show a write lock. After a read lock, SQLite would trust the index, although the other node can die
        // at that moment with the newest pages.
        Ok(is_refused.then_some(Lock {
            exclusive: true,
            ..held
        }))
    }

    /// Names the databases that programs on this node could not use, while another node still uses them.
    #[must_use]
    pub fn wal_warnings(&self) -> Vec<String> {
        let files = self.wal_indexes.0.lock().clone();
        let now = self.clock.monotonic();
        // `status` has another warning for metadata that cannot be read.
        let warning = |file: IndexCandidate| {
            let (_, database) = file.refusal.filter(|(at, _)| now < *at + WARNING_TIME)?;
            let held = self.foreign_in_use_lock(file.ino).ok()??;
            Some(format!(
                "a program cannot use the SQLite database {database}, because {} uses it in WAL mode. Run all its \
                 programs on one node, or use `PRAGMA journal_mode=DELETE`",
                self.node_name_of(held.owner)?
            ))
        };
        let mut warnings: Vec<_> = files
            .into_iter()
            .rev()
            .filter_map(warning)
            .take(WARNINGS_MAX)
            .collect();
        warnings.sort();
        warnings
    }

    fn foreign_in_use_lock(&self, ino: Ino) -> Result<Option<Lock>, FsError> {
        let (locks, session) = (self.backend.reader().file_locks(ino)?, self.backend.session());
        // The lock can be longer than one byte, because adjacent locks are joined.
        Ok(locks.iter().find(|held| {
            held.owner.session != session
                && held.owner.kind == LockKind::Posix
                && (held.start..=held.end).contains(&IN_USE_BYTE)
        }))
    }

    /// Records a refusal and returns true if the file is a WAL index.
    async fn refuse_if_wal_index(&self, ino: Ino) -> Result<bool, FsError> {
        let inode = present(&self.backend.reader(), ino)?;
        let mut search = NameSearch::new(self.backend.reader(), self.limits.name_search_entries_max);
        let mut file = match self.wal_indexes.get(ino) {
            Some(file) => file,
            // The file has another name, or the kernel got its name from a listing or from an earlier daemon.
            None => IndexCandidate {
                ino,
                name: search.in_project(&inode).await?,
                refusal: None,
            },
        };
        let is_index = match &file.name {
            SearchedName::Found { name, .. } => name.ends_with(INDEX_SUFFIX),
            SearchedName::Missing => false,
            // A wrong refusal does less harm than lost rows.
            SearchedName::Unknown => true,
        };
        if is_index {
            let database = match file.refusal.take() {
                Some((_, database)) => database,
                None => {
                    let database = describe_database(&file, &mut search).await?;
                    tracing::warn!(%database, "a program must wait, because another node uses this SQLite database");
                    database
                }
            };
            file.refusal = Some((self.clock.monotonic(), database));
        }
        self.wal_indexes.put(file);
        Ok(is_index)
    }
}

async fn describe_database(index: &IndexCandidate, search: &mut NameSearch) -> Result<String, FsError> {
    let SearchedName::Found { parent, name } = &index.name else {
        return Ok(format!("whose -shm file has inode {}", index.ino));
    };
    let path = search
        .path(*parent, name.strip_suffix(INDEX_SUFFIX).unwrap_or(name))
        .await?;
    // Quoted, because a name can have control characters.
    Ok(format!("{path:?}"))
}
