//! Operations that can be proposed to the state machine, and its replies.
//!
//! A node wraps an [`Op`] in a [`Proposal`] and sends it to the leader, which appends it to Raft's log. Each
//! node then runs it with `apply`, and the proposing node passes the [`Reply`] or the [`MetaError`] to its
//! caller. A refused operation changes no file. The work of one entry is limited, so a large truncation,
//! fallocate or flush answers [`Reply::Partial`] in place of its usual reply.
//!
//! A node that misses the outcome sends the same proposal again, so the log can contain it twice. Most
//! operations would do harm if they ran twice, such as an append. So `apply` stores each answer under the
//! proposal's session and number, and gives a repeat that answer without running it. The cluster's own
//! proposals ([`SessionId::SYSTEM`]) lack this protection, and must be harmless if they run twice.
//!
//! The journal stores proposals, and the state stores replies, in the format postcard. That format has no
//! names: the order of fields and variants is the stored format. "Needs feature level N" means that all nodes
//! must run a binary that knows the operation (`levels.rs`).

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::batch::*;
use super::error::MetaError;
use super::join::JoinOp;
use super::record::SharedRecord;
use super::types::*;
use super::volume::*;
use crate::clock::Timestamp;

/// Content of a log entry: an operation that a node or the cluster proposes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The proposing session, or [`SessionId::SYSTEM`] for the cluster itself.
    pub session: SessionId,
    /// Number of the proposal in its session, from 1 on. A proposer that has missed the outcome repeats the
    /// number, and gets the first answer again. 0 with `SYSTEM`.
    pub seq: u64,
    /// The proposer has received the answers to all its proposals with a lower number, so `apply` can delete
    /// them.
    pub ack_low_watermark: u64,
    /// The session promises that no later proposal refers to one of its chunks with a lower `seq`. Nodes can
    /// then delete such a chunk if no file uses it.
    pub chunk_low_watermark: u64,
    /// The proposer's wall clock. It sets the times of files, and decides nothing.
    pub time: Timestamp,
    pub op: Op,
    /// The bytes of a small write ([`Data::Inline`]) or of flushed pieces ([`PieceData::Inline`]), or empty.
    /// The journal stores them apart from the rest.
    pub payload: Bytes,
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{} {} +{}",
            self.session.0,
            self.seq,
            self.op,
            self.payload.len()
        )
    }
}

/// Where in the file a write begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteAt {
    Offset(u64),
    /// At the end of the file at the moment when the write is applied.
    Append,
}

/// Where the written bytes are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Data {
    /// All of the proposal's payload.
    Inline,
    /// In a chunk that is durable already, on as many devices as make a majority of the voters.
    Chunk {
        id: ChunkId,
        /// Offset of the first byte in the chunk.
        offset: u32,
        /// Length in bytes.
        len: u32,
    },
}

/// Properties of an inode to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewInode {
    /// Type of the inode. A `Symlink` needs `target`.
    pub kind: FileKind,
    /// Permission bits before the umask or the default ACL is applied.
    pub mode: u32,
    /// The caller's umask. Ignored if the parent has a default ACL.
    pub umask: u32,
    pub uid: u32,
    /// The caller's gid. If the parent has setgid, the inode gets the parent's group instead.
    pub gid: u32,
    /// Device number in the kernel's encoding.
    pub rdev: u32,
    pub target: Bytes,
}

impl NewInode {
    /// A regular file of root, which all users can read.
    #[must_use]
    pub fn file() -> Self {
        Self {
            kind: FileKind::Regular,
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: Bytes::new(),
        }
    }
}

/// What a rename does if the new name exists, as the flags of renameat2.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace the entry that has the new name.
    Replace,
    /// Fail with EEXIST if the new name is taken.
    NoReplace,
    /// Swap the two entries.
    Exchange,
}

/// A time to set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The proposal's time.
    Now,
    At(Timestamp),
}

/// Attributes to change. `None` keeps the old value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AttrChange {
    /// Permission bits (0 to 0o7777). Also updates the mask of an access ACL.
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// Length in bytes. Truncates the file, or extends it with a hole.
    pub size: Option<u64>,
    pub atime: Option<SetTime>,
    pub mtime: Option<SetTime>,
    /// Clear setuid, and setgid if group-executable.
    pub kill_suid_sgid: bool,
}

/// The modes of fallocate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fallocate {
    /// Allocate holes, and extend the file.
    Allocate,
    /// Allocate holes, and keep the size.
    AllocateKeepSize,
    /// Make a hole, and keep the size.
    PunchHole,
    /// Replace the bytes with allocated zeros, and extend the file.
    ZeroRange,
    /// Replace the bytes with allocated zeros, and keep the size.
    ZeroRangeKeepSize,
}

