//! Basic types of the metadata: inodes, directory entries, extents, locks, sessions and nodes.
//!
//! The state and the log store these types in the format postcard, which has no names. So the order of their
//! fields and variants is the stored format (docs/FORMAT.md).

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::clock::Timestamp;

/// A Raft node ID. The cluster never reuses one, not even for a machine that comes back with an empty disk.
pub type NodeId = u64;

/// An inode number. Never reused. So a late operation on a deleted file cannot hit a new one.
pub type Ino = u64;

/// The root directory's inode.
pub const ROOT_INO: Ino = 1;

/// The name of a temporary node (see [`NodeInfo::original`]) is that of its original node with this suffix.
/// No other name may contain a plus sign.
const TEMPORARY_SUFFIX: &str = "+temporary";

/// Longest name of a directory entry, bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// Longest symlink target, bytes.
pub const SYMLINK_BYTES_MAX: usize = 4095;
/// Largest extended attribute value, bytes.
pub const XATTR_BYTES_MAX: usize = 65_536;
/// Most bytes of all attribute names of an inode, each with its NUL. This is as much as listxattr can return.
pub const XATTR_LIST_BYTES_MAX: usize = 65_536;
/// Largest file, bytes (what a signed 64-bit offset can address).
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;
/// Largest number of hard links to a file.
pub const LINKS_MAX: u32 = 65_000;
/// Number of placement groups. A hash of a chunk's id selects its group, and all chunks of a group are stored
/// on the same nodes.
pub const PLACEMENT_GROUPS: u32 = 64;
/// Copies of each chunk in a new cluster.
pub const REPLICAS_DEFAULT: u32 = 3;
/// Largest chunk, bytes.
pub const CHUNK_BYTES_MAX: u32 = 1 << 20;

/// A node's connection to the cluster. The proposals of a session are numbered, and its leases and locks end
/// with it. The id is the index of the log entry that opened the session. 0 is the cluster itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct SessionId(pub u64);

impl SessionId {
    /// The cluster itself. `apply` stores no answers for it and does not detect repeats, so its proposals
    /// must be harmless if they are applied twice.
    pub const SYSTEM: Self = Self(0);
}

/// The name of a chunk, which is an immutable piece of file data: the session that created it, and a number
/// that this session counts up. No session's id is ever reused, so nodes can choose names without asking, and
/// a name never means other bytes.
///
/// The data of a small write travels in its log entry, as the *payload*. Extents refer to a payload as to a
/// chunk, with session 0 and the index of the log entry as `seq`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ChunkId {
    /// The session that created the chunk, or 0.
    pub session: u64,
    /// Number within the session, or log index.
    pub seq: u64,
}

impl ChunkId {
    /// The chunk that is the payload of the log entry at `log_index`.
    #[must_use]
    pub fn payload(log_index: u64) -> Self {
        Self {
            session: 0,
            seq: log_index,
        }
    }

    /// The log index, if this chunk is a log entry's payload.
    #[must_use]
    pub fn payload_index(self) -> Option<u64> {
        (self.session == 0).then_some(self.seq)
    }

    /// The placement group that the chunk belongs to.
    #[must_use]
    pub fn placement_group(self) -> u32 {
        let mut name = [0; 16];
        name[..8].copy_from_slice(&self.session.to_be_bytes());
        name[8..].copy_from_slice(&self.seq.to_be_bytes());
        crc32fast::hash(&name) % PLACEMENT_GROUPS
    }
}

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}.{:x}", self.session, self.seq)
    }
}

/// The type of an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FileKind {
    Regular,
    Directory,
    Symlink,
    /// A named pipe.
    Fifo,
    /// A Unix socket's name.
    Socket,
    CharDevice,
    BlockDevice,
}

