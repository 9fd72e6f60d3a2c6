//! [`Vfs`], the filesystem of one node: its state, lookups, and the helpers with which the other files of
//! this crate read and change metadata.
//!
//! Each node has a copy of all metadata, which may be out of date. So a call that reads first *refreshes* the
//! inodes that it needs: it waits until the copy shows every change that any node has acknowledged for them.
//! That costs nothing while this node has their *leases*: permissions to use an inode, which the leader
//! recalls before another node may change it. (Reads can miss the uncommitted changes of a node that does not
//! answer. And without a majority, the root's attributes may be old.) A call that changes something *submits*
//! an *op*, a change of the metadata, to the backend. This node sees the change when the backend answers, but
//! the change may commit later.
//!
//! A call can wait for so long that the node loses its *session*, its connection to the cluster, and with it
//! its leases and locks. So a call notes the session before it submits, and its change fails if that has
//! ended ([`CallSession`]). Writes, setattr and renames note it before their first wait. Some other calls,
//! such as creations, note it only after their checks.
//!
//! The layers below call back in two ways. The metadata store reports each applied log entry ([`Observer`]),
//! which can make cached pages stale or free a lock. The backend asks what the kernel has cached, and has it
//! dropped before a lease is returned ([`KernelCache`]).
//!
//! A mount can outlive its daemon. The next daemon then takes the open files and lock owners from the mount
//! log, a record in memory that survives the process ([`Vfs::take_over`]).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bramble_backend::mount_log::{FenceCause, KeptMount, MountLog, present_request};
use bramble_backend::{
    AnswerKind, Backend, BackendError, CachePermit, CacheStamp, CachedAnswer, KernelCache, KernelEntry,
    KernelNotifier, LossMark, ReadSet,
};
use bramble_base::timing::LOCK_POLL_INTERVAL;
use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::clock::{Clock, Moment};
use raftstore::meta::{
    CHUNK_BYTES_MAX, Event, Ino, Inode, MetaError, NAME_BYTES_MAX, Observer, Op, ROOT_INO, Reader, Refusal,
    Reply, SessionId,
};
use tokio::sync::Semaphore;

use super::free_space::{SpaceAccount, TruncatedFiles};
use super::kernel_inodes::KernelOrphans;
use super::listings::Listings;
use super::load::LoadMeter;
use super::lock_directories::DirectoryLocks;
use super::lock_table::{LockTable, PID_FILE_HANDLE};
use super::long_reads::LongReads;
use super::mapped_pages::MappedPages;
use super::open_handles::{FIRST_REQUEST_HANDLE, OpenHandle, handle_of_request};
use super::path_walks::PathWalks;
use super::read_ahead::ReadAhead;
use super::removals::Removals;
use super::shared_memory::MemoryFiles;
use super::watches::ReplayState;
use super::written_attributes::AttributeMarks;
use super::{FsError, Invalidations, OpenFlags, OpenInodes};

/// How many background requests the kernel sends at a time. No thread waits for these: read-ahead,
/// asynchronous I/O, and the write-back of mapped pages.
pub const BACKGROUND_REQUESTS_MAX: u16 = 24;
/// The most attempts of a call whose name keeps losing its inode between two steps.
pub(super) const LOOKUP_TRIES: u32 = 16;
/// How long [`Vfs::show_new_name`] waits for applications that change the same directory.
const SHOW_NAME_TIMEOUT: Duration = Duration::from_secs(4);
/// A node without valid leases waits this long before it shows the last known attributes of the root.
const ROOT_WAIT: Duration = Duration::from_millis(500);

/// The session in which a call began. Its changes must not be made under a later session: while this node was
/// cut off, other nodes may have changed the same files. `None` if no session was open then: the call has
/// relied on none, so any session may make its change.
#[derive(Debug, Clone, Copy)]
pub(super) struct CallSession(Option<SessionId>);

impl CallSession {
    /// Returns [`FsError::SessionLost`] if the change failed because this session has ended.
    fn explain(self, answer: Result<Reply, BackendError>) -> Result<Reply, FsError> {
        match answer {
            Err(BackendError::Meta(MetaError::SessionExpired(gone))) if self.0 == Some(gone) => {
                Err(FsError::SessionLost)
            }
            answer => Ok(answer?),
        }
    }
}

