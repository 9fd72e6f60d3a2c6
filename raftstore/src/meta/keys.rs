//! Builds the keys of the metadata's rows.
//!
//! All tables share one ordered key-value engine. A key is the table's number, followed by the parts that
//! identify the row. Numbers are big-endian, so a scan returns the rows in numeric order, and the rows of one
//! inode or session lie together under a common prefix. The bytes are the stored format: docs/FORMAT.md lists
//! each key with its value.
//!
//! No two rows get the same key, because all numbers have a fixed width, and a part of variable length either
//! comes last or is followed by a NUL, which names cannot contain.
//!
//! A *project* is a directory tree whose use is counted, such as a volume. Each snapshot also has a project
//! number, which identifies it here. The *plain directories* are all that is in no volume. When a row changes
//! that a snapshot shows, its old version becomes a *saved row*, under the newest such snapshot's number. A
//! *cookie* is the position of a name in its directory's listing.

use std::ops::Bound;

use super::history::HistoryKind;
use super::types::*;
use super::volume::ProjectId;
use crate::kv::KeyRange;

/// First byte of each key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Table {
    /// Records that are local to the node, such as the applied index. No operation changes them.
    #[allow(dead_code, reason = "reserves the number")]
    Store = 0x00,
    Cluster = 0x01,
    Counter = 0x02,
    /// Snapshots show the five tables from here to `Extent`. Their keys begin with an inode number.
    Inode = 0x10,
    /// Each directory entry has a row here, for lookups.
    EntryByName = 0x11,
    /// Each directory entry has a second row here, in the order of readdir.
    EntryByCookie = 0x12,
    Xattr = 0x13,
    Extent = 0x14,
    /// Inodes without a name, which the leader frees once no node has them open.
    Orphan = 0x15,
    Project = 0x16,
    Volume = 0x17,
    Snapshot = 0x18,
    /// The users of each volume, such as containers.
    Hold = 0x19,
    /// Directories that have lost their name, and whose contents the leader is removing.
    Doomed = 0x1a,
    /// Files of a new project, whose extents its use does not contain yet.
    UncountedFile = 0x1b,
    /// The bytes that each file has allocated and not written.
    Reservation = 0x1c,
    /// Directories of a new project, whose entries have not all joined the project yet.
    UnreadDirectory = 0x1d,
    /// How many bytes of a chunk each file uses. A chunk without a row is garbage, unless its writer may
    /// still propose one.
    ChunkRef = 0x20,
    Lock = 0x30,
    /// The inodes on which each session has locks, to release them at its end.
    SessionLock = 0x31,
    Session = 0x38,
    /// The results of recent proposals, for their repeats.
    Answer = 0x39,
    Suspension = 0x3a,
    Node = 0x40,
    Placement = 0x41,
    Token = 0x42,
    PendingJoin = 0x43,
    SharedRecord = 0x44,
    /// Old versions of rows, which snapshots show.
    SavedRow = 0x50,
    /// The same rows ordered by snapshot, to find them after its removal.
    SavedKey = 0x51,
    /// The list of the snapshots of each project.
    History = 0x52,
    /// The top directory and the source of each snapshot.
    SnapshotTree = 0x53,
    /// Hard links in one project to files of another.
    CrossProjectFiles = 0x54,
    /// The positions of the leader's background passes over rows.
    RowScan = 0x55,
    /// Unfinished clones and restores.
    TreeCopy = 0x56,
    /// What each unfinished clone or restore has left to do.
    CopyWork = 0x57,
    /// The directories that each snapshot of the plain directories hides.
    LeftOut = 0x58,
    /// For a project that was a plain directory: the last snapshot of the plain directories that shows it.
    LastOutside = 0x59,
    /// The records of removed volumes that still have snapshots.
    RemovedVolume = 0x5a,
    /// The first log entry that has changed the files of each snapshot.
    FirstChange = 0x5b,
}