/// XATTR_CREATE, XATTR_REPLACE or neither.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// Create the attribute or replace it.
    Set,
    /// EEXIST if the attribute exists.
    Create,
    /// ENODATA if the attribute does not exist.
    Replace,
}

/// Extents of a file whose bytes were copied into one new chunk, to free the journal or a chunk that is
/// mostly garbage. The file's contents do not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Merge {
    /// The extents that were copied, in order and without overlap. Extents that have changed since (in
    /// offset, length or source) are skipped. The others are replaced.
    pub expected: Vec<Extent>,
    /// The chunk with the bytes of `expected`, in the same order.
    pub chunk: ChunkId,
}

/// One file's part of a merge whose new chunk holds bytes of several files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileMerge {
    pub ino: Ino,
    /// As in [`Merge::expected`]. In the chunk, the bytes follow those of the previous file.
    pub expected: Vec<Extent>,
}

/// An extent whose bytes were copied into a new chunk, to free the journal or a chunk that is mostly garbage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relocation {
    pub ino: Ino,
    /// Only the parts that have not changed since then move.
    pub expected: Extent,
    /// Where its bytes begin in the new chunk.
    pub offset: u32,
}

/// An operation on the state. Names of entries are raw bytes: at most [`NAME_BYTES_MAX`], not empty, not `.`
/// or `..`, without `/` and NUL.
///
/// The log stores the numbers of the variants and the order of their fields: add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Opens a session for a node and expires the node's earlier ones. Answers [`Reply::Session`].
    OpenSession { node: NodeId },
    /// Ends a session. Its later proposals are refused, and its locks are released. If they are too many for
    /// one entry, a repeat releases more.
    ExpireSession { session: SessionId },
    /// Creates an inode with a name. Answers [`Reply::Inode`].
    Create {
        /// Directory of the new entry.
        parent: Ino,
        /// Name of the new entry. From feature level 10 on, an empty name makes a regular file without a
        /// name, as for O_TMPFILE.
        name: Bytes,
        /// Properties of the inode.
        new: NewInode,
        /// Whether a taken name is an error (EEXIST). If not, the answer is the existing inode
        /// ([`Reply::Existing`]).
        exclusive: bool,
        /// An inode number reserved with [`Op::ReserveInodes`]. `None` takes the next free one.
        ino: Option<Ino>,
    },
    /// Adds another name to an inode. Answers [`Reply::Inode`].
    Link {
        /// The inode to link.
        ino: Ino,
        /// Directory of the new entry.
        parent: Ino,
        /// Name of the new entry.
        name: Bytes,
    },
    /// Removes a name of anything but a directory. Answers [`Reply::Inode`] with the inode after the change.
    Unlink {
        /// Directory of the entry.
        parent: Ino,
        name: Bytes,
    },
    /// Removes an empty directory. Answers [`Reply::Done`].
    Rmdir {
        /// Parent of the directory to remove.
        parent: Ino,
        /// Name of the directory to remove.
        name: Bytes,
    },
    /// Renames an entry, also into another directory. Answers [`Reply::Done`].
    Rename {
        /// Old directory.
        parent: Ino,
        name: Bytes,
        new_parent: Ino,
        new_name: Bytes,
        /// What to do if the new name is taken.
        mode: RenameMode,
    },
    /// Changes attributes. Answers [`Reply::Inode`].
    SetAttr {
        ino: Ino,
        /// The new values.
        change: AttrChange,
    },
    /// Writes to a file. Answers [`Reply::Written`].
    Write {
        ino: Ino,
        /// Position of the first byte.
        at: WriteAt,
        /// The bytes to write.
        data: Data,
        /// Clear setuid, and setgid if group-executable.
        kill_suid_sgid: bool,
    },
    /// Allocates, frees or zeroes a range of a file. Answers [`Reply::Inode`].
    Fallocate {
        ino: Ino,
        what: Fallocate,
        /// Offset of the first byte.
        offset: u64,
        /// Length in bytes, not 0.
        len: u64,
    },
    /// Makes a range of a file share the chunks of another range, in the same file or another one. Stops at
    /// the end of the source. EINVAL if the two ranges overlap. Answers [`Reply::Copied`].
    CopyRange {
        source: Ino,
        /// Offset of the first byte in the source.
        source_offset: u64,
        target: Ino,
        /// Offset of the first byte in the target.
        target_offset: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Sets an extended attribute. Setting `system.posix_acl_access` also changes the mode. Answers
    /// [`Reply::Done`].
    SetXattr {
        ino: Ino,
        /// Name with its namespace.
        name: Bytes,
        value: Bytes,
        /// Whether the attribute may or must exist already.
        mode: XattrMode,
        /// Clear setgid: the caller is neither in the group nor privileged.
        kill_sgid: bool,
    },
    /// Removes an extended attribute. ENODATA if it does not exist. Answers [`Reply::Done`].
    RemoveXattr {
        ino: Ino,
        /// Name with its namespace.
        name: Bytes,
    },
    /// Takes a lock, or changes the lock owner's lock on these bytes. Answers [`Reply::Done`] or
    /// [`Reply::Blocked`].
    Lock { ino: Ino, lock: Lock },
    /// Releases the lock owner's locks on `start..=end`. Answers [`Reply::Done`].
    Unlock {
        ino: Ino,
        owner: LockOwner,
        /// First byte.
        start: u64,
        /// Last byte.
        end: u64,
    },
    /// Frees orphans: unlinked inodes that the leader has found to be open on no node. Inodes that have a
    /// name are skipped. A large file may need several of these operations. Answers [`Reply::Done`].
    Reap { inodes: Vec<Ino> },
    /// Makes extents refer to a new chunk that has the same bytes. Answers [`Reply::Done`].
    Merge {
        ino: Ino,
        /// The merged extents.
        runs: Vec<Merge>,
    },
    /// Creates the cluster's record and the root directory. EEXIST if they exist already.
    InitCluster(ClusterInfo),
    /// Adds a node with a new ID. A node with the same name is removed first. If a token hash is given, the
    /// join token is used up. Answers [`Reply::Node`].
    AddNode {
        name: String,
        /// IP:PORT on which the node listens.
        listen: String,
        /// SHA-256 of the token's secret.
        token_hash: Option<[u8; 32]>,
    },
    /// Changes the name or address of a node, or whether it drains. Answers [`Reply::Done`].
    UpdateNode(NodeInfo),
    /// Removes a node and expires its sessions.
    RemoveNode { node: NodeId },
    /// Sets the nodes of a placement group (a share of all chunks), in the order of its replication chain.
    SetPlacement {
        /// Number of the group, below [`PLACEMENT_GROUPS`].
        group: u32,
        nodes: Vec<NodeId>,
    },
    /// Adds a join token that can be used once.
    AddToken {
        /// SHA-256 of the token's secret.
        hash: [u8; 32],
        /// Validity in seconds of the leader's monotonic clock.
        valid_s: u64,
    },
    /// Removes a join token.
    ExpireToken {
        /// SHA-256 of the token's secret.
        hash: [u8; 32],
    },
    /// Reserves inode numbers, so that the proposer can acknowledge a create before it is in the log. Answers
    /// [`Reply::Reserved`].
    ReserveInodes {
        /// How many numbers, 1 to [`RESERVED_INODES_MAX`].
        count: u32,
    },
    /// Runs several operations in order, each with its own time. A refused operation changes nothing, and the
    /// next ones still run. But the batch ends at the first one that does not fit into the log entry
    /// ([`MetaError::EntryFull`]). Flushes refer to the batch's payload. Answers [`Reply::Batch`].
    Batch {
        /// The operations, at most [`BATCH_ITEMS_MAX`].
        #[serde(deserialize_with = "super::batch_items::deserialize")]
        items: Vec<BatchItem>,
    },
    /// Commits what a node has written to a file under a lease: truncates the file, then writes the pieces,
    /// then sets the attributes. ESTALE if the file is gone. Answers [`Reply::Inode`].
    Flush {
        ino: Ino,
        /// Drops the old bytes from this offset on: the file was truncated to this length before it grew
        /// again. If the file has become shorter, the old bytes after its new end are dropped in any case.
        cut: Option<u64>,
        /// The written bytes, at most [`FLUSH_PIECES_MAX`] pieces. They are ordered by offset, do not
        /// overlap, and lie within `state.size`.
        pieces: Vec<Piece>,
        /// The file's attributes after the writes. The stored ctime and contents_time stay if they are later,
        /// unless by more than a day, which means a wrong clock.
        state: FileState,
    },
    /// Changes volumes, snapshots or quotas.
    Volume(VolumeOp),
    /// Raises the cluster's feature level. A level below the current one changes nothing.
    SetFeatureLevel {
        /// The new level. Every node must support it (see [`super::FEATURE_LEVEL`]).
        level: u32,
    },
    /// Changes nothing. Every node computes a checksum of its state right after this entry, and the nodes
    /// compare their checksums. Answers [`Reply::Done`].
    Checkpoint,
    /// As [`Op::Merge`], for a chunk that holds the bytes of several files. Needs feature level 1. Answers
    /// [`Reply::Done`].
    MergeFiles {
        /// The new chunk.
        chunk: ChunkId,
        /// The files whose bytes it holds, in order.
        files: Vec<FileMerge>,
    },
    /// Adds a [temporary node](NodeInfo::original) for a node whose device has failed. It replaces an earlier
    /// one, and gets the node's session and its holds (the records of its containers' use) on volumes. Needs
    /// feature level 3. Answers [`Reply::Node`].
    AddTemporaryNode {
        /// The node whose device has failed.
        original: NodeId,
    },
    /// Removes a temporary node. The node that has its original node's name now gets its session and its
    /// holds on volumes. Needs feature level 3. Answers [`Reply::Done`].
    RemoveTemporaryNode {
        /// The temporary node.
        node: NodeId,
    },
    /// Begins or finishes a join, or shortens a token. Needs feature level 4.
    Join(JoinOp),
    /// Writes a shared record: a small named value, such as a setting. Needs feature level 5. Answers
    /// [`Reply::Done`].
    SetRecord {
        /// At most [`NAME_BYTES_MAX`] bytes.
        name: String,
        /// Its version must follow the stored one.
        record: SharedRecord,
    },
    /// As [`Op::MergeFiles`], but extents may share bytes of the new chunk. Needs feature level 8.
    Relocate {
        /// The new chunk.
        chunk: ChunkId,
        /// The extents whose bytes it holds.
        extents: Vec<Relocation>,
    },
    /// Suspends the session of a silent node, or resumes it. Changes nothing if the session has ended. Needs
    /// feature level 12. Answers [`Reply::Done`].
    SetSuspension {
        session: SessionId,
        /// `None` resumes the session.
        suspension: Option<Suspension>,
    },
}

