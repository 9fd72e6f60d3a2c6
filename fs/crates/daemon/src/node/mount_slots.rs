//! What the mount provides to the rest of the node.
//!
//! A node must answer other nodes before its filesystem is mounted, because the mount needs a session, and
//! that needs a quorum. So its services are built with empty slots, and `mounted.rs` fills them later. An
//! empty slot answers as a node without a mount would: no open files, and no leases.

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

/// The slots. All clones share them.
#[derive(Clone, Default)]
pub struct MountSlots {
    pub(crate) open_files: Arc<OpenFilesSlot>,
    /// Receives the leader's grants and recalls of leases.
    pub(crate) lease_holder: Arc<LeaseHolderSlot>,
    pub(crate) volumes: Arc<VolumesSlot>,
    /// The applications that have lost an earlier mount, for `status`.
    pub(crate) lost_applications: Arc<LostApplications>,
    /// Predicts which applications a restore would end.
    pub(crate) forecaster: Arc<OnceLock<RestoreForecaster>>,
    /// Docker's local volumes that hide one of Bramble's by their name, for `status`.
    pub(crate) local_volumes: Arc<LocalVolumes>,
    /// The filesystem layer. The reference is weak, so that monitoring does not keep an ended mount alive.
    pub(crate) vfs: Arc<Mutex<Weak<Vfs>>>,
    mounted: Arc<AtomicBool>,
}

impl MountSlots {
    /// `mounted` is the flag that the node's session also reads.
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
        // The volumes come first. Once the holder is set, the node no longer counts as starting, and other
        // nodes can ask it to commit its changes. Without the volumes, it would answer that it has none.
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

/// Tells which files are open through this node's mount. While the slot is empty, none are. A daemon that
/// inherits a mount first puts in the files from the last daemon's mount log.
#[derive(Default)]
pub struct OpenFilesSlot(Mutex<Option<Arc<dyn OpenFiles>>>);

impl OpenFilesSlot {
    pub fn set(&self, files: Arc<dyn OpenFiles>) {
        *self.0.lock() = Some(files);
    }

    /// Asks the slot's contents without holding its lock.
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
