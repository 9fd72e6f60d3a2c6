//! Replays the records of a mount log into the state of the mount, and finds the changes that are not
//! committed.
//!
//! A daemon acknowledges changes before they commit, and records them in the *mount log*, which is memory
//! that outlives it. After a crash or a restart, the next daemon uses [`KeptMount`] to learn what it must
//! take over and make again. A running daemon uses it to shorten its log: `apply` reads the records, and
//! `records` writes the fewest that give the same state.
//!
//! A *lease* is the leader's permission to change an inode without asking. The next daemon takes the leases
//! over with the changes, so it can make these again before another node changes the same inodes, as long as
//! the leader has not given the leases away.
//!
//! # Which changes are committed
//!
//! The daemon numbers its changes. They commit on two paths, each in its own order:
//!
//! - Changes of names, attributes and locks go through one queue. All up to `queue_committed` are committed.
//! - Writes and truncations commit file by file. For each file, all below its number in `files_committed` are
//!   committed.
//!
//! A `SetAttr` can have a part on each path. A *proposal* is an entry on its way into Raft's log: a *batch*
//! of acknowledged changes, or a single change for which a *request* of the kernel still waits. If the daemon
//! ended while a proposal was on its way, the mount log cannot say whether it has committed. The next daemon
//! asks the cluster, and passes the answer to [`KeptMount::settle`] before it reads
//! [`KeptMount::uncommitted_changes`].
//!
//! The cluster's answer is final, because the next daemon asks by proposing a placeholder under the old
//! proposal's number. The cluster applies only one proposal for each number, so the old one cannot commit
//! later.
//!
//! # Invariants
//!
//! - Making those changes again, in their order, gives the state that applications have seen. So an append is
//!   repeated at its first offset, and a committed truncation is never repeated.
//! - A committed `SetAttr` is repeated only after a repeated write or truncation of its file, which could
//!   undo its times. Its mode is not repeated even then (`keep_committed_modes`).
//! - The end of a *session*, the node's connection to the cluster, drops its leases, lock owners, changes and
//!   proposals. Open files, the answers to requests, and the table of lost changes stay.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::meta::{AttrChange, Ino, MetaError, Op, Reply, SessionId, SetTime, WriteAt};

use super::losses::KeptLosses;
use super::record::{
    ANSWERED, Connection, KeptHandle, KeptLockOwner, LoggedBatch, LoggedChange, LoggedPayload,
    ProposalOrigin, Record, result_of,
};
use crate::lease::LeaseKey;

/// Answers that a request got before the daemon ended, with the operations that they answer.
pub type EarlierAnswers = Vec<(Op, Reply)>;

/// What a daemon knew of its mount.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeptMount {
    pub connection: Option<Connection>,
    /// The session under which locks, leases and uncommitted changes are valid.
    pub session: Option<SessionId>,
    /// The newest session of this node that has ended.
    pub last_ended_session: SessionId,
    /// The open files and directories, by inode and handle.
    pub open: BTreeMap<(Ino, u64), KeptHandle>,
    /// The lock owners that may hold locks, with the handle through which each last requested one.
    pub lock_owners: BTreeMap<KeptLockOwner, u64>,
    /// The held leases. The value says whether the lease is exclusive.
    pub leases: BTreeMap<LeaseKey, bool>,
    pub losses: KeptLosses,
    /// Acknowledged changes by number. Some may be committed already.
    pub(super) changes: BTreeMap<u64, Box<LoggedChange>>,
    /// All queued changes up to this number are committed.
    queue_committed: u64,
    /// For each file: all changes of its bytes below this number are committed.
    files_committed: BTreeMap<Ino, u64>,
    /// The batch whose commit is on its way.
    batch: Option<LoggedBatch>,
    /// Undecided proposals, by number.
    proposed: BTreeMap<u64, ProposalOrigin>,
    /// What each request has got so far, by its number, while the kernel may still repeat it.
    answers: BTreeMap<u64, EarlierAnswers>,
    /// When `changes` has this many entries, the committed ones are removed from it.
    forget_at: usize,
}

