//! Lets one node at a time use a database whose processes share memory through a file: SQLite in WAL mode, or
//! LMDB.
//!
//! **Problem.** All processes of such a database change one file through a shared mapping: SQLite's WAL
//! index, or LMDB's lock file. Mappings are not coherent across nodes. Two nodes would overwrite each other's
//! changes, and so lose rows or hang.
//!
//! **Method.** Both libraries follow one protocol. Each process holds a read lock on one byte of that file
//! while it has the mapping. Before that, it asks for the write lock of the byte, to learn whether it is
//! alone and must build the memory anew. This file recognises the protocol by the byte and the file's name.
//! While another node holds the read lock:
//!
//! - A request for the write lock waits, even if it is a non-blocking one. An error would be worse: some
//!   applications take it for a damaged database. After the wait, the process is alone. The FUSE layer calls
//!   [`Vfs::wait_for_shared_memory`] for that, before it takes the lock.
//! - A request for the read lock is refused: `lock.rs` treats the result of `shared_memory_blocker` as a
//!   conflicting lock. If the request waited instead, its process would trust the memory that a dead node has
//!   left.
//!
//! Two nodes can find the database free at the same time. So `lock.rs` checks again after it has got the
//! lock, and takes it back if the other node has one too. Each node thus locks first and looks afterwards, so
//! at least one of them sees the other's lock.
//!
//! If the node that uses the database falls silent, a waiter has the leader end that node's *session*, its
//! connection to the cluster, and with it its locks. That node ends its mount when it learns of the loss, and
//! the cluster refuses its late changes.
//!
//! A node can take and release locks in its memory, under a *lease* on the file. Other nodes see them only
//! once they are *committed* to the replicated metadata. So each check includes a *question*,
//! `refresh_shared_locks`, which recalls the leases and so makes their holders commit. A lock's session
//! identifies its node.
//!
//! A *read-only process*, one that has opened the database only for reading, such as a viewer, waits longer,
//! so that a service which restarts gets the database back first. The command `status` reports the waiters.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::meta::{Ino, Lock, LockKind};
use tokio::time::Instant;

use super::name_search::{NameSearch, SearchedName};
use super::vfs::present;
use super::{FsError, LockRequest, Vfs};

/// Most names that [`MemoryFiles`] remembers. [`NameSearch`] finds a forgotten one again in the directories.
const FILES_MAX: usize = 256;
const WARNINGS_MAX: usize = 16;
/// A waiter asks the other node for its locks again after the time that it has waited so far, divided by
/// this. The pauses grow, because each question costs that node a commit.
const QUESTION_PAUSE_DIVISOR: u32 = 8;
const QUESTION_PAUSE_MIN: Duration = Duration::from_millis(5);
/// Between its questions, a waiter reads the committed locks at this interval.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// A read-only process that had to wait gets the database only once that has been free for this long. A
/// viewer or a backup job can wait for days while a service has the database. Without this delay, it would
/// take the database while the service restarts, and lock the service out.
const RESTART_TIME: Duration = Duration::from_secs(60);
/// A read-only process gives way only after a wait of this length. A shorter wait was for an application that
/// takes turns with it, and not for a service.
const TURN_TIME_MAX: Duration = Duration::from_secs(1);
/// The first process of a database begins its recovery within this time after it has marked its use.
const RECOVERY_BEGUN_AFTER: Duration = Duration::from_secs(1);

/// A library that shares memory through a file.
struct MemoryLibrary {
    name: &'static str,
    /// Pairs of suffixes. The name of the shared memory's file ends with the first. Replacing that by the
    /// second gives the name of the data file: `app.db-shm` becomes `app.db`.
    suffixes: &'static [(&'static [u8], &'static [u8])],
    /// Each process holds a read lock on this byte while it has the mapping.
    in_use_byte: u64,
    /// The first process locks this byte while it builds the shared memory, and other processes then get an
    /// error.
    recovery_byte: Option<u64>,
    /// Whether a file of this size can be the library's shared memory.
    fits_size: fn(u64) -> bool,
    /// Whether other applications hardly ever lock `in_use_byte`. A file then counts as this library's even
    /// if the search for its name gives up.
    has_rare_byte: bool,
    advice: &'static str,
}

