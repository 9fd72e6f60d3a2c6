//! Decides when join tokens expire, and when a join that was never completed is undone.
//!
//! A token admits one new machine for a limited time. A join then has two steps: the leader registers a
//! *pending* node, and the machine confirms that it has written its store. Both need a timeout, but the wall
//! clock of a machine may be wrong. So the timers count running time, on monotonic clocks:
//!
//! - Each node counts, not only the leader. So a new leader continues the count.
//! - The replicated state holds each token's remaining seconds, and the leader lowers that figure now and
//!   then. So a restart of all nodes extends a token by at most a tenth of its time, and by at most 10
//!   minutes.
//!
//! The token of a spare card (a prepared SD card that replaces a dead node) never expires. It needs no case
//! here: its remaining time is `u64::MAX`, so its deadline saturates, and no time ever seems to have passed.
//!
//! The counts of two leaders may differ, and an op may be proposed twice. Neither does harm. The state
//! machine only ever lowers a token's time, and ignores the end of a join that is no longer pending. It also
//! keeps a node whose join has timed out, if that node has opened a session (its registration for changing
//! files) meanwhile.
//!
//! `reconcile.rs` calls [`JoinTimers::update`] in each round, and proposes the result if this node leads.

use std::collections::BTreeMap;
use std::time::Duration;

use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{JoinOp, NodeId, Op, Reader};

/// A new node that has neither confirmed its join nor started is removed after this time.
pub const CONFIRM_WITHIN: Duration = Duration::from_mins(5);
/// The remaining time of a token is committed when a tenth of it has passed, and at least this often. Each
/// commit writes to all devices.
const COMMIT_INTERVAL_S_MAX: u64 = 600;

/// The deadlines on this node's monotonic clock.
#[derive(Default)]
pub struct JoinTimers {
    /// By the hash of the token.
    tokens: BTreeMap<[u8; 32], Moment>,
    /// By the id of the pending node.
    joins: BTreeMap<NodeId, Moment>,
}

impl JoinTimers {
    /// Starts the timers of new tokens and joins, and drops those that the state no longer has. Returns the
    /// ops that are due. `has_started` says whether the daemon of a pending node has shown up.
    pub fn update(
        &mut self,
        reader: &Reader,
        now: Moment,
        has_started: impl Fn(NodeId) -> bool,
    ) -> Result<Vec<Op>, KvError> {
        let tokens = reader.tokens()?;
        let joins = reader.pending_joins()?;
        let before = std::mem::take(self);
        let mut due = Vec::new();

        for (hash, committed_s) in tokens {
            // The token ends by this node's own count, or by the committed time if that is shorter.
            let latest = now + Duration::from_secs(committed_s);
            let end = before.tokens.get(&hash).map_or(latest, |end| latest.min(*end));
            self.tokens.insert(hash, end);

            // The time that has passed, and that the committed figure still includes.
            let passed_s = latest.since(end).as_secs();
            if end <= now {
                due.push(Op::ExpireToken { hash });
            } else if passed_s >= (committed_s / 10).clamp(1, COMMIT_INTERVAL_S_MAX) {
                let valid_s = committed_s - passed_s;
                due.push(Op::Join(JoinOp::ShortenToken { hash, valid_s }));
            }
        }

        for node in joins.into_iter().map(|join| join.node) {
            let end = before.joins.get(&node).copied().unwrap_or(now + CONFIRM_WITHIN);
            self.joins.insert(node, end);
            // A node that has started completes its join at once. Any other fails at the deadline. `failed`
            // takes effect only when the op is due.
            let failed = !has_started(node);
            if !failed || end <= now {
                due.push(Op::Join(JoinOp::Finish { node, failed }));
            }
        }
        Ok(due)
    }
}

#[cfg(test)]
mod tests;