/// With fewer changes, it is not worth while to forget committed ones.
const CHANGES_MIN: usize = 512;

/// Which parts of a change are not committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Uncommitted {
    /// Bytes or the size of a file.
    bytes: bool,
    /// Names, attributes or locks.
    queued: bool,
}

impl KeptMount {
    /// Replays one record. `keeps_answers` gets the number of a request, and says whether the kernel may
    /// repeat it. Only then does the request's answer have to stay, so that the repetition gets it without a
    /// second change.
    pub(super) fn apply(&mut self, record: Record, keeps_answers: &dyn Fn(u64) -> bool) {
        match record {
            Record::Connection(connection) => self.connection = Some(connection),
            Record::Session(session) => {
                self.end_session();
                self.session = Some(session);
            }
            Record::SessionOver(session) => {
                self.last_ended_session = self.last_ended_session.max(session);
                self.end_session();
            }
            Record::Opened(ino, handle, open) => drop(self.open.insert((ino, handle), open)),
            Record::Closed(ino, handle) => {
                self.open.remove(&(ino, handle));
                self.losses.marks.remove(&(ino, handle));
            }
            Record::Loss(record) => self.losses.apply(record),
            Record::LockOwner(owner, handle) => drop(self.lock_owners.insert(owner, handle)),
            Record::LockOwnerGone(owner) => drop(self.lock_owners.remove(&owner)),
            Record::Lease(key, is_exclusive) => drop(self.leases.insert(key, is_exclusive)),
            Record::LeaseGone(key) => drop(self.leases.remove(&key)),
            Record::Change(change) => {
                if let Some(request) = change.request.filter(|request| keeps_answers(*request)) {
                    let answer = (change.op.clone(), change.reply.clone());
                    self.answers.entry(request).or_default().push(answer);
                }
                self.changes.insert(change.number, change);
            }
            Record::Cancelled(changes) => {
                for number in &changes {
                    self.changes.remove(number);
                }
            }
            Record::QueueCommitted(upto) => self.queue_committed = self.queue_committed.max(upto),
            Record::FileCommitted(ino, below) => self.set_file_committed(ino, below),
            Record::Batch(batch) => {
                self.forget_batch();
                self.batch = Some(batch);
            }
            Record::BatchDone => {
                self.forget_batch();
                self.forget_committed();
            }
            Record::Proposed(number, proposer) => drop(self.proposed.insert(number, proposer)),
            // Not a proposal: the kernel has the reply to this request.
            Record::Decided(number, _) if number & ANSWERED != 0 => {
                self.answers.remove(&(number & !ANSWERED));
            }
            Record::Decided(number, reply) => self.decided(number, reply),
            Record::Answer(request, answer) => {
                self.answers.entry(request).or_default().push(*answer);
            }
        }
    }

    fn end_session(&mut self) {
        self.session = None;
        self.lock_owners.clear();
        self.leases.clear();
        self.changes.clear();
        self.files_committed.clear();
        self.batch = None;
        self.proposed.clear();
    }

    fn forget_batch(&mut self) {
        self.batch = None;
        self.proposed
            .retain(|_, proposer| *proposer != ProposalOrigin::Batch);
    }

    /// Forgets changes that need not be made again. This visits all changes, so it runs only when their
    /// number has doubled.
    fn forget_committed(&mut self) {
        if self.changes.len() < self.forget_at.max(CHANGES_MIN) {
            return;
        }

        let needed = self.needed_changes();
        self.changes.retain(|number, _| needed.contains(number));
        self.forget_at = 2 * self.changes.len();
    }

