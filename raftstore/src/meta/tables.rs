//! Typed reads of the metadata's rows: each function builds a key or a range, and decodes what it finds.
//!
//! They take any source of rows, so the same code serves [`super::Reader`], the transaction of `apply` and
//! the overlay of uncommitted changes. `keys.rs` has the layout of the keys. They begin with one byte for the
//! table, so their numbers of 8 bytes lie at the offsets 1, 9 and 17.
//!
//! Most snapshots of volumes have no rows of their own. The number of an inode in such a snapshot contains
//! that of the snapshot, which `split_ino` detects. The functions for inodes, names, extended attributes and
//! ranges of extents then call themselves on a `SnapshotView`, which shows the volume's rows as they were,
//! and translate the inode numbers in the result. The inner call has the volume's inode number, so it
//! recurses no further. The other functions read only present rows, and find nothing for an inode of such a
//! snapshot.
//!
//! Nothing here takes a lock. A function that reads more than once sees one state only if its source is
//! frozen, or is the transaction of `apply`.
//!
//! A file *shows* the bytes of a chunk that its extents refer to. A *log payload* is the data of a small
//! write in its log entry, and counts as a chunk of session 0. A *cookie* is the position of a name in its
//! directory's listing.

use std::ops::Bound;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::history::{SnapshotView, split_ino};
use super::keys::{self, Counter, Table};
use super::reader::{ChunkUse, DirItem, LivePayload};
use super::types::*;
use super::value;
use crate::kv::{KvError, Pair, Read, Scan, prefix_range};

/// Value in the table of directory entries by cookie.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NamedEntry {
    pub(crate) name: Bytes,
    pub(crate) ino: Ino,
    pub(crate) kind: FileKind,
}

/// Value in the table of extents. The key contains the extent's end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExtentValue {
    pub(crate) len: u64,
    pub(crate) source: Source,
}

/// Reads and decodes one row. `what` names it in the error if it is damaged.
pub(super) fn get<T: DeserializeOwned>(kv: &dyn Read, what: &str, key: &[u8]) -> Result<Option<T>, KvError> {
    kv.get(key)?.map(|coded| value::decode(what, &coded)).transpose()
}

pub(super) fn prefixed<'a>(kv: &'a dyn Read, prefix: &[u8]) -> Scan<'a> {
    kv.scan(prefix_range(prefix), false)
}

/// The number at byte `at` of a stored key.
pub(super) fn number(what: &str, key: &[u8], at: usize) -> Result<u64, KvError> {
    keys::u64_at(key, at).ok_or_else(|| KvError::Damaged(format!("{what} has a key of {} bytes", key.len())))
}

/// Whether any key starts with `prefix`.
pub(crate) fn any(kv: &dyn Read, prefix: &[u8]) -> Result<bool, KvError> {
    Ok(prefixed(kv, prefix).next().transpose()?.is_some())
}

pub(crate) fn counter(kv: &dyn Read, counter: Counter) -> Result<Option<u64>, KvError> {
    get(kv, "a counter", &keys::counter(counter))
}

pub(crate) fn feature_level(kv: &dyn Read) -> Result<u32, KvError> {
    let level = counter(kv, Counter::FeatureLevel)?.unwrap_or(0);
    u32::try_from(level).map_err(|_| KvError::Damaged(format!("the feature level is {level}")))
}

pub(crate) fn usage(kv: &dyn Read) -> Result<Usage, KvError> {
    Ok(get(kv, "the usage", &keys::counter(Counter::Usage))?.unwrap_or_default())
}

/// The bytes that all files have allocated and not written, as by fallocate.
pub(crate) fn reserved_bytes(kv: &dyn Read) -> Result<u64, KvError> {
    Ok(counter(kv, Counter::ReservedBytes)?.unwrap_or(0))
}

pub(crate) fn reserved_bytes_of(kv: &dyn Read, ino: Ino) -> Result<u64, KvError> {
    Ok(get(kv, "a reservation", &keys::reservation(ino))?.unwrap_or(0))
}

/// Up to `files_max` files that have reserved bytes, from the lowest inode number on.
pub(crate) fn reserving_files(kv: &dyn Read, files_max: usize) -> Result<Vec<Ino>, KvError> {
    kv.scan(prefix_range(&keys::table(Table::Reservation)), false)
        .take(files_max)
        .map(|pair| number("a reservation", &pair?.0, 1))
        .collect()
}