impl Op {
    /// For a lock or an unlock: the file, the lock owner, and the first and the last byte.
    #[must_use]
    pub fn lock_change(&self) -> Option<(Ino, LockOwner, u64, u64)> {
        match *self {
            Self::Lock { ino, lock } => Some((ino, lock.owner, lock.start, lock.end)),
            Self::Unlock {
                ino,
                owner,
                start,
                end,
            } => Some((ino, owner, start, end)),
            _ => None,
        }
    }

    /// Whether the operation may be part of an [`Op::Batch`]: true for flushes, and for operations on names,
    /// attributes, extended attributes and locks.
    #[must_use]
    pub fn can_be_batched(&self) -> bool {
        matches!(
            self,
            Self::Create { .. }
                | Self::Link { .. }
                | Self::Unlink { .. }
                | Self::Rmdir { .. }
                | Self::Rename { .. }
                | Self::SetAttr { .. }
                | Self::SetXattr { .. }
                | Self::RemoveXattr { .. }
                | Self::Lock { .. }
                | Self::Unlock { .. }
                | Self::Flush { .. }
        )
    }
}

/// The result of an [`Op`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The operation succeeded without a result.
    Done,
    /// The new session.
    Session(SessionId),
    /// The inode after the change.
    Inode(Inode),
    /// The inode that already has the name.
    Existing(Inode),
    /// The bytes were written.
    Written {
        /// Offset of the first byte.
        offset: u64,
        /// The inode after the change.
        inode: Inode,
    },
    /// The range is shared.
    Copied {
        /// Number of bytes. It can be smaller than requested.
        len: u64,
        /// The target inode after the change.
        inode: Inode,
    },
    /// The lock conflicts with this one of another lock owner.
    Blocked(Lock),
    /// The new node.
    Node(NodeInfo),
    /// These inode numbers belong to the proposer now.
    Reserved {
        /// The first number. The others follow it.
        first: Ino,
    },
    /// The batch was run.
    Batch {
        /// The refused operations: index in the batch, and reason. Replies of the others are not kept.
        refused: Vec<(u32, MetaError)>,
    },
    /// The volume after the change.
    Volume(Volume),
    /// The new snapshot.
    Snapshot(Snapshot),
    /// The project after the change.
    Project(Project),
    /// The operation would change more extents than one log entry may, so only a part is done. Propose the
    /// rest.
    Partial {
        /// The part up to this offset is done. A truncation runs backwards: the part after this offset is
        /// done.
        reached: u64,
    },
}
