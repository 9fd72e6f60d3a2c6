//! Finds out whether a failure lies in the device of the store.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_base::mount::mount_table;
use bramble_data_dir::config::ConfigError;
use bramble_data_dir::files;
use bramble_data_dir::layout::{Identity, Layout, StoreError};
use rustix::mount::UnmountFlags;

use super::node::start_error::StartError;
use super::run_error::RunError;
use super::upkeep::storage::StorageError;

/// A device that takes longer for a small file counts as failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a thread is checking the device. If the device does not respond, the thread may wait forever, so there is
/// only one.
static IS_CHECKING: AtomicBool = AtomicBool::new(false);

/// Checks that the store can be read and written. Blocks for at most [`CHECK_TIMEOUT`].
///
/// # Errors
/// What the device cannot do.
pub(super) fn check_device(store: &Layout) -> Result<Identity, String> {
    if IS_CHECKING.swap(true, Ordering::Relaxed) {
        return Err("it still does not respond".into());
    }
    let (done, result) = std::sync::mpsc::channel();
    let layout = store.clone();
    let check = move || {
        let checked = read_and_write(&layout);
        IS_CHECKING.store(false, Ordering::Relaxed);
        let _ = done.send(checked);
    };
    let thread = std::thread::Builder::new().name("check-device".into());
    if let Err(error) = thread.spawn(check) {
        IS_CHECKING.store(false, Ordering::Relaxed);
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

/// Unmounts the filesystem that contains `path` if its device is gone, for example because somebody has unplugged it.
/// No other device can be mounted there before.
pub(super) fn unmount_if_gone(path: &Path) {
    let mounts = mount_table::read_own().unwrap_or_default();
    let exists = |device: &str| Path::new("/sys/dev/block").join(device).exists();
    let Some(mount) = gone_mount(&mounts, path, exists) else {
        return;
    };
    match rustix::mount::unmount(&mount, UnmountFlags::DETACH) {
        Ok(()) => tracing::warn!(mount, "unmounted the filesystem of a device that is gone"),
        Err(error) => tracing::warn!(mount, %error, "cannot unmount the filesystem of a device that is gone"),
    }
}

/// Returns the mount point that contains `path` if its device does not exist any more. `mounts` has the format of
/// `/proc/self/mountinfo`.
fn gone_mount(mounts: &str, path: &Path, exists: impl Fn(&str) -> bool) -> Option<String> {
    let mount = mount_table::containing(mounts, path)?;
    let (device, at) = (mount.device, mount.point());
    // Filesystems without a device have the major number 0.
    (at != "/" && !device.starts_with("0:") && !exists(device)).then_some(at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_filesystem_of_a_device_that_is_gone_is_unmounted() {
        const MOUNTS: &str = "\
22 1 179:2 / / rw,noatime - ext4 /dev/mmcblk0p2 rw
23 22 0:20 / /run rw - tmpfs tmpfs rw
24 22 8:1 / /var/lib/bramble rw - ext4 /dev/sda1 rw
25 22 8:17 / /var/lib/other rw - ext4 /dev/sdb1 rw
";
        let store = Path::new("/var/lib/bramble/store");
        let gone = |path: &str, device: &str| gone_mount(MOUNTS, Path::new(path), |found| found != device);
        assert_eq!(
            gone("/var/lib/bramble/store", "8:1"),
            Some("/var/lib/bramble".into())
        );
        assert_eq!(gone("/var/lib/bramble/store", "8:17"), None);
        assert_eq!(gone("/srv/store", "179:2"), None);
        assert_eq!(gone("/run/store", "0:20"), None);
        assert_eq!(gone_mount("", store, |_| false), None);
    }

    #[test]
    fn an_unplugged_device_with_a_space_in_its_mount_point_is_unmounted() {
        let mounts = r"24 22 8:1 / /media/USB\040DISK rw - ext4 /dev/sda1 rw";
        let gone = gone_mount(mounts, Path::new("/media/USB DISK/store"), |_| false);
        assert_eq!(gone.as_deref(), Some("/media/USB DISK"));
    }
}