pub(crate) fn cluster(kv: &dyn Read) -> Result<Option<ClusterInfo>, KvError> {
    get(kv, "the cluster's record", &keys::cluster())
}

pub(crate) fn inode(kv: &dyn Read, ino: Ino) -> Result<Option<Inode>, KvError> {
    if split_ino(ino).is_some() {
        let found = SnapshotView::read(kv, ino, |view, ino| {
            Ok(inode(view, ino)?.map(|inode| view.show_inode(inode)))
        });
        return Ok(found?.flatten());
    }
    kv.get(&keys::inode(ino))?
        .map(|coded| value::decode_inode(&coded))
        .transpose()
}

pub(crate) fn entry(kv: &dyn Read, parent: Ino, name: &[u8]) -> Result<Option<Dirent>, KvError> {
    if split_ino(parent).is_some() {
        let found = SnapshotView::read(kv, parent, |view, parent| {
            Ok(entry(view, parent, name)?.map(|entry| view.show_entry(entry)))
        });
        return Ok(found?.flatten());
    }
    get(kv, "a directory entry", &keys::entry_by_name(parent, name))
}

/// Up to `items_max` entries of `parent` with cookies above `after`, in the order of readdir.
pub(crate) fn list(
    kv: &dyn Read,
    parent: Ino,
    after: u64,
    items_max: usize,
) -> Result<Vec<DirItem>, KvError> {
    if split_ino(parent).is_some() {
        let found = SnapshotView::read(kv, parent, |view, parent| {
            let mut items = list(view, parent, after, items_max)?;
            for item in &mut items {
                item.entry = view.show_entry(item.entry);
            }
            Ok(items)
        });
        return Ok(found?.unwrap_or_default());
    }

    let Some(from) = after.checked_add(1) else {
        return Ok(Vec::new());
    };

    // The prefix is the table and the directory.
    let (_, end) = prefix_range(&keys::entry_by_cookie(parent, 0)[..9]);
    let range = (Bound::Included(keys::entry_by_cookie(parent, from)), end);
    kv.scan(range, false)
        .take(items_max)
        .map(|pair| dir_item(&pair?))
        .collect()
}

/// Decodes a row of the entries by cookie.
pub(super) fn dir_item((key, coded): &Pair) -> Result<DirItem, KvError> {
    let cookie = number("a directory entry", key, 9)?;
    let NamedEntry { name, ino, kind } = value::decode("a directory entry", coded)?;
    Ok(DirItem {
        name,
        entry: Dirent { ino, kind, cookie },
    })
}

pub(crate) fn xattr(kv: &dyn Read, ino: Ino, name: &[u8]) -> Result<Option<Bytes>, KvError> {
    if split_ino(ino).is_some() {
        return Ok(SnapshotView::read(kv, ino, |view, ino| xattr(view, ino, name))?.flatten());
    }
    get(kv, "an extended attribute", &keys::xattr(ino, name))
}

/// Size of an inode's extended attributes: stored names and values.
pub(crate) fn xattr_bytes(kv: &dyn Read, ino: Ino) -> Result<usize, KvError> {
    let mut bytes = 0;
    for pair in prefixed(kv, &keys::xattr(ino, b"")) {
        let (key, coded) = pair?;
        bytes += xattr_row_bytes(&key, &coded);
    }
    Ok(bytes)
}

/// Size of one extended attribute: its stored name and value.
pub(crate) fn xattr_row_bytes(key: &[u8], coded: &[u8]) -> usize {
    key.len().saturating_sub(keys::xattr(0, b"").len()) + coded.len()
}

/// Whether an inode's extended attributes and symlink target count for its project (its volume or quota).
/// Inodes that are older than this rule were never charged, so removing them must not reduce the project's
/// use.
pub(crate) fn is_charged(kv: &dyn Read, ino: Ino) -> Result<bool, KvError> {
    Ok(counter(kv, Counter::FirstCharged)?.is_some_and(|first| ino >= first))
}

pub(crate) fn xattr_names(kv: &dyn Read, ino: Ino) -> Result<Vec<Bytes>, KvError> {
    if split_ino(ino).is_some() {
        return Ok(SnapshotView::read(kv, ino, |view, ino| xattr_names(view, ino))?.unwrap_or_default());
    }
    prefixed(kv, &keys::xattr(ino, b""))
        .map(|pair| Ok(pair?.0.slice(9..)))
        .collect()
}

