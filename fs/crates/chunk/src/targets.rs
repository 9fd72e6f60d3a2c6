//! Decides which nodes may store a new chunk, and how many of them must have it. A writer asks before each
//! attempt, so a long write follows changes of the cluster.
//!
//! A chunk is durable when as many devices have it as make a majority of Raft's voters: two of three, or
//! three of five. So it survives as many failures as the Raft log does. Two cases need more: a chunk with
//! more replicas than there are voters needs a majority of its replicas, and a cluster that would need only
//! one copy needs two if it has a node without data.
//!
//! The writer prefers the chunk's *replicas*, the nodes that the leader has chosen to store it. If too few of
//! them are able to store it, other nodes take *handoff copies*, which count just as much. A node keeps such
//! a copy until all replicas have confirmed theirs, and a reader that finds nothing on the replicas asks all
//! other nodes. Two rules limit the choice:
//!
//! - A *temporary* node takes none. It stands in for a node whose device has failed, and has its store in
//!   memory. Nor does a node that is leaving.
//! - Nodes that are set to keep no data (*witnesses*, which vote, and *workers*) are asked last, because
//!   their devices are small.
//!
//! A *silent* node has recently failed to store a copy, or seems unreachable or very slow. That guess only
//! moves the node to the end of the order, and never lowers the number of copies.

use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, NodeId};

use super::replicator::ChunkReplicator;

/// The nodes whose copies make one chunk durable.
pub(super) struct CopyTargets {
    /// In the order in which a writer asks them: the replicas, then the handoff nodes, then the silent nodes of both.
    pub(super) nodes: Vec<NodeId>,
    /// The nodes that should store the chunk in the end.
    pub(super) replicas: Vec<NodeId>,
    /// Nodes that recently failed to store a copy, or are known to be unreachable or far slower than the
    /// others.
    pub(super) silent: Vec<NodeId>,
    /// The number of copies that make the chunk durable.
    pub(super) needed: usize,
}

impl CopyTargets {
    /// The nodes that a writer asks at once: all replicas, and as many handoff nodes as it takes to have
    /// `needed` nodes that are not silent.
    pub(super) fn first_choice(&self) -> Vec<NodeId> {
        // Silent nodes are last in `nodes`, so the first `needed` ones answer, if so many do.
        let nodes = self.nodes.iter().enumerate();
        let chosen = nodes.filter(|(at, node)| *at < self.needed || self.replicas.contains(node));
        chosen.map(|(_, node)| *node).collect()
    }
}

impl ChunkReplicator {
    /// The number of devices that must have a chunk before fsync returns, if the chunk has so many
    /// `replicas`. It is a majority of the voters, or of the replicas if those are more.
    pub fn durable_copies(&self, replicas: usize) -> Result<usize, KvError> {
        let majority = replicas.max(self.view.voters()) / 2 + 1;
        // While a node with data is replaced, a small cluster can have a single voter and a single replica. A
        // witness then keeps a second copy, even if it has no vote yet.
        let needs_witness = majority == 1 && !self.view.nodes_without_data()?.is_empty();
        Ok(majority + usize::from(needs_witness))
    }

    pub(super) fn copy_targets(&self, id: ChunkId) -> Result<CopyTargets, KvError> {
        let replicas = self.replicas(id)?;
        let mut nodes = [replicas.clone(), self.handoff_nodes(id, &replicas)?].concat();

        let reachable = self.transport.nearest(&nodes);
        let mut silent = self.silent.list();
        silent.extend(nodes.iter().filter(|node| !reachable.contains(node)));

        // Silent nodes go last. The chunk travels from node to node in this order, so a hanging node at the
        // head would delay every chunk. The sort is stable, and keeps the replicas before the handoff nodes.
        nodes.sort_by_key(|node| silent.contains(node));
        Ok(CopyTargets {
            needed: self.durable_copies(replicas.len())?,
            nodes,
            replicas,
            silent,
        })
    }

    /// The nodes that may keep the chunk in place of a replica, best first.
    fn handoff_nodes(&self, id: ChunkId, replicas: &[NodeId]) -> Result<Vec<NodeId>, KvError> {
        let mut nodes = self.view.nodes()?;
        let transient = self.view.transient_nodes()?;
        nodes.retain(|node| !replicas.contains(node) && !transient.contains(node));

        // Each chunk begins with another node, so that the handoff nodes share the load. `checked_rem` fails
        // only if there is no such node.
        let first = id.seq.checked_rem(nodes.len() as u64).unwrap_or(0);
        nodes.rotate_left(first as usize);

        if nodes.len() > 1 {
            // Nodes without data go last, because their devices are small.
            let without_data = self.view.nodes_without_data()?;
            nodes.sort_by_key(|node| without_data.contains(node));
        }
        Ok(nodes)
    }
}