/// The result of [`Vfs::find_name`].
pub(super) struct FoundName {
    pub(super) inode: Inode,
    /// When the lookup began, this node did not know the inode by this name.
    pub(super) is_new: bool,
}

/// How much memory and concurrency the POSIX layer may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PosixLimits {
    /// Largest write that travels in the Raft log, bytes. Larger ones become chunks.
    pub inline_bytes_max: usize,
    /// Largest piece that one write op contains, bytes; at most [`CHUNK_BYTES_MAX`].
    pub piece_bytes_max: usize,
    /// Largest range that copy_file_range copies with a read and a write, bytes. For a larger range, the two
    /// files share their chunks, which costs two commits. The close of a larger file would wait for a commit
    /// anyway.
    pub small_copy_bytes_max: u32,
    /// Chunks that one write stores at the same time.
    pub chunk_writes_max: usize,
    /// Chunks that one read fetches at the same time.
    pub chunk_reads_max: usize,
    /// Extents of one file that are in memory at the same time.
    pub extents_max: usize,
    /// Lock owners on this node, counted for each inode.
    pub lock_owners_max: usize,
    /// A waiter tries again to get its lock after this time, even if nobody has woken it.
    pub lock_poll_ms: u64,
    /// Inodes of which the kernel may cache pages.
    pub cached_inodes_max: usize,
    /// Directory entries that one search for the name of an inode reads.
    pub name_search_entries_max: usize,
}

impl PosixLimits {
    /// For a backend that decides itself which bytes become chunks.
    #[must_use]
    pub fn for_write_behind() -> Self {
        Self {
            inline_bytes_max: CHUNK_BYTES_MAX as usize,
            ..Self::default()
        }
    }
}

impl Default for PosixLimits {
    fn default() -> Self {
        Self {
            inline_bytes_max: 64 << 10,
            piece_bytes_max: CHUNK_BYTES_MAX as usize,
            small_copy_bytes_max: 256 << 10,
            chunk_writes_max: 4,
            chunk_reads_max: 8,
            extents_max: 1024,
            lock_owners_max: 65_536,
            lock_poll_ms: LOCK_POLL_INTERVAL.as_millis() as u64,
            cached_inodes_max: 65_536,
            name_search_entries_max: 100_000,
        }
    }
}

/// The filesystem on one node. Its methods may be called concurrently. Dropping a method's future does not
/// cancel what it has proposed.
pub struct Vfs {
    pub(super) backend: Arc<dyn Backend>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) limits: PosixLimits,
    /// The open inodes, which the leader must not free.
    pub(super) open: Arc<OpenInodes>,
    /// The lock owners, the waiters for locks, and the open handles.
    pub(super) locks: Arc<LockTable>,
    pub(super) directory_locks: DirectoryLocks,
    invalidations: Arc<Invalidations>,
    /// Makes the kernel forget names and attributes. Unset without a mount.
    pub(super) notifier: OnceLock<Arc<dyn KernelNotifier>>,
    pub(super) attribute_marks: AttributeMarks,
    pub(super) mapped_pages: MappedPages,
    /// One permit for each write that waits until the kernel has dropped its pages. There is one permit less
    /// than the kernel has background requests, because the drop may need a request to read a locked page.
    pub(super) page_waits: Semaphore,
    pub(super) read_ahead: ReadAhead,
    pub(super) long_reads: LongReads,
    pub(super) listings: Listings,
    /// Decides which files without a name this node still uses.
    pub(super) orphans: KernelOrphans,
    /// The call with which this node is making an inotify event for a change of another node.
    pub(super) replay: ReplayState,
    pub(super) walks: PathWalks,
    pub(super) memory_files: MemoryFiles,
    /// Until then, the kernel may not cache attributes of directories: see [`Vfs::answer_lookup`].
    pub(super) uncached_until: Mutex<Moment>,
    pub(super) space: Mutex<SpaceAccount>,
    pub(super) truncated_files: TruncatedFiles,
    pub(super) space_reclaimer: std::sync::OnceLock<std::sync::Weak<dyn super::SpaceReclaimer>>,
    pub(super) removals: Removals,
    pub(super) load: LoadMeter,
    /// Lets only one [`Vfs::describe_file`] search at a time.
    pub(super) description_turn: Arc<tokio::sync::Mutex<()>>,
    /// The next handle for an open that has no request of the kernel.
    next_handle: AtomicU64,
}

