//! The interface between the filesystem's rules (`posix`) and the layers that store its data, with the parts
//! that several of those layers share: the rules of leases, and the mount log.
//!
//! `posix` knows only the trait [`Backend`]. Through it, `posix` reads this node's copy of the replicated
//! metadata, submits changes, and reads and writes chunks (immutable pieces of file data). Two types
//! implement the trait:
//!
//! - The backend of `cluster` commits each change through Raft before it answers.
//! - `LeasedBackend` of `write-behind` lies on top of that one. While it holds an inode's *lease*, the
//!   leader's permission to use the inode without asking, it answers from memory, and commits the changes
//!   later in batches. The leader *recalls* a lease when another node needs it.
//!
//! A node's leases and file locks belong to its *session*, its connection to the cluster. If the node falls
//! *silent*, the leader first *suspends* the session, so that it can commit nothing, and may later end it.
//!
//! Most default methods of the trait do nothing, which suits a backend without leases or uncommitted changes.
//!
//! # The life of a call
//!
//! - A read calls [`Backend::refresh`] with the inodes that it needs, and then reads them from
//!   [`Backend::reader`]. A read of file data also lays [`Backend::unflushed`] over the committed bytes.
//! - A change calls [`Propose::submit`]. It is then visible, but durable only after [`Backend::sync`].
//! - Before the kernel may cache an answer, the call takes a [`Backend::stamp`], reads, and asks for a
//!   [`Backend::cache_permit`].
//!
//! # Order of reading
//!
//! 1. This file: [`Backend`], and the types of its arguments.
//! 2. `lease/mod.rs`: the protocol of leases. Then `lease/table.rs` for the leader's side, and
//!    `lease/cache.rs` for the holder's.
//! 3. `kernel_cache.rs`: how a backend makes the kernel forget what a lease has covered.
//! 4. `mount_log/mod.rs`: the records with which the next daemon continues the mount after a crash.
//! 5. `unflushed.rs`, `losses.rs` and `space.rs`: uncommitted bytes, lost changes, and free space.

mod kernel_cache;
pub mod lease;
mod losses;
pub mod mount_log;
mod space;
mod unflushed;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, Dirent, Ino, MetaError, Op, ProjectId, Reader, Reply, SessionId, Usage};

pub use self::kernel_cache::{AnswerKind, CachedAnswer, KernelCache, KernelEntry, KernelNotifier};
pub use self::losses::{LossMark, Losses};
pub use self::space::ClusterSpace;
pub use self::unflushed::Unflushed;
pub use self::unflushed::{LayerView, index, uncovered_ranges};

/// Why the cluster could not do something.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BackendError {
    /// The state machine refused the change.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// No file refers to this chunk any more. The caller must read the extents again.
    #[error("chunk {0} is gone")]
    ChunkGone(ChunkId),
    /// No node within reach has good bytes of this chunk.
    #[error("no good copy of chunk {0} can be reached")]
    ChunkLost(ChunkId),
    /// There is no quorum, and the administrator has chosen errors instead of waiting.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// Too few devices have free space for a copy of a new chunk.
    #[error("no space left: too few nodes have room for the chunk")]
    NoSpace,
    /// The node has lost its session while applications relied on it, and refuses all calls. See
    /// [`mount_log::MountLog::fence`].
    #[error("this node has lost its session, and ends its mount")]
    Fenced,
    /// This node's metadata store has failed.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// The node is shutting down, or its journal has failed.
    #[error("this node has stopped: {0}")]
    Stopped(#[source] Arc<dyn std::error::Error + Send + Sync>),
}

impl BackendError {
    /// This node has stopped, because of this error or message.
    pub fn stopped(cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Stopped(Arc::from(cause.into()))
    }

    /// Whether this daemon cannot go on. The next daemon can repeat the call.
    #[must_use]
    pub const fn is_end_of_daemon(&self) -> bool {
        match self {
            Self::Stopped(_) => true,
            Self::Kv(error) => error.is_final(),
            _ => false,
        }
    }
}

/// How long an application's call waits for a quorum. `None` waits without a limit.
///
/// Only the outermost call may use this timeout. A proposal can still commit after its caller has given up,
/// so the layers below must keep waiting until they know the outcome.
#[derive(Debug, Clone, Copy, Default)]
pub struct QuorumTimeout(pub Option<Duration>);