    /// The numbers of [`KeptMount::uncommitted_changes`].
    fn needed_changes(&self) -> BTreeSet<u64> {
        let mut written = BTreeSet::new();
        let needed = self
            .changes
            .values()
            .filter(|change| self.repeated_op(change, &mut written).is_some());
        needed.map(|change| change.number).collect()
    }

    fn set_file_committed(&mut self, ino: Ino, below: u64) {
        let known = self.files_committed.entry(ino).or_default();
        *known = below.max(*known);
    }

    /// Ends an undecided proposal. If a request has made it, keeps the `reply` for a repetition of that
    /// request.
    fn decided(&mut self, number: u64, reply: Option<Reply>) {
        if let (Some(ProposalOrigin::Request(request, op)), Some(reply)) =
            (self.proposed.remove(&number), reply)
        {
            self.answers.entry(request).or_default().push((*op, reply));
        }
    }

    /// The end of the last payload that is stored apart from the records.
    pub(super) fn payloads_end(&self) -> u64 {
        let ends = self.changes.values().map(|change| match change.payload {
            LoggedPayload::Here(_) => 0,
            LoggedPayload::Apart { offset, len } => offset.saturating_add(len),
        });
        ends.max().unwrap_or(0)
    }

    /// The proposals whose outcome the daemon did not learn.
    #[must_use]
    pub fn undecided(&self) -> Vec<u64> {
        self.proposed.keys().copied().collect()
    }

    /// The proposal and the items of a batch whose outcome the daemon did not record.
    pub(super) fn undecided_batch(&self) -> Option<(u64, Vec<u64>)> {
        let mut proposed = self.proposed.iter();
        let (number, _) = proposed.find(|(_, origin)| **origin == ProposalOrigin::Batch)?;
        Some((*number, self.batch.as_ref()?.items.clone()))
    }

    /// The cluster has said what became of an undecided proposal. `answer` is `None` if it was not committed,
    /// and never will be.
    pub fn settle(&mut self, number: u64, answer: Option<Result<Reply, MetaError>>) {
        match (self.proposed.get(&number), answer) {
            (Some(ProposalOrigin::Request(..)), Some(Ok(reply))) => self.decided(number, Some(reply)),
            (Some(ProposalOrigin::Batch), Some(answer)) => {
                // Taken first, because `forget_batch` would drop it.
                let batch = self.batch.take();
                self.forget_batch();
                if let Some(batch) = batch {
                    self.batch_committed(batch, &answer);
                }
            }
            _ => drop(self.proposed.remove(&number)),
        }
    }

    /// Marks as committed what the cluster has taken of `batch`, according to its `answer`.
    fn batch_committed(&mut self, batch: LoggedBatch, answer: &Result<Reply, MetaError>) {
        // `None` stands for the whole batch.
        let part = match answer {
            Ok(reply) => committed_part(&batch.items, reply),
            // The cluster has forgotten the answer. A daemon records each outcome before it allows that,
            // except that the whole batch has committed. So that was the outcome.
            Err(MetaError::Stale) => None,
            Err(_) => return,
        };

        self.queue_committed = self.queue_committed.max(part.unwrap_or(batch.upto));
        if part.is_none() {
            for (ino, below) in batch.files {
                self.set_file_committed(ino, below);
            }
        }
    }

    fn uncommitted(&self, change: &LoggedChange) -> Uncommitted {
        let file_is_uncommitted =
            |ino: &Ino| change.number >= self.files_committed.get(ino).copied().unwrap_or_default();
        let is_queued = change.number > self.queue_committed;

        match &change.op {
            Op::Write { ino, .. } => Uncommitted {
                bytes: file_is_uncommitted(ino),
                queued: false,
            },
            Op::SetAttr { ino, change } => Uncommitted {
                bytes: change.size.is_some() && file_is_uncommitted(ino),
                queued: is_queued && queued_part(change) != AttrChange::default(),
            },
            _ => Uncommitted {
                bytes: false,
                queued: is_queued,
            },
        }
    }