const LIBRARIES: [MemoryLibrary; 2] = [
    MemoryLibrary {
        name: "SQLite",
        suffixes: &[(b"-shm", b"")],
        in_use_byte: 128,
        recovery_byte: Some(122),
        fits_size: |_| true,
        has_rare_byte: true,
        advice: "Run all its programs on one node, or use `PRAGMA journal_mode=DELETE`",
    },
    MemoryLibrary {
        name: "LMDB",
        suffixes: &[(b"lock.mdb", b"data.mdb"), (b"-lock", b"")],
        in_use_byte: 0,
        recovery_byte: None,
        // The file is a table of cache lines. Plain lock files are empty, or have a process id.
        fits_size: |size| size > 0 && size.is_multiple_of(64),
        has_rare_byte: false,
        advice: "Run all its programs on one node",
    },
];

impl MemoryLibrary {
    /// The library whose `in_use_byte` is exactly what this request locks.
    fn of_request(request: &LockRequest) -> Option<&'static Self> {
        let is_one_byte = request.kind == LockKind::Posix && request.range.start == request.range.end;
        LIBRARIES
            .iter()
            .find(|library| is_one_byte && library.in_use_byte == request.range.start)
    }

    /// The name without this library's suffix. `None` if it has no such suffix.
    fn database_of<'a>(&self, name: &'a [u8]) -> Option<&'a [u8]> {
        self.suffixes
            .iter()
            .find_map(|(suffix, _)| name.strip_suffix(*suffix))
    }

    fn data_file_of(&self, name: &[u8]) -> Option<Vec<u8>> {
        let mut suffixes = self.suffixes.iter();
        suffixes.find_map(|(suffix, of_data)| Some([name.strip_suffix(*suffix)?, *of_data].concat()))
    }

    /// Whether a file with this name counts as this library's shared memory.
    fn owns(&self, name: &SearchedName) -> bool {
        match name {
            SearchedName::Found { name, .. } => self.database_of(name).is_some(),
            SearchedName::Missing => false,
            // A wrong wait does less harm than lost rows.
            SearchedName::Unknown => self.has_rare_byte,
        }
    }

    /// Whether the lock says that a process has the mapping. It can be longer than one byte, because adjacent
    /// locks are joined.
    fn marks_use(&self, lock: &Lock) -> bool {
        lock.owner.kind == LockKind::Posix
            && !lock.exclusive
            && (lock.start..=lock.end).contains(&self.in_use_byte)
    }

    fn marks_recovery(&self, lock: &Lock) -> bool {
        lock.owner.kind == LockKind::Posix
            && lock.exclusive
            && self
                .recovery_byte
                .is_some_and(|byte| (lock.start..=lock.end).contains(&byte))
    }
}

/// What this node knows about the files that may be shared memory.
#[derive(Default)]
pub(super) struct MemoryFiles {
    /// The files that may be shared memory, in the order of their last `put`. The first is forgotten first.
    names: Mutex<VecDeque<(Ino, SearchedName)>>,
    /// By inode and lock owner. Each waiter is a request of the kernel, which limits their number.
    waiters: Mutex<BTreeMap<(Ino, u64), MemoryWaiter>>,
}

#[derive(Clone)]
struct MemoryWaiter {
    pid: u32,
    library: &'static MemoryLibrary,
    database: String,
    /// It only reads, and has found the database free after a wait.
    gives_way: bool,
}

/// `status` reports the waiter until this is dropped.
struct ListedWaiter<'a>(&'a MemoryFiles, (Ino, u64));

