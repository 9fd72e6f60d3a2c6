//! Keeps the leader from purging log entries that the receiver of a Raft snapshot will need.
//!
//! A node gets a snapshot if the log no longer has the entries that it lacks. Afterwards it needs the entries
//! that follow the snapshot. If the leader purged those during the transfer, the node would need another
//! snapshot, and might never catch up. So `raft_network.rs` registers each transfer here, and the daemon's
//! housekeeping asks for [`Transfers::purge_limit`] before it purges.
//!
//! A transfer thus *holds* the log entries after its snapshot. No receiver may fill the leader's journal (the
//! log's files), so each hold is bounded:
//!
//! - It ends at once if the transfer fails, and 30 s after a success.
//! - A transfer that goes on loses its hold after 10 minutes.
//! - If the journal reaches twice its size limit, housekeeping purges anyway, and marks the entries up to
//!   that point as *overdue* with [`Transfers::set_overdue`]. The network then ends the streams of entries to
//!   nodes that lack any of those entries.
//!
//! Holds serve only progress, and are only in memory. A hold that ends early, or begins just after a purge,
//! loses no change: the purged entries are in the leader's state, and the receiver gets them with another
//! snapshot.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// One transfer keeps log entries no longer than this.
const HOLD_TIMEOUT: Duration = Duration::from_mins(10);
/// How long the log entries are kept after a successful transfer. By then Raft is sending them, and keeps
/// them itself.
const HAND_OVER_TIME: Duration = Duration::from_secs(30);

/// The snapshots that this node is sending, or has just sent.
#[derive(Debug, Default)]
pub struct Transfers(Mutex<TransferList>);

#[derive(Debug, Default)]
struct TransferList {
    /// The number of the next transfer.
    next: u64,
    transfers: Vec<Transfer>,
    /// See [`Transfers::set_overdue`]. 0 before its first call.
    overdue_index: u64,
}

#[derive(Debug)]
struct Transfer {
    number: u64,
    /// The last log entry in the snapshot.
    log_index: u64,
    /// When this transfer stops keeping log entries.
    until: Instant,
}

impl Transfers {
    /// Locks the list, and drops the transfers whose time is over.
    fn state(&self) -> MutexGuard<'_, TransferList> {
        let mut state = self.0.lock();
        let now = Instant::now();
        state.transfers.retain(|transfer| transfer.until > now);
        state
    }

    /// Keeps the log after `log_index` during the transfer, and for a moment after it if it succeeds.
    #[must_use]
    pub fn begin(self: &Arc<Self>, log_index: u64) -> ActiveTransfer {
        let mut state = self.state();
        let number = state.next;
        state.next += 1;
        state.transfers.push(Transfer {
            number,
            log_index,
            until: Instant::now() + HOLD_TIMEOUT,
        });

        ActiveTransfer {
            of: Arc::clone(self),
            number,
            succeeded: false,
        }
    }

    /// The log must be purged up to `log_index`, even if a node still lacks these entries.
    pub fn set_overdue(&self, log_index: u64) {
        self.0.lock().overdue_index = log_index;
    }

    /// Whether a node that has the log up to `log_index` needs entries that must be purged.
    pub(super) fn lacks_overdue_entries(&self, log_index: u64) -> bool {
        log_index < self.0.lock().overdue_index
    }

    /// Returns the last log entry that may be purged, if a receiver still needs later ones.
    #[must_use]
    pub fn purge_limit(&self) -> Option<u64> {
        let state = self.state();
        state.transfers.iter().map(|transfer| transfer.log_index).min()
    }
}

/// A transfer under way. Dropping it without [`ActiveTransfer::succeed`] counts as a failure.
#[derive(Debug)]
pub struct ActiveTransfer {
    of: Arc<Transfers>,
    number: u64,
    succeeded: bool,
}

impl ActiveTransfer {
    /// The other node has installed the snapshot.
    pub fn succeed(mut self) {
        self.succeeded = true;
    }
}

impl Drop for ActiveTransfer {
    fn drop(&mut self) {
        let mut state = self.of.state();
        if !self.succeeded {
            state.transfers.retain(|transfer| transfer.number != self.number);
        }
        // After a failure, the transfer is gone by now, and this finds nothing.
        for transfer in &mut state.transfers {
            if transfer.number == self.number {
                transfer.until = Instant::now() + HAND_OVER_TIME;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_log_after_a_snapshot_is_kept_for_its_receiver() {
        let transfers = Arc::<Transfers>::default();
        assert_eq!(transfers.purge_limit(), None);
        let (first, second) = (transfers.begin(700), transfers.begin(900));
        assert_eq!(transfers.purge_limit(), Some(700));
        drop(first);
        assert_eq!(
            transfers.purge_limit(),
            Some(900),
            "it failed, and its receiver needs another"
        );
        second.succeed();
        tokio::time::advance(HAND_OVER_TIME / 2).await;
        assert_eq!(transfers.purge_limit(), Some(900));
        tokio::time::advance(HAND_OVER_TIME).await;
        assert_eq!(transfers.purge_limit(), None);
        let _hangs = transfers.begin(1000);
        tokio::time::advance(HOLD_TIMEOUT).await;
        assert_eq!(transfers.purge_limit(), None);
    }
}
