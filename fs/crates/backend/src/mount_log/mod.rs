//! The mount log: records in memory with which the next daemon continues this daemon's mount.
//!
//! A daemon acknowledges changes before they commit, and only it knows the open files, lock owners and
//! *leases* (the leader's permissions to use inodes without asking) of its node. All that would be lost in a
//! crash or a restart of the daemon. So the daemon records it in a file in memory. systemd, or a small parent
//! process, keeps that file and the FUSE connection open when the daemon ends. The log does not survive a
//! reboot, but neither do the applications that rely on it.
//!
//! A *request* here is a FUSE request of the kernel. A *proposal* is a change on its way into Raft's log:
//! either a *batch* of acknowledged changes, or one change for which its request still waits. A *session* is
//! the node's connection to the cluster, with which its leases, locks and uncommitted changes end.
//!
//! Each layer appends its own records through [`MountLog`]. When the log has grown, the shortest log with the
//! same meaning replaces it. Large payloads of writes lie apart from the records, and are freed as soon as
//! they are committed.
//!
//! # A takeover
//!
//! 1. The next daemon reads the records into a [`KeptMount`] ([`EarlierLog::open`]).
//! 2. It asks the cluster what became of the proposals that were on their way.
//! 3. It begins a new log in the same file ([`MountLog::after`]), and makes the uncommitted changes again.
//! 4. It makes the new log the current one ([`MountLog::replace_earlier`]). Until then the earlier log stays
//!    intact, so this daemon may crash, too.
//! 5. The kernel repeats the requests that have no reply. If one had made its change already, it gets the
//!    recorded answer ([`MountLog::earlier_answer`]), so nothing happens twice.
//!
//! A daemon can crash after it has made a change in memory, and before it has recorded it. That change ends
//! with the daemon. Its request has no reply yet, so the kernel repeats it, and the change happens once.
//!
//! # Invariants
//!
//! - A change is recorded before its request is answered, and a lease before its use. A proposal is recorded
//!   before it is sent, if it serves a batch or a request. The next daemon needs no other proposals.
//! - A request's answers stay in the log until the kernel has the reply. Only a takeover can drop some: it
//!   copies those of the newest `CARRIED_REQUESTS_MAX` requests.
//! - A log is complete or invalid. If a record cannot be written, the log is disabled: the mount goes on, but
//!   no daemon can continue it.
//!
//! `record.rs` has the records, `kept.rs` their meaning, and `memory_file.rs` the layout of the file.

mod earlier_leases;
mod fence;
mod kept;
mod losses;
mod memory_file;
mod origin;
mod payload_space;
mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::io;
use std::ops::RangeBounds;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use raftstore::clock::{Moment, Timestamp};
use raftstore::meta::{Ino, Op, Reply, SessionId};
use tokio::sync::SetOnce;

pub use self::earlier_leases::EarlierLeases;
pub use self::fence::FenceCause;
pub use self::kept::{EarlierAnswers, KeptMount};
pub use self::losses::{KeptLoss, KeptLosses, LossRecord, LossSubject};
pub use self::memory_file::Announced;
use self::memory_file::MemoryFile;
pub use self::origin::{for_batch, for_request, number_of, present_request, repeated_request};
pub use self::record::{
    Connection, KeptHandle, KeptLockOwner, LoggedBatch, LoggedChange, ProposalOrigin, result_of,
};
use self::record::{LoggedPayload, Record};
use crate::lease::LeaseKey;

/// A log that has grown by this much is replaced, if it has also doubled.
const GROWTH_BYTES_MAX: usize = 1 << 20;
/// Payloads of this size or more are stored apart from the records.
const LARGE_PAYLOAD_BYTES: usize = 2048;
/// A new log takes over the answers of this many requests, the newest first. Without a limit, some answers
/// would pile up for as long as the mount exists: the kernel never repeats a request whose application was
/// killed, or whose reply was the last act of a daemon.
const CARRIED_REQUESTS_MAX: usize = 1024;

