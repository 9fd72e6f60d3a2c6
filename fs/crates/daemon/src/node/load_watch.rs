//! Feeds the [`LoadRecorder`], from which `bramble top` shows who uses the filesystem and the device.
//!
//! Two loops always run. One reads the counters of the mount and the device. The other looks for
//! *contention*: a file whose lease keeps moving between nodes.
//!
//! Names cost more than counts. So they are only looked up while the load is *watched*, which means that a
//! command has recently asked for it. Then the mount counts calls by application, and two further loops wake
//! after each reading: one finds the directories of busy files, and one asks Docker for the names of
//! containers.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::device::health::BlockDevice;
use bramble_base::task;
use bramble_chunk::ChunkReplicator;
use bramble_posix::Vfs;
use bramble_status::load::{DeviceReading, LoadRecorder, READING_INTERVAL};
use bramble_status::process::written_bytes;
use bramble_swarm::{Container, Docker as _, DockerSocket};
use raftstore::clock::Clock;
use raftstore::journal::Journal;
use raftstore::meta::MetaStore;
use tokio::sync::Notify;

use super::mount_slots::MountSlots;

/// After a search for files, the node pauses this many times as long as the search took. That limits the
/// searches to about 5 % of the time.
const SEARCH_PAUSE_FACTOR: u32 = 20;
const CONTAINER_LIST_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct LoadWatch {
    pub(super) recorder: Arc<LoadRecorder>,
    pub(super) mount: MountSlots,
    pub(super) mount_point: PathBuf,
    pub(super) meta: Arc<MetaStore>,
    pub(super) journal: Arc<Journal>,
    pub(super) chunks: Arc<ChunkReplicator>,
    pub(super) device: Option<BlockDevice>,
    pub(super) docker: Option<Arc<DockerSocket>>,
    pub(super) clock: Arc<dyn Clock>,
}

impl LoadWatch {
    pub(super) async fn run(self: Arc<Self>) {
        let watched = Notify::new();
        tokio::join!(
            self.take_readings(&watched),
            self.locate_files(&watched),
            self.find_contention(),
            self.name_containers(&watched)
        );
    }

    /// `None` while the filesystem is not mounted.
    fn vfs(&self) -> Option<Arc<Vfs>> {
        self.mount.vfs.lock().upgrade()
    }

    async fn take_readings(&self, watched: &Notify) {
        loop {
            task::next_round(READING_INTERVAL).await;
            let reading = DeviceReading {
                at: self.clock.monotonic(),
                // The device's count is read before the daemon's. A write between the two readings could
                // otherwise look like that of another process.
                written_bytes: self.device.as_ref().and_then(BlockDevice::written_bytes),
                busy_ms: self.device.as_ref().and_then(BlockDevice::busy_ms),
                syncs: self.journal.sync_times(),
                bramble_bytes: written_bytes(&self.journal, self.chunks.store()),
            };
            let calls = self.vfs().map(|vfs| vfs.take_counted_calls());
            let is_watched = self.recorder.record(reading, calls.unwrap_or_default());

            if let Some(vfs) = self.vfs() {
                vfs.identify_applications(is_watched);
            }
            if is_watched {
                watched.notify_waiters();
            }
        }
    }

    async fn find_contention(&self) {
        let interval = 3 * READING_INTERVAL;
        loop {
            task::next_round(interval).await;
            let Some(vfs) = self.vfs() else { continue };
            match vfs.take_contention(interval).await {
                Ok(found) => self.recorder.set_contention(found),
                Err(error) => tracing::debug!(%error, "cannot find the file that nodes fight for"),
            }
        }
    }

    /// Finds the directories of busy files that were opened without a lookup, such as under an earlier
    /// daemon.
    async fn locate_files(&self, watched: &Notify) {
        loop {
            watched.notified().await;
            let Some(vfs) = self.vfs() else { continue };
            let start = self.clock.monotonic();
            if let Ok(Err(error)) = tokio::task::spawn_blocking(move || vfs.locate_counted_files()).await {
                tracing::debug!(%error, "cannot find the directories of busy files");
            }
            tokio::time::sleep(self.clock.monotonic().since(start) * SEARCH_PAUSE_FACTOR).await;
        }
    }

    /// Names the containers that made calls. Some calls have no known application. They are put down to a
    /// container if that is the only user of their volume or directory.
    async fn name_containers(&self, watched: &Notify) {
        let Some(docker) = &self.docker else { return };
        loop {
            watched.notified().await;
            let trees = self.recorder.unexplained_trees();
            if (self.recorder.has_unnamed_container() || !trees.is_empty())
                && !docker.is_stopped()
                && let Ok(Ok(listed)) =
                    tokio::time::timeout(CONTAINER_LIST_TIMEOUT, docker.containers()).await
            {
                let names = listed
                    .iter()
                    .map(|container| (container.id.clone(), container.short_name()));
                self.recorder.name_containers(names.collect());
                for tree in trees {
                    let user = self.only_user(&listed, &tree);
                    self.recorder.set_only_user(tree, user);
                }
            }
        }
    }

    /// The name of the running container that uses `tree`, if there is exactly one. `tree` is the name of a
    /// volume, or `/DIRECTORY`. A bare `/` is the mount's root, which has no such user.
    fn only_user(&self, containers: &[Container], tree: &str) -> Option<String> {
        let directory = self.mount_point.join(match tree.strip_prefix('/') {
            Some("") => return None,
            Some(path) => path.to_owned(),
            None => self.meta.reader().volume(tree).ok()??.options.path_for(tree),
        });

        let mut users = containers
            .iter()
            .filter(|found| found.is_active() && (found.has_volume(tree) || found.has_directory(&directory)));
        match (users.next(), users.next()) {
            (Some(user), None) => Some(user.short_name()),
            _ => None,
        }
    }
}