impl Vfs {
    /// The caller must register the result as an observer of the node's metadata store.
    #[must_use]
    pub fn new(
        backend: Arc<dyn Backend>,
        clock: Arc<dyn Clock>,
        limits: PosixLimits,
        log: Arc<MountLog>,
    ) -> Arc<Self> {
        Arc::new(Self {
            locks: Arc::new(LockTable::new(limits.lock_owners_max, log)),
            invalidations: Arc::new(Invalidations::new(limits.cached_inodes_max)),
            directory_locks: DirectoryLocks::default(),
            notifier: OnceLock::new(),
            attribute_marks: AttributeMarks::default(),
            mapped_pages: MappedPages::default(),
            page_waits: Semaphore::new(usize::from(BACKGROUND_REQUESTS_MAX) - 1),
            read_ahead: ReadAhead::default(),
            long_reads: LongReads::default(),
            listings: Listings::default(),
            orphans: KernelOrphans::default(),
            replay: ReplayState::default(),
            walks: PathWalks::default(),
            memory_files: MemoryFiles::default(),
            uncached_until: Mutex::default(),
            open: Arc::default(),
            backend,
            clock,
            limits,
            space: Mutex::default(),
            truncated_files: TruncatedFiles::default(),
            space_reclaimer: std::sync::OnceLock::new(),
            removals: Removals::default(),
            load: LoadMeter::default(),
            description_turn: Arc::default(),
            next_handle: AtomicU64::new(1),
        })
    }

    /// Takes over the open files and lock owners of an earlier daemon, whose mount this daemon continues. The
    /// kernel keeps using their handles.
    pub fn take_over(&self, earlier: &KeptMount) {
        self.locks.take_over(earlier);

        for ((ino, handle), open) in &earlier.open {
            // A writer that has outlived its session must not write any more, so the mount has to end.
            if open.writes && open.opened_after < earlier.last_ended_session {
                self.locks.log.fence(FenceCause::Writer, *ino);
            }

            self.open.record_ino(*ino);
            self.open.begin_open(*ino).succeed();
            if !open.writes && directory(&self.backend.reader(), *ino).is_ok() {
                self.directory_locks.opened(*ino, *handle);
            }

            let open = OpenHandle {
                writes: open.writes,
                // The mount log lacks the flags of the open, so each writer may have O_SYNC.
                may_be_synchronous: open.writes,
                // The mount log lacks this mark, so a close may also report changes that were lost before the
                // open.
                earlier_losses: LossMark::default(),
                // The mount log lacks these, so the next close counts as the first one of a new file.
                earlier_size_bytes: 0,
                was_closed: false,
                reported: LossMark(earlier.losses.marks.get(&(*ino, *handle)).copied().unwrap_or(0)),
            };
            self.locks.opened(*ino, *handle, open);
            // The mount log lacks the number of written bytes. The maximum makes the next close wait for
            // their commit.
            self.locks.update_written_bytes(*ino, |_| u64::MAX);
            // The last daemon may have let the kernel cache the attributes.
            self.mark_if_written(*ino);

            if *handle < FIRST_REQUEST_HANDLE {
                self.next_handle.fetch_max(*handle + 1, Ordering::Relaxed);
            }
        }

        // The session can end after this daemon has continued it, and before this layer gets events.
        if let Some(session) = earlier.session {
            self.notice_ended_session(session);
        }
    }

    /// Makes the kernel drop the pages of all files that are open from an earlier daemon, which has left no
    /// record of the cached pages. Must be called before the first request.
    pub fn drop_earlier_pages(&self, earlier: &KeptMount) {
        self.invalidations.attach();
        for (ino, _) in earlier.open.keys() {
            self.invalidations.mark_cached(*ino);
        }
        self.invalidations.push_all();
    }