/// The log of one mount. The default value is disabled and records nothing. It is for a daemon without a
/// supervisor that would keep the file.
#[derive(Default)]
pub struct MountLog {
    writer: Mutex<Option<LogWriter>>,
    /// Lets a disabled log return without taking the lock of `writer`.
    is_enabled: AtomicBool,
    failure: OnceLock<io::Error>,
    /// What earlier daemons have answered, by the number of the request that the kernel may repeat.
    earlier_answers: Mutex<BTreeMap<u64, EarlierAnswers>>,
    /// Set when the mount must end with its session. See `fence.rs`.
    fence: SetOnce<(FenceCause, Ino)>,
}

struct LogWriter {
    file: MemoryFile,
    /// The log is replaced when it has grown to this length.
    replace_at: usize,
    /// Offset and length of each large payload that is not committed, by inode and number of the change.
    payloads: BTreeMap<(Ino, u64), (u64, u64)>,
    /// Requests with recorded changes that were not answered yet.
    unanswered: HashSet<u64>,
    /// [`LoggedBatch::items`] of the last batch.
    batch_items: Vec<u64>,
    /// The proposal of the last batch, until it is decided.
    batch_proposal: Option<u64>,
}

/// The log of an earlier daemon.
pub struct EarlierLog {
    pub mount: KeptMount,
    /// How many daemons have continued the mount since it was made, including this one.
    pub runs: u64,
    /// The leases of `mount` that this daemon has not returned.
    pub leases: Arc<EarlierLeases>,
    /// Appends to this log, which is the current one until a new one replaces it.
    pub appender: Arc<MountLog>,
    file: MemoryFile,
}

impl EarlierLog {
    /// Reads a log, and notes that another daemon continues it.
    ///
    /// # Errors
    /// If the file has no valid log, or its header names another format.
    pub fn open(file: OwnedFd) -> io::Result<Self> {
        let mut file = MemoryFile::open(file)?;
        let runs = file.count_run()?;

        // The kernel may repeat any request whose reply the log does not record, so all such answers stay.
        let mut mount = KeptMount::default();
        let len = file.read_records(|_, record| mount.apply(record, &|_| true));

        let (batch_proposal, batch_items) = mount.undecided_batch().unzip();
        let appender = Arc::new(MountLog::with(LogWriter {
            // Never shorten this log. The file has two *slots* for logs, and shortening writes to the other
            // one, where the new log grows.
            replace_at: usize::MAX,
            batch_items: batch_items.unwrap_or_default(),
            batch_proposal,
            ..LogWriter::new(file.appender(len)?)
        }));

        let leases = EarlierLeases::new(&mount, Arc::clone(&appender), file.inherit_validity(runs)?);
        Ok(Self {
            leases: Arc::new(leases),
            mount,
            runs,
            appender,
            file,
        })
    }

    /// The bytes that a change has written.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub fn payload(&self, change: &LoggedChange) -> io::Result<Bytes> {
        match &change.payload {
            LoggedPayload::Here(bytes) => Ok(bytes.clone()),
            LoggedPayload::Apart { offset, len } => self.file.read_payload(*offset, *len),
        }
    }
}

impl std::fmt::Debug for MountLog {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("MountLog").finish_non_exhaustive()
    }
}

impl MountLog {
    /// Creates an empty log. Returns it with its file, which the caller must give to a process that outlives
    /// the daemon.
    ///
    /// # Errors
    /// If there is no memory for it.
    pub fn create() -> io::Result<(Arc<Self>, OwnedFd)> {
        let file = MemoryFile::create()?;
        let kept = file.descriptor()?;
        Ok((Arc::new(Self::with(LogWriter::new(file))), kept))
    }

    /// Whether `file` has a log that a daemon can continue. False after [`MountLog::disable`].
    #[must_use]
    pub fn is_valid(file: OwnedFd) -> bool {
        MemoryFile::open(file).is_ok()
    }

    /// Begins a log that will replace an earlier one in the same file. Until [`MountLog::replace_earlier`], a
    /// further daemon would still read the earlier one.
    ///
    /// # Errors
    /// If the file cannot be used.
    pub fn after(earlier: &EarlierLog) -> io::Result<Arc<Self>> {
        let file = earlier.file.successor(earlier.mount.payloads_end())?;
        let log = Self::with(LogWriter::new(file));

        if let Some(connection) = earlier.mount.connection {
            log.connection(connection);
        }
        // Only carries over which session has ended last. The new log has no session yet that this could end.
        log.session_over(earlier.mount.last_ended_session);
        Ok(Arc::new(log))
    }