impl QuorumTimeout {
    /// Runs `work`. Returns [`BackendError::NoQuorum`] if it takes too long.
    pub async fn wait_for<T>(
        self,
        work: impl Future<Output = Result<T, BackendError>> + Send,
    ) -> Result<T, BackendError> {
        let Some(time) = self.0 else {
            return work.await;
        };

        let no_quorum = "too few nodes can be reached; `bramble status` says which";
        tokio::time::timeout(time, work)
            .await
            .unwrap_or_else(|_| Err(BackendError::NoQuorum(no_quorum.into())))
    }
}

/// What an fsync covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncWhat {
    /// This inode's data, and all names and attributes that were changed on this node.
    Inode(Ino),
    /// All changes that were made on this node.
    Everything,
}

/// What applications have done to a file when one of them closes a descriptor. It decides how soon the bytes commit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileClose {
    /// Bytes written since applications opened the file, or since the last close that has waited for a
    /// commit.
    pub written_bytes: u64,
    /// The size that the file had before this open, and before the open truncated it.
    pub earlier_size_bytes: u64,
    /// Another descriptor of the same open file has been closed after a write, and further ones may remain.
    pub is_repeated: bool,
}

/// Submits changes of the replicated state. This is the part of [`Backend`] for callers that only write.
#[async_trait]
pub trait Propose: Send + Sync + 'static {
    /// Applies `op`, a change of the replicated state. `payload` has the bytes of a write. Afterwards
    /// [`Backend::reader`] shows the change on this node, and every other node sees it after its next
    /// `refresh`. The change is on the devices of a majority only after [`Backend::sync`].
    ///
    /// Without a quorum, this waits. A proposal can still commit after the caller has dropped the future.
    ///
    /// # Errors
    /// [`BackendError::Meta`] if the state machine refused `op`. Then nothing has changed.
    async fn submit(&self, op: Op, payload: Bytes) -> Result<Reply, BackendError>;
}