    /// Checks in the metadata whether `session` has ended, for when its event may have been missed. A session
    /// that cannot be read counts as ended.
    fn notice_ended_session(&self, session: SessionId) {
        if !matches!(self.backend.reader().session(session), Ok(Some(_))) {
            self.session_over(session);
        }
    }

    /// Sets what can make the kernel forget names and attributes. Without it, the kernel caches them only for
    /// a short time.
    pub fn set_notifier(&self, notifier: Arc<dyn KernelNotifier>) {
        let _ = self.notifier.set(notifier);
    }

    /// Tells the kernel and inotify watchers about a name that the daemon has created itself, as for a
    /// volume. The kernel has not seen that call, and may have cached the name as missing.
    pub async fn show_new_name(&self, directory: Ino, name: &[u8]) {
        let name = Bytes::copy_from_slice(name);
        if let (Some(changes), Ok(Some(entry))) = (
            self.remote_changes(),
            self.backend.reader().lookup(directory, &name),
        ) {
            changes.changed_here(&[Event::Entry {
                parent: directory,
                name: name.clone(),
                entry,
                is_removed: false,
                by: SessionId::SYSTEM,
            }]);
        }

        let entry = KernelEntry::Name(directory, name);
        if tokio::time::timeout(SHOW_NAME_TIMEOUT, self.forget(vec![entry])).await != Ok(true) {
            tracing::debug!("the kernel may not see a new name at once");
        }
    }

    #[must_use]
    pub fn open_inodes(&self) -> &Arc<OpenInodes> {
        &self.open
    }

    #[must_use]
    pub fn invalidations(&self) -> &Arc<Invalidations> {
        &self.invalidations
    }

    /// Waits until this node's copy of the state is new enough to read the `read_set`.
    pub(super) async fn refresh(&self, read_set: ReadSet<'_>) -> Result<(), BackendError> {
        // Under a lease, the copy is always new enough. Most calls end here.
        if self.backend.is_fresh(read_set) {
            return Ok(());
        }
        self.backend.refresh(read_set).await
    }

    /// As [`Vfs::refresh`]. But if the set is the root, and this node's leases have run out, the last known
    /// state will do. So `df` and `mountpoint` answer without a majority.
    pub(super) async fn refresh_or_keep_root(&self, read_set: ReadSet<'_>) -> Result<(), BackendError> {
        let mut refresh = std::pin::pin!(self.refresh(read_set));
        if !read_set.inodes().eq([ROOT_INO]) || self.backend.is_fresh(read_set) {
            return refresh.await;
        }

        loop {
            match tokio::time::timeout(ROOT_WAIT, &mut refresh).await {
                // The leases are valid, so the cluster works and the refresh will end. Keep waiting.
                Err(_) if self.backend.is_fresh(ReadSet::SESSION) => {}
                // A timeout without valid leases counts as success: the caller uses the last known state.
                outcome => return outcome.unwrap_or(Ok(())),
            }
        }
    }

    /// Returns the inode with this name in `parent`. Also knows `.` and `..`.
    pub async fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Inode, FsError> {
        let found = self.find_name(parent, name).await?;
        Ok(found.ok_or(Refusal::NotFound)?.inode)
    }

