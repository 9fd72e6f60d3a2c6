//! Decides which nodes may store a new chunk, and how many of them must have it.

use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, NodeId};

use super::replicator::ChunkReplicator;

/// The nodes whose copies make one chunk durable.
pub(super) struct CopyTargets {
    /// In the order in which a writer asks them: the replicas, then the handoff nodes, then the silent nodes of both.
    pub(super) nodes: Vec<NodeId>,
    pub(super) replicas: Vec<NodeId>,
    pub(super) silent: Vec<NodeId>,
    pub(super) needed: usize,
}

impl CopyTargets {
    /// The nodes that a writer asks at once: all replicas, and a handoff node for each silent one that is needed.
    pub(super) fn first_choice(&self) -> Vec<NodeId> {
        let nodes = self.nodes.iter().enumerate();
        let chosen = nodes.filter(|(at, node)| *at < self.needed || self.replicas.contains(node));
        chosen.map(|(_, node)| *node).collect()
    }
}

impl ChunkReplicator {
    /// Devices that have a chunk with so many `replicas` when fsync returns. With a majority of the voters, the chunk
    /// survives as many failures as the log does.
    pub fn durable_copies(&self, replicas: usize) -> Result<usize, KvError> {
        let majority = replicas.max(self.view.voters()) / 2 + 1;
        // While a node with data is replaced, a witness has the second copy, even if it has no vote yet.
        let needs_witness = majority == 1 && !self.view.nodes_without_data()?.is_empty();
        Ok(majority + usize::from(needs_witness))
    }

    pub(super) fn copy_targets(&self, id: ChunkId) -> Result<CopyTargets, KvError> {
        let replicas = self.replicas(id)?;
        let mut nodes = [replicas.clone(), self.handoff_nodes(id, &replicas)?].concat();
        let (near, mut silent) = (self.transport.nearest(&nodes), self.silent.list());
        silent.extend(nodes.iter().filter(|node| !near.contains(node)));
        // At the head of a chain, a node that hangs would delay every chunk.
        nodes.sort_by_key(|node| silent.contains(node));
        Ok(CopyTargets {
            needed: self.durable_copies(replicas.len())?,
            nodes,
            replicas,
            silent,
        })
    }

    fn handoff_nodes(&self, id: ChunkId, replicas: &[NodeId]) -> Result<Vec<NodeId>, KvError> {
        let (mut nodes, transient) = (self.view.nodes()?, self.view.transient_nodes()?);
        nodes.retain(|node| !replicas.contains(node) && !transient.contains(node));
        // Each chunk begins with another node, so that the handoff nodes share the load.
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
