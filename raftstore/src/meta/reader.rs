//! Read access to the replicated metadata, for all other parts of a node.
//!
//! [`Reader`] reads this node's copy, without the network. It is as new as the last log entry that the node
//! has applied, so a caller that needs more must hold a lease, or wait for Raft's read index. A lease is
//! enough, because the node applies the previous holder's changes before it uses the lease, and no other node
//! can change the inode meanwhile. The *read index* is a log position from the leader that covers all changes
//! answered so far. Most methods only forward to `tables.rs` and `volume_tables.rs`.
//!
//! Some terms: A file *shows* the bytes of a chunk that its extents refer to. A *log payload* is the data of
//! a small write, which stays in its log entry until the leader moves it into a chunk. A *project* is a
//! directory tree whose use is counted and limited, such as a volume. Bytes are *reserved* if fallocate has
//! allocated them, and nothing has written them yet.

use std::sync::Arc;

use bytes::Bytes;

use super::lock_index::{self, FileLocks, LockSource};
use super::types::*;
use super::volume::*;
use super::{keys, tables, volume_tables};
use crate::kv::{KvError, Read};

/// An entry in a directory listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirItem {
    pub name: Bytes,
    /// The inode that the name refers to.
    pub entry: Dirent,
}

/// A log payload that a file still refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LivePayload {
    /// Index of the log entry.
    pub log_index: u64,
    pub ino: Ino,
    /// Bytes of the payload that the file still shows.
    pub live_bytes: u64,
}

/// A chunk and the files that refer to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkUse {
    pub id: ChunkId,
    /// Each file, with the number of the chunk's bytes that it shows. Several files may show the same bytes.
    pub files: Vec<(Ino, u64)>,
}

impl ChunkUse {
    /// How many of the chunk's `used_bytes` only snapshots show, and no present file. This is a lower bound:
    /// the references count bytes and do not say which, so a part that several files share is subtracted for
    /// each.
    #[must_use]
    pub fn only_in_snapshots(&self, used_bytes: u64) -> u64 {
        let mut live_bytes = 0_u64;
        let mut saved_bytes = 0_u64;
        for (ino, bytes) in &self.files {
            match super::history::split_ino(*ino) {
                Some(_) => saved_bytes = saved_bytes.saturating_add(*bytes),
                None => live_bytes = live_bytes.saturating_add(*bytes),
            }
        }
        used_bytes.saturating_sub(live_bytes).min(saved_bytes)
    }
}

/// Reads the metadata: either always the newest, or a frozen view.
///
/// A reader from [`MetaStore::reader`](super::MetaStore::reader) follows the log. The state can change
/// between two of its reads, also within a method that reads several rows. A reader from
/// [`MetaStore::snapshot`](super::MetaStore::snapshot) is frozen, and so consistent. Each call takes a few
/// look-ups in the engine, which may read the device.
#[derive(Clone)]
pub struct Reader {
    kv: Arc<dyn Read>,
    locks: Option<Arc<dyn LockSource>>,
}

impl Reader {
    /// Reads through `kv`.
    #[must_use]
    pub fn new(kv: Arc<dyn Read>) -> Self {
        Self { kv, locks: None }
    }

    /// Uses an index of the state's locks.
    pub(super) fn with_locks(mut self, locks: Arc<dyn LockSource>) -> Self {
        self.locks = Some(locks);
        self
    }

    pub(crate) fn kv(&self) -> &dyn Read {
        self.kv.as_ref()
    }

    /// An inode. Unlinked inodes are found until they are freed.
    pub fn inode(&self, ino: Ino) -> Result<Option<Inode>, KvError> {
        tables::inode(self.kv.as_ref(), ino)
    }

    /// The entry `name` of the directory `parent`. `None` also if the directory does not exist.
    pub fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Option<Dirent>, KvError> {
        tables::entry(self.kv.as_ref(), parent, name)
    }

    /// Up to `items_max` entries of `parent` with cookies (positions in its listing) above `after`, in that
    /// order. Without `.` and `..`.
    pub fn list(&self, parent: Ino, after: u64, items_max: usize) -> Result<Vec<DirItem>, KvError> {
        tables::list(self.kv.as_ref(), parent, after, items_max)
    }

