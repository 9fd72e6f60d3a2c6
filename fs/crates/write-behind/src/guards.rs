//! Guards that end a call's hold on leases when they are dropped.
//!
//! A *lease* is the leader's permission to use an inode, and the leader can ask for it back. A call *pins*
//! the leases that it uses, and the node does not return a pinned lease to the leader. Pins are counted, so a
//! guard ends only those of its own call. A call's future can be dropped at any await, for example when its
//! application is killed. A pin that outlived its call would make other nodes wait forever, so the guards
//! here own the pins of calls.
//!
//! Dropping a guard can take the lock that protects the node's leases and uncommitted changes (`state`), so
//! the caller must not hold that lock then.

use std::sync::Arc;

use bramble_backend::lease::Lease;
use bramble_backend::lease::cache::{Granted, Pinned};
use tokio::sync::oneshot;

use super::backend::WriteBehindShared;

/// A request for leases that the leader has not answered yet. Granted leases arrive pinned. If the caller
/// goes away at this very moment, dropping the request unpins them. Otherwise this node could never release
/// them.
pub(super) struct AwaitedLeases {
    pub(super) shared: Arc<WriteBehindShared>,
    pub(super) leases: Vec<Lease>,
    pub(super) answer: oneshot::Receiver<Granted>,
}

impl Drop for AwaitedLeases {
    fn drop(&mut self) {
        // Once the channel is closed, no grant can arrive. So the next line sees each grant that was sent.
        self.answer.close();
        if let Ok(granted) = self.answer.try_recv() {
            drop(PinGuard {
                shared: Arc::clone(&self.shared),
                pinned: granted.pinned,
            });
        }
    }
}

/// Leases that a call uses. They stay pinned until this is dropped.
pub(super) struct PinGuard {
    pub(super) shared: Arc<WriteBehindShared>,
    pub(super) pinned: Pinned,
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        // The task that returns a lease to the leader waits for this notification.
        if self.shared.state().leases.unpin(&self.pinned) {
            self.shared.changed.notify_waiters();
        }
    }
}

/// The inodes of a *direct* change, which the cluster decides while this node holds the leases. Until this is
/// dropped, they are *gated*: no other change on this node may touch them. Their leases stay pinned for as
/// long. The node decides other changes from its own state, which lacks the direct one until the cluster has
/// answered. The task that proposes the change owns this guard, and runs to its end even if the caller goes
/// away.
pub(super) struct InodeGate {
    pub(super) shared: Arc<WriteBehindShared>,
    pub(super) pinned: Pinned,
}

impl InodeGate {
    /// Leaves the inodes gated and their leases pinned until this daemon ends. For a change whose outcome
    /// only the next daemon will learn.
    pub(super) fn keep_closed(mut self) {
        // `drop` then finds nothing to undo.
        self.pinned.keys.clear();
    }
}

impl Drop for InodeGate {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        state.ungate(&self.pinned.keys);
        state.leases.unpin(&self.pinned);
        drop(state);
        self.shared.changed.notify_waiters();
    }
}