/// An inode: the attributes that `stat` shows, and the state machine's own fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inode {
    /// Inode number.
    pub ino: Ino,
    /// Type of the inode.
    pub kind: FileKind,
    /// Permission bits with setuid, setgid and sticky: 0 to 0o7777.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    /// Number of links. A directory has 2 plus its subdirectories. 0 marks an orphan: an inode without a
    /// name, which stays while a node has it open.
    pub nlink: u32,
    /// Device number of a device node, in the kernel's `new_encode_dev` form, as FUSE carries it.
    pub rdev: u32,
    /// Length in bytes. For a directory the number of entries, for a symlink the length of its target.
    pub size: u64,
    /// Bytes that extents cover (st_blocks * 512).
    pub allocated_bytes: u64,
    /// Last access. Only creation and utimensat set it: reads do not change it (as with `noatime`).
    pub atime: Timestamp,
    /// Last change of contents, or the time set by utimensat. Each change of contents sets a later value than
    /// the previous one, even if the nodes' clocks differ. Only a value that is more than a day ahead is
    /// taken for wrong, and replaced.
    pub mtime: Timestamp,
    /// Last change of contents or attributes.
    pub ctime: Timestamp,
    /// Time of creation.
    pub btime: Timestamp,
    /// For a directory: its parent, or 0 if it has no name. The root is its own parent. Other inodes have 0,
    /// or 1 if they belong to a project and may have a hard link outside of it
    /// ([`Inode::may_have_outside_name`]).
    pub parent: Ino,
    /// The target of a symlink. Empty for other inodes.
    pub target: Bytes,
    /// For a directory: the cookie (the position in its listing) of the next new entry. Other inodes have
    /// [`FIRST_COOKIE`]. But an orphan can have 0 or 1 as a mark: see [`Inode::awaits_name`] and
    /// [`Inode::is_partly_freed`].
    pub next_cookie: u64,
    /// Whether any extended attribute is set.
    pub has_xattrs: bool,
    /// Counts changes of contents (data of a file, entries of a directory).
    pub data_version: u64,
    /// The mtime that the last change of contents set. The next change sets a later one, even if utimensat
    /// has changed mtime in between.
    pub contents_time: Timestamp,
    /// The project that counts this inode, or [`super::NO_PROJECT`]. A project is a directory tree whose use
    /// is counted and limited, such as a volume. An inode usually has the project of its directory.
    /// Exceptions are the top directory of a project, files that had names in several directories when one of
    /// these became a project, and trees that are just becoming a project or ceasing to be one.
    pub project: super::ProjectId,
}

impl Inode {
    /// Whether the file has never had a name, as after O_TMPFILE. No other orphan can get a name.
    #[must_use]
    pub fn awaits_name(&self) -> bool {
        self.next_cookie == 0
    }

    /// Whether the leader has begun to free this orphan, so that some of its bytes may be gone. A node that
    /// was silent at that time can still have it open, and must answer ESTALE.
    #[must_use]
    pub fn is_partly_freed(&self) -> bool {
        self.next_cookie == PARTLY_FREED_COOKIE
    }
}

/// What a name in a directory refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dirent {
    /// The inode that the name refers to.
    pub ino: Ino,
    pub kind: FileKind,
    /// Position in the directory's listing, from [`FIRST_COOKIE`] on. readdir continues after a cookie, so a
    /// directory never reuses one.
    pub cookie: u64,
}

/// The first cookie of a named entry. 1 is `.` and 2 is `..`.
pub const FIRST_COOKIE: u64 = 3;
/// See [`Inode::is_partly_freed`].
pub(crate) const PARTLY_FREED_COOKIE: u64 = 1;

/// Where the bytes of an extent are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// Allocated, never written: reads as zeros.
    Zero,
    /// In a chunk or a log payload (see [`ChunkId::payload`]).
    Chunk {
        id: ChunkId,
        /// Byte offset of the extent's first byte in the chunk.
        offset: u32,
    },
}

/// A contiguous range of a file's bytes. Extents of a file never overlap. Ranges without an extent are holes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Offset of the first byte in the file.
    pub offset: u64,
    /// Length in bytes.
    pub len: u64,
    /// Where the bytes are.
    pub source: Source,
}

impl Extent {
    /// Offset of the first byte after the extent.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.len)
    }

    /// The part of the extent that lies in `start..end`; its `len` is 0 if there is none.
    #[must_use]
    pub fn clip(&self, start: u64, end: u64) -> Self {
        let start = start.max(self.offset);
        let skipped = u32::try_from(start - self.offset).unwrap_or(u32::MAX);
        let source = match self.source {
            Source::Zero => Source::Zero,
            Source::Chunk { id, offset } => Source::Chunk {
                id,
                offset: offset.saturating_add(skipped),
            },
        };

        Self {
            offset: start,
            len: end.min(self.end()).saturating_sub(start),
            source,
        }
    }

    /// Whether `next` starts where this extent ends, both in the file and in the chunk.
    #[must_use]
    pub fn continues_in(&self, next: &Self) -> bool {
        self.end() == next.offset
            && match (self.source, next.source) {
                (Source::Zero, Source::Zero) => true,
                (
                    Source::Chunk { id, offset },
                    Source::Chunk {
                        id: next_id,
                        offset: next_offset,
                    },
                ) => id == next_id && u64::from(offset).saturating_add(self.len) == u64::from(next_offset),
                _ => false,
            }
    }
}

