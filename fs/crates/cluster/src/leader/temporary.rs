//! Decides which temporary nodes the leader removes. A pure function, which `reconcile.rs` calls in each
//! round.
//!
//! If a node's device fails, its machine goes on as a *temporary node*, with its store in memory, and
//! continues the mount of that *original node*. A temporary node normally asks for its own removal. But if
//! its machine loses power, the store is gone and it never returns. So the leader removes those that can be
//! of no more use.
//!
//! The leader cannot be sure that a silent temporary node has ended. A mistake costs that machine its mount,
//! but no change that an fsync has covered: a temporary node never votes, so no commit relies on its log. Nor
//! can a removed node that still runs use a lease (a permission to use an inode without asking) after another
//! machine has got that lease. The removal either passes its leases to the original node on the same machine,
//! or first waits until they have run out (`renewal_ban.rs`).

use std::time::Duration;

use raftstore::meta::{NodeId, NodeInfo};

/// If a temporary node is silent for this long while its original node is back, the leader assumes that its
/// process has ended. The wait is needed because the original node also looks live while a temporary node
/// starts: its machine still uses the original's id then.
const ENDED_AFTER: Duration = Duration::from_secs(10);
/// While its original node is not back, a temporary node may be silent for this long.
const LOST_AFTER: Duration = Duration::from_hours(1);

/// Returns the temporary nodes that are not needed any more: their original node was removed, or they are
/// silent while it is back, or they have been silent for an hour. `silent` says for how long this leader has
/// not heard from a temporary node.
#[must_use]
pub fn unneeded(
    nodes: &[NodeInfo],
    is_live: impl Fn(NodeId) -> bool,
    silent: impl Fn(NodeId) -> Duration,
) -> Vec<NodeId> {
    let is_unneeded = |node: &&NodeInfo| {
        let Some(original) = node.original() else {
            // This is no temporary node.
            return false;
        };
        let Some(original) = nodes.iter().find(|other| other.name == original) else {
            // The original node was removed.
            return true;
        };
        let silent = silent(node.id);
        silent >= LOST_AFTER || (silent >= ENDED_AFTER && is_live(original.id))
    };
    nodes.iter().filter(is_unneeded).map(|node| node.id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: NodeId, name: &str) -> NodeInfo {
        NodeInfo {
            id,
            name: name.into(),
            listen: String::new(),
            leaving: false,
        }
    }

    #[test]
    fn a_temporary_node_stays_until_its_original_is_back_or_gone() {
        let original = node(3, "pi-3");
        let nodes = [
            node(1, "pi-1"),
            original.clone(),
            node(4, &original.temporary_name()),
        ];
        for (original_is_live, silent_s, is_unneeded) in [
            (false, 0, false),
            // While the temporary node starts, its machine still uses the original node's id.
            (true, 2, false),
            (false, 600, false),
            (false, 3600, true),
            (true, 10, true),
        ] {
            let found = unneeded(
                &nodes,
                |node| node != 3 || original_is_live,
                |_| Duration::from_secs(silent_s),
            );
            assert_eq!(found == [4], is_unneeded, "{original_is_live} {silent_s}");
        }
        let [first, _, temporary] = nodes;
        assert_eq!(unneeded(&[first, temporary], |_| true, |_| Duration::ZERO), [4]);
    }
}
