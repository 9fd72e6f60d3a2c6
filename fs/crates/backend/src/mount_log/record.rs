//! The records of the mount log, and their bytes. A daemon appends them to a file in memory, so that the next
//! daemon can continue its mount after a crash. `kept.rs` says what they mean together.
//!
//! A *request* is a FUSE request of the kernel, which the kernel repeats for the next daemon if it has no
//! reply. An *op* is a change of the replicated state, and a *proposal* is an op on its way into Raft's log.
//! A *session* is the node's connection to the cluster, and a *lease* its permission to use an inode without
//! asking.
//!
//! A *frame* is the length of a record (4 bytes), its CRC-32 (4 bytes), and the record in the format of
//! postcard. The log ends at the first frame that is empty, incomplete or damaged, or that this binary cannot
//! decode. So a daemon that is killed in the middle of an append leaves a valid log. The lost record was not
//! acknowledged, because a daemon appends before it replies. A frame needs no sequence number against stale
//! frames in reused memory: `memory_file.rs` writes an empty frame after each new one, before it completes
//! the new one.
//!
//! After an upgrade, the new daemon reads the log of the old one. postcard identifies variants and fields by
//! their position, so new variants come last, and nothing here may be reordered.

use std::io;

use bytes::Bytes;
use raftstore::clock::Timestamp;
use raftstore::meta::{Ino, LockKind, Op, Reply, SessionId};
use serde::{Deserialize, Serialize};

use super::losses::LossRecord;
use crate::lease::LeaseKey;

/// A lock owner on this node, for one inode: inode, kind, and the kernel's token.
pub type KeptLockOwner = (Ino, LockKind, u64);

/// What the kernel and the daemon agreed on when the filesystem was mounted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// Major and minor version of the FUSE protocol.
    pub version: (u32, u32),
    pub flags: u64,
    pub kernel_capabilities: u64,
}

/// An open file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptHandle {
    pub writes: bool,
    /// The newest session of this node that had ended before the open. A handle is from an ended session if a
    /// later one has ended since. A handle that writes can be so only in the log of a daemon up to version
    /// 0.4: later ones end the mount in that case.
    pub opened_after: SessionId,
}

/// Where the bytes of a logged write are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LoggedPayload {
    Here(Bytes),
    /// In the log's file, apart from the records.
    Apart {
        offset: u64,
        len: u64,
    },
}

/// A change that was acknowledged before it was committed. `op` and `reply` say what the change has done, not
/// only what was requested (see [`result_of`]). So the next daemon only repeats it, and need not decide the
/// request again on another state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedChange {
    /// The daemon numbers its changes from 1 on.
    pub number: u64,
    /// The kernel's request that made the change, if any.
    pub request: Option<u64>,
    pub time: Timestamp,
    /// The leases that it needed: those of inodes, and that of their project (their volume or quota).
    pub leases: Vec<LeaseKey>,
    pub op: Op,
    pub reply: Reply,
    pub(super) payload: LoggedPayload,
}

/// The change that `op` has made, if it got this reply. `None` if it has changed nothing.
#[must_use]
pub fn result_of(op: &Op, reply: &Reply) -> Option<Op> {
    match (op, reply) {
        // A blocked flock gives up the lock that its lock owner held.
        (Op::Lock { ino, lock }, Reply::Blocked(_)) => {
            (lock.owner.kind == LockKind::Flock).then_some(Op::Unlock {
                ino: *ino,
                owner: lock.owner,
                start: lock.start,
                end: lock.end,
            })
        }
        (Op::Create { .. }, Reply::Existing(_)) => None,
        _ => Some(op.clone()),
    }
}

/// A batch that is about to be proposed: changes of this node that commit as one log entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedBatch {
    /// The number of the queued change in each item. 0 for an item that commits bytes of a file.
    pub items: Vec<u64>,
    /// Once all items are committed, all queued changes up to this number are.
    pub upto: u64,
    /// For each of its files: once all items are committed, all changes of the file's bytes below this number
    /// are.
    pub files: Vec<(Ino, u64)>,
}

