//! Finds out whether a failure lies in the device of the store.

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
/// Enough for a segment of the journal and a flush of the engine.
const START_FREE_BYTES: u64 = 64 << 20;

pub(super) fn is_full(store: &Layout) -> bool {
    let space = store.disk().space(store.root());
    space.is_ok_and(|space| space.available_bytes < START_FREE_BYTES)
}

/// Checks that the store can be read and written. Blocks for at most [`CHECK_TIMEOUT`]. A device that does not
/// respond may hold its thread forever, so `is_checking` allows only one.
///
/// # Errors
/// What the device cannot do.
pub(super) fn check_device(store: &Layout, is_checking: &Arc<AtomicBool>) -> Result<Identity, String> {
    if is_checking.swap(true, Ordering::Relaxed) {
        return Err("it still does not respond".into());
    }
    let (done, result) = std::sync::mpsc::channel();
    let (layout, is_running) = (store.clone(), Arc::clone(is_checking));
    let check = move || {
        let checked = read_and_write(&layout);
        is_running.store(false, Ordering::Relaxed);
        let _ = done.send(checked);
    };
    let thread = std::thread::Builder::new().name("check-device".into());
    if let Err(error) = thread.spawn(check) {
        is_checking.store(false, Ordering::Relaxed);
        return Err(error.to_string());
    }
    result
        .recv_timeout(CHECK_TIMEOUT)
        .unwrap_or_else(|_| Err("it does not respond".into()))
}

fn read_and_write(layout: &Layout) -> Result<Identity, String> {
    let identity = Identity::load(layout).map_err(|error| error.to_string())?;
    let (disk, path) = (&**layout.disk(), layout.probe());
    let written = files::replace_file(disk, &path, b"probe", 0o600).and_then(|()| disk.remove(&path));
    match written {
        // A full device works.
        Err(error) if error.kind() != io::ErrorKind::StorageFull => {
            Err(format!("it cannot be written: {error}"))
        }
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
