//! Turns signals into requests to stop or to restart the daemon.
//!
//! The difference matters to applications. A stop unmounts the filesystem, and a restart leaves the mount to
//! the next daemon. SIGINT stops, and SIGUSR1 restarts. SIGTERM can mean either, so the daemon asks systemd
//! whether it is restarting the service.

use bramble_base::task;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::{fd_store, systemd};

/// What a signal asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopRequest {
    /// No daemon follows.
    Stop,
    /// Another daemon follows.
    Restart,
}

/// The stream of requests. The simulation feeds it without signals.
pub(crate) struct Signals(pub(crate) mpsc::Receiver<StopRequest>);

impl Signals {
    pub(crate) fn new() -> std::io::Result<Self> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut restart = signal(SignalKind::user_defined1())?;
        let (sender, requests) = mpsc::channel(1);

        // This is a task of its own, because the question to systemd takes time. A caller of `next` may stop
        // waiting meanwhile, and the signal would be lost with its future.
        task::spawn(async move {
            loop {
                let request = tokio::select! {
                    _ = terminate.recv() => meaning_of_sigterm().await,
                    _ = interrupt.recv() => StopRequest::Stop,
                    _ = restart.recv() => StopRequest::Restart,
                };
                if sender.send(request).await.is_err() {
                    return;
                }
            }
        });
        Ok(Self(requests))
    }

    /// Waits for a request. If none can come any more, that counts as a stop.
    pub(crate) async fn next(&mut self) -> StopRequest {
        self.0.recv().await.unwrap_or(StopRequest::Stop)
    }
}

async fn meaning_of_sigterm() -> StopRequest {
    // If the parent process of `bramble run` keeps the mount, a restart of the service ends that process too.
    // No daemon could continue the mount then.
    if !fd_store::belongs_to_parent() && systemd::may_be_restarting().await {
        StopRequest::Restart
    } else {
        StopRequest::Stop
    }
}