/// What receives the answer to a proposal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalOrigin {
    /// The last logged batch.
    Batch,
    /// The kernel's request with this number, for which this op commits directly, outside of a batch.
    Request(u64, Box<Op>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Record {
    Connection(Connection),
    /// The node works under this session from now on.
    Session(SessionId),
    /// The session has ended, with its locks, leases and uncommitted changes.
    SessionOver(SessionId),
    /// An application has opened this inode, with this handle.
    Opened(Ino, u64, KeptHandle),
    Closed(Ino, u64),
    /// The lock owner may hold locks, which it last requested through this handle.
    LockOwner(KeptLockOwner, u64),
    LockOwnerGone(KeptLockOwner),
    /// The node holds a lease. It is exclusive if the second value is true.
    Lease(LeaseKey, bool),
    LeaseGone(LeaseKey),
    Change(Box<LoggedChange>),
    /// All queued changes up to this number are committed: those of names, attributes and locks.
    QueueCommitted(u64),
    /// All changes of the file's bytes below this number are committed, or not needed any more.
    FileCommitted(Ino, u64),
    Batch(LoggedBatch),
    /// The last batch is committed and recorded.
    BatchDone,
    /// The proposal with this number of the session is about to be sent.
    Proposed(u64, ProposalOrigin),
    /// The proposal with this number is decided, with its answer unless it has changed nothing. If the number
    /// has the bit `ANSWERED`, the record has another meaning: see there.
    Decided(u64, Option<Reply>),
    /// The request with this number has made this op and got this answer, but the kernel has no reply to the
    /// request yet.
    Answer(u64, Box<(Op, Reply)>),
    Loss(LossRecord),
    /// These changes of locks have undone each other, and will never commit.
    Cancelled(Vec<u64>),
}

/// With this bit, the number in [`Record::Decided`] is that of a request, and the record says that the kernel
/// has its reply.
pub(super) const ANSWERED: u64 = 1 << 63;

/// A prefix that version 0.7.0 writes before [`Record::Loss`] and [`Record::Cancelled`], in the same frame.
/// By itself it says that the request with the number 0 has its reply. That has no effect, because no request
/// has this number. A reader must skip it, and take the record after it.
const DISGUISE: Record = Record::Decided(ANSWERED, None);

/// The bytes of a record in the log: length, checksum, contents.
pub(super) fn frame(record: &Record) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; HEAD_BYTES];
    postcard::to_extend(record, &mut bytes).map_err(io::Error::other)?;

    let (head, contents) = bytes.split_at_mut(HEAD_BYTES);
    let len = u32::try_from(contents.len()).map_err(io::Error::other)?;
    let (len_bytes, sum_bytes) = head.split_at_mut(4);
    len_bytes.copy_from_slice(&len.to_le_bytes());
    sum_bytes.copy_from_slice(&crc32fast::hash(contents).to_le_bytes());
    Ok(bytes)
}

/// The head of a frame: the length and the checksum of its contents.
pub(super) const HEAD_BYTES: usize = 8;

/// Reads the first record of `log`. Returns it with the rest of the log. `None` at the end, and for a record that a
/// killed daemon did not complete.
pub(super) fn next_record(log: &[u8]) -> Option<(Record, &[u8])> {
    let (head, rest) = log.split_at_checked(HEAD_BYTES)?;
    let (len, sum) = head.split_at(4);
    let len = u32::from_le_bytes(len.try_into().ok()?);
    let (contents, rest) = rest.split_at_checked(usize::try_from(len).ok()?)?;
    let is_whole = len > 0 && crc32fast::hash(contents).to_le_bytes() == sum;
    if !is_whole {
        return None;
    }

    let (record, behind) = postcard::take_from_bytes(contents).ok()?;
    let disguised = (record == DISGUISE).then(|| postcard::from_bytes(behind).ok());
    Some((disguised.flatten().unwrap_or(record), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_read_with_and_without_its_disguise() {
        let loss = Record::Loss(LossRecord::Complete(7));
        assert_eq!(next_record(&frame(&loss).unwrap()).unwrap().0, loss);

        let mut contents = Vec::new();
        postcard::to_extend(&(DISGUISE, &loss), &mut contents).unwrap();
        let head = [u32::try_from(contents.len()).unwrap(), crc32fast::hash(&contents)];
        let disguised = [head.map(u32::to_le_bytes).concat(), contents].concat();
        assert_eq!(next_record(&disguised).unwrap().0, loss);
    }

    #[test]
    fn fuzz_records() {
        bramble_fuzz::postcard::<Record>(&[]);
        let log = [Record::BatchDone, Record::Lease(LeaseKey::of_inode(1), true)]
            .map(|record| frame(&record).unwrap());
        bramble_fuzz::run("the mount log", &[log.concat()], &|bytes| {
            next_record(bytes).is_some()
        });
    }
}
