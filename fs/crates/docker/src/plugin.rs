//! Starts the volume plugin, keeps it reachable for Docker, and stops it.
//!
//! The daemon starts a [`DockerPlugin`] after it has mounted the filesystem. Docker can be installed, started
//! or restarted at any time, so a background task checks every few seconds that the plugin's socket exists,
//! and that the running Docker has discovered it. A problem with the socket never keeps the node from
//! starting.
//!
//! A stop first removes the socket, and then answers the requests that have arrived. In that order, a restart
//! of the daemon breaks no connection unless its request is slow.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_volumes::Volumes;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

use super::announce::Announcer;
use super::container_watch::ContainerWatch;
use super::driver::{LocalNode, VolumeDriver};
use super::server;
use super::socket::{PluginSocket, SocketFile};
use super::tree::VolumeMount;

/// Between two checks whether the socket still exists and whether Docker has been restarted.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The same, until Docker has discovered the plugin.
const FIRST_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// When the plugin stops, requests have this time to complete.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The plugin, which runs in the background until [`DockerPlugin::stop`].
pub struct DockerPlugin {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
    /// The task that compares Docker's containers with the volumes.
    watch: Option<JoinHandle<()>>,
}

/// The socket, and the task that serves it.
struct ActiveServer {
    /// `None` while the plugin stops.
    file: Option<SocketFile>,
    closing: Arc<Notify>,
    server: JoinHandle<()>,
    announcer: Announcer,
}

impl ActiveServer {
    /// Removes the socket, and gives the open requests time to complete. Docker repeats a request that finds
    /// no socket, but cannot repeat one whose connection breaks.
    async fn drain(&mut self) {
        self.file = None;

        // Let tokio notice the last connections first, so that the server still accepts them.
        tokio::task::yield_now().await;
        self.closing.notify_one();

        if tokio::time::timeout(DRAIN_TIMEOUT, &mut self.server)
            .await
            .is_err()
        {
            self.server.abort();
            let _ = (&mut self.server).await;
        }
    }
}

impl Drop for ActiveServer {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl DockerPlugin {
    /// Serves the volumes in the filesystem that this daemon has just mounted at `mount`. Returns `None` if
    /// it is not mounted there. `node` is the name of this node.
    pub async fn of_mount(
        setting: PluginSocket,
        volumes: Arc<Volumes>,
        mount: &Path,
        node: &str,
    ) -> Option<Self> {
        let local = LocalNode {
            node: node.to_owned(),
            boot: bramble_base::boot::boot_id("/").replace('-', ""),
        };

        match VolumeMount::at(mount) {
            Ok(volume_mount) => {
                let watch = setting
                    .docker()
                    .map(|docker| ContainerWatch::new(docker, Arc::clone(&volumes), mount));
                let mut driver = VolumeDriver::new(volumes, volume_mount, local);
                driver.docker = setting.docker();
                let plugin = Self::start(setting, driver).await;
                Some(Self {
                    watch: watch.map(|watch| task::spawn(watch.run())),
                    ..plugin
                })
            }
            Err(error) => {
                tracing::error!(%error, "Docker cannot use Bramble's volumes on this node");
                None
            }
        }
    }

    /// Serves `driver`. If the socket cannot be created now, the plugin tries again in the background, so
    /// that the node starts in any case.
    pub async fn start(setting: PluginSocket, driver: VolumeDriver) -> Self {
        let driver = Arc::new(driver);
        let (stop, stopped) = oneshot::channel();
        let mut supervisor = PluginSupervisor {
            setting,
            driver,
            active: None,
            has_warned: false,
            are_old_uses_released: false,
        };
        supervisor.ensure_served().await;

        let task = task::spawn(async move {
            tokio::select! {
                () = supervisor.run() => {}
                _ = stopped => {}
            }
            if let Some(active) = &mut supervisor.active {
                active.drain().await;
            }
        });
        Self {
            stop,
            task,
            watch: None,
        }
    }

    /// Removes the socket, and answers the requests that have arrived.
    pub async fn stop(self) {
        if let Some(watch) = self.watch {
            watch.abort();
        }
        let _ = self.stop.send(());
        let _ = self.task.await;
    }
}

/// Creates the socket again if it disappears, and announces the plugin to each Docker daemon that starts.
struct PluginSupervisor {
    setting: PluginSocket,
    driver: Arc<VolumeDriver>,
    active: Option<ActiveServer>,
    /// Whether the log already says that the socket cannot be created.
    has_warned: bool,
    /// Whether volumes that Docker used before the machine's last boot have been released.
    are_old_uses_released: bool,
}

impl PluginSupervisor {
    async fn run(&mut self) {
        loop {
            let is_announced = match &mut self.active {
                Some(active) => active.announcer.announce().await,
                None => true,
            };
            if !self.are_old_uses_released && self.active.is_some() {
                self.are_old_uses_released = self.driver.release_earlier_boots().await.is_ok();
            }

            task::next_round(if is_announced {
                CHECK_INTERVAL
            } else {
                FIRST_CHECK_INTERVAL
            })
            .await;
            self.ensure_served().await;
        }
    }

    /// Creates the socket and serves it, if Docker needs it and it does not exist.
    async fn ensure_served(&mut self) {
        let file = self.active.as_ref().and_then(|active| active.file.as_ref());
        if file.is_some_and(SocketFile::is_there) {
            return;
        }

        self.active = None;
        let Some(path) = self.setting.current_path().map(Path::to_owned) else {
            return;
        };
        match SocketFile::bind(&path).await {
            Ok((listener, file)) => {
                tracing::info!(socket = %path.display(), "serving Docker's volume plugin");
                let closing = Arc::new(Notify::new());
                let server = task::spawn(server::serve(
                    listener,
                    Arc::clone(&self.driver),
                    Arc::clone(&closing),
                ));
                let announcer = Announcer::new(&path);
                self.active = Some(ActiveServer {
                    file: Some(file),
                    closing,
                    server,
                    announcer,
                });
                self.has_warned = false;
            }
            Err(error) if !self.has_warned => {
                tracing::warn!(
                    %error,
                    "cannot serve Docker's volume plugin; trying again every {CHECK_INTERVAL:?}"
                );
                self.has_warned = true;
            }
            Err(_) => {}
        }
    }
}