/// Whether the file has exactly this extent. Not for inodes of snapshots.
pub(super) fn has_extent(kv: &dyn Read, ino: Ino, wanted: &Extent) -> Result<bool, KvError> {
    let key = keys::extent(ino, wanted.end());
    kv.get(&key)?
        .map_or(Ok(false), |coded| Ok(extent(&key, &coded)? == *wanted))
}

/// Decodes a row of the table of extents.
pub(super) fn extent(key: &[u8], coded: &[u8]) -> Result<Extent, KvError> {
    let ExtentValue { len, source } = value::decode("an extent", coded)?;
    let end = number("an extent", key, 9)?;
    match end.checked_sub(len) {
        Some(offset) if len > 0 => Ok(Extent { offset, len, source }),
        _ => Err(KvError::Damaged(format!(
            "an extent that ends at {end} has the length {len}"
        ))),
    }
}

pub(crate) fn extent_ending_at(kv: &dyn Read, ino: Ino, end: u64) -> Result<Option<Extent>, KvError> {
    let key = keys::extent(ino, end);
    kv.get(&key)?.map(|coded| extent(&key, &coded)).transpose()
}

/// Up to `extents_max` extents that intersect `offset..end`, in order. One scan reads them, so they belong to
/// the same moment.
pub(crate) fn extents(
    kv: &dyn Read,
    ino: Ino,
    offset: u64,
    end: u64,
    extents_max: usize,
) -> Result<Vec<Extent>, KvError> {
    if split_ino(ino).is_some() {
        let found = SnapshotView::read(kv, ino, |view, ino| extents(view, ino, offset, end, extents_max))?;
        // An empty list would mean a hole, and an application would read zeros. `apply` never gets this
        // error, because it fails earlier, when it looks for the file's inode.
        return found.ok_or_else(|| KvError::Io("the snapshot was removed".into()));
    }

    let mut found = Vec::new();
    if offset >= end {
        return Ok(found);
    }

    for pair in kv
        .scan(keys::extents_ending_after(ino, offset), false)
        .take(extents_max)
    {
        let (key, coded) = pair?;
        let extent = extent(&key, &coded)?;
        if extent.offset >= end {
            break;
        }
        found.push(extent);
        if extent.end() >= end {
            // Do not ask for the next row: the engine may have to skip many deleted rows to find it.
            break;
        }
    }
    Ok(found)
}

/// Up to `extents_max` extents that end after `offset` and before `end`, the last one first.
pub(crate) fn last_extents(
    kv: &dyn Read,
    ino: Ino,
    (offset, end): (u64, u64),
    extents_max: usize,
) -> Result<Vec<Extent>, KvError> {
    let range = (
        Bound::Excluded(keys::extent(ino, offset)),
        Bound::Excluded(keys::extent(ino, end)),
    );
    kv.scan(range, true)
        .take(extents_max)
        .map(|pair| pair.and_then(|(key, coded)| extent(&key, &coded)))
        .collect()
}

/// Whether more than `extents_max` extents end after `offset`.
pub(crate) fn has_more_extents(
    kv: &dyn Read,
    ino: Ino,
    offset: u64,
    extents_max: usize,
) -> Result<bool, KvError> {
    let next = kv
        .scan(keys::extents_ending_after(ino, offset), false)
        .nth(extents_max);
    Ok(next.transpose()?.is_some())
}

pub(crate) fn locks_with(kv: &dyn Read, prefix: &[u8]) -> Result<Vec<Lock>, KvError> {
    prefixed(kv, prefix)
        .map(|pair| value::decode("a lock", &pair?.1))
        .collect()
}

/// Whether any inode from the lowest to the highest of `inodes` has a lock.
pub(crate) fn has_locks_between(kv: &dyn Read, inodes: &[Ino]) -> Result<bool, KvError> {
    let Some((first, last)) = inodes.iter().min().zip(inodes.iter().max()) else {
        return Ok(false);
    };
    let range = (
        Bound::Included(keys::locks(*first)),
        prefix_range(&keys::locks(*last)).1,
    );
    Ok(kv.scan(range, false).next().transpose()?.is_some())
}

/// Up to `inodes_max` inodes on which a session has locks.
pub(crate) fn locked_inodes(
    kv: &dyn Read,
    session: SessionId,
    inodes_max: usize,
) -> Result<Vec<Ino>, KvError> {
    prefixed(kv, &keys::session_locks(session))
        .take(inodes_max)
        .map(|pair| number("a session's lock", &pair?.0, 9))
        .collect()
}