    /// As [`Vfs::lookup`], but returns `None` for a missing name, and also if the name has lost its inode in
    /// each of [`LOOKUP_TRIES`] attempts.
    pub(super) async fn find_name(&self, parent: Ino, name: &[u8]) -> Result<Option<FoundName>, FsError> {
        check_name_length(name)?;

        for attempt in 0..LOOKUP_TRIES {
            let was_fresh = self.backend.is_fresh(ReadSet::whole(&[parent]));
            let known = match self.lookup_local(parent, name) {
                // A short cut, because the kernel looks a missing name up before each create.
                Ok(None) if was_fresh => return Ok(None),
                known => known.ok().flatten(),
            };

            // Refresh the directory and the inode that the name probably refers to with one request.
            self.refresh(ReadSet::named(&[parent], known.as_slice())).await?;
            let Some(ino) = self.lookup_local(parent, name)? else {
                return Ok(None);
            };
            if known != Some(ino) {
                // The name leads to another inode than expected, which needs its own refresh. Count that
                // inode as open meanwhile: the kernel does not keep it alive yet, and a name that is replaced
                // often would otherwise lose its inode in each attempt.
                let _opening = self.open.begin_open(ino);
                self.refresh(ReadSet::attributes(&[ino])).await?;
            }

            if let Some(inode) = self.backend.reader().inode(ino)? {
                self.open.record_ino(inode.ino);
                self.memory_files.note_name(parent, name, ino);
                self.load.trees.note_parent(ino, inode.kind, parent);
                let is_new = attempt > 0 || known != Some(ino);
                return Ok(Some(FoundName { inode, is_new }));
            }
            // The inode was unlinked and freed between the two reads.
        }
        Ok(None)
    }

    /// Looks the name up in this node's copy of the state, which may be old.
    pub(super) fn lookup_local(&self, parent: Ino, name: &[u8]) -> Result<Option<Ino>, FsError> {
        let reader = self.backend.reader();
        match name {
            b"." => Ok(Some(parent)),
            b".." => Ok(Some(directory(&reader, parent)?.parent)),
            _ => match reader.lookup(parent, name)? {
                Some(entry) => {
                    self.backend.note_entry(parent, entry);
                    Ok(Some(entry.ino))
                }
                None => directory(&reader, parent).map(|_| None),
            },
        }
    }

    /// Returns the inode, even if it has no name any more.
    pub async fn getattr(&self, ino: Ino) -> Result<Inode, FsError> {
        self.refresh_or_keep_root(ReadSet::attributes(&[ino])).await?;
        present(&self.backend.reader(), ino)
    }

    pub async fn readlink(&self, ino: Ino) -> Result<Bytes, FsError> {
        let inode = self.getattr(ino).await?;
        if inode.kind != raftstore::meta::FileKind::Symlink {
            return Err(Refusal::Invalid.into());
        }
        Ok(inode.target)
    }

    /// Must be called before the state is read that the kernel may cache: see [`Vfs::cache_permit`].
    #[must_use]
    pub fn stamp(&self) -> CacheStamp {
        self.backend.stamp()
    }

    /// Returns how long the kernel may cache an answer that was read since `stamp`. It may not cache a name
    /// for which the node is just making an inotify event (`watches/`).
    #[must_use]
    pub fn cache_permit(&self, answer: CachedAnswer, stamp: CacheStamp) -> CachePermit {
        if self.replay.needs_lookup(&answer) {
            return CachePermit::none();
        }
        self.backend.cache_permit(answer, stamp)
    }

    /// Returns a new handle for a file or directory.
    pub(super) fn new_handle(&self, ino: Ino, flags: OpenFlags) -> u64 {
        self.add_handle(ino, self.handle_number(), flags, 0)
    }

    /// Chooses the number of a new handle. Within a request of the kernel, it follows from the request's
    /// number, so that the next daemon chooses the same one if the kernel repeats the request.
    pub(super) fn handle_number(&self) -> u64 {
        present_request().map_or_else(
            || self.next_handle.fetch_add(1, Ordering::Relaxed),
            handle_of_request,
        )
    }

    /// As [`Vfs::new_handle`], with a number from [`Vfs::handle_number`], for a file that had `size_bytes`
    /// before the open.
    pub(super) fn add_handle(&self, ino: Ino, handle: u64, flags: OpenFlags, size_bytes: u64) -> u64 {
        let open = OpenHandle {
            writes: flags.write,
            may_be_synchronous: flags.write && flags.is_synchronous,
            earlier_size_bytes: if flags.write { size_bytes } else { 0 },
            was_closed: false,
            reported: self.mark_for_open(ino),
            earlier_losses: self
                .backend
                .losses()
                .map(|losses| losses.newest())
                .unwrap_or_default(),
        };
        self.locks.opened(ino, handle, open);
        handle
    }