/// Access to the cluster for the POSIX layer.
#[async_trait]
pub trait Backend: Propose {
    /// Waits until [`Backend::reader`] shows every change to the `read_set` that any node acknowledged before
    /// this call. Without a quorum, this waits.
    ///
    /// The caller keeps no lease afterwards, so another node may change the inodes at once. The read is still
    /// not stale, because such a change is concurrent with it.
    async fn refresh(&self, read_set: ReadSet<'_>) -> Result<(), BackendError>;

    /// Whether [`Backend::refresh`] would return at once. Costs less than calling it.
    fn is_fresh(&self, _read_set: ReadSet<'_>) -> bool {
        false
    }

    /// Returns once this node's leases have been invalid for `time`, because no majority confirms its session. That time may
    /// have passed before the call.
    async fn until_leases_lapse(&self, _time: Duration) {
        std::future::pending().await
    }

    /// Whether this node holds the file's exclusive lease, so that no other node can change the file. This
    /// does not check that the lease is still valid: the cluster may have ended the session meanwhile.
    fn has_exclusive_lease(&self, _ino: Ino) -> bool {
        false
    }

    /// An application has found this entry of a directory. If it walks through the directory, the backend can
    /// request the leases of the following entries ahead.
    fn note_entry(&self, _directory: Ino, _entry: Dirent) {}

    /// This node's own copy of the metadata.
    fn reader(&self) -> Reader;

    /// The session under which this node proposes changes. If it expires, a new one replaces it.
    fn session(&self) -> SessionId;

    /// Called when a lock or an open file of the session `other` holds up an application. If that session's
    /// node is silent, the session ends, and this call waits for that. Otherwise it returns without waiting.
    /// Returns true if the session has ended during this call.
    async fn end_if_silent(&self, _other: SessionId) -> Result<bool, BackendError> {
        Ok(false)
    }

    /// Returns when the leader has had `time` to free removed files. A node that has stopped answering may
    /// have such a file open. The leader frees none until it has suspended that node, so the wait is longer
    /// then.
    async fn allow_for_reaping(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    /// Counts the space again. Afterwards [`Backend::space`] includes the bytes that, after the changes
    /// applied so far, only expiring snapshots still use. Those are the snapshots that may be removed early
    /// when a write needs their space.
    async fn count_space(&self) {}

    /// Call this before an application opens a file. If another node has the file open for writing, and has
    /// just returned from silence, this waits for a while: the opener may be a second instance of that
    /// application, started in its place, and the two must not run together. An open that `writes` also
    /// counts as in [`Backend::note_conflicting_use`].
    async fn announce_open(&self, _ino: Ino, _writes: bool) {}

    /// Records that an application does more with the file than read it, although it may need no exclusive
    /// lease for that. Examples are a shared lock and an open for writing. A node that is silent now loses
    /// its session if it has the same file open for writing, or has uncommitted changes or locks of it.
    fn note_conflicting_use(&self, _ino: Ino) {}

    /// Like [`Propose::submit`], but only under this session, if one is given. A change that relies on the
    /// session's locks must not happen under another session.
    ///
    /// # Errors
    /// [`MetaError::SessionExpired`] if the cluster has ended this session or a newer one is open. If the
    /// caller then repeats the call with the same session, it waits for a newer one.
    async fn submit_within(
        &self,
        session: Option<SessionId>,
        op: Op,
        payload: Bytes,
    ) -> Result<Reply, BackendError>;

    /// Submits the changed pages of a mapping, under `session` if one is given. The kernel must write them
    /// back before this node can release its lease of the file. So, unlike other changes, this call does not
    /// wait for the end of a recall: the recall waits for it.
    ///
    /// No signal interrupts a write-back, and a killed application cannot exit before it ends. So a node with
    /// the file's exclusive lease accepts the pages even without a majority. They commit later, or are lost
    /// with the session.
    async fn write_back(
        &self,
        session: Option<SessionId>,
        op: Op,
        payload: Bytes,
    ) -> Result<Reply, BackendError> {
        self.submit_within(session, op, payload).await
    }

    /// Stores up to `CHUNK_BYTES_MAX` bytes as a new chunk. Returns once the chunk is on the devices of a
    /// majority of its nodes. The caller must submit an op that refers to the chunk before it drops the
    /// [`ChunkGuard`]; otherwise the chunk is deleted.
    async fn write_chunk(&self, data: Bytes) -> Result<ChunkGuard, BackendError>;

    /// Reads verified bytes of a chunk or log payload from the good copy that answers first.
    async fn read_chunk(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError>;

    /// As [`Backend::read_chunk`], for bytes that no application waits for yet.
    async fn read_chunk_ahead(&self, id: ChunkId, offset: u32, len: u32) -> Result<Bytes, BackendError> {
        self.read_chunk(id, offset, len).await
    }

    /// Whether reads are so slow at present that read-ahead is worth its memory and processor time.
    fn wants_read_ahead(&self) -> bool;

    /// Delays a write of `bytes` while writers would fill the devices faster than the *cleaner*, a background
    /// task, frees the space of overwritten and removed data. Call it before the write is acknowledged, so
    /// that a later sync need not wait. `overwrites` says that the write begins before the end of its file.
    async fn limit_write_rate(&self, _bytes: u64, _overwrites: bool) {}

    /// Space for file data in the cluster, for statfs. Space that the cleaner has yet to free counts as
    /// available.
    async fn space(&self) -> Result<ClusterSpace, BackendError>;

    /// Whether the devices have refused a chunk of this node. An earlier [`Backend::space`] may offer too much then.
    fn refuses_chunks(&self) -> bool {
        false
    }

    /// Returns once the changes that `what` covers are on the devices of a majority.
    ///
    /// # Errors
    /// If that is not possible any more. [`Backend::losses`] has the changes that were lost before this call.
    async fn sync(&self, what: SyncWhat) -> Result<(), BackendError>;

    /// Makes each change of an application wait, until [`Backend::resume_changes`] with the same `id`, but at
    /// most for `time`. Locks and the kernel's write-back of mapped pages go on, because recalls wait for
    /// them. Operations on volumes go on, too.
    fn pause_changes(&self, _id: u64, _time: Duration) {}

    /// Ends the pause `id`. Returns false if it had ended before, so that changes may have happened.
    fn resume_changes(&self, _id: u64) -> bool {
        true
    }

    /// Bytes of a file that were written on this node and that its *extents*, the committed map from its
    /// ranges to chunks, do not show yet. The caller must read the inode before this call, and the extents
    /// after it. Bytes that commit in between are then seen twice, and never missed.
    fn unflushed(&self, _ino: Ino, _start: u64, _end: u64) -> Unflushed {
        Unflushed::default()
    }

    /// Drops uncommitted bytes of a file if nobody can read them any more. Called when a file was closed on
    /// this node or has lost its last name.
    ///
    /// `is_open` returns whether the file is open on this node, or may soon be opened through a name that it
    /// had. It must not call the backend.
    fn forget_unreadable(&self, _ino: Ino, _is_open: &dyn Fn() -> bool) {}

    /// An application closes a descriptor of this file. From now on, the file's written bytes must commit
    /// before any later change of this node, such as a rename of the file.
    ///
    /// Returns a future if this node has too many such bytes. Their commit has then begun, and the close must
    /// wait for the future.
    ///
    /// # Errors
    /// If this node cannot commit them.
    fn begin_close(
        &self,
        _ino: Ino,
        _close: FileClose,
    ) -> Result<Option<BoxFuture<'_, Result<(), BackendError>>>, BackendError> {
        Ok(None)
    }

    /// As [`Backend::refresh`] of a file. Also shows the shared locks that other nodes have taken or released in memory.
    async fn refresh_shared_locks(&self, ino: Ino) -> Result<(), BackendError> {
        self.refresh(ReadSet::whole(&[ino])).await
    }

    /// The inodes whose bytes, names or attributes have uncommitted changes.
    fn uncommitted_inodes(&self) -> BTreeSet<Ino> {
        BTreeSet::new()
    }

    /// The most that this node's uncommitted changes can add to the usage of a project, which is a directory
    /// tree with a quota or a volume.
    fn pending(&self, _project: ProjectId) -> Usage {
        Usage::default()
    }

    /// Changes that this node acknowledged and then lost. `None` if this backend commits each change before
    /// it answers.
    fn losses(&self) -> Option<&Losses> {
        None
    }

    /// Notes how many leases and changes this node has had so far, for [`Backend::cache_permit`]. Must be
    /// called before the caller reads what the kernel is to cache.
    fn stamp(&self) -> CacheStamp {
        CacheStamp::default()
    }

    /// Returns how long the kernel may cache an answer that was read since `stamp`. It may cache nothing if
    /// one of the answer's inodes has changed since then, or if its lease has arrived only since then.
    fn cache_permit(&self, _answer: CachedAnswer, _stamp: CacheStamp) -> CachePermit {
        CachePermit::none()
    }
}

/// The inodes that a call reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadSet<'a> {
    /// Inodes whose contents, names and attributes are read.
    pub whole: &'a [Ino],
    /// Inodes of which only the attributes are read.
    pub attributes: &'a [Ino],
}

impl<'a> ReadSet<'a> {
    /// No inode. Such a read needs only a session whose leases are valid.
    pub const SESSION: Self = Self::whole(&[]);