    fn with(writer: LogWriter) -> Self {
        Self {
            writer: Mutex::new(Some(writer)),
            is_enabled: AtomicBool::new(true),
            ..Self::default()
        }
    }

    /// From now on, the next daemon reads this log, and not the earlier one.
    pub fn replace_earlier(&self) {
        self.write(|writer| writer.file.switch());
    }

    /// Records nothing from now on. The next daemon cannot continue this mount.
    pub fn disable(&self) {
        self.is_enabled.store(false, Ordering::Relaxed);
        if let Some(mut writer) = self.writer.lock().take() {
            // This first marks the header as invalid. A failure to free the memory afterwards does no harm.
            let _ = writer.file.invalidate();
        }
    }

    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// The failed write that has switched the log off.
    #[must_use]
    pub fn failure(&self) -> Option<&io::Error> {
        self.failure.get()
    }

    /// Runs `write` under the lock, unless the log is disabled. A failure disables the log, because the next
    /// daemon must not continue from an incomplete one.
    fn write(&self, write: impl FnOnce(&mut LogWriter) -> io::Result<()>) {
        if !self.is_enabled() {
            return;
        }

        let written = self.writer.lock().as_mut().map_or(Ok(()), write);
        if let Err(error) = written {
            tracing::warn!(%error, "a new daemon will not be able to continue this mount");
            let _ = self.failure.set(error);
            self.disable();
        }
    }

    fn append(&self, record: Record) {
        self.write(|writer| writer.append(&record));
    }

    /// Records what the kernel and the daemon have agreed on for this mount.
    pub fn connection(&self, connection: Connection) {
        self.append(Record::Connection(connection));
    }

    /// The node works under this session from now on.
    pub fn session(&self, session: SessionId) {
        tracing::trace!(rule = "session begins", session = session.0);
        self.append(Record::Session(session));
    }

    /// The session has ended, with its locks, leases and uncommitted changes.
    pub fn session_over(&self, session: SessionId) {
        tracing::trace!(rule = "session over", session = session.0);
        self.write(|writer| {
            writer.append(&Record::SessionOver(session))?;
            writer.free_payloads(..)
        });
    }

    pub fn opened(&self, ino: Ino, handle: u64, open: KeptHandle) {
        self.append(Record::Opened(ino, handle, open));
    }

    pub fn closed(&self, ino: Ino, handle: u64) {
        self.append(Record::Closed(ino, handle));
    }

    /// How far inotify watchers have been told of other nodes' changes, as this daemon or an earlier one has
    /// set it.
    #[must_use]
    pub fn announced(&self) -> Option<Announced> {
        self.writer.lock().as_ref()?.file.announced()
    }

    pub fn set_announced(&self, announced: Announced) {
        self.write(|writer| writer.file.set_announced(announced));
    }

    /// Records a change of the table of lost changes, or of an open file's mark in it.
    pub fn loss(&self, record: LossRecord) {
        self.append(Record::Loss(record));
    }

    /// The lock owner may hold locks, which it last requested through `handle`.
    pub fn lock_owner(&self, owner: KeptLockOwner, handle: u64) {
        self.append(Record::LockOwner(owner, handle));
    }

    pub fn lock_owner_gone(&self, owner: KeptLockOwner) {
        self.append(Record::LockOwnerGone(owner));
    }

    /// The node holds this lease, in this mode. Must be called before the node uses the lease.
    pub fn lease(&self, key: LeaseKey, is_exclusive: bool) {
        tracing::trace!(rule = "held", ino = key.number(), is_exclusive);
        self.append(Record::Lease(key, is_exclusive));
    }

    /// Must be called before the node uses its leases until this moment.
    pub fn leases_valid_until(&self, until: Moment) {
        // Round up, so that the next daemon never assumes too early an end.
        let until_ms = u64::try_from(until.since_start().as_millis() + 1).unwrap_or(u64::MAX);
        tracing::trace!(rule = "valid", until_us = until.since_start().as_micros());
        self.write(|writer| writer.file.set_validity(until_ms));
    }

    /// Must be called before the leader learns that the lease is free.
    pub fn lease_gone(&self, key: LeaseKey) {
        tracing::trace!(rule = "gone", ino = key.number());
        self.append(Record::LeaseGone(key));
    }

