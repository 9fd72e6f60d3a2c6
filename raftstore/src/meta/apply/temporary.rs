//! Adds and removes temporary nodes.
//!
//! If the device of a node fails, its daemon starts again with a store in memory, and continues the mount. It
//! has lost its Raft log and its votes, so it must join under a new id: as a *temporary node*, whose name is
//! that of the *original* one with a suffix. It takes over the original node's session, and with it the
//! locks. It also takes the holds, which record the containers that use volumes. So the applications go on.
//! The session keeps its id, and locks name only that id, so no lock is free at any moment.
//!
//! When the temporary node is removed, its session and its holds go to the node that has the original name by
//! then. If that node has opened a session of its own, the temporary node's session ends instead, and its
//! locks are released.
//!
//! The leader proposes both operations without a session, so `apply` does not detect a repeat. A repeated
//! addition passes everything on to one more new id, and removes the previous temporary node. A repeated
//! removal finds no node, and does nothing.

use crate::meta::types::*;
use crate::meta::{Refusal, Reply, tables};

use super::step::{Fail, Step};

/// Adds a temporary node for `original`, which replaces an earlier one. So each node has at most one, and the
/// limit on the number of nodes needs no check here.
pub(super) fn add(step: &mut Step<'_, '_>, original: NodeId) -> Result<Reply, Fail> {
    let original = tables::node(step.txn, original)?.ok_or(Refusal::NotFound)?;
    if original.is_temporary() {
        return Err(Refusal::Invalid.into());
    }

    let name = original.temporary_name();
    let earlier = tables::nodes(step.txn)?
        .into_iter()
        .find(|node| node.name == name);
    let added = step.register_node(name, original.listen)?;
    step.hand_over(original.id, added.id)?;
    if let Some(earlier) = earlier {
        step.hand_over(earlier.id, added.id)?;
        step.retire_node(earlier.id)?;
    }
    Ok(Reply::Node(added))
}

/// Removes a temporary node. Its session ends, unless a node with the original name takes it.
pub(super) fn remove(step: &mut Step<'_, '_>, node: NodeId) -> Result<Reply, Fail> {
    let Some(node) = tables::node(step.txn, node)? else {
        return Ok(Reply::Done);
    };
    let original = node.original().ok_or(Refusal::Invalid)?;
    let nodes = tables::nodes(step.txn)?;
    if let Some(original) = nodes.iter().find(|other| other.name == original) {
        step.hand_over(node.id, original.id)?;
    }
    step.retire_node(node.id)?;
    Ok(Reply::Done)
}

impl Step<'_, '_> {
    /// Gives the session and the holds of one node to another, so that its mount goes on there.
    fn hand_over(&mut self, from: NodeId, to: NodeId) -> Result<(), Fail> {
        self.move_session(from, to)?;
        self.move_holds(from, to)
    }
}