    /// The changes that must be made again, in their order.
    #[must_use]
    pub fn uncommitted_changes(&self) -> Vec<LoggedChange> {
        let mut written = BTreeSet::new();
        let again = self.changes.values().filter_map(|change| {
            let op = self.repeated_op(change, &mut written)?;
            Some(LoggedChange {
                op,
                ..LoggedChange::clone(change)
            })
        });

        let mut again: Vec<_> = again.collect();
        self.keep_committed_modes(&mut again);
        again
    }

    /// Protects the result of each chmod that has committed, although an earlier write of its file is
    /// repeated. That write must not clear the setuid and setgid bits which the chmod has set. Nor may the
    /// chmod simply run again, because an ACL may have changed the mode since.
    fn keep_committed_modes(&self, again: &mut [LoggedChange]) {
        // The files with a committed chmod after the present change. The loop runs from the newest one.
        let mut with_mode = BTreeSet::new();
        for logged in again.iter_mut().rev() {
            match &mut logged.op {
                Op::Write {
                    ino, kill_suid_sgid, ..
                } => *kill_suid_sgid &= !with_mode.contains(ino),
                Op::SetAttr { ino, change } if logged.number <= self.queue_committed => {
                    if change.mode.take().is_some() {
                        with_mode.insert(*ino);
                    }
                    change.kill_suid_sgid &= !with_mode.contains(ino);
                }
                _ => {}
            }
        }
    }

    /// The part of `change` that must be made again, if any. The caller passes the changes in their order,
    /// and `written` collects the files whose bytes the earlier ones change again.
    fn repeated_op(&self, change: &LoggedChange, written: &mut BTreeSet<Ino>) -> Option<Op> {
        let uncommitted = self.uncommitted(change);

        // Version 0.3 has also recorded requests that were refused. `result_of` drops them.
        let mut again = result_of(&change.op, &change.reply)?;
        match &mut again {
            Op::Write { ino, at, .. } if uncommitted.bytes => {
                written.insert(*ino);
                // An append must land where it did the first time.
                if let Reply::Written { offset, .. } = change.reply {
                    *at = WriteAt::Offset(offset);
                }
            }
            Op::SetAttr { ino, change } => {
                // Writes that are repeated set the times of their file. So later changes of its attributes must
                // follow, even if they are committed.
                let is_repeated = uncommitted.queued || written.contains(ino);
                if uncommitted.bytes {
                    written.insert(*ino);
                } else {
                    change.size = None;
                }

                if !is_repeated {
                    *change = AttrChange {
                        size: change.size,
                        ..AttrChange::default()
                    };
                }
                if *change == AttrChange::default() {
                    return None;
                }
            }
            // All other ops are repeated as they are.
            _ if uncommitted.queued => {}
            _ => return None,
        }
        Some(again)
    }

    /// The leases under which a change may be uncommitted. A starting daemon must keep these, or another node
    /// could change the same inodes before that change has committed.
    pub(super) fn dirty_leases(&self) -> BTreeMap<LeaseKey, bool> {
        let needed = self.needed_changes();
        let changes = needed.iter().filter_map(|number| self.changes.get(number));
        let changed: BTreeSet<LeaseKey> = changes.flat_map(|change| change.leases.iter().copied()).collect();

        // A request's undecided proposal may still commit, and the log does not say which inodes it changes.
        // So all exclusive leases count then.
        let has_request = self
            .proposed
            .values()
            .any(|origin| *origin != ProposalOrigin::Batch);

        let mut dirty = self.leases.clone();
        dirty.retain(|key, is_exclusive| changed.contains(key) || (has_request && *is_exclusive));
        dirty
    }

