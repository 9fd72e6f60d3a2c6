//! Tells systemd what a starting daemon waits for, and when it is ready.
//!
//! A start can wait for hours if the other nodes are off. `lifecycle.rs` runs these two functions, one before
//! and one after the mount, so that `systemctl status` shows the reason.

use std::sync::Arc;
use std::time::Duration;

use bramble_cluster::session::SessionState;
use bramble_status::Inspector;
use sd_notify::NotifyState;
use tokio::sync::watch;

use super::process::systemd::{notify, set_status};

/// Between two checks whether the filesystem answers after it was mounted.
const READY_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Until the node has a session, shows in `systemctl status` what it waits for.
pub(super) async fn report_waiting(mut session: watch::Receiver<SessionState>) {
    loop {
        if let SessionState::Opening(why) = &*session.borrow_and_update() {
            set_status(&format!("waiting: {why}"));
        }
        if session.changed().await.is_err() {
            return;
        }
    }
}

/// Reports to systemd that the daemon is ready, once the mount answers and a majority has confirmed a leader.
/// Services that systemd starts after it, such as Docker, can then use the filesystem at once.
///
/// Never returns, so that the caller can poll it in the `select!` that waits for the daemon's end.
pub(super) async fn report_ready(inspector: Arc<Inspector>) -> std::convert::Infallible {
    while let Err(why) = inspector.health().await {
        set_status(&format!("mounted, and waiting: {why}"));
        tokio::time::sleep(READY_CHECK_INTERVAL).await;
    }

    tracing::info!("ready");
    notify(&[
        NotifyState::Ready,
        NotifyState::Status("the filesystem is mounted"),
    ]);
    std::future::pending().await
}
