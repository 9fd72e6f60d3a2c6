//! Finds volumes on this machine's own disk that have the name of a cluster volume, so that `bramble status`
//! warns of them.
//!
//! If a container names a volume but no driver, Docker asks its plugins for that name, and otherwise creates
//! a local volume. So it may create one while the daemon restarts and the plugin is away. The container then
//! begins with empty files, and nobody would notice.

use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_swarm::DockerSocket;
use parking_lot::Mutex;

const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// Names of the volumes that were found last, for `status`.
#[derive(Debug, Default)]
pub struct LocalVolumes(Mutex<Vec<String>>);

impl LocalVolumes {
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let names = self.0.lock();
        (!names.is_empty()).then(|| {
            format!(
                "Docker has volumes on this machine's own disk with the names of cluster volumes: {}. Containers may use them \
                 by mistake: give each volume `driver: bramble`, and remove these with `docker volume rm`",
                names.join(", ")
            )
        })
    }
}

/// Looks for such volumes as long as the daemon runs. `is_known` says whether the cluster has a volume of
/// this name.
pub async fn watch(
    docker: DockerSocket,
    is_known: impl Fn(&str) -> bool + Send + 'static,
    found: Arc<LocalVolumes>,
) {
    loop {
        task::next_round(CHECK_INTERVAL).await;
        // A connection to systemd's socket would start a stopped Docker.
        if !docker.is_running() {
            continue;
        }

        match docker.local_volumes().await {
            Ok(volumes) => {
                let names = volumes.into_iter().map(|volume| volume.name);
                *found.0.lock() = names.filter(|name| is_known(name)).collect();
            }
            Err(error) => tracing::debug!(%error, "Docker does not list its volumes"),
        }
    }
}
