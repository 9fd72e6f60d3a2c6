//! Guards that undo something when they are dropped: lease requests, pins and gates.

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
        if self.shared.state().leases.unpin(&self.pinned) {
            self.shared.changed.notify_waiters();
        }
    }
}

/// Inodes that a direct change touches. Until this is dropped, no other change may touch them, and their
/// leases stay pinned.
pub(super) struct InodeGate {
    pub(super) shared: Arc<WriteBehindShared>,
    pub(super) pinned: Pinned,
}

impl InodeGate {
    /// Leaves the inodes gated and their leases pinned until this daemon ends.
    pub(super) fn keep_closed(mut self) {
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