/// Numbers that are stored under one key each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Counter {
    NextIno = 0x01,
    NextNode = 0x02,
    Usage = 0x03,
    NextProject = 0x04,
    FeatureLevel = 0x05,
    /// The first inode whose attributes and link target count for its project's bytes. Older inodes were
    /// never charged for them.
    FirstCharged = 0x06,
    /// The list of unfinished [`super::volume_tables::Recount`]s.
    Recounts = 0x07,
    /// See [`super::volume_tables::prune_position`].
    PrunePosition = 0x08,
    /// The total of [`Table::Reservation`].
    ReservedBytes = 0x09,
    /// The number of the next snapshot of the plain directories. See [`super::history::OUTSIDE_NUMBERS`].
    NextOutsideSnapshot = 0x0a,
}

/// A key under construction.
struct Key(Vec<u8>);

impl Key {
    fn new(table: Table) -> Self {
        // Enough for the key of a lock, the longest one without a name.
        let mut bytes = Vec::with_capacity(34);
        bytes.push(table as u8);
        Self(bytes)
    }

    fn u64(mut self, part: u64) -> Self {
        self.0.extend_from_slice(&part.to_be_bytes());
        self
    }

    fn bytes(mut self, part: &[u8]) -> Self {
        self.0.extend_from_slice(part);
        self
    }
}

/// Prefix of all keys of a table.
pub(crate) fn table(table: Table) -> Vec<u8> {
    Key::new(table).0
}

pub(crate) fn cluster() -> Vec<u8> {
    Key::new(Table::Cluster).0
}

pub(crate) fn counter(counter: Counter) -> Vec<u8> {
    Key::new(Table::Counter).bytes(&[counter as u8]).0
}

pub(crate) fn inode(ino: Ino) -> Vec<u8> {
    Key::new(Table::Inode).u64(ino).0
}

pub(crate) fn entry_by_name(parent: Ino, name: &[u8]) -> Vec<u8> {
    Key::new(Table::EntryByName).u64(parent).bytes(name).0
}

pub(crate) fn entry_by_cookie(parent: Ino, cookie: u64) -> Vec<u8> {
    Key::new(Table::EntryByCookie).u64(parent).u64(cookie).0
}

/// With an empty name: the prefix of an inode's attributes.
pub(crate) fn xattr(ino: Ino, name: &[u8]) -> Vec<u8> {
    Key::new(Table::Xattr).u64(ino).bytes(name).0
}

/// Extents are stored by their end, so that one forward scan finds those that intersect a range.
pub(crate) fn extent(ino: Ino, end: u64) -> Vec<u8> {
    Key::new(Table::Extent).u64(ino).u64(end).0
}

/// Extents of `ino` that end after `offset`.
pub(crate) fn extents_ending_after(ino: Ino, offset: u64) -> KeyRange {
    (
        Bound::Excluded(extent(ino, offset)),
        Bound::Included(extent(ino, u64::MAX)),
    )
}

pub(crate) fn orphan(ino: Ino) -> Vec<u8> {
    Key::new(Table::Orphan).u64(ino).0
}

pub(crate) fn project(id: ProjectId) -> Vec<u8> {
    of_project(Table::Project, id)
}

/// A key that consists of the number of a project, or a prefix that ends with it.
pub(crate) fn of_project(table: Table, id: ProjectId) -> Vec<u8> {
    Key::new(table).bytes(&id.to_be_bytes()).0
}

/// An entry of `project` whose file belongs to another project.
pub(crate) fn cross_project_name(project: ProjectId, directory: Ino, cookie: u64) -> Vec<u8> {
    Key(of_project(Table::CrossProjectFiles, project))
        .u64(directory)
        .u64(cookie)
        .0
}

/// The inode that the row with this key belongs to. `None` for the tables that snapshots do not show.
pub(crate) fn inode_of(row: &[u8]) -> Option<Ino> {
    let is_shown = (Table::Inode as u8..=Table::Extent as u8).contains(row.first()?);
    if is_shown { u64_at(row, 1) } else { None }
}