    /// An extended attribute's value.
    pub fn xattr(&self, ino: Ino, name: &[u8]) -> Result<Option<Bytes>, KvError> {
        tables::xattr(self.kv.as_ref(), ino, name)
    }

    /// Names of all extended attributes, sorted.
    pub fn xattr_names(&self, ino: Ino) -> Result<Vec<Bytes>, KvError> {
        tables::xattr_names(self.kv.as_ref(), ino)
    }

    /// Up to `extents_max` extents that intersect `offset..end`, in order. They are not cut at the ends of
    /// the range.
    pub fn extents(
        &self,
        ino: Ino,
        offset: u64,
        end: u64,
        extents_max: usize,
    ) -> Result<Vec<Extent>, KvError> {
        tables::extents(self.kv.as_ref(), ino, offset, end, extents_max)
    }

    /// Whether a file outside of snapshots has exactly this extent. This reads one key, which the engine's
    /// cache of rows can serve, whereas [`Reader::extents`] needs a scan.
    pub fn has_extent(&self, ino: Ino, extent: &Extent) -> Result<bool, KvError> {
        tables::has_extent(self.kv(), ino, extent)
    }

    /// The locks on an inode, indexed to find conflicts. They usually come from memory.
    pub fn file_locks(&self, ino: Ino) -> Result<FileLocks, KvError> {
        lock_index::read(self.kv(), self.locks.as_deref(), ino)
    }

    /// The locks on an inode as a plain list. This always reads their rows.
    pub fn locks(&self, ino: Ino) -> Result<Vec<Lock>, KvError> {
        tables::locks_with(self.kv.as_ref(), &keys::locks(ino))
    }

    /// Inodes and bytes that the whole filesystem uses.
    pub fn usage(&self) -> Result<Usage, KvError> {
        tables::usage(self.kv.as_ref())
    }

    /// Bytes that all files outside of snapshots have allocated and not written.
    pub fn reserved_bytes(&self) -> Result<u64, KvError> {
        tables::reserved_bytes(self.kv())
    }

    /// The part of [`Reader::reserved_bytes`] that belongs to one file.
    pub fn reserved_bytes_of(&self, ino: Ino) -> Result<u64, KvError> {
        tables::reserved_bytes_of(self.kv(), ino)
    }

    /// The part of [`Reader::reserved_bytes`] that belongs to these projects. It looks only at the first
    /// 4,096 files with reservations, so the result is too low if there are more.
    pub fn reserved_bytes_in(&self, projects: &[ProjectId]) -> Result<u64, KvError> {
        const FILES_MAX: usize = 4096;
        let mut bytes = 0_u64;
        for ino in tables::reserving_files(self.kv(), FILES_MAX)? {
            if self
                .inode(ino)?
                .is_some_and(|file| projects.contains(&file.project))
            {
                bytes = bytes.saturating_add(self.reserved_bytes_of(ino)?);
            }
        }
        Ok(bytes)
    }

    /// The part of [`Reader::reserved_bytes`] for which the nodes must keep space free.
    ///
    /// That leaves out unfinished clones and restores, which no application can write yet, and removed
    /// volumes. Otherwise a restore would claim the space twice, for the old files and for their copies. If
    /// very many files have reservations, the result can be too high, but not too low.
    pub fn claimed_bytes(&self) -> Result<u64, KvError> {
        let bytes = self.reserved_bytes()?;
        if bytes == 0 {
            return Ok(0);
        }

        let without_claim: Vec<ProjectId> = self
            .projects()?
            .into_iter()
            .filter(|project| project.kind == ProjectKind::Copy || project.kind.is_removed())
            .filter(|project| project.usage.allocated_bytes > 0)
            .map(|project| project.id)
            .collect();
        if without_claim.is_empty() {
            return Ok(bytes);
        }
        Ok(bytes.saturating_sub(self.reserved_bytes_in(&without_claim)?))
    }

    /// Properties that were fixed when the cluster was created. `None` until this entry is applied.
    pub fn cluster(&self) -> Result<Option<ClusterInfo>, KvError> {
        tables::cluster(self.kv.as_ref())
    }

