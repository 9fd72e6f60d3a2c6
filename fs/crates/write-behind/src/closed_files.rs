//! Commits soon what programs have finished: a file that they have closed, or a name that they have given.
//!
//! A web application stores an upload, and syncs only its row in a database, which may run on another node. After a
//! failover, that row must not point to a missing file. But PHP also closes a session file in each request, so a budget
//! bounds the wear.

use std::time::Duration;

use raftstore::clock::Moment;

use super::WriteBehindOptions;
use super::pending::Pending;

/// Early commits keep this distance. It is a little less than the flusher's tick.
const EARLY_INTERVAL: Duration = Duration::from_millis(400);
/// The budget gains one commit in this time.
const REFILL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct EarlyCommits {
    /// Number of the last rename or link.
    pub(super) last_naming: u64,
    next_at: Moment,
    /// When the budget is whole again.
    refilled_at: Moment,
}

impl EarlyCommits {
    /// Whether an early commit must begin now. If so, it counts against the budget.
    pub(super) fn begin(&mut self, now: Moment, pending: &Pending, options: &WriteBehindOptions) -> bool {
        let refilled_at = self.refilled_at.max(now) + REFILL_INTERVAL;
        let begins = now >= self.next_at
            && refilled_at <= now + REFILL_INTERVAL * options.early_commits_max
            && (pending.has_queued(self.last_naming) || pending.has_closed_bytes());
        if begins {
            (self.next_at, self.refilled_at) = (now + EARLY_INTERVAL, refilled_at);
        }
        begins
    }
}