    /// The contents, names and attributes of these inodes.
    #[must_use]
    pub const fn whole(inodes: &'a [Ino]) -> Self {
        Self {
            whole: inodes,
            attributes: &[],
        }
    }

    /// Only the attributes of these inodes.
    #[must_use]
    pub const fn attributes(inodes: &'a [Ino]) -> Self {
        Self {
            whole: &[],
            attributes: inodes,
        }
    }

    /// Names in `directories`, and the attributes of the inodes that have these names.
    #[must_use]
    pub const fn named(directories: &'a [Ino], attributes: &'a [Ino]) -> Self {
        Self {
            whole: directories,
            attributes,
        }
    }

    /// All inodes, with those of `whole` first.
    pub fn inodes(self) -> impl Iterator<Item = Ino> + 'a {
        self.whole.iter().chain(self.attributes).copied()
    }
}

/// How many leases and changes a node had at a moment. See [`Backend::stamp`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CacheStamp {
    /// Number of leases that the node had received.
    pub grants: u64,
    /// Number of the node's last change.
    pub number: u64,
}

/// Permission for the kernel to cache an answer. It pins the leases that the answer relies on. Drop it after
/// the kernel has received the answer, because the kernel's cache time starts then.
pub struct CachePermit {
    /// How long the kernel may cache the answer.
    pub time: Duration,
    on_drop: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl CachePermit {
    /// `on_drop` runs when the permit is dropped.
    #[must_use]
    pub fn new(time: Duration, on_drop: Box<dyn FnOnce() + Send + Sync>) -> Self {
        Self {
            time,
            on_drop: Some(on_drop),
        }
    }

    /// The kernel may cache nothing.
    #[must_use]
    pub fn none() -> Self {
        Self {
            time: Duration::ZERO,
            on_drop: None,
        }
    }
}

impl Drop for CachePermit {
    fn drop(&mut self) {
        if let Some(on_drop) = self.on_drop.take() {
            on_drop();
        }
    }
}

/// Protects a new chunk from deletion until a submitted op refers to it.
///
/// A session numbers its chunks, and reports a `chunk_low_watermark`. The cluster may delete its chunks below
/// that number if no file refers to them. While the guard exists, the watermark does not pass this chunk.
pub struct ChunkGuard {
    pub id: ChunkId,
    release: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl ChunkGuard {
    /// `release` runs when the guard is dropped.
    #[must_use]
    pub fn new(id: ChunkId, release: Box<dyn FnOnce() + Send + Sync>) -> Self {
        Self {
            id,
            release: Some(release),
        }
    }
}

impl Drop for ChunkGuard {
    fn drop(&mut self) {
        if let Some(release) = self.release.take() {
            release();
        }
    }
}