/// The first expired session that still has locks. Reads one row for each session with locks. The state may
/// change between the reads. But a session exists before its first lock, and never returns once it has ended,
/// so a live one is never reported.
pub(crate) fn expired_lock_holder(kv: &dyn Read) -> Result<Option<SessionId>, KvError> {
    let (start, end) = prefix_range(&keys::table(Table::SessionLock));
    let mut from = start;
    while let Some(pair) = kv.scan((from, end.clone()), false).next() {
        let id = SessionId(number("a session's lock", &pair?.0, 1)?);
        if session(kv, id)?.is_none() {
            return Ok(Some(id));
        }
        from = Bound::Excluded(keys::session_lock(id, Ino::MAX));
    }
    Ok(None)
}

pub(crate) fn session(kv: &dyn Read, id: SessionId) -> Result<Option<Session>, KvError> {
    get(kv, "a session", &keys::session(id))
}

pub(crate) fn suspension(kv: &dyn Read, id: SessionId) -> Result<Option<Suspension>, KvError> {
    get(kv, "a suspension", &keys::suspension(id))
}

pub(crate) fn sessions(kv: &dyn Read) -> Result<Vec<Session>, KvError> {
    prefixed(kv, &keys::table(Table::Session))
        .map(|pair| value::decode("a session", &pair?.1))
        .collect()
}

pub(crate) fn node(kv: &dyn Read, id: NodeId) -> Result<Option<NodeInfo>, KvError> {
    get(kv, "a node", &keys::node(id))
}

pub(crate) fn nodes(kv: &dyn Read) -> Result<Vec<NodeInfo>, KvError> {
    prefixed(kv, &keys::table(Table::Node))
        .map(|pair| value::decode("a node", &pair?.1))
        .collect()
}

pub(crate) fn placement(kv: &dyn Read, group: u32) -> Result<Vec<NodeId>, KvError> {
    Ok(get(kv, "a placement group", &keys::placement(group))?.unwrap_or_default())
}

pub(crate) fn token(kv: &dyn Read, hash: &[u8; 32]) -> Result<Option<u64>, KvError> {
    get(kv, "a join token", &keys::token(hash))
}

pub(crate) fn tokens(kv: &dyn Read) -> Result<Vec<([u8; 32], u64)>, KvError> {
    let token = |pair: Result<Pair, KvError>| {
        let (key, coded) = pair?;
        let hash = key.get(1..).and_then(|hash| hash.try_into().ok());
        let hash = hash.ok_or_else(|| KvError::Damaged("a join token's key has a wrong length".into()))?;
        Ok((hash, value::decode("a join token", &coded)?))
    };
    prefixed(kv, &keys::table(Table::Token)).map(token).collect()
}

/// Bytes of a chunk that a file shows.
pub(crate) fn chunk_ref(kv: &dyn Read, id: ChunkId, ino: Ino) -> Result<u64, KvError> {
    Ok(get(kv, "a chunk reference", &keys::chunk_ref(id, ino))?.unwrap_or(0))
}

/// Whether any file or snapshot refers to the chunk.
pub(crate) fn chunk_is_live(kv: &dyn Read, id: ChunkId) -> Result<bool, KvError> {
    any(kv, &keys::chunk(id))
}

/// As [`chunk_is_live`], but faster just after `ino` has lost its reference.
///
/// A thousand small files can share a chunk, and applications tend to change them in the order of their
/// inodes. A scan from the start would then skip ever more deleted rows, so this one begins after `ino`.
pub(crate) fn chunk_is_live_near(kv: &dyn Read, id: ChunkId, ino: Ino) -> Result<bool, KvError> {
    let later = (
        Bound::Excluded(keys::chunk_ref(id, ino)),
        Bound::Included(keys::chunk_ref(id, Ino::MAX)),
    );
    Ok(kv.scan(later, false).next().transpose()?.is_some() || chunk_is_live(kv, id)?)
}

/// Bytes of a chunk that all files show. Counting stops at `bytes_max`, since thousands of snapshots may
/// refer to a chunk.
pub(crate) fn chunk_live_bytes(kv: &dyn Read, id: ChunkId, bytes_max: u64) -> Result<u64, KvError> {
    let mut live_bytes = 0_u64;
    for pair in prefixed(kv, &keys::chunk(id)) {
        live_bytes = live_bytes.saturating_add(value::decode("a chunk reference", &pair?.1)?);
        if live_bytes >= bytes_max {
            break;
        }
    }
    Ok(live_bytes)
}