    /// Whether a mapping on this node may have changed pages that the kernel has not written back.
    pub(super) fn may_have_changed_pages(&self, ino: Ino) -> bool {
        self.locks.is_written(ino) && self.invalidations.is_cached(ino)
    }

    /// Makes the kernel write back the pages that a mapping may have changed. It does so when it is told to
    /// drop them.
    pub(super) async fn collect_changed_pages(&self, ino: Ino) {
        if self.may_have_changed_pages(ino) {
            self.drop_pages(ino).await;
        }
    }

    /// The session for a change that begins now. The change is protected against the loss of the session from
    /// this moment on, so call this before the waits that matter.
    pub(super) fn call_session(&self) -> CallSession {
        let session = self.backend.session();
        CallSession((session > self.locks.last_ended_session()).then_some(session))
    }

    /// Submits a change under the session in which its call began.
    pub(super) async fn submit_in(
        &self,
        session: CallSession,
        op: Op,
        payload: Bytes,
    ) -> Result<Reply, FsError> {
        session.explain(self.backend.submit_within(session.0, op, payload).await)
    }

    /// As [`Vfs::submit_in`], for the write-back of mapped pages. The kernel must finish that before this
    /// node can return the file's lease, so the write-back does not wait for the end of a recall, as other
    /// changes do.
    pub(super) async fn submit_pages(
        &self,
        session: CallSession,
        op: Op,
        payload: Bytes,
    ) -> Result<Reply, FsError> {
        session.explain(self.backend.write_back(session.0, op, payload).await)
    }

    /// As [`Vfs::submit_in`], for an op without a payload that returns an inode. If the file has very many
    /// extents, a truncation or an allocation is applied only in part, and this submits the rest in steps.
    pub(super) async fn submit_in_for_inode(
        &self,
        session: CallSession,
        mut op: Op,
    ) -> Result<Inode, FsError> {
        loop {
            let began = self.clock.monotonic();
            match self.submit_in(session, op.clone(), Bytes::new()).await? {
                Reply::Partial { reached } => op = remaining_op(op, reached),
                reply => return self.inode_of(reply),
            }

            // Pause for as long as the step took. A node does nothing else while it applies a step. Without a
            // pause, a slower node would fall behind by many steps, and its fsync calls would wait for all of
            // them.
            tokio::time::sleep(self.clock.monotonic().since(began)).await;
        }
    }

    /// Submits an op without a payload, for a call that begins now.
    pub(super) async fn submit(&self, op: Op) -> Result<Reply, FsError> {
        self.submit_in(self.call_session(), op, Bytes::new()).await
    }

    /// Submits an op that returns an inode.
    pub(super) async fn submit_for_inode(&self, op: Op) -> Result<Inode, FsError> {
        self.inode_of(self.submit(op).await?)
    }

    /// Unpacks a reply that must be an inode.
    pub(super) fn inode_of(&self, reply: Reply) -> Result<Inode, FsError> {
        match reply {
            Reply::Inode(inode) => {
                self.open.record_ino(inode.ino);
                Ok(inode)
            }
            other => Err(FsError::unexpected(&other)),
        }
    }

    /// Submits an op that returns nothing.
    pub(super) async fn submit_for_nothing(&self, op: Op) -> Result<(), FsError> {
        self.submit_in_for_nothing(self.call_session(), op).await
    }

    /// As [`Vfs::submit_for_nothing`], for a call that began earlier.
    pub(super) async fn submit_in_for_nothing(&self, session: CallSession, op: Op) -> Result<(), FsError> {
        match self.submit_in(session, op, Bytes::new()).await? {
            Reply::Done => Ok(()),
            other => Err(FsError::unexpected(&other)),
        }
    }
}

