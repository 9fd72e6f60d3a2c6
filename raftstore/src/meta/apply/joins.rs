//! Applies the operations with which a machine joins the cluster.
//!
//! A join uses up a *token*, a secret that admits one machine, and registers the node before the machine has
//! stored its certificate. So `Begin` also records a pending join, with a hash of the request. If the machine
//! misses the answer and asks again, the leader recognises the request by that hash, and answers with the
//! same node. `Finish` deletes that record. If the machine never came up, it also removes the node.
//! `ShortenToken` stores how long a token is still valid, so that a new leader continues the countdown.
//!
//! The leader proposes these operations outside of any session, so the log may have one twice. A second
//! `Begin` is refused, because its token is gone. A second `Finish` finds no pending join, so a late timeout
//! cannot remove a node that has finished. `ShortenToken` only ever lowers the time of an existing token.

use crate::meta::{JoinOp, PendingJoin, Reply, keys, tables, value};

use super::cluster;
use super::step::{Fail, Step};

pub(super) fn run(step: &mut Step<'_, '_>, op: &JoinOp) -> Result<Reply, Fail> {
    match op {
        JoinOp::Begin {
            name,
            listen,
            token_hash,
            request_hash,
        } => {
            let reply = cluster::add_node(step, name, listen, Some(*token_hash))?;
            if let Reply::Node(node) = &reply {
                let join = PendingJoin {
                    node: node.id,
                    request_hash: *request_hash,
                };
                step.txn
                    .put(keys::pending_join(node.id).into(), value::encode(&join)?);
            }
            return Ok(reply);
        }
        JoinOp::Finish { node, failed } => {
            let key = keys::pending_join(*node);
            if tables::get::<PendingJoin>(step.txn, "a pending join", &key)?.is_some() {
                step.txn.delete(key.into());
                let has_session = tables::sessions(step.txn)?
                    .iter()
                    .any(|session| session.node == *node);
                // A node with a session has come up after all.
                if *failed && !has_session {
                    cluster::remove_node(step, *node)?;
                }
            }
        }
        JoinOp::ShortenToken { hash, valid_s } => {
            if tables::token(step.txn, hash)?.is_some_and(|old_s| *valid_s < old_s) {
                step.txn.put(keys::token(hash).into(), value::encode(valid_s)?);
            }
        }
    }
    Ok(Reply::Done)
}