fn chunk_of(key: &[u8]) -> Result<ChunkId, KvError> {
    let what = "a chunk reference";
    Ok(ChunkId {
        session: number(what, key, 1)?,
        seq: number(what, key, 9)?,
    })
}

/// Where the references to chunks after `after` begin. Skips session 0, whose chunks are log payloads.
fn chunks_after(after: Option<ChunkId>) -> Bound<Vec<u8>> {
    let first = ChunkId { session: 1, seq: 0 };
    match after.filter(|id| *id >= first) {
        Some(id) => Bound::Excluded(keys::chunk_ref(id, u64::MAX)),
        None => Bound::Included(keys::chunk(first)),
    }
}

/// Up to `chunks_max` chunks after `after` that have references. Without log payloads.
pub(crate) fn chunks(
    kv: &dyn Read,
    after: Option<ChunkId>,
    chunks_max: usize,
) -> Result<Vec<ChunkId>, KvError> {
    let (_, end) = prefix_range(&keys::table(Table::ChunkRef));
    let mut found: Vec<ChunkId> = Vec::new();
    for pair in kv.scan((chunks_after(after), end), false) {
        let id = chunk_of(&pair?.0)?;
        if found.last() != Some(&id) {
            if found.len() >= chunks_max {
                break;
            }
            found.push(id);
        }
    }
    Ok(found)
}

/// Up to `chunks_max` chunks after `after`, each with all files that refer to it. Without log payloads.
pub(crate) fn chunk_uses(
    kv: &dyn Read,
    after: Option<ChunkId>,
    chunks_max: usize,
) -> Result<Vec<ChunkUse>, KvError> {
    let (_, end) = prefix_range(&keys::table(Table::ChunkRef));
    let mut found: Vec<ChunkUse> = Vec::new();
    for pair in kv.scan((chunks_after(after), end), false) {
        let (key, coded) = pair?;
        let id = chunk_of(&key)?;
        if found.last().is_none_or(|chunk| chunk.id != id) {
            if found.len() >= chunks_max {
                break;
            }
            found.push(ChunkUse {
                id,
                files: Vec::new(),
            });
        }
        if let Some(chunk) = found.last_mut() {
            chunk.files.push(chunk_user(&key, &coded)?);
        }
    }
    Ok(found)
}

pub(crate) fn chunk_use(kv: &dyn Read, id: ChunkId) -> Result<ChunkUse, KvError> {
    let files = prefixed(kv, &keys::chunk(id))
        .map(|pair| pair.and_then(|(key, coded)| chunk_user(&key, &coded)))
        .collect::<Result<_, _>>()?;
    Ok(ChunkUse { id, files })
}

/// The file of a chunk reference, and the bytes that it uses.
fn chunk_user(key: &[u8], coded: &[u8]) -> Result<(Ino, u64), KvError> {
    let what = "a chunk reference";
    Ok((number(what, key, 17)?, value::decode(what, coded)?))
}

/// Up to `items_max` references to log payloads, from the log index `from` on.
pub(crate) fn live_payloads(kv: &dyn Read, from: u64, items_max: usize) -> Result<Vec<LivePayload>, KvError> {
    let start = keys::chunk(ChunkId::payload(from));
    // The prefix is the table and session 0.
    let (_, end) = prefix_range(&start[..9]);
    let item = |pair: Result<Pair, KvError>| {
        let (key, coded) = pair?;
        let (ino, live_bytes) = chunk_user(&key, &coded)?;
        Ok(LivePayload {
            log_index: chunk_of(&key)?.seq,
            ino,
            live_bytes,
        })
    };

    kv.scan((Bound::Included(start), end), false)
        .take(items_max)
        .map(item)
        .collect()
}

pub(crate) fn is_orphan(kv: &dyn Read, ino: Ino) -> Result<bool, KvError> {
    Ok(kv.get(&keys::orphan(ino))?.is_some())
}

pub(crate) fn orphans(kv: &dyn Read, after: Ino, inodes_max: usize) -> Result<Vec<Ino>, KvError> {
    let (_, end) = prefix_range(&keys::table(Table::Orphan));
    let range = (Bound::Excluded(keys::orphan(after)), end);
    kv.scan(range, false)
        .take(inodes_max)
        .map(|pair| number("an orphan", &pair?.0, 1))
        .collect()
}
