//! The signals that stop or restart the daemon.

use bramble_base::task;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::{fd_store, systemd};

/// What a signal asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopRequest {
    Stop,
    /// Another daemon follows.
    Restart,
}

pub(crate) struct Signals(pub(crate) mpsc::Receiver<StopRequest>);

impl Signals {
    pub(crate) fn new() -> std::io::Result<Self> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut restart = signal(SignalKind::user_defined1())?;
        let (sender, requests) = mpsc::channel(1);
        // In a task, because a caller that stops waiting during the question to systemd would lose the signal.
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

    pub(crate) async fn next(&mut self) -> StopRequest {
        self.0.recv().await.unwrap_or(StopRequest::Stop)
    }
}

async fn meaning_of_sigterm() -> StopRequest {
    // A parent process ends with its service, so it cannot keep the mount over a restart of that service.
    if !fd_store::belongs_to_parent() && systemd::may_be_restarting().await {
        StopRequest::Restart
    } else {
        StopRequest::Stop
    }
}