impl Observer for Vfs {
    fn applied(&self, _index: u64, events: &[Event]) {
        let session = self.backend.session();
        if let Some(changes) = self.remote_changes() {
            changes.set_own_session(session);
        }

        for event in events {
            match event {
                // Calls on this node take care of the pages for their own changes (`write.rs`).
                Event::Data { ino, by } if *by != session => self.invalidations.push(*ino),
                Event::LockFreed { ino } => self.locks.wake(*ino),
                Event::SessionExpired { session: expired } if *expired == session => {
                    self.locks.session_over(session);
                }
                Event::Reset => {
                    // A Raft snapshot has replaced the state. It brings no events, so anything may have
                    // changed.
                    self.notice_ended_session(session);
                    self.invalidations.push_all();
                    self.locks.wake_all();
                }
                _ => {}
            }
        }
    }
}

#[async_trait]
impl KernelCache for Vfs {
    fn changed_here(&self, events: &[Event]) {
        if let Some(changes) = self.remote_changes() {
            changes.changed_here(events);
        }

        for event in events {
            match event {
                Event::LockFreed { ino } => self.locks.wake(*ino),
                Event::Orphaned { ino, .. } => {
                    self.repay_file(*ino);
                    self.removals.note_orphan(*ino);
                    self.forget_unreadable(*ino);
                }
                _ => {}
            }
        }
    }

    fn note_forced_commit(&self, ino: Ino) {
        self.load.forced.count(ino);
    }

    fn may_have_pages(&self, ino: Ino) -> bool {
        self.invalidations.is_cached(ino)
    }

    fn may_be_mapped(&self, ino: Ino) -> bool {
        self.invalidations.is_cached(ino) && self.open.is_open(ino)
    }

    fn reader_idle_time(&self, ino: Ino) -> Option<Duration> {
        let idle_time = self.long_reads.idle_time(ino)?;
        self.open.is_open(ino).then_some(idle_time)
    }

    fn has_writer(&self, ino: Ino) -> bool {
        // The holder of a `postmaster.pid` counts as its writer, so that a removal of the file fences a
        // silent PostgreSQL. A node with version 0.4 removes the file without asking for its lock.
        self.locks.is_written(ino) || !self.locks.holders_through(ino, PID_FILE_HANDLE).is_empty()
    }

    async fn drop_pages(&self, ino: Ino) {
        self.invalidations.push(ino);
        self.invalidations.wait_delivered(ino).await;
    }

    fn can_forget(&self, kind: AnswerKind) -> bool {
        self.notifier
            .get()
            .is_some_and(|notifier| notifier.can_forget(kind))
    }

    async fn forget(&self, entries: Vec<KernelEntry>) -> bool {
        let Some(notifier) = self.notifier.get().cloned() else {
            return false;
        };
        let tell = move || entries.iter().all(|entry| notifier.forget(entry));
        tokio::task::spawn_blocking(tell).await.unwrap_or(false)
    }

    fn session_over(&self, session: SessionId) {
        self.locks.session_over(session);
    }

    fn drop_all_pages(&self) {
        self.invalidations.push_all();
        self.locks.wake_all();
    }
}

/// The rest of an op that was done up to `reached`. A truncation works backwards, so it is repeated
/// unchanged.
fn remaining_op(op: Op, reached: u64) -> Op {
    match op {
        Op::Fallocate {
            ino,
            what,
            offset,
            len,
        } => Op::Fallocate {
            ino,
            what,
            offset: reached,
            len: offset.saturating_add(len).saturating_sub(reached),
        },
        op => op,
    }
}

/// Returns the inode. ESTALE if it is gone, or if the leader has begun to free it.
pub(super) fn present(reader: &Reader, ino: Ino) -> Result<Inode, FsError> {
    reader
        .inode(ino)?
        .filter(|inode| !inode.is_partly_freed())
        .ok_or_else(|| Refusal::Stale.into())
}

/// Returns the inode of a directory. ESTALE if it is gone, ENOTDIR if it is not a directory.
pub(super) fn directory(reader: &Reader, ino: Ino) -> Result<Inode, FsError> {
    let inode = present(reader, ino)?;
    if inode.kind != raftstore::meta::FileKind::Directory {
        return Err(Refusal::NotDirectory.into());
    }
    Ok(inode)
}

/// ENAMETOOLONG if the name is too long for an entry.
pub(super) fn check_name_length(name: &[u8]) -> Result<(), FsError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(Refusal::NameTooLong.into());
    }
    Ok(())
}
