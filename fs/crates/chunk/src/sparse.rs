//! Empties sparse chunks. A chunk stays on the device as long as a file uses any of its bytes. So random
//! overwrites would leave many chunks that are mostly unused. Their live bytes are moved into full chunks.

use std::collections::BTreeSet;
use std::sync::Arc;

use bramble_backend::BackendError;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, ChunkUse, Ino, NodeId, PLACEMENT_GROUPS};

use super::merger::{MergeProgress, Merger, Pick, blocking};
use super::replicator::ChunkReplicator;

/// Chunks for each read of the metadata.
const PAGE_CHUNKS: usize = 1024;
/// A chunk is left alone if emptying it would free less than this.
const DEAD_BYTES_MIN: u64 = 64 << 10;

/// The sparse chunks of one page, the files that use them, and the last chunk of the page.
#[derive(Default)]
struct SparsePage {
    chunks: BTreeSet<ChunkId>,
    files: BTreeSet<Ino>,
    last: Option<ChunkId>,
}

impl Merger {
    /// Empties sparse chunks every `sparse_every` while `leader` returns a node. Runs until it is dropped.
    pub async fn run_sparse(&self, leader: impl Fn() -> Option<NodeId> + Send + Sync) {
        loop {
            tokio::time::sleep(self.options.sparse_every).await;
            let mut after = None;
            while let Some(leader) = leader() {
                match self.empty_sparse(leader, after).await {
                    Ok((_, Some(last))) => after = Some(last),
                    Ok((_, None)) => break,
                    Err(error) => {
                        tracing::warn!(%error, "cannot empty sparse chunks");
                        break;
                    }
                }
            }
        }
    }

    /// Moves the live bytes of sparse chunks into full ones, for one page of chunks after `after`. Skips
    /// chunks that [other nodes empty](groups_to_empty). Also returns where the next page starts; `None` at
    /// the end.
    ///
    /// # Errors
    /// If the metadata cannot be read, or a chunk cannot be written or proposed. What was moved before stays
    /// moved.
    pub async fn empty_sparse(
        &self,
        leader: NodeId,
        after: Option<ChunkId>,
    ) -> Result<(MergeProgress, Option<ChunkId>), BackendError> {
        let replicator = Arc::clone(&self.replicator);
        let sparse = blocking(move || find_sparse(&replicator, leader, after)).await?;
        if sparse.chunks.is_empty() {
            return Ok((MergeProgress::default(), sparse.last));
        }
        // Less than half of each chunk is live, so the page already limits what is read and written.
        let moved = self
            .merge_files(sparse.files, Pick::Chunks(sparse.chunks), u64::MAX)
            .await?;
        Ok((moved, sparse.last))
    }
}

fn find_sparse(
    replicator: &ChunkReplicator,
    leader: NodeId,
    after: Option<ChunkId>,
) -> Result<SparsePage, KvError> {
    let groups = groups_to_empty(replicator, leader)?;
    if groups.is_empty() {
        return Ok(SparsePage::default());
    }
    let page = replicator.view.chunk_uses(after, PAGE_CHUNKS)?;
    let mut sparse = SparsePage {
        last: page.last().map(|chunk| chunk.id),
        ..SparsePage::default()
    };
    for chunk in page {
        // Later ops may still use more of a chunk that is not settled.
        if groups.contains(&chunk.id.placement_group())
            && is_sparse(replicator, &chunk)
            && replicator.view.is_settled(chunk.id)?
        {
            sparse.chunks.insert(chunk.id);
            sparse.files.extend(chunk.files.iter().map(|(ino, _)| *ino));
        }
    }
    Ok(sparse)
}

/// Placement groups whose chunks this node empties. Only a node that stores a chunk knows its length. So the
/// leader empties the chunks that it stores, and the first node of a group empties the others.
fn groups_to_empty(replicator: &ChunkReplicator, leader: NodeId) -> Result<BTreeSet<u32>, KvError> {
    let mut groups = BTreeSet::new();
    for group in 0..PLACEMENT_GROUPS {
        let nodes = replicator.view.group_nodes(group)?;
        let first = nodes.iter().find(|node| **node == leader).or(nodes.first());
        if first == Some(&replicator.node) {
            groups.insert(group);
        }
    }
    Ok(groups)
}

/// Whether less than half of a chunk is in use. Bytes that several files share count for each file, since
/// moving them can copy them for each. That would cost more than it frees.
fn is_sparse(replicator: &ChunkReplicator, chunk: &ChunkUse) -> bool {
    let live: u64 = chunk.files.iter().map(|(_, bytes)| bytes).sum();
    let len = u64::from(replicator.store.len_of(chunk.id).unwrap_or(0));
    live * 2 < len && len - live >= DEAD_BYTES_MIN
}