/// The old version of the row with the key `row` that is saved for a snapshot.
///
/// Within a table, the keys either have one length, or end with a name, and names contain no NUL. So with
/// this separator, saved rows sort like the rows themselves, even if one name is a prefix of another, and the
/// versions of one row lie together, oldest first.
pub(crate) fn saved_row(row: &[u8], snapshot: ProjectId) -> Vec<u8> {
    let key = Key::new(Table::SavedRow).bytes(row).bytes(b"\0");
    key.bytes(&snapshot.to_be_bytes()).0
}

/// The inverse of [`saved_row`]: the key of the original row.
pub(crate) fn row_of_saved_row(key: &[u8]) -> &[u8] {
    let end = key.len().saturating_sub(1 + size_of::<ProjectId>());
    key.get(1..end).unwrap_or_default()
}

/// The versions of a row that are saved for this snapshot or a later one. Snapshots of volumes and those of
/// the plain directories have separate ranges of numbers, and the result stays in the range of `snapshot`.
pub(crate) fn saved_since(row: &[u8], snapshot: ProjectId) -> KeyRange {
    (
        Bound::Included(saved_row(row, snapshot)),
        Bound::Excluded(saved_row(row, HistoryKind::of(snapshot).numbers().end)),
    )
}

/// The range with the saved versions of all rows in a range of one table.
pub(crate) fn saved_rows((start, end): &KeyRange) -> KeyRange {
    let before = |row: &[u8]| Key::new(Table::SavedRow).bytes(row).0;
    let start = match start {
        Bound::Included(row) => Bound::Included(before(row)),
        Bound::Excluded(row) => Bound::Excluded(saved_row(row, ProjectId::MAX)),
        Bound::Unbounded => Bound::Included(table(Table::SavedRow)),
    };
    let end = match end {
        Bound::Included(row) => Bound::Included(saved_row(row, ProjectId::MAX)),
        Bound::Excluded(row) => Bound::Excluded(before(row)),
        Bound::Unbounded => Bound::Excluded(table(Table::SavedKey)),
    };
    (start, end)
}

/// Lists a row that is saved under a snapshot's number. With an empty row: the prefix of that list.
pub(crate) fn saved_key(snapshot: ProjectId, row: &[u8]) -> Vec<u8> {
    Key(of_project(Table::SavedKey, snapshot)).bytes(row).0
}

/// The inverse of [`saved_key`]: the key of the original row.
pub(crate) fn row_of_saved_key(key: &[u8]) -> &[u8] {
    key.get(1 + size_of::<ProjectId>()..).unwrap_or_default()
}

/// An inode of an unfinished clone or restore, whose rows are not all copied yet.
pub(crate) fn copy_task(copy: ProjectId, ino: Ino) -> Vec<u8> {
    Key(of_project(Table::CopyWork, copy)).bytes(&[0]).u64(ino).0
}

/// A file with several names that a clone or restore has copied already. The value is the new inode.
pub(crate) fn copied_link(copy: ProjectId, original: Ino) -> Vec<u8> {
    Key(of_project(Table::CopyWork, copy)).bytes(&[1]).u64(original).0
}

pub(crate) fn volume(name: &str) -> Vec<u8> {
    Key::new(Table::Volume).bytes(name.as_bytes()).0
}

pub(crate) fn removed_volume(name: &str) -> Vec<u8> {
    Key::new(Table::RemovedVolume).bytes(name.as_bytes()).0
}

/// With an empty name: the prefix of a volume's snapshots. Names contain no NUL.
pub(crate) fn snapshot(volume: &str, name: &str) -> Vec<u8> {
    let volume = Key::new(Table::Snapshot).bytes(volume.as_bytes());
    volume.bytes(b"\0").bytes(name.as_bytes()).0
}

/// Prefix of the holds on a volume.
pub(crate) fn holds(volume: &str) -> Vec<u8> {
    Key::new(Table::Hold).bytes(volume.as_bytes()).bytes(b"\0").0
}

pub(crate) fn hold(volume: &str, node: NodeId, id: &str) -> Vec<u8> {
    Key(holds(volume)).u64(node).bytes(id.as_bytes()).0
}

/// A directory whose tree is being removed.
pub(crate) fn doomed(ino: Ino) -> Vec<u8> {
    Key::new(Table::Doomed).u64(ino).0
}

