//! An empty file in the store, which says that the cluster has removed this node.
//!
//! Docker starts only after `bramble wait`, which waits for the daemon. A removed node runs no daemon that
//! could report the removal, so Docker would wait in vain. The last daemon therefore leaves this note, and
//! `bramble wait` reads it.

use std::path::{Path, PathBuf};

use bramble_data_dir::files;
use raftstore::disk::{Disk as _, RealDisk};

fn path(store: &Path) -> PathBuf {
    store.join("removed")
}

#[must_use]
pub fn exists(store: &Path) -> bool {
    path(store).exists()
}

pub(crate) fn write(store: &Path) {
    if let Err(error) = files::replace_file(&RealDisk, &path(store), b"", 0o600) {
        tracing::warn!(%error, "cannot note the removal, so Docker may wait for this node at its next start");
    }
}

/// Called once a daemon has mounted. The store of a removed node can work again after `bramble recover` has
/// made a new cluster from it.
pub(crate) fn clear(store: &Path) {
    let _ = RealDisk.remove(&path(store));
}