    /// The cluster's feature level, which selects the rules that `apply` follows. See
    /// [`super::FEATURE_LEVEL`].
    pub fn feature_level(&self) -> Result<u32, KvError> {
        tables::feature_level(self.kv.as_ref())
    }

    /// Whether the cluster's feature level is too old for this binary to mount ([`super::LEVEL_MIN`]). That
    /// is also true on a new node, until it has applied the entry that raised the level.
    pub fn is_below_minimum_level(&self) -> Result<bool, KvError> {
        Ok(self.feature_level()? < super::LEVEL_MIN)
    }

    /// All nodes, ordered by ID.
    pub fn nodes(&self) -> Result<Vec<NodeInfo>, KvError> {
        tables::nodes(self.kv.as_ref())
    }

    /// The ID of the next node that joins. All lower IDs were used.
    pub fn next_node_id(&self) -> Result<NodeId, KvError> {
        Ok(tables::counter(self.kv.as_ref(), keys::Counter::NextNode)?.unwrap_or(1))
    }

    /// The nodes of a placement group, which all store the same share of the chunks. Empty until some are
    /// chosen.
    pub fn placement(&self, group: u32) -> Result<Vec<NodeId>, KvError> {
        tables::placement(self.kv.as_ref(), group)
    }

    /// The nodes of all placement groups, indexed by group.
    pub fn placement_table(&self) -> Result<Vec<Vec<NodeId>>, KvError> {
        (0..PLACEMENT_GROUPS).map(|group| self.placement(group)).collect()
    }

    /// A session, unless it has expired.
    pub fn session(&self, id: SessionId) -> Result<Option<Session>, KvError> {
        tables::session(self.kv.as_ref(), id)
    }

    /// `None` unless the leader has suspended the session because its node was silent. `apply` refuses the
    /// proposals of such a session.
    pub fn suspension(&self, id: SessionId) -> Result<Option<Suspension>, KvError> {
        tables::suspension(self.kv.as_ref(), id)
    }

    /// All sessions that have not expired.
    pub fn sessions(&self) -> Result<Vec<Session>, KvError> {
        tables::sessions(self.kv.as_ref())
    }

    /// An expired session that still has locks. One log entry releases only a limited number, so propose
    /// [`super::Op::ExpireSession`] again to release more.
    pub fn expired_lock_holder(&self) -> Result<Option<SessionId>, KvError> {
        tables::expired_lock_holder(self.kv.as_ref())
    }

    /// Whether more than `extents_max` extents of a file end after `offset`.
    pub fn has_more_extents(&self, ino: Ino, offset: u64, extents_max: usize) -> Result<bool, KvError> {
        tables::has_more_extents(self.kv.as_ref(), ino, offset, extents_max)
    }

    /// Whether anything refers to the chunk or log payload. False does not permit the deletion of a chunk:
    /// the session that wrote it may still propose a reference, until it ends or its `chunk_low_watermark`
    /// passes the chunk.
    pub fn chunk_is_live(&self, id: ChunkId) -> Result<bool, KvError> {
        tables::chunk_is_live(self.kv.as_ref(), id)
    }

    /// Bytes of the chunk or log payload that files show. Counting stops soon after `bytes_max`. Bytes that
    /// several files show are counted for each.
    pub fn chunk_live_bytes(&self, id: ChunkId, bytes_max: u64) -> Result<u64, KvError> {
        tables::chunk_live_bytes(self.kv.as_ref(), id, bytes_max)
    }

    /// Up to `chunks_max` chunks with references, in order, starting after `after`. Without log payloads.
    pub fn chunks(&self, after: Option<ChunkId>, chunks_max: usize) -> Result<Vec<ChunkId>, KvError> {
        tables::chunks(self.kv.as_ref(), after, chunks_max)
    }

    /// The files that refer to a chunk.
    pub fn chunk_use(&self, id: ChunkId) -> Result<ChunkUse, KvError> {
        tables::chunk_use(self.kv.as_ref(), id)
    }

    /// Up to `chunks_max` chunks with the files that refer to them, in order, starting after `after`. Without
    /// log payloads.
    pub fn chunk_uses(&self, after: Option<ChunkId>, chunks_max: usize) -> Result<Vec<ChunkUse>, KvError> {
        tables::chunk_uses(self.kv.as_ref(), after, chunks_max)
    }