impl Drop for ListedWaiter<'_> {
    fn drop(&mut self) {
        self.0.waiters.lock().remove(&self.1);
    }
}

impl MemoryFiles {
    /// A lock request has no file name, so this remembers the matching names that lookups have seen.
    pub(super) fn note_name(&self, parent: Ino, name: &[u8], ino: Ino) {
        if LIBRARIES
            .iter()
            .any(|library| library.database_of(name).is_some())
        {
            let name = Bytes::copy_from_slice(name);
            self.put(ino, SearchedName::Found { parent, name });
        }
    }

    fn get(&self, ino: Ino) -> Option<SearchedName> {
        let names = self.names.lock();
        names
            .iter()
            .find(|(file, _)| *file == ino)
            .map(|(_, name)| name.clone())
    }

    fn put(&self, ino: Ino, name: SearchedName) {
        let mut names = self.names.lock();
        names.retain(|(file, _)| *file != ino);
        if names.len() == FILES_MAX {
            names.pop_front();
        }
        names.push_back((ino, name));
    }
}

/// How a warning names a process of another node. Only that node knows its application.
#[must_use]
pub fn remote_process_words(pid: u32, node: &str) -> String {
    format!("process {pid} on {node}")
}

impl Vfs {
    /// If `request` asks whether its process is alone with a database, waits until no other node uses that
    /// database, or until `interrupted` completes. If `only_reads` says that the process has opened the given
    /// data file only for reading, the database must then stay free for a minute.
    pub async fn wait_for_shared_memory<F: Future<Output = bool>>(
        &self,
        request: &LockRequest,
        interrupted: impl Future<Output = ()>,
        only_reads: impl FnOnce(Ino) -> F,
    ) -> Result<(), FsError> {
        // A request for the read lock does not wait. It goes on to `lock.rs`, which refuses it if another
        // node uses the database.
        if !request.exclusive {
            return Ok(());
        }
        let Some(library) = MemoryLibrary::of_request(request) else {
            return Ok(());
        };
        if self.shared_memory_blocker(request).await?.is_none() {
            return Ok(());
        }

        tokio::select! {
            biased;
            // In a box, because few requests need this large future.
            waited = Box::pin(self.wait_as_listed(request, library, only_reads)) => waited,
            () = interrupted => Err(FsError::Interrupted),
        }
    }

    /// The database's data file, which lies beside its shared memory `ino`.
    fn data_file(&self, ino: Ino, library: &MemoryLibrary) -> Result<Option<Ino>, FsError> {
        let Some(SearchedName::Found { parent, name }) = self.memory_files.get(ino) else {
            return Ok(None);
        };
        let Some(name) = library.data_file_of(&name) else {
            return Ok(None);
        };
        Ok(self
            .backend
            .reader()
            .lookup(parent, &name)?
            .map(|entry| entry.ino))
    }

    /// The wait of [`Vfs::wait_for_shared_memory`], during which `status` lists the waiter.
    async fn wait_as_listed<F: Future<Output = bool>>(
        &self,
        request: &LockRequest,
        library: &'static MemoryLibrary,
        only_reads: impl FnOnce(Ino) -> F,
    ) -> Result<(), FsError> {
        let database = self.describe_database(request.ino, library).await?;
        let key = (request.ino, request.token);
        let mut waiter = MemoryWaiter {
            pid: request.pid,
            library,
            database,
            gives_way: false,
        };
        self.memory_files.waiters.lock().insert(key, waiter.clone());
        let _listed = ListedWaiter(&self.memory_files, key);

        let begun = Instant::now();
        self.wait_until_free(request, &waiter).await?;
        if begun.elapsed() < TURN_TIME_MAX {
            return Ok(());
        }
        let Some(data_file) = self.data_file(request.ino, library)? else {
            return Ok(());
        };
        if !only_reads(data_file).await {
            return Ok(());
        }

        waiter.gives_way = true;
        self.memory_files.waiters.lock().insert(key, waiter.clone());
        while self.is_taken_soon(request, library).await? {
            self.wait_until_free(request, &waiter).await?;
        }
        Ok(())
    }

