//! The part of the replicated metadata that chunk storage reads: where chunks belong, and which files use
//! them. A chunk's name selects its *placement group*, and the leader chooses the nodes that store each
//! group. A file's *extents* point to ranges of chunks. [`StateView`] is a trait so that tests can wrap it,
//! and [`MetaView`] is the real one.
//!
//! This file also has the rule by which all nodes may delete a chunk, [`StateView::fate`]. A chunk without a
//! reference is not always garbage, because a writer stores it before it proposes the *op*, the change in the
//! Raft log, that refers to it. So the chunk must also be *settled*: its writer's *session* (that node's
//! connection to the cluster) has ended, or has promised that no later op will be the first to refer to it. A
//! session numbers its chunks in order, and makes that promise for all numbers below its *chunk low
//! watermark*. A settled chunk can gain a reference only as a copy of one that exists, as in a clone. So a
//! settled chunk without references is dead for good. The verdict is safe even on a node that lags behind the
//! log: its state is one that all nodes have passed through, and what was dead then is still dead.
//!
//! A *log payload* is the data of a small write in a log entry. It counts as a chunk, named by its log index.

use std::collections::BTreeSet;
use std::sync::Arc;

use raftstore::kv::KvError;
use raftstore::meta::{
    CHUNK_BYTES_MAX, ChunkId, ChunkUse, Extent, Ino, Keepers, LivePayload, MetaStore, NodeId, ProjectId,
    REPLICAS_DEFAULT, Reader, SessionId, Source,
};
use tokio::sync::watch;

/// Extents of a file for each read of the metadata.
pub(super) const PAGE_EXTENTS: usize = 1024;

