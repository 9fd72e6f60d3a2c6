//! A file in the store of a removed node. No daemon runs there to tell `bramble wait`, which would keep Docker from starting.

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

/// `bramble recover` can make a new cluster from such a store.
pub(crate) fn clear(store: &Path) {
    let _ = RealDisk.remove(&path(store));
}