    /// Records a change that is about to be acknowledged, with its `reply`. It belongs to the kernel's
    /// request that the present task works for, if there is one.
    pub fn change(
        &self,
        number: u64,
        time: Timestamp,
        leases: &[LeaseKey],
        op: &Op,
        payload: &Bytes,
        reply: &Reply,
    ) {
        self.write(|writer| {
            let request = origin::changing_request();
            writer.unanswered.extend(request);

            let payload = match op {
                Op::Write { ino, .. } if payload.len() >= LARGE_PAYLOAD_BYTES => {
                    let offset = writer.file.write_payload(payload)?;
                    let len = payload.len() as u64;
                    writer.payloads.insert((*ino, number), (offset, len));
                    LoggedPayload::Apart { offset, len }
                }
                _ => LoggedPayload::Here(payload.clone()),
            };

            writer.append(&Record::Change(Box::new(LoggedChange {
                number,
                request,
                time,
                leases: leases.to_vec(),
                op: op.clone(),
                reply: reply.clone(),
                payload,
            })))
        });
    }

    /// These changes of locks have undone each other, and will never commit.
    pub fn cancelled(&self, changes: Vec<u64>) {
        self.append(Record::Cancelled(changes));
    }

    /// All queued changes up to this number are committed. The queue has the changes of names, attributes and
    /// locks, but not the bytes of files.
    pub fn queue_committed(&self, upto: u64) {
        self.append(Record::QueueCommitted(upto));
    }

    /// All changes of the file's bytes below this number are committed, or not needed any more.
    pub fn file_committed(&self, ino: Ino, below: u64) {
        self.write(|writer| {
            // The record must come first. After a crash in between, the next daemon would otherwise repeat a
            // write whose payload is gone.
            writer.append(&Record::FileCommitted(ino, below))?;
            writer.free_payloads((ino, 0)..(ino, below))
        });
    }

    /// A batch is about to be proposed.
    pub fn batch(&self, batch: LoggedBatch) {
        self.write(|writer| {
            writer.batch_items.clone_from(&batch.items);
            writer.append(&Record::Batch(batch))
        });
    }

    /// The last batch is committed, and recorded as such.
    pub fn batch_done(&self) {
        self.append(Record::BatchDone);
    }

    /// Proposal `number` of the session is about to be sent. It is recorded only if the present task works
    /// for a batch or for a request of the kernel. Returns whether it was: then [`MountLog::decided`] must
    /// follow.
    #[must_use]
    pub fn proposed(&self, number: u64, op: &Op) -> bool {
        if !self.is_enabled() {
            return false;
        }

        if origin::is_batch() {
            self.write(|writer| {
                writer.batch_proposal = Some(number);
                writer.append(&Record::Proposed(number, ProposalOrigin::Batch))
            });
            return true;
        }

        let Some(request) = origin::changing_request() else {
            return false;
        };
        self.write(|writer| {
            writer.unanswered.insert(request);
            writer.append(&Record::Proposed(
                number,
                ProposalOrigin::Request(request, Box::new(op.clone())),
            ))
        });
        true
    }

    /// A proposal is decided. `reply` is `None` if it has changed nothing. Must be called before the cluster
    /// may forget its answer, because the next daemon could not ask for it then.
    pub fn decided(&self, number: u64, reply: Option<&Reply>) {
        self.write(|writer| {
            let is_batch = writer.batch_proposal.take_if(|batch| *batch == number).is_some();
            let batch_reply = if is_batch { reply } else { None };
            let Some(reply) = batch_reply else {
                return writer.append(&Record::Decided(number, reply.cloned()));
            };
            let Some(upto) = kept::committed_part(&writer.batch_items, reply) else {
                // The whole batch has committed. This is the only outcome without a record here: the caller
                // records it later, with `queue_committed`. So if the cluster has forgotten the answer to an
                // undecided batch, the next daemon concludes that all of it has committed.
                return Ok(());
            };

            // Only the first items have committed. The rest is as if it had never been proposed.
            writer.append(&Record::QueueCommitted(upto))?;
            writer.append(&Record::Decided(number, None))
        });
    }

    /// The kernel has the reply to `request`, and will not repeat it. So its recorded answers can go.
    pub fn answered(&self, request: u64) {
        self.write(|writer| {
            let request = number_of(request);
            if writer.unanswered.remove(&request) {
                writer.append(&Record::Decided(request | record::ANSWERED, None))?;
            }
            Ok(())
        });
    }

