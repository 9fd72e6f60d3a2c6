//! Finds out whether the device of the store is to blame for a failure.
//!
//! If it is, the next daemon continues the mount without the device (`temporary.rs`, the only caller). There
//! are two kinds of evidence: [`device_failure`] classifies the error that has ended a daemon, and
//! [`check_device`] probes the device with a read and a small write.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_data_dir::config::ConfigError;
use bramble_data_dir::files;
use bramble_data_dir::layout::{Identity, Layout, StoreError};

use super::node::start_error::StartError;
use super::run_error::RunError;
use super::upkeep::storage::StorageError;

/// A device that takes longer for a small file counts as failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The free space that a start needs: enough for a segment of the journal and a flush of the metadata engine.
const START_FREE_BYTES: u64 = 64 << 20;

/// Why a device has failed its check.
#[derive(Debug, thiserror::Error)]
pub(super) enum DeviceCheckError {
    #[error("it does not respond")]
    Hangs,
    /// The thread of an earlier check still waits for the device.
    #[error("it still does not respond")]
    StillHangs,
    #[error(transparent)]
    NoThread(io::Error),
    #[error(transparent)]
    Unreadable(StoreError),
    #[error("it cannot be written: {0}")]
    Unwritable(io::Error),
}

/// Whether the device has too little free space for a start. False if its space cannot be read.
pub(super) fn is_full(store: &Layout) -> bool {
    let space = store.disk().space(store.root());
    space.is_ok_and(|space| space.available_bytes < START_FREE_BYTES)
}

/// Checks that the store can be read and written, and returns the identity of the node that it belongs to.
///
/// Blocks for at most [`CHECK_TIMEOUT`]. The check has its own thread, which a hanging device may hold
/// forever. `is_checking` is true while such a thread exists, so that repeated checks do not pile up threads.
pub(super) fn check_device(
    store: &Layout,
    is_checking: &Arc<AtomicBool>,
) -> Result<Identity, DeviceCheckError> {
    if is_checking.swap(true, Ordering::Relaxed) {
        return Err(DeviceCheckError::StillHangs);
    }

    let (done, result) = std::sync::mpsc::channel();
    let layout = store.clone();
    let is_running = Arc::clone(is_checking);
    let check = move || {
        let checked = read_and_write(&layout);
        is_running.store(false, Ordering::Relaxed);
        let _ = done.send(checked);
    };

    let thread = std::thread::Builder::new().name("check-device".into());
    if let Err(error) = thread.spawn(check) {
        is_checking.store(false, Ordering::Relaxed);
        return Err(DeviceCheckError::NoThread(error));
    }

    result
        .recv_timeout(CHECK_TIMEOUT)
        .unwrap_or(Err(DeviceCheckError::Hangs))
}

fn read_and_write(layout: &Layout) -> Result<Identity, DeviceCheckError> {
    let identity = Identity::load(layout).map_err(DeviceCheckError::Unreadable)?;
    let disk = &**layout.disk();
    let path = layout.probe();
    let written = files::replace_file(disk, &path, b"probe", 0o600).and_then(|()| disk.remove(&path));
    match written {
        // A device that is only full has not failed.
        Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(DeviceCheckError::Unwritable(error)),
        _ => Ok(identity),
    }
}

/// Returns what is wrong with the device, if `error` says that a daemon could not start because of it.
pub(super) fn device_failure(error: &RunError) -> Option<String> {
    let is_device = match error {
        RunError::ReplaceDevice(_) => true,
        RunError::Store(error) | RunError::Start(StartError::Store(error)) => is_unreadable(error),
        RunError::Start(StartError::Storage(error)) => match error {
            StorageError::Store(error) => is_unreadable(error),
            StorageError::Journal(_)
            | StorageError::Kv(_)
            | StorageError::Chunks(_)
            | StorageError::Repair(_) => true,
            StorageError::Tls(_)
            | StorageError::NoPeers(_)
            | StorageError::Removed(_)
            | StorageError::NoHelp { .. }
            | StorageError::TemporaryLost(_) => false,
        },
        _ => false,
    };
    is_device.then(|| first_line(error))
}

/// Whether the store's small files are missing, damaged or unreadable.
fn is_unreadable(error: &StoreError) -> bool {
    match error {
        StoreError::Missing(_) | StoreError::Damaged { .. } | StoreError::Io { .. } => true,
        StoreError::Config(error) => matches!(error, ConfigError::Unreadable { .. }),
        _ => false,
    }
}

fn first_line(error: &dyn Display) -> String {
    error.to_string().lines().next().unwrap_or_default().to_owned()
}
