//! Ends the drain of a shutdown once its machine is off, so that the machine boots as an active one.
//!
//! The machine itself could do that only after Docker has tried to start its containers, and only as a manager. The daemon
//! of each manager does this, and a repeated step changes nothing.

use std::sync::Arc;
use std::time::Duration;

use bramble_status::host::HostWatch;
use bramble_swarm::{Docker as _, DockerError, DockerSocket, SwarmNode};

/// No machine boots in this time.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn end_when_down(docker: Arc<DockerSocket>, host: Arc<HostWatch>) {
    loop {
        host.await_shutdown_drain().await;
        if let Err(error) = follow_drains(&docker).await {
            tracing::debug!(%error, "cannot end the drain of a shutdown yet");
        }
    }
}

async fn follow_drains(docker: &DockerSocket) -> Result<(), DockerError> {
    loop {
        docker.check_running()?;
        let mut machines = docker.nodes().await?;
        machines.retain(SwarmNode::is_drained_for_shutdown);
        if machines.is_empty() {
            return Ok(());
        }
        for machine in machines.iter().filter(|machine| machine.is_down) {
            docker.end_shutdown_drain(&machine.id).await?;
            tracing::info!(
                name = machine.hostname,
                "a machine is off, so the drain of its shutdown has ended"
            );
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