    /// Any inode whose bytes, names or attributes have an uncommitted change. Locks do not count. If the
    /// session has ended, such a change is lost, and the mount must be *fenced*: ended, so that no
    /// application builds on that change.
    #[must_use]
    pub fn uncommitted_inode(&self) -> Option<Ino> {
        let mut changes = self.changes.values().filter(|change| {
            let uncommitted = self.uncommitted(change);
            uncommitted.bytes || (uncommitted.queued && change.op.lock_change().is_none())
        });
        changes.find_map(|change| change.leases.first()?.ino())
    }

    /// Removes and returns the answers that requests got before the daemon ended.
    pub fn take_answers(&mut self) -> BTreeMap<u64, EarlierAnswers> {
        std::mem::take(&mut self.answers)
    }

    /// The shortest log that describes this state, without its open files. `unanswered` are the requests that the
    /// kernel may repeat.
    pub(super) fn records(self, unanswered: &dyn Fn(u64) -> bool) -> impl Iterator<Item = Record> {
        let needed = self.needed_changes();
        let kept = self
            .changes
            .values()
            .filter(|change| needed.contains(&change.number));
        // Only the files with such changes still need their entry of `files_committed`.
        let files: BTreeSet<Ino> = kept
            .flat_map(|change| change.leases.iter().filter_map(|key| key.ino()))
            .collect();

        let ended = Some(self.last_ended_session).filter(|session| *session > SessionId::default());
        let answers = self
            .answers
            .into_iter()
            .filter(|(request, _)| unanswered(*request))
            .flat_map(|(request, answers)| answers.into_iter().map(move |answer| (request, answer)));
        let changes = self
            .changes
            .into_values()
            .filter(move |change| needed.contains(&change.number))
            .map(|mut change| {
                // Its answer has a record of its own, if it is needed.
                change.request = None;
                Record::Change(change)
            });
        let committed = self
            .files_committed
            .into_iter()
            .filter(move |(ino, _)| files.contains(ino));

        // The records of sessions precede leases and changes, because replaying them clears those. Likewise,
        // the batch precedes its proposal.
        let connection = self.connection.into_iter().map(Record::Connection);
        connection
            .chain(ended.map(Record::SessionOver))
            .chain(self.session.map(Record::Session))
            .chain(
                self.lock_owners
                    .into_iter()
                    .map(|(owner, handle)| Record::LockOwner(owner, handle)),
            )
            .chain(
                self.leases
                    .into_iter()
                    .map(|(key, is_exclusive)| Record::Lease(key, is_exclusive)),
            )
            .chain(answers.map(|(request, answer)| Record::Answer(request, Box::new(answer))))
            .chain(self.losses.records().map(Record::Loss))
            .chain(changes)
            .chain([Record::QueueCommitted(self.queue_committed)])
            .chain(committed.map(|(ino, below)| Record::FileCommitted(ino, below)))
            .chain(self.batch.map(Record::Batch))
            .chain(
                self.proposed
                    .into_iter()
                    .map(|(number, proposer)| Record::Proposed(number, proposer)),
            )
    }
}

/// A batch can exceed what one log entry may do. The cluster then takes only its first items, and refuses the
/// others with `EntryFull`. Returns the number of the last queued change that it has taken, or 0 if there is
/// none. `None` if it has taken the whole batch.
pub(super) fn committed_part(items: &[u64], reply: &Reply) -> Option<u64> {
    let Reply::Batch { refused } = reply else {
        return None;
    };
    let (index, _) = refused.iter().find(|(_, error)| *error == MetaError::EntryFull)?;
    let done = usize::try_from(*index).ok().filter(|done| *done < items.len())?;
    Some(items.iter().take(done).copied().max().unwrap_or_default())
}

/// The part of a change of attributes that is committed with the queue. The rest is committed with the file's
/// bytes: the size, and the mtime that a truncation sets.
fn queued_part(change: &AttrChange) -> AttrChange {
    let mut rest = AttrChange {
        size: None,
        ..*change
    };
    if change.size.is_some() && rest.mtime == Some(SetTime::Now) {
        rest.mtime = None;
    }
    rest
}