/// Locks of different kinds never conflict with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// fcntl byte-range locks (and open-file-description locks).
    Posix,
    /// flock locks, always on the whole file.
    Flock,
    /// Locks that Bramble takes itself, and that no flock or fcntl lock sees. Shared: a node runs the file as
    /// a binary. Exclusive: a node runs the PostgreSQL of this `postmaster.pid`, or is the holder of the
    /// exclusive volume with this directory. Only from feature level 4 on.
    Execution,
}

/// What a lock belongs to: a process or an open file description on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockOwner {
    /// The node's session.
    pub session: SessionId,
    /// The kernel's number for the lock owner. It is unique on one node while the session lasts.
    pub token: u64,
    /// Each kind of lock has lock owners of its own.
    pub kind: LockKind,
}

/// A lock on the bytes `start..=end`. An `end` of `u64::MAX` covers the rest of the file, even if it grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    pub owner: LockOwner,
    /// Process ID of the holder on its own node, for F_GETLK.
    pub pid: u32,
    /// Exclusive (write) or shared (read).
    pub exclusive: bool,
    /// First byte.
    pub start: u64,
    /// Last byte.
    pub end: u64,
}

impl Lock {
    /// Whether two lock owners cannot hold these locks at the same time.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.owner.kind == other.owner.kind
            && self.owner != other.owner
            && (self.exclusive || other.exclusive)
            && self.start <= other.end
            && other.start <= self.end
    }
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    pub id: NodeId,
    /// The node's name, unique in the cluster.
    pub name: String,
    /// IP:PORT it listens on.
    pub listen: String,
    /// The node is being removed: its chunks move away, and it gets no new placement groups.
    pub leaving: bool,
}

impl NodeInfo {
    /// The name of the node whose mount this temporary node continues. `None` if this is not a temporary
    /// node.
    ///
    /// A temporary node keeps its store in memory, because the device of its original node has failed. So it
    /// never votes, and stores no chunks.
    #[must_use]
    pub fn original(&self) -> Option<&str> {
        self.name.strip_suffix(TEMPORARY_SUFFIX)
    }

    /// Whether this is a temporary node.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        self.original().is_some()
    }

    /// The name of this node's temporary node.
    #[must_use]
    pub fn temporary_name(&self) -> String {
        format!("{}{TEMPORARY_SUFFIX}", self.name)
    }
}

/// The replicated record of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub id: SessionId,
    pub node: NodeId,
    /// The node has received the answers to all proposals with a lower number. Repeats of these are refused.
    pub ack_low_watermark: u64,
    /// The session will not commit any more chunks with a `seq` below this.
    pub chunk_low_watermark: u64,
}

/// The state of a session whose node has gone silent. The session keeps its locks, but `apply` refuses its
/// proposals until the leader resumes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Suspension {
    /// The leader has given none of the session's leases to another session.
    LeasesKept,
    /// The session is *bypassed*: a leader grants leases to others without recalling them from this session.
    /// Only that leader knows these grants, and can tell whether they conflict.
    LeasesBypassed,
    /// As `LeasesBypassed`, from feature level 14 on. It names the leader, so that the next one can ask it
    /// what it has granted.
    LeasesBypassedBy { leader: NodeId, term: u64 },
}

impl Suspension {
    /// Whether other sessions may have got leases that this one held.
    #[must_use]
    pub fn is_bypassed(self) -> bool {
        self != Self::LeasesKept
    }
}

/// What the whole filesystem or one project uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    /// Inodes in use.
    pub inodes: u64,
    /// Bytes covered by the extents of all files. Replicas do not count. For a project, this also contains
    /// the charges for its metadata (see [`super::ProjectLimits::bytes`]).
    pub allocated_bytes: u64,
}

/// Properties of the cluster that are fixed when it is created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// Random ID from `bramble init`.
    pub cluster_id: String,
    /// Copies of each chunk. Fewer if the cluster has fewer nodes.
    pub replicas: u32,
}
