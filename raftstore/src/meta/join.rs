//! Joins that the new machine has not confirmed yet, and the remaining time of join tokens.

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
        /// Removes the node, unless it has a session.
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
