//! A log of what the next daemon needs to continue this daemon's mount.
//!
//! The log is a file in memory. systemd, or a small parent process, keeps it and the connection to the kernel when the
//! daemon ends. So a crash loses nothing that this node has acknowledged, as on a local disk: the next daemon reads
//! the log, makes uncommitted changes again, and answers the requests that the kernel repeats.
//!
//! Each change is recorded before its request is answered. When a log has grown, the shortest log with the same
//! meaning replaces it. Large payloads are stored apart, and freed as soon as they are committed.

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
/// A new log takes over the answers of this many requests, the newest first. Some stay for as long as the mount: the
/// kernel does not repeat a request whose application was killed, or whose answer was the last act of a daemon.
const CARRIED_REQUESTS_MAX: usize = 1024;

/// The log of one mount. Without anyone who keeps it, it records nothing.
#[derive(Default)]
pub struct MountLog {
    writer: Mutex<Option<LogWriter>>,
    is_enabled: AtomicBool,
    failure: OnceLock<io::Error>,
    /// Answers for requests that the kernel repeats.
    earlier_answers: Mutex<BTreeMap<u64, EarlierAnswers>>,
    fence: SetOnce<(FenceCause, Ino)>,
}

struct LogWriter {
    file: MemoryFile,
    /// The log is replaced when it has grown to this length.
    replace_at: usize,
    /// Where large payloads of uncommitted changes are, by file and change.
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
    /// Appends to this log, which counts until a new one replaces it.
    pub appender: Arc<MountLog>,
    file: MemoryFile,
}

impl EarlierLog {
    /// Reads a log, and notes that another daemon continues it.
    ///
    /// # Errors
    /// If it is no log, or one of a newer binary.
    pub fn open(file: OwnedFd) -> io::Result<Self> {
        let mut file = MemoryFile::open(file)?;
        let runs = file.count_run()?;
        let mut mount = KeptMount::default();
        let len = file.read_records(|_, record| mount.apply(record, &|_| true));
        let (batch_proposal, batch_items) = mount.undecided_batch().unzip();
        let appender = Arc::new(MountLog::with(LogWriter {
            // A shorter log would overwrite the new one.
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
    /// Creates an empty log. Returns it with its file, which somebody must keep.
    ///
    /// # Errors
    /// If there is no memory for it.
    pub fn create() -> io::Result<(Arc<Self>, OwnedFd)> {
        let file = MemoryFile::create()?;
        let kept = file.descriptor()?;
        Ok((Arc::new(Self::with(LogWriter::new(file))), kept))
    }

    /// False after [`MountLog::disable`].
    #[must_use]
    pub fn is_valid(file: OwnedFd) -> bool {
        MemoryFile::open(file).is_ok()
    }

    /// Begins a log that will replace an earlier one in the same file. Until [`MountLog::replace_earlier`], the
    /// earlier one counts.
    ///
    /// # Errors
    /// If the file cannot be used.
    pub fn after(earlier: &EarlierLog) -> io::Result<Arc<Self>> {
        let file = earlier.file.successor(earlier.mount.payloads_end())?;
        let log = Self::with(LogWriter::new(file));
        earlier
            .mount
            .connection
            .into_iter()
            .for_each(|connection| log.connection(connection));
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

    /// From now on, this log counts, and not the earlier one.
    pub fn replace_earlier(&self) {
        self.write(|writer| writer.file.switch());
    }

    /// Records nothing from now on. The next daemon cannot continue this mount.
    pub fn disable(&self) {
        self.is_enabled.store(false, Ordering::Relaxed);
        if let Some(mut writer) = self.writer.lock().take() {
            // If this fails, the log is complete up to here.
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

    /// The value that this daemon or an earlier one has set.
    #[must_use]
    pub fn announced(&self) -> Option<Announced> {
        self.writer.lock().as_ref()?.file.announced()
    }

    pub fn set_announced(&self, announced: Announced) {
        self.write(|writer| writer.file.set_announced(announced));
    }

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

    /// Must be called before the node uses the lease.
    pub fn lease(&self, key: LeaseKey, is_exclusive: bool) {
        tracing::trace!(rule = "held", ino = key.number(), is_exclusive);
        self.append(Record::Lease(key, is_exclusive));
    }

    /// Must be called before the node uses its leases until this moment.
    pub fn leases_valid_until(&self, until: Moment) {
        let until_ms = u64::try_from(until.since_start().as_millis() + 1).unwrap_or(u64::MAX);
        tracing::trace!(rule = "valid", until_us = until.since_start().as_micros());
        self.write(|writer| writer.file.set_validity(until_ms));
    }

    /// Must be called before the leader learns that the lease is free.
    pub fn lease_gone(&self, key: LeaseKey) {
        tracing::trace!(rule = "gone", ino = key.number());
        self.append(Record::LeaseGone(key));
    }

    /// A change that is about to be acknowledged.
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
                    let (offset, len) = (writer.file.write_payload(payload)?, payload.len() as u64);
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

    /// All queued changes up to this number are committed.
    pub fn queue_committed(&self, upto: u64) {
        self.append(Record::QueueCommitted(upto));
    }

    /// All changes of the file's bytes below this number are committed, or not needed any more.
    pub fn file_committed(&self, ino: Ino, below: u64) {
        self.write(|writer| {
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

    /// Proposal `number` of the session is about to be sent. Returns whether [`MountLog::decided`] must follow.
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

    /// A proposal is decided. `reply` is `None` if it has changed nothing. Must be called before the cluster may
    /// forget its answer.
    pub fn decided(&self, number: u64, reply: Option<&Reply>) {
        self.write(|writer| {
            let is_batch = writer.batch_proposal.take_if(|batch| *batch == number).is_some();
            let Some(reply) = reply.filter(|_| is_batch) else {
                return writer.append(&Record::Decided(number, reply.cloned()));
            };
            let Some(upto) = kept::committed_part(&writer.batch_items, reply) else {
                // A whole batch needs no record: the next daemon takes a forgotten answer for this outcome.
                return Ok(());
            };
            writer.append(&Record::QueueCommitted(upto))?;
            writer.append(&Record::Decided(number, None))
        });
    }

    /// The kernel has the answer to `request`, for which something was recorded.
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

    /// If the present request is repeated, and its first attempt has made this change: the answer to the change.
    #[must_use]
    pub fn earlier_answer(&self, op: &Op) -> Option<Reply> {
        let request = origin::repeated_request()?;
        let mut earlier = self.earlier_answers.lock();
        let answers = earlier.get_mut(&request)?;
        // So that `answered` follows, which removes the answers from the log.
        origin::changing_request();
        let index = answers.iter().position(|(made, _)| is_same(made, op))?;
        // A lock can safely be requested twice. Its first answer may be outdated: the blocker may have left, or the
        // last daemon may have taken the lock back.
        op.lock_change().is_none().then(|| answers.remove(index).1)
    }
}

/// Whether `made` is the operation `op`, perhaps with a number for its new inode.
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

    /// Replaces the log by the shortest one with the same meaning.
    fn shorten(&mut self) -> io::Result<()> {
        let mut mount = KeptMount::default();
        let unanswered = |request| self.unanswered.contains(&request);
        // Open files are copied from the old log: a map of them would take four times the memory of these lists.
        // A daemon uses each handle once.
        let (mut opened, mut closed) = (Vec::new(), Vec::new());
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
        // A record is written before the next one is made. All at once would need several MB.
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
