//! Temporary nodes. Each continues the mount of a node whose device has failed.

use crate::meta::types::*;
use crate::meta::{Refusal, Reply, tables};

use super::step::{Fail, Step};

/// The leader allows one temporary node for each node, so [`super::cluster`]'s limit needs no check here.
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
        self.move_sessions(from, to)?;
        self.move_holds(from, to)
    }
}
