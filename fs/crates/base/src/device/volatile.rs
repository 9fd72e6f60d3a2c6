//! Detects a *store*, the directory in which a node keeps everything, that lies in memory. There fsync
//! succeeds, and a power cut still loses the data. So setting up a node and `bramble status` both check for
//! it.
//!
//! The kernel's table of mounts tells: the store is on tmpfs or ramfs, or on an overlay filesystem whose
//! writes go to one of these. The read-only mode of Raspberry Pi OS is such an overlay.

use std::path::{Path, PathBuf};

use crate::human::parse;
use crate::mount::mount_table;

/// An environment variable. `yes` says that the store is meant to be lost, as that of a demo or a test is.
pub const DISPOSABLE_VARIABLE: &str = "BRAMBLE_DISPOSABLE_STORE";

/// What messages tell the administrator to do about such a store.
pub const IN_MEMORY_ADVICE: &str = "Put the store on a disk of its own. With raspi-config's overlay filesystem, also set \
     `overlayroot=tmpfs:recurse=0` in /boot/firmware/cmdline.txt, or the overlay covers that disk too";

/// Whether `dir` lies in memory although its data should last. It is false if [`DISPOSABLE_VARIABLE`] says
/// that the data need not last, or if the table of mounts cannot be read.
#[must_use]
pub fn loses_synced_data(dir: &Path) -> bool {
    if std::env::var(DISPOSABLE_VARIABLE).is_ok_and(|value| parse::boolean(&value) == Ok(true)) {
        return false;
    }

    let table = mount_table::read_own().unwrap_or_default();
    is_in_memory(&table, dir, |path| path.canonicalize().ok())
}

/// `table` is the text of a mountinfo file. `resolve` follows links, and fails if a path does not exist.
fn is_in_memory(table: &str, dir: &Path, resolve: impl Fn(&Path) -> Option<PathBuf>) -> bool {
    let filesystem = |path: &Path| mount_table::containing(table, &resolve(path)?);
    let written = match filesystem(dir) {
        // An overlay writes to its upper directory. A container cannot see the upper directory of its own
        // root, and then the store counts as being on a disk.
        Some(overlay) if overlay.kind == "overlay" => {
            let upper = overlay.filesystem_option("upperdir");
            upper.and_then(|upper| filesystem(Path::new(&upper)))
        }
        other => other,
    };
    written.is_some_and(|mount| matches!(mount.kind, "tmpfs" | "ramfs"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_memory_and_overlays_that_write_to_memory_are_found() {
        let table = r"20 22 0:20 / /media/root-rw rw - tmpfs tmpfs-root rw
22 1 0:21 / / rw - overlay overlayroot rw,lowerdir=/media/root-ro,upperdir=/media/root-rw/overlay,workdir=/w
23 22 8:1 / /usb\040disk rw shared:1 - ext4 /dev/sda1 rw
24 22 0:22 / /ram rw - ramfs none rw
25 22 0:23 / /layers rw - overlay overlay rw,lowerdir=/ram,upperdir=/usb\040disk/upper
26 22 0:24 / /container rw - overlay overlay rw,lowerdir=/l,upperdir=/ram/hidden
27 22 0:25 / /covered rw - tmpfs tmpfs rw
28 27 8:2 / /covered rw - ext4 /dev/sda2 rw";
        let resolve = |path: &Path| (!path.ends_with("hidden")).then(|| path.to_owned());
        for dir in ["/var/lib/bramble", "/media/root-rw/store", "/ram", "/usb disk2"] {
            assert!(is_in_memory(table, Path::new(dir), resolve), "{dir}");
        }
        for dir in ["/usb disk/store", "/layers/store", "/container/store", "/covered"] {
            assert!(!is_in_memory(table, Path::new(dir), resolve), "{dir}");
        }
    }
}
