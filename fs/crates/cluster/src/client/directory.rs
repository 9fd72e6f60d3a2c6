//! This node's address book: the names and addresses of the members, and which ids have been removed. It has
//! nothing to do with the directories of the filesystem.
//!
//! A node needs addresses before it can read the current state of the cluster, and while it has no majority.
//! So the directory answers from memory, and combines three sources:
//!
//! 1. The list that the last run has saved in the store. It counts only until the replicated state has nodes.
//! 2. The nodes in this node's copy of the replicated state. The daemon calls [`Directory::update`] after
//!    each change of them.
//! 3. Addresses that an administrator has set in this node's store. They override the replicated ones.
//!
//! Callers use the directory to find a node, and the server uses it to refuse a removed one. It can lag
//! behind the cluster. So an unknown id counts as removed only with evidence: see [`Directory::was_removed`].
//! An outdated address does no harm to Raft, because each of its messages names the node that it is meant
//! for, and any other node refuses it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bramble_data_dir::address_overrides::{self, SetAddress};
use parking_lot::RwLock;
use raftstore::meta::{NodeId, Reader};
use raftstore::raft::Member;

/// The members that this node knows: first those that the last run saved, then those in the replicated state.
#[derive(Debug, Default)]
pub struct Directory {
    known: RwLock<DirectoryState>,
}

#[derive(Debug, Default)]
struct DirectoryState {
    /// What callers get: `replicated` with `overrides` applied, or at first the list of the last run.
    members: Arc<BTreeMap<NodeId, Member>>,
    /// The members as the replicated state has them.
    replicated: BTreeMap<NodeId, Member>,
    /// Addresses that an administrator has set.
    overrides: Vec<SetAddress>,
    /// All ids below this one were assigned. 0 until the replicated state was read.
    assigned_below: NodeId,
    /// Set by [`Directory::refuse_below`]: the lowest id that is not refused, and the id of this node, which
    /// is exempt.
    refused: Option<(NodeId, NodeId)>,
    /// The voters and learners in Raft's own membership. A removed node leaves it later than the list of
    /// members.
    in_raft: BTreeSet<NodeId>,
    /// See [`Directory::split_nodes`].
    split_nodes: Vec<String>,
}

impl Directory {
    /// Starts with members from an earlier run.
    #[must_use]
    pub fn new(hints: impl IntoIterator<Item = (NodeId, Member)>) -> Self {
        let members = Arc::new(hints.into_iter().collect());
        Self {
            known: RwLock::new(DirectoryState {
                members,
                ..DirectoryState::default()
            }),
        }
    }

    /// Takes over the members in the replicated state. Returns true if that changed anything. A blank state
    /// without nodes is ignored.
    ///
    /// # Errors
    /// If the engine fails.
    pub fn update(&self, reader: &Reader) -> Result<bool, raftstore::kv::KvError> {
        // A join can be applied between these two reads. In the other order, its id would be assigned but
        // have no member, so the new node would count as removed.
        let assigned_below = reader.next_node_id()?;
        let nodes = reader.nodes()?;
        if nodes.is_empty() {
            return Ok(false);
        }

        let members: BTreeMap<_, _> = nodes
            .into_iter()
            .map(|node| {
                (
                    node.id,
                    Member {
                        name: node.name,
                        listen: node.listen,
                    },
                )
            })
            .collect();

        let mut known = self.known.write();
        let effective = address_overrides::apply(&known.overrides, &members);
        let changed = *known.members != effective || known.assigned_below != assigned_below;
        known.members = Arc::new(effective);
        known.replicated = members;
        known.assigned_below = assigned_below;
        Ok(changed)
    }

    /// Takes over the addresses that an administrator has set.
    pub fn set_addresses(&self, set: Vec<SetAddress>) {
        let mut known = self.known.write();
        if !known.replicated.is_empty() {
            known.members = Arc::new(address_overrides::apply(&set, &known.replicated));
        }
        known.overrides = set;
    }

    #[must_use]
    pub fn members(&self) -> Arc<BTreeMap<NodeId, Member>> {
        Arc::clone(&self.known.read().members)
    }

    /// The address on which a node listens.
    #[must_use]
    pub fn listen(&self, node: NodeId) -> Option<String> {
        self.members().get(&node).map(|member| member.listen.clone())
    }

    /// Sets the voters and learners of Raft. The daemon calls this whenever Raft's membership changes.
    pub fn set_in_raft(&self, nodes: BTreeSet<NodeId>) {
        self.known.write().in_raft = nodes;
    }

    /// Treats all nodes with ids below `below` as removed, except `this_node`, whatever the replicated state
    /// says. This is for a store with which `bramble recover` has continued the cluster alone: the stores of
    /// the former members have another history.
    pub fn refuse_below(&self, below: NodeId, this_node: NodeId) {
        self.known.write().refused = Some((below, this_node));
    }

    /// Nodes that `bramble recover` has removed, but which still run a second cluster, as "NAME (ADDRESS)".
    /// `former_members.rs` finds them.
    #[must_use]
    pub fn split_nodes(&self) -> Vec<String> {
        self.known.read().split_nodes.clone()
    }

    pub fn set_split_nodes(&self, split_nodes: Vec<String>) {
        self.known.write().split_nodes = split_nodes;
    }

    /// Whether `node` is known to have been removed. Ids are never reused, so an assigned id without a member
    /// was removed. A higher id may belong to a node that has just joined. A node does not count as removed
    /// while it is a member of Raft: of two voters, the removed one is needed to commit its own removal.
    /// [`Directory::refuse_below`] overrides all of that.
    #[must_use]
    pub fn was_removed(&self, node: NodeId) -> bool {
        let known = self.known.read();
        if let Some((below, this_node)) = known.refused
            && node < below
            && node != this_node
        {
            return true;
        }

        node < known.assigned_below && !known.members.contains_key(&node) && !known.in_raft.contains(&node)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use bytes::Bytes;
    use raftstore::kv::{KeyRange, KvError, Read, Scan};
    use raftstore::meta::NodeInfo;

    use super::*;

    /// A state in which a node joins after each read. It has only the next id, and the nodes below that.
    struct JoiningNodes(AtomicU64);

    impl Read for JoiningNodes {
        fn get(&self, _key: &[u8]) -> Result<Option<Bytes>, KvError> {
            let next_id = self.0.fetch_add(1, Ordering::Relaxed);
            Ok(Some(stored(&next_id)))
        }

        fn scan(&self, _range: KeyRange, _reverse: bool) -> Scan<'_> {
            let next_id = self.0.fetch_add(1, Ordering::Relaxed);
            let nodes = (1..next_id).map(|id| NodeInfo {
                id,
                name: format!("node{id}"),
                listen: format!("192.0.2.{id}:7400"),
                leaving: false,
            });
            Box::new(nodes.map(|node| Ok((Bytes::new(), stored(&node)))))
        }
    }

    fn stored(value: &impl serde::Serialize) -> Bytes {
        let version = 1_u8;
        postcard::to_vec(&(version, value)).unwrap().into()
    }

    #[test]
    fn a_node_that_joins_during_an_update_does_not_count_as_removed() {
        let reader = Reader::new(Arc::new(JoiningNodes(AtomicU64::new(2))));
        let directory = Directory::default();

        assert!(directory.update(&reader).unwrap());
        assert!(!directory.was_removed(2));
    }
}