/// A file of a new project, with extents that the project's use does not contain yet.
pub(crate) fn uncounted_file(project: ProjectId, ino: Ino) -> Vec<u8> {
    Key(of_project(Table::UncountedFile, project)).u64(ino).0
}

/// A directory of a new project, with entries whose inodes have not joined the project yet.
pub(crate) fn unread_directory(project: ProjectId, ino: Ino) -> Vec<u8> {
    Key(of_project(Table::UnreadDirectory, project)).u64(ino).0
}

pub(crate) fn reservation(ino: Ino) -> Vec<u8> {
    Key::new(Table::Reservation).u64(ino).0
}

pub(crate) fn chunk_ref(id: ChunkId, ino: Ino) -> Vec<u8> {
    Key::new(Table::ChunkRef).u64(id.session).u64(id.seq).u64(ino).0
}

/// Prefix of all references to a chunk.
pub(crate) fn chunk(id: ChunkId) -> Vec<u8> {
    Key::new(Table::ChunkRef).u64(id.session).u64(id.seq).0
}

fn lock_kind(kind: LockKind) -> u8 {
    match kind {
        LockKind::Posix => 0,
        LockKind::Flock => 1,
        LockKind::Execution => 2,
    }
}

pub(crate) fn lock(ino: Ino, owner: LockOwner, start: u64) -> Vec<u8> {
    Key(locks_of_owner(ino, owner)).u64(start).0
}

/// Prefix of all locks on an inode.
pub(crate) fn locks(ino: Ino) -> Vec<u8> {
    Key::new(Table::Lock).u64(ino).0
}

/// Prefix of a session's locks on an inode.
pub(crate) fn locks_of_session(ino: Ino, session: SessionId) -> Vec<u8> {
    Key(locks(ino)).u64(session.0).0
}

/// Prefix of a lock owner's locks on an inode.
pub(crate) fn locks_of_owner(ino: Ino, owner: LockOwner) -> Vec<u8> {
    Key(locks_of_session(ino, owner.session))
        .bytes(&[lock_kind(owner.kind)])
        .u64(owner.token)
        .0
}

pub(crate) fn session_lock(session: SessionId, ino: Ino) -> Vec<u8> {
    Key::new(Table::SessionLock).u64(session.0).u64(ino).0
}

/// Prefix of the inodes on which a session has locks.
pub(crate) fn session_locks(session: SessionId) -> Vec<u8> {
    Key::new(Table::SessionLock).u64(session.0).0
}

pub(crate) fn session(id: SessionId) -> Vec<u8> {
    Key::new(Table::Session).u64(id.0).0
}

pub(crate) fn suspension(session: SessionId) -> Vec<u8> {
    Key::new(Table::Suspension).u64(session.0).0
}

pub(crate) fn answer(session: SessionId, seq: u64) -> Vec<u8> {
    Key::new(Table::Answer).u64(session.0).u64(seq).0
}

/// Prefix of the stored answers to a session's proposals.
pub(crate) fn answers(session: SessionId) -> Vec<u8> {
    Key::new(Table::Answer).u64(session.0).0
}

pub(crate) fn node(id: NodeId) -> Vec<u8> {
    Key::new(Table::Node).u64(id).0
}

pub(crate) fn placement(group: u32) -> Vec<u8> {
    Key::new(Table::Placement).bytes(&group.to_be_bytes()).0
}

pub(crate) fn shared_record(name: &str) -> Vec<u8> {
    Key::new(Table::SharedRecord).bytes(name.as_bytes()).0
}

pub(crate) fn pending_join(node: NodeId) -> Vec<u8> {
    Key::new(Table::PendingJoin).u64(node).0
}

pub(crate) fn token(hash: &[u8; 32]) -> Vec<u8> {
    Key::new(Table::Token).bytes(hash).0
}

/// The big-endian number at byte `at` of a key, or `None` if the key is too short.
pub(crate) fn u64_at(key: &[u8], at: usize) -> Option<u64> {
    let part = key.get(at..at.checked_add(8)?)?;
    Some(u64::from_be_bytes(part.try_into().ok()?))
}
