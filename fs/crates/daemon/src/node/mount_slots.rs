//! What the mount provides to the rest of the node. A node answers other nodes before its filesystem is
//! mounted, so these parts are empty at first.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bramble_backend::lease::LeaseHolder;
use bramble_cluster::lease_client::LeaseHolderSlot;
use bramble_cluster::server::meta::OpenFiles;
use bramble_docker::local_volumes::LocalVolumes;
use bramble_posix::Vfs;
use bramble_processes::{LostApplications, RestoreForecaster};
use bramble_volumes::Volumes;
use parking_lot::Mutex;
use raftstore::meta::Ino;

use crate::control::volumes::VolumesSlot;

#[derive(Clone, Default)]
pub struct MountSlots {
    pub(crate) open_files: Arc<OpenFilesSlot>,
    pub(crate) lease_holder: Arc<LeaseHolderSlot>,
    pub(crate) volumes: Arc<VolumesSlot>,
    pub(crate) lost_applications: Arc<LostApplications>,
    pub(crate) forecaster: Arc<OnceLock<RestoreForecaster>>,
    pub(crate) local_volumes: Arc<LocalVolumes>,
    pub(crate) vfs: Arc<Mutex<Weak<Vfs>>>,
    mounted: Arc<AtomicBool>,
}

impl MountSlots {
    pub(crate) fn new(mounted: Arc<AtomicBool>) -> Self {
        Self {
            mounted,
            ..Self::default()
        }
    }

    /// Called just before the filesystem is mounted. From then on this node gets leases.
    pub(crate) fn fill(
        &self,
        holder: Arc<dyn LeaseHolder>,
        open_files: Arc<dyn OpenFiles>,
        volumes: Arc<Volumes>,
    ) {
        // First, because the holder ends the start. Other nodes can then ask for a commit, which needs the volumes.
        self.volumes.set(volumes);
        self.lease_holder.set(holder);
        self.open_files.set(open_files);
    }

    pub(crate) fn set_mounted(&self, mounted: bool) {
        self.mounted.store(mounted, Ordering::Relaxed);
    }

    #[must_use]
    pub(crate) fn is_mounted(&self) -> bool {
        self.mounted.load(Ordering::Relaxed)
    }
}

/// Tells which files are open through this node's mount. Before the first mount, none are.
#[derive(Default)]
pub struct OpenFilesSlot(Mutex<Option<Arc<dyn OpenFiles>>>);

impl OpenFilesSlot {
    pub fn set(&self, files: Arc<dyn OpenFiles>) {
        *self.0.lock() = Some(files);
    }

    fn ask<T>(&self, question: impl FnOnce(&dyn OpenFiles) -> Vec<T>) -> Vec<T> {
        let files = self.0.lock().clone();
        files.map(|files| question(&*files)).unwrap_or_default()
    }
}

impl OpenFiles for OpenFilesSlot {
    fn open_of(&self, inodes: &[Ino]) -> Vec<Ino> {
        self.ask(|files| files.open_of(inodes))
    }

    fn surely_open_of(&self, inodes: &[Ino]) -> Vec<Ino> {
        self.ask(|files| files.surely_open_of(inodes))
    }

    fn unfinished_of(&self, inodes: &[Ino]) -> Vec<Ino> {
        self.ask(|files| files.unfinished_of(inodes))
    }

    fn written(&self) -> Vec<Ino> {
        self.ask(OpenFiles::written)
    }

    fn uncommitted(&self) -> Vec<(Ino, bool)> {
        self.ask(OpenFiles::uncommitted)
    }
}
