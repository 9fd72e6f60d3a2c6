//! Ends join tokens, and joins that were never confirmed, when their time is over.
//!
//! No wall clock decides this. Each node counts with its monotonic clock, so a new leader continues the count. The
//! leader also commits the remaining time of tokens, so the count survives a restart of all nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use raftstore::clock::Moment;
use raftstore::kv::KvError;
use raftstore::meta::{JoinOp, NodeId, Op, Reader};

/// A new node that has neither confirmed its join nor started is removed after this time.
pub const CONFIRM_WITHIN: Duration = Duration::from_secs(300);
/// The remaining time of a token is committed when a tenth of it has passed, and at least this often. Each commit writes
/// to all devices.
const COMMIT_INTERVAL_S_MAX: u64 = 600;

#[derive(Default)]
pub struct JoinTimers {
    tokens: BTreeMap<[u8; 32], Moment>,
    joins: BTreeMap<NodeId, Moment>,
}

impl JoinTimers {
    /// Starts the timers of new tokens and joins. Returns what the leader must propose now.
    pub fn update(
        &mut self,
        reader: &Reader,
        now: Moment,
        has_started: impl Fn(NodeId) -> bool,
    ) -> Result<Vec<Op>, KvError> {
        let (tokens, joins) = (reader.tokens()?, reader.pending_joins()?);
        let (before, mut due) = (std::mem::take(self), Vec::new());
        for (hash, committed_s) in tokens {
            let latest = now + Duration::from_secs(committed_s);
            let end = before.tokens.get(&hash).map_or(latest, |end| latest.min(*end));
            self.tokens.insert(hash, end);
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
