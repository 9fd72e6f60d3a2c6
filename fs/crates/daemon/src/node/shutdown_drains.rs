//! Makes a machine active in Docker Swarm again once its shutdown is complete.
//!
//! A machine that shuts down first *drains* itself in Swarm, so that its tasks move to other machines, and
//! marks that drain with a label. It should boot as an active machine, because Docker attaches a plain
//! container to an overlay network only on those, and tries only once. The machine itself could end the drain
//! only after that attempt, and only if it is a manager.
//!
//! So the daemon on each running manager watches the marked machines, and ends the drain when Swarm lists one
//! as down. They need no coordination, because a repeated step changes nothing. A drain by the administrator
//! has no such label, and stays.

use std::sync::Arc;
use std::time::Duration;

use bramble_status::host::HostWatch;
use bramble_swarm::{Docker as _, DockerError, DockerSocket, SwarmNode};

/// Shorter than any boot, so that a check falls into the time in which the machine is down.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until it is dropped, and sleeps while no machine is drained for a shutdown.
pub(super) async fn end_when_down(docker: Arc<DockerSocket>, host: Arc<HostWatch>) {
    loop {
        host.await_shutdown_drain().await;
        if let Err(error) = follow_drains(&docker).await {
            tracing::debug!(%error, "cannot end the drain of a shutdown yet");
        }
    }
}

/// Ends the drain of each marked machine when it is down. Returns when none is left.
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
