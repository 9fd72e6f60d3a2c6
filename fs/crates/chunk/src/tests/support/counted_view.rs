//! A node's metadata that counts its reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, ChunkUse, Extent, Ino, Keepers, LivePayload, NodeId, SessionId};

use crate::MetaView;
use crate::view::StateView;

pub struct CountedView {
    pub view: MetaView,
    pub questions: Arc<AtomicU64>,
}

impl CountedView {
    fn asked(&self) -> &MetaView {
        self.questions.fetch_add(1, Ordering::Relaxed);
        &self.view
    }
}

impl StateView for CountedView {
    fn applied(&self) -> u64 {
        self.view.applied()
    }

    fn group_nodes(&self, group: u32) -> Result<Vec<NodeId>, KvError> {
        self.asked().group_nodes(group)
    }

    fn nodes(&self) -> Result<Vec<NodeId>, KvError> {
        self.asked().nodes()
    }

    fn nodes_without_data(&self) -> Result<std::collections::BTreeSet<NodeId>, KvError> {
        self.asked().nodes_without_data()
    }

    fn transient_nodes(&self) -> Result<Vec<NodeId>, KvError> {
        self.asked().transient_nodes()
    }

    fn voters(&self) -> usize {
        self.view.voters()
    }

    fn is_live(&self, id: ChunkId) -> Result<bool, KvError> {
        self.asked().is_live(id)
    }

    fn live_bytes(&self, id: ChunkId) -> Result<u32, KvError> {
        self.asked().live_bytes(id)
    }

    fn chunk_low_watermark(&self, session: SessionId) -> Result<Option<u64>, KvError> {
        self.asked().chunk_low_watermark(session)
    }

    fn chunks(&self, after: Option<ChunkId>, chunks_max: usize) -> Result<Vec<ChunkId>, KvError> {
        self.asked().chunks(after, chunks_max)
    }

    fn live_payloads(&self, from: u64, items_max: usize) -> Result<Vec<LivePayload>, KvError> {
        self.asked().live_payloads(from, items_max)
    }

    fn extents(&self, ino: Ino, offset: u64, extents_max: usize) -> Result<Vec<Extent>, KvError> {
        self.asked().extents(ino, offset, extents_max)
    }

    fn chunk_use(&self, id: ChunkId) -> Result<ChunkUse, KvError> {
        self.asked().chunk_use(id)
    }

    fn keepers(&self) -> Result<Keepers, KvError> {
        self.asked().keepers()
    }

    fn chunk_uses(&self, after: Option<ChunkId>, chunks_max: usize) -> Result<Vec<ChunkUse>, KvError> {
        self.asked().chunk_uses(after, chunks_max)
    }
}