    /// Sets the answers that requests got before the last daemon ended. Must be called before
    /// [`MountLog::replace_earlier`], because this daemon may end before it has answered them, too.
    pub fn set_earlier_answers(&self, answers: BTreeMap<u64, EarlierAnswers>) {
        self.write(|writer| {
            for (request, answers) in answers.iter().rev().take(CARRIED_REQUESTS_MAX) {
                writer.unanswered.insert(*request);
                for answer in answers {
                    writer.append(&Record::Answer(*request, Box::new(answer.clone())))?;
                }
            }
            Ok(())
        });

        *self.earlier_answers.lock() = answers;
    }

    /// If the kernel repeats the present request, and an earlier daemon has made the change `op` for it: the
    /// answer to that change. The caller must then not make the change again.
    #[must_use]
    pub fn earlier_answer(&self, op: &Op) -> Option<Reply> {
        let request = origin::repeated_request()?;
        let mut earlier = self.earlier_answers.lock();
        let answers = earlier.get_mut(&request)?;

        // Mark the request as one with records. Then `answered` follows its reply, and removes its answers
        // from the log.
        origin::changing_request();

        let index = answers.iter().position(|(made, _)| is_same(made, op))?;
        // A lock or an unlock gets no recorded answer, and is made again, which is safe. Its first answer may
        // be outdated: the blocking lock may have ended, or the last daemon may have undone the lock.
        op.lock_change().is_none().then(|| answers.remove(index).1)
    }
}

/// Whether the recorded op `made` is `op`. The number of a new inode does not count, because the earlier
/// daemon may have filled it in.
fn is_same(made: &Op, op: &Op) -> bool {
    let mut made = made.clone();
    if let (Op::Create { ino, .. }, Op::Create { ino: wanted, .. }) = (&mut made, op) {
        *ino = *wanted;
    }
    made == *op
}

impl LogWriter {
    fn new(file: MemoryFile) -> Self {
        Self {
            file,
            replace_at: GROWTH_BYTES_MAX,
            payloads: BTreeMap::new(),
            unanswered: HashSet::new(),
            batch_items: Vec::new(),
            batch_proposal: None,
        }
    }

    fn append(&mut self, record: &Record) -> io::Result<()> {
        let frame = record::frame(record)?;
        self.file.append(&frame)?;
        if self.file.len() >= self.replace_at {
            self.shorten()?;
        }
        Ok(())
    }

    /// Replaces the log by the shortest one with the same meaning. `MemoryFile::replace` writes it beside the
    /// old log, and switches only when it is complete. So a crash leaves one of the two.
    fn shorten(&mut self) -> io::Result<()> {
        let mut mount = KeptMount::default();
        let unanswered = |request| self.unanswered.contains(&request);

        // The records of open files skip `mount`, and are copied from the old log by their offsets. A map
        // of them would take four times the memory of these lists. A daemon uses each handle once, so a
        // handle alone identifies an open file.
        let mut opened = Vec::new();
        let mut closed = Vec::new();
        self.file.read_records(|offset, record| match record {
            Record::Opened(_, handle, _) => opened.push((handle, offset)),
            Record::Closed(_, handle) => {
                closed.push(handle);
                mount.apply(record, &unanswered);
            }
            other => mount.apply(other, &unanswered),
        });

        closed.sort_unstable();
        opened.retain(|(handle, _)| closed.binary_search(handle).is_err());
        let open = opened.into_iter().map(|(_, offset)| offset);

        // The iterator makes each record just before it is written. All at once would need several MB.
        self.file.replace(open, mount.records(&unanswered))?;
        self.replace_at = (2 * self.file.len()).max(self.file.len() + GROWTH_BYTES_MAX);
        Ok(())
    }

    /// Frees the payloads of these files and changes.
    fn free_payloads(&mut self, changes: impl RangeBounds<(Ino, u64)>) -> io::Result<()> {
        let free = self
            .payloads
            .range(changes)
            .map(|(key, location)| (*key, *location));
        for (key, (offset, len)) in free.collect::<Vec<_>>() {
            self.payloads.remove(&key);
            self.file.free_payload(offset, len)?;
        }
        Ok(())
    }
}
