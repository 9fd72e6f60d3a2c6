//! Notices that the store's disk was unplugged, and mounts it again when it is back.
//!
//! A USB disk that resets is back within a second, as another device. udev then asks systemd once to mount
//! it. But the old filesystem still occupies the mount point, so systemd ignores that request, and the disk
//! would stay unused.
//!
//! The daemon therefore detaches a filesystem whose device has vanished from `/sys/dev/block`. Once the
//! device that `/etc/fstab` names exists again, it asks systemd for the mount. A temporary node, which serves
//! the mount while the device is away (`temporary.rs`), does so at each check of the device. A daemon that
//! fails without such a successor does it once, in [`before_exit`].
//!
//! - Only a filesystem whose device is gone is unmounted, and never the root filesystem.
//! - A disk that cannot be mounted, or that the administrator has unmounted, is left alone until it is
//!   plugged in again.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_base::mount::mount_table;
use bramble_base::systemctl::systemctl_blocking;
use bramble_base::task;
use rustix::fs::{major, minor};
use rustix::mount::UnmountFlags;

/// Requests for a mount, each time that a disk is plugged in. After these, a damaged filesystem is left
/// alone, so that the administrator can repair it.
const REQUESTS_MAX: u32 = 5;
const PRESENCE_INTERVAL: Duration = Duration::from_secs(2);

/// Returns once the device of `store` is gone. An idle node writes nothing, so no error would tell it.
pub(super) async fn unplugged(store: &Path) {
    let device = std::fs::metadata(store).map(|store| device_number(store.dev()));
    // A filesystem may have no block device, and a container may not show it. Then nothing can be watched.
    let Some(device) = device.ok().filter(|device| is_present(device)) else {
        return std::future::pending().await;
    };

    while is_present(&device) {
        task::next_round(PRESENCE_INTERVAL).await;
    }
}

/// `MAJOR:MINOR`, as in `/sys/dev/block` and in the kernel's list of mounts.
fn device_number(device: u64) -> String {
    format!("{}:{}", major(device), minor(device))
}

fn is_present(device: &str) -> bool {
    Path::new("/sys/dev/block").join(device).exists()
}

/// Brings the disk back for a temporary node.
#[derive(Debug, Default)]
pub(super) struct Remounter {
    /// The inode of the disk's device file. The kernel makes a new file each time that the disk is plugged
    /// in, so another inode means that it was.
    device_inode: u64,
    /// How often systemd may still be asked to mount this device.
    requests_left: u32,
}

impl Remounter {
    /// Unmounts the store's filesystem if its device is gone, and asks for a mount if the disk is back.
    /// Blocks, but does not wait for that mount.
    pub(super) fn attempt(&mut self, store: &Path) {
        unmount_if_gone(store);
        self.mount_if_plugged(store);
    }

    fn mount_if_plugged(&mut self, store: &Path) {
        let fstab = std::fs::read_to_string("/etc/fstab").unwrap_or_default();
        let Some((device, point)) = fstab_entry(&fstab, store) else {
            return;
        };
        // A request for an absent disk would wait, and collide with `bramble bootstrap --disk` for a new one.
        let Ok(device) = std::fs::metadata(device) else {
            return;
        };

        let mounts = mount_table::read_own().unwrap_or_default();
        let number = device_number(device.rdev());
        match mount_table::mounted_on(&mounts, Path::new(&point)).last() {
            Some(mount) if mount.device == number => self.note_mounted(device.ino()),
            None if self.take_request(device.ino()) => request_mount(&point),
            _ => {}
        }
    }

    /// Ends the requests for this device. If it is unmounted later, the administrator has done that on
    /// purpose.
    fn note_mounted(&mut self, device_inode: u64) {
        self.device_inode = device_inode;
        self.requests_left = 0;
    }

    /// Counts a request to mount this device. Returns false if it has had all its requests.
    fn take_request(&mut self, device_inode: u64) -> bool {
        if self.device_inode != device_inode {
            self.device_inode = device_inode;
            self.requests_left = REQUESTS_MAX;
        }

        let left = self.requests_left;
        self.requests_left = left.saturating_sub(1);
        left > 0
    }
}

/// Brings the disk back for the next daemon, if no temporary node follows. The process must end next: its open files
/// belong to the old filesystem, and its paths would lead to the new one.
pub(super) fn before_exit(store: &Path) {
    if unmount_if_gone(store) {
        Remounter::default().mount_if_plugged(store);
    }
}

/// Asks systemd to mount `point`. The daemon's sandbox has no access to disks, and systemd also checks the
/// filesystem first.
fn request_mount(point: &str) {
    if !sd_notify::booted().unwrap_or(false) {
        return;
    }
    match systemctl_blocking(&["--no-block", "start", point]) {
        Ok(_) => tracing::info!(point, "asked systemd to mount the device"),
        Err(error) => tracing::warn!(point, %error, "cannot ask systemd to mount the device"),
    }
}

/// Returns the device file and the mount point of the filesystem that contains `path`.
fn fstab_entry(fstab: &str, path: &Path) -> Option<(PathBuf, String)> {
    let lines = fstab.lines().map(str::split_whitespace);
    let (source, point) = lines
        .filter_map(|mut fields| fields.next().zip(fields.next()))
        .map(|(source, point)| (mount_table::unescape(source), mount_table::unescape(point)))
        .filter(|(source, point)| !source.starts_with('#') && path.starts_with(point))
        .max_by_key(|(_, point)| point.len())?;

    let device = match source.split_once('=') {
        Some((tag, value)) => {
            // udev has its own escape for a space in the name of a link.
            let name = value.trim_matches('"').replace(' ', r"\x20");
            format!("/dev/disk/by-{}/{name}", tag.to_lowercase())
        }
        None => source,
    };
    Some((device.into(), point))
}

/// Unmounts the filesystem that contains `path` if its device is gone, which frees the mount point for the
/// returning disk. Returns whether the device is gone.
fn unmount_if_gone(path: &Path) -> bool {
    let mounts = mount_table::read_own().unwrap_or_default();
    let Some(mount) = gone_mount(&mounts, path, is_present) else {
        return false;
    };

    match rustix::mount::unmount(&mount, UnmountFlags::DETACH) {
        Ok(()) => tracing::warn!(mount, "unmounted the filesystem of a device that is gone"),
        Err(error) => tracing::warn!(mount, %error, "cannot unmount the filesystem of a device that is gone"),
    }
    true
}

/// Returns the mount point that contains `path` if its device does not exist any more. `mounts` has the format of
/// `/proc/self/mountinfo`.
fn gone_mount(mounts: &str, path: &Path, exists: impl Fn(&str) -> bool) -> Option<String> {
    let mount = mount_table::containing(mounts, path)?;
    let device = mount.device;
    let at = mount.point();
    // Filesystems without a device have the major number 0.
    (at != "/" && !device.starts_with("0:") && !exists(device)).then_some(at)
}

#[cfg(test)]
mod tests;