    /// Whether another node takes the free database within [`RESTART_TIME`]. If a process of this node opens
    /// the database meanwhile, the wait ends early, because the waiter can share it with that process. But
    /// that process must first finish its recovery, in which it builds the shared memory: a waiter without a
    /// busy timeout would fail during it, and `sqlite3 .dump` would write an empty dump.
    async fn is_taken_soon(&self, request: &LockRequest, library: &MemoryLibrary) -> Result<bool, FsError> {
        let end = Instant::now() + RESTART_TIME;
        let mut used_since = None;
        // Each check also shows the locks that other nodes have not committed yet. It costs no commit while
        // no other node uses the file.
        while self.shared_memory_blocker(request).await?.is_none() {
            let locks = self.backend.reader().file_locks(request.ino)?;
            let is_own =
                |lock: Lock| lock.owner.session == self.backend.session() && library.marks_use(&lock);
            let is_ready = if locks.iter().any(is_own) {
                let since = *used_since.get_or_insert_with(Instant::now);
                let is_recovering = locks.iter().any(|lock| library.marks_recovery(&lock));
                since.elapsed() >= RECOVERY_BEGUN_AFTER && !is_recovering
            } else {
                used_since = None;
                Instant::now() >= end
            };
            if is_ready {
                return Ok(false);
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
        Ok(true)
    }

    /// Waits until no other node uses the database. The outer loop asks the holder's node, through
    /// `shared_memory_blocker`, which also shows an uncommitted release. The inner loop only reads the
    /// committed locks, until the next question is due.
    async fn wait_until_free(&self, request: &LockRequest, waiter: &MemoryWaiter) -> Result<(), FsError> {
        let begun = Instant::now();
        let mut is_logged = false;
        while self.shared_memory_blocker(request).await?.is_some() {
            let question_at =
                Instant::now() + QUESTION_PAUSE_MIN.max(begun.elapsed() / QUESTION_PAUSE_DIVISOR);
            // If the holder's node has fallen silent, `end_if_silent` has the leader end its session, which
            // frees its locks. It returns true if that has happened.
            while let Some(held) = self.remote_use(request.ino, waiter.library)?
                && Instant::now() < question_at
                && !self.backend.end_if_silent(held.owner.session).await?
            {
                tokio::time::sleep_until(question_at.min(Instant::now() + WATCH_INTERVAL)).await;
            }

            // Log once, and only a longer wait. Applications that take short turns would fill the log.
            if begun.elapsed() >= WATCH_INTERVAL && !std::mem::replace(&mut is_logged, true) {
                let database = &waiter.database;
                tracing::warn!(%database, "a program waits, because another node uses this database");
            }
        }
        Ok(())
    }

    /// If a library makes this request to use a database that another node uses, returns that node's lock.
    pub(super) async fn shared_memory_blocker(&self, request: &LockRequest) -> Result<Option<Lock>, FsError> {
        let Some(library) = MemoryLibrary::of_request(request) else {
            return Ok(None);
        };
        let ino = request.ino;
        // `present` fails with ESTALE if the file is gone.
        let read_inode = || present(&self.backend.reader(), ino);
        let known = self.memory_files.get(ino);

        // First rule other files out from this node's copy of the metadata, so that their locks do not make
        // other nodes give up the file's lease. The size in that copy is at least as new as the file's open,
        // and it decides only for a file whose name is not known.
        let may_be_owned = match &known {
            Some(name) => library.owns(name),
            None => (library.fits_size)(read_inode()?.size),
        };
        if !may_be_owned {
            return Ok(None);
        }

        // The question to the other nodes. After it, the copy shows all their locks.
        self.backend.refresh_shared_locks(ino).await?;
        let inode = read_inode()?;
        let Some(held) = self.remote_use(ino, library)? else {
            return Ok(None);
        };
        if !(library.fits_size)(inode.size) {
            return Ok(None);
        }

        let name = match known {
            Some(name) => name,
            // No lookup has shown a name with a library's suffix. Either the file has none, or the kernel got
            // the name from a listing or from an earlier daemon. So search the file's directory tree.
            None => Box::pin(self.name_search().in_project(&inode)).await?,
        };
        // "Refused" includes a request for the write lock, for which the caller waits.
        let is_refused = library.owns(&name);
        self.memory_files.put(ino, name);

        // Show the other node's read lock as a write lock. If F_GETLK showed a read lock, SQLite would trust
        // the existing index, although the other node can die at that moment with its newest pages.
        Ok(is_refused.then_some(Lock {
            exclusive: true,
            ..held
        }))
    }

    /// Reports the databases for which applications on this node wait. `describe` names a process of this
    /// machine.
    #[must_use]
    pub fn shared_memory_warnings(&self, describe: impl Fn(u32) -> Option<String>) -> Vec<String> {
        let waiters = self.memory_files.waiters.lock().clone();
        // Metadata that cannot be read gives no warning here, because `status` has another one for that.
        let warning = |((ino, _), waiter): ((Ino, u64), MemoryWaiter)| {
            let application = describe(waiter.pid).unwrap_or_else(|| "a program".to_owned());
            let Some(held) = self.remote_use(ino, waiter.library).ok()? else {
                return waiter.gives_way.then(|| {
                    format!(
                        "{application} only reads the {} database {}, and waits until that has been free for a minute. \
                         So a service that restarts gets it first",
                        waiter.library.name, waiter.database
                    )
                });
            };
            Some(format!(
                "{application} waits for the {} database {}, because {} has it open. {}",
                waiter.library.name,
                waiter.database,
                remote_process_words(held.pid, &self.node_name_of(held.owner)?),
                waiter.library.advice
            ))
        };
        waiters
            .into_iter()
            .filter_map(warning)
            .take(WARNINGS_MAX)
            .collect()
    }

    /// The processes of this machine for which an application on another node can wait.
    #[must_use]
    pub fn shared_memory_users(&self) -> BTreeSet<u32> {
        let names = self.memory_files.names.lock().clone();
        let session = self.backend.session();

        let mut users = BTreeSet::new();
        for (ino, name) in names {
            let Ok(locks) = self.backend.reader().file_locks(ino) else {
                continue;
            };
            let marks_use = |lock: &Lock| {
                LIBRARIES
                    .iter()
                    .any(|library| library.owns(&name) && library.marks_use(lock))
            };
            let first = locks
                .iter()
                .find(|lock| lock.owner.session == session && marks_use(lock));
            users.extend(first.map(|lock| lock.pid));
        }
        users
    }

    /// A lock with which a process of another node marks its use of the file, as far as this node's copy
    /// shows.
    fn remote_use(&self, ino: Ino, library: &MemoryLibrary) -> Result<Option<Lock>, FsError> {
        let locks = self.backend.reader().file_locks(ino)?;
        let session = self.backend.session();
        Ok(locks
            .iter()
            .find(|held| held.owner.session != session && library.marks_use(held)))
    }

    fn name_search(&self) -> NameSearch {
        NameSearch::new(self.backend.reader(), self.limits.name_search_entries_max)
    }

    async fn describe_database(&self, ino: Ino, library: &MemoryLibrary) -> Result<String, FsError> {
        let Some(SearchedName::Found { parent, name }) = self.memory_files.get(ino) else {
            return Ok(format!("whose shared memory has inode {ino}"));
        };
        let database = library.database_of(&name).unwrap_or(&name);
        // Quoted, because a name can have control characters.
        Ok(format!("{:?}", self.name_search().path(parent, database).await?))
    }
}
