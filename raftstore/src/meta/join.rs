//! The records and operations with which a machine joins the cluster.
//!
//! A join uses up a token and registers the node, before the machine has received and stored its certificate.
//! If the answer is lost, the machine must be able to repeat its request, although the token is gone. If the
//! machine never comes up, its node must not stay a member. So the state keeps a [`PendingJoin`] from
//! [`JoinOp::Begin`] until [`JoinOp::Finish`]. `Begin` uses up the token and writes that record in one log
//! entry, so a token admits one node. The leader recognises a repeated request by its hash, and answers with
//! the same node. If the machine does not report back in time, the leader proposes `Finish` itself.
//!
//! A token stores its remaining seconds, because no wall clock is trusted. The leader counts them down with
//! [`JoinOp::ShortenToken`], so that the next leader does not begin again with the full time. `apply` only
//! ever lowers the number, so a late or repeated proposal cannot make a token last longer.

use serde::{Deserialize, Serialize};

use super::keys::{self, Table};
use super::{NodeId, Reader, tables, value};
use crate::kv::KvError;

/// A node that is registered, although its machine may not have received or stored its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingJoin {
    /// The new node.
    pub node: NodeId,
    /// SHA-256 of the token's secret and the request for the certificate. It identifies a repeated request.
    pub request_hash: [u8; 32],
}

/// An operation on joins and tokens. Add new variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinOp {
    /// As [`super::Op::AddNode`], and records a [`PendingJoin`].
    Begin {
        name: String,
        /// IP:PORT on which the node listens.
        listen: String,
        /// SHA-256 of the token's secret.
        token_hash: [u8; 32],
        /// See [`PendingJoin::request_hash`].
        request_hash: [u8; 32],
    },
    /// Ends a pending join. Changes nothing if the node has none.
    Finish {
        /// The new node.
        node: NodeId,
        /// The machine has not completed the join. This removes the node, unless it has a session.
        failed: bool,
    },
    /// Lowers the validity of a token. Changes nothing if the token was used or removed meanwhile.
    ShortenToken {
        /// SHA-256 of the token's secret.
        hash: [u8; 32],
        /// The remaining time.
        valid_s: u64,
    },
}

impl Reader {
    /// All joins that are not finished.
    pub fn pending_joins(&self) -> Result<Vec<PendingJoin>, KvError> {
        tables::prefixed(self.kv(), &keys::table(Table::PendingJoin))
            .map(|pair| value::decode("a pending join", &pair?.1))
            .collect()
    }
}