    /// Up to `items_max` log payloads that files refer to, oldest first, from the log index `from` on.
    pub fn live_payloads(&self, from: u64, items_max: usize) -> Result<Vec<LivePayload>, KvError> {
        tables::live_payloads(self.kv.as_ref(), from, items_max)
    }

    /// Up to `inodes_max` unlinked inodes with numbers above `after`.
    pub fn orphans(&self, after: Ino, inodes_max: usize) -> Result<Vec<Ino>, KvError> {
        tables::orphans(self.kv.as_ref(), after, inodes_max)
    }

    /// Whether the inode is unlinked and not freed yet.
    pub fn is_orphan(&self, ino: Ino) -> Result<bool, KvError> {
        tables::is_orphan(self.kv.as_ref(), ino)
    }

    /// A project, with its limits and the inodes and bytes that it uses.
    pub fn project(&self, id: ProjectId) -> Result<Option<Project>, KvError> {
        volume_tables::project(self.kv.as_ref(), id)
    }

    pub fn projects(&self) -> Result<Vec<Project>, KvError> {
        volume_tables::projects(self.kv.as_ref())
    }

    /// The volume with this name.
    pub fn volume(&self, name: &str) -> Result<Option<Volume>, KvError> {
        volume_tables::volume(self.kv.as_ref(), name)
    }

    /// The record that the last volume of this name had at its removal. It stays as long as the name has
    /// snapshots.
    pub fn removed_volume(&self, name: &str) -> Result<Option<Volume>, KvError> {
        volume_tables::removed_volume(self.kv.as_ref(), name)
    }

    /// All volumes, ordered by name.
    pub fn volumes(&self) -> Result<Vec<Volume>, KvError> {
        volume_tables::volumes(self.kv.as_ref())
    }

    /// A volume's snapshot. This has nothing to do with the frozen view of `MetaStore::snapshot`.
    pub fn snapshot(&self, volume: &str, name: &str) -> Result<Option<Snapshot>, KvError> {
        volume_tables::snapshot(self.kv.as_ref(), volume, name)
    }

    /// The snapshots of a volume, or of all volumes, ordered by name. Includes snapshots of removed volumes.
    pub fn snapshots(&self, volume: Option<&str>) -> Result<Vec<Snapshot>, KvError> {
        volume_tables::snapshots(self.kv.as_ref(), volume)
    }

    /// The users that have mounted a volume, such as containers. They keep it from being removed.
    pub fn holds(&self, volume: &str) -> Result<Vec<VolumeHold>, KvError> {
        volume_tables::holds(self.kv.as_ref(), volume)
    }

    /// The path of a volume. `None` if it does not lead to the volume's directory.
    pub fn volume_path(&self, volume: &Volume) -> Result<Option<String>, KvError> {
        let directories = volume_tables::volume_directories(self.kv.as_ref(), volume)?;
        Ok(directories.map(|_| volume.options.path_for(&volume.name)))
    }

    /// Whether a new project still has to be charged for the extents that it began with, so that
    /// [`VolumeOp::Recount`] has work to do.
    pub fn has_recounts(&self) -> Result<bool, KvError> {
        Ok(volume_tables::recounts(self.kv())?
            .iter()
            .any(|recount| !recount.is_adoption()))
    }

    /// The projects that are still taking over the inodes of a large directory: those between
    /// [`VolumeOp::BeginAdoption`] and [`VolumeOp::EndAdoption`].
    pub fn adoptions(&self) -> Result<Vec<ProjectId>, KvError> {
        volume_tables::adoptions(self.kv())
    }

    /// Whether removed volumes or other trees without a name still have contents, so that [`VolumeOp::Prune`]
    /// has work to do.
    pub fn has_doomed(&self) -> Result<bool, KvError> {
        Ok(volume_tables::prune_position(self.kv())?.is_some()
            || !volume_tables::doomed(self.kv(), 0, 1)?.is_empty())
    }

    /// Hashes of the valid join tokens, with their validity in seconds.
    pub fn tokens(&self) -> Result<Vec<([u8; 32], u64)>, KvError> {
        tables::tokens(self.kv.as_ref())
    }
}