/// This node's copy of the metadata, as chunk storage sees it. Calls may read the device.
///
/// Each call may show a later state than the one before, never an earlier one.
pub trait StateView: Send + Sync + 'static {
    /// Index of the last applied log entry. Later calls reflect it. The store announces an index only after
    /// readers can see that entry's changes.
    fn applied(&self) -> u64;
    /// Nodes that should store a placement group's chunks: those that the leader has chosen, otherwise the
    /// first nodes of the cluster.
    fn group_nodes(&self, group: u32) -> Result<Vec<NodeId>, KvError>;
    /// All nodes of the cluster.
    fn nodes(&self) -> Result<Vec<NodeId>, KvError>;
    /// Nodes that may not keep a copy in place of another node. A temporary node, which stands in for one
    /// whose device has failed, has its store in memory, and a leaving one will soon be gone.
    fn transient_nodes(&self) -> Result<Vec<NodeId>, KvError>;
    /// The nodes that are set to keep no file data. No placement group is assigned to them.
    fn nodes_without_data(&self) -> Result<BTreeSet<NodeId>, KvError>;
    /// Number of voters. While Raft changes them, it has an old and a new set, and the larger one counts.
    fn voters(&self) -> usize;
    /// Whether any file refers to the chunk or log payload.
    fn is_live(&self, id: ChunkId) -> Result<bool, KvError>;
    /// Bytes that files use of the chunk or log payload, at most [`CHUNK_BYTES_MAX`]. Bytes that several
    /// files share count for each.
    fn live_bytes(&self, id: ChunkId) -> Result<u32, KvError>;
    /// The session's `chunk_low_watermark`; `None` if the session has ended, or this node has not applied its start
    /// yet.
    fn chunk_low_watermark(&self, session: SessionId) -> Result<Option<u64>, KvError>;
    /// Up to `chunks_max` live chunks (not log payloads) after `after`, in order.
    fn chunks(&self, after: Option<ChunkId>, chunks_max: usize) -> Result<Vec<ChunkId>, KvError>;
    /// Up to `items_max` live log payloads from index `from` on, in order of index, then inode.
    fn live_payloads(&self, from: u64, items_max: usize) -> Result<Vec<LivePayload>, KvError>;
    /// Up to `extents_max` extents of a file from `offset` on, in order. For a file in a snapshot, only the
    /// extents that are saved under that snapshot's number.
    fn extents(&self, ino: Ino, offset: u64, extents_max: usize) -> Result<Vec<Extent>, KvError>;

    /// Up to `chunks_max` live chunks (not log payloads) after `after`, in order, with the files that refer
    /// to them.
    fn chunk_uses(&self, after: Option<ChunkId>, chunks_max: usize) -> Result<Vec<ChunkUse>, KvError>;

    /// The files that refer to a chunk.
    fn chunk_use(&self, id: ChunkId) -> Result<ChunkUse, KvError>;

    /// Tells for each file and extent what keeps its bytes in use: a file outside of snapshots, a lasting
    /// snapshot, or only snapshots that *expire*, which Bramble removes by itself. Reads all snapshots.
    fn keepers(&self) -> Result<Keepers, KvError>;

    /// Visits the extents that lie in `chunks`, each with its file, its chunk and its offset there.
    ///
    /// No table leads from a chunk to its extents, only to its files. So this reads all extents of those
    /// files, and callers ask about many chunks at once. The reads do not share one state, so a file that
    /// changes meanwhile can be seen in part.
    fn visit_extents(
        &self,
        chunks: &BTreeSet<ChunkId>,
        visit: &mut dyn FnMut(Ino, Extent, ChunkId, u32) -> Result<(), KvError>,
    ) -> Result<(), KvError> {
        let mut files = BTreeSet::new();
        for id in chunks {
            files.extend(self.chunk_use(*id)?.files.into_iter().map(|(ino, _)| ino));
        }

        for ino in files {
            let mut from = Some(0);
            while let Some(start) = from {
                let page = self.extents(ino, start, PAGE_EXTENTS)?;
                // Only a full page can have a successor.
                from = page.get(PAGE_EXTENTS - 1).map(Extent::end);
                for extent in page {
                    if let Source::Chunk { id, offset } = extent.source
                        && chunks.contains(&id)
                    {
                        visit(ino, extent, id, offset)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Whether no later op can be the first to refer to the chunk. This is so once the chunk is below its
    /// session's low watermark, or the session has ended: the state machine then refuses such ops. (A session's id is
    /// the index of the log entry that opened it.) Files that refer to the chunk already can still be cloned.
    fn is_settled(&self, id: ChunkId) -> Result<bool, KvError> {
        // Read this first. Otherwise the session could begin between the two reads, and would look as if it
        // had ended.
        let applied = self.applied();
        Ok(match id.payload_index() {
            // Only a payload's own log entry can be the first to refer to it.
            Some(log_index) => log_index <= applied,
            None => match self.chunk_low_watermark(SessionId(id.session))? {
                Some(low_watermark) => id.seq < low_watermark,
                // An unknown session has ended, unless this node has not applied its start yet.
                None => id.session <= applied,
            },
        })
    }

    /// Whether the chunk's bytes are still needed.
    fn fate(&self, id: ChunkId) -> Result<Fate, KvError> {
        // The order matters. If the references were read first, an op could add one and settle the chunk
        // between the two reads, and a live chunk would look dead.
        let settled = self.is_settled(id)?;
        Ok(match (self.is_live(id)?, settled) {
            (true, _) => Fate::Live,
            (false, true) => Fate::Dead,
            (false, false) => Fate::Undecided,
        })
    }
}

/// Whether a chunk is still needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// Files refer to it.
    Live,
    /// No file refers to it, but an op that does may be under way.
    Undecided,
    /// No file refers to it, and none ever will.
    Dead,
}

/// Finds the numbers of the snapshots that expire. Snapshots are numbered like projects, the directory trees
/// with a quota, hence the type.
pub type ExpiringSearch = fn(&Reader) -> Result<BTreeSet<ProjectId>, KvError>;

/// The [`StateView`] of a node's [`MetaStore`].
pub struct MetaView {
    meta: Arc<MetaStore>,
    reader: Reader,
    applied: watch::Receiver<u64>,
    find_expiring: ExpiringSearch,
}

impl MetaView {
    /// The view always reads the newest state, even after a Raft snapshot has replaced it.
    #[must_use]
    pub fn new(meta: &Arc<MetaStore>) -> Self {
        Self {
            meta: Arc::clone(meta),
            reader: meta.reader(),
            applied: meta.applied(),
            find_expiring: |_| Ok(BTreeSet::new()),
        }
    }

    /// Sets how to find the volume snapshots that expire, whose space `df` offers as free. Without this, all
    /// snapshots count as lasting.
    #[must_use]
    pub fn with_expiring(self, find_expiring: ExpiringSearch) -> Self {
        Self {
            find_expiring,
            ..self
        }
    }
}

impl StateView for MetaView {
    fn applied(&self) -> u64 {
        *self.applied.borrow()
    }

    fn group_nodes(&self, group: u32) -> Result<Vec<NodeId>, KvError> {
        let chosen = self.reader.placement(group)?;
        if !chosen.is_empty() {
            return Ok(chosen);
        }

        // The leader has not placed this group yet.
        let replicas = self
            .reader
            .cluster()?
            .map_or(REPLICAS_DEFAULT, |cluster| cluster.replicas);
        let mut nodes = self.nodes()?;
        let without_data = self.nodes_without_data()?;
        nodes.retain(|node| !without_data.contains(node));
        nodes.truncate(replicas.max(1) as usize);
        Ok(nodes)
    }

    fn nodes(&self) -> Result<Vec<NodeId>, KvError> {
        Ok(self.reader.nodes()?.into_iter().map(|node| node.id).collect())
    }

    fn transient_nodes(&self) -> Result<Vec<NodeId>, KvError> {
        let nodes = self.reader.nodes()?.into_iter();
        let transient = nodes.filter(|node| node.leaving || node.is_temporary());
        Ok(transient.map(|node| node.id).collect())
    }

    fn nodes_without_data(&self) -> Result<BTreeSet<NodeId>, KvError> {
        super::roles::nodes_without_data(&self.reader)
    }

    fn voters(&self) -> usize {
        let applied = self.meta.applied_state();
        let groups = applied.membership.membership().get_joint_config();
        groups.iter().map(|group| group.len()).max().unwrap_or(0)
    }

    fn is_live(&self, id: ChunkId) -> Result<bool, KvError> {
        self.reader.chunk_is_live(id)
    }

    fn live_bytes(&self, id: ChunkId) -> Result<u32, KvError> {
        let live_bytes = self.reader.chunk_live_bytes(id, u64::from(CHUNK_BYTES_MAX))?;
        Ok(u32::try_from(live_bytes).map_or(CHUNK_BYTES_MAX, |bytes| bytes.min(CHUNK_BYTES_MAX)))
    }

    fn chunk_low_watermark(&self, session: SessionId) -> Result<Option<u64>, KvError> {
        Ok(self
            .reader
            .session(session)?
            .map(|session| session.chunk_low_watermark))
    }

    fn chunks(&self, after: Option<ChunkId>, chunks_max: usize) -> Result<Vec<ChunkId>, KvError> {
        self.reader.chunks(after, chunks_max)
    }

    fn chunk_uses(&self, after: Option<ChunkId>, chunks_max: usize) -> Result<Vec<ChunkUse>, KvError> {
        self.reader.chunk_uses(after, chunks_max)
    }

    fn chunk_use(&self, id: ChunkId) -> Result<ChunkUse, KvError> {
        self.reader.chunk_use(id)
    }

    fn keepers(&self) -> Result<Keepers, KvError> {
        Keepers::read(&self.reader, &(self.find_expiring)(&self.reader)?)
    }

    fn live_payloads(&self, from: u64, items_max: usize) -> Result<Vec<LivePayload>, KvError> {
        self.reader.live_payloads(from, items_max)
    }

    fn extents(&self, ino: Ino, offset: u64, extents_max: usize) -> Result<Vec<Extent>, KvError> {
        self.reader.own_extents(ino, offset, extents_max)
    }
}
