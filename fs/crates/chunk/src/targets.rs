//! Decides which nodes may store a new chunk, and how many of them must have it.

use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, NodeId};

use super::replicator::ChunkReplicator;

/// The nodes whose copies make one chunk durable.
pub(super) struct CopyTargets {
    /// In the order in which a writer asks them: the homes, then the stand-ins, then the silent nodes of both.
    pub(super) nodes: Vec<NodeId>,
    pub(super) homes: Vec<NodeId>,
    pub(super) silent: Vec<NodeId>,
    pub(super) needed: usize,
}

impl CopyTargets {
    /// The nodes that a writer asks at once: all homes, and a stand-in for each silent one that is needed.
    pub(super) fn first_choice(&self) -> Vec<NodeId> {
        let nodes = self.nodes.iter().enumerate();
        let chosen = nodes.filter(|(at, node)| *at < self.needed || self.homes.contains(node));
        chosen.map(|(_, node)| *node).collect()
    }
}

impl ChunkReplicator {
    /// Devices that have a chunk with so many `homes` when fsync returns. With a majority of the voters, the chunk
    /// survives as many failures as the log does.
    pub fn durable_copies(&self, homes: usize) -> Result<usize, KvError> {
        let majority = homes.max(self.view.voters()) / 2 + 1;
        // While a node with data is replaced, a witness has the second copy, even if it has no vote yet.
        let needs_witness = majority == 1 && !self.view.nodes_without_data()?.is_empty();
        Ok(majority + usize::from(needs_witness))
    }

    pub(super) fn copy_targets(&self, id: ChunkId) -> Result<CopyTargets, KvError> {
        let homes = self.homes(id)?;
        let mut nodes = [homes.clone(), self.stand_ins(id, &homes)?].concat();
        let (near, mut silent) = (self.transport.nearest(&nodes), self.silent.list());
        silent.extend(nodes.iter().filter(|node| !near.contains(node)));
        // At the head of a chain, a node that hangs would delay every chunk.
        nodes.sort_by_key(|node| silent.contains(node));
        Ok(CopyTargets {
            needed: self.durable_copies(homes.len())?,
            nodes,
            homes,
            silent,
        })
    }

    fn stand_ins(&self, id: ChunkId, homes: &[NodeId]) -> Result<Vec<NodeId>, KvError> {
        let (mut nodes, transient) = (self.view.nodes()?, self.view.transient_nodes()?);
        nodes.retain(|node| !homes.contains(node) && !transient.contains(node));
        // Each chunk begins with another node, so that the stand-ins share the load.
        let first = id.seq.checked_rem(nodes.len() as u64).unwrap_or(0);
        nodes.rotate_left(first as usize);
        if nodes.len() > 1 {
            // Their devices are small.
            let without_data = self.view.nodes_without_data()?;
            nodes.sort_by_key(|node| without_data.contains(node));
        }
        Ok(nodes)
    }
}
