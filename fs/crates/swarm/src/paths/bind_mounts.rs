//! Finds bind mounts of a directory of the filesystem in the mount tables of all processes.
//!
//! The daemon asks this before a volume is removed, and to learn whether a container still uses a volume
//! after Docker has died.
//!
//! Docker knows only the path that the user typed, which can lead through a symbolic link or another mount.
//! The kernel's tables have the path within the filesystem, and reading them sends no request to the
//! filesystem.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use bramble_base::mount::mount_point::MOUNT_TYPE;
use bramble_base::mount::mount_table;
use bramble_base::process::process_ids;

/// Describes one bind mount of `directory`, or of a path below it. `directory` is relative to the mount point
/// `mount`.
pub async fn find_bind_mount(mount: &Path, directory: &str) -> Option<String> {
    let device = device_at(&mount_table::read_own().ok()?, mount)?;
    let directory = directory.to_owned();
    let search = tokio::task::spawn_blocking(move || search_processes(&device, &directory));
    search.await.ok()?
}

/// Reads the table of one process in each mount namespace, until one has such a bind mount.
fn search_processes(device: &str, directory: &str) -> Option<String> {
    let mut searched = BTreeSet::new();
    // A process that cannot be read has ended.
    process_ids().find_map(|pid| {
        let process = Path::new("/proc").join(pid.to_string());
        let namespace = fs::read_link(process.join("ns/mnt")).ok();
        if namespace
            .as_ref()
            .is_some_and(|namespace| searched.contains(namespace))
        {
            return None;
        }

        let table = mount_table::read(&process.join("mountinfo")).ok()?;
        searched.extend(namespace);
        let point = bound_at(&table, device, directory)?;
        Some(format!("a bind mount at {point} (seen by process {pid})"))
    })
}

/// The device number of the topmost Bramble mount on `point`. All bind mounts of it have the same number.
fn device_at(table: &str, point: &Path) -> Option<String> {
    let mounts = mount_table::mounted_on(table, point).filter(|mount| mount.kind == MOUNT_TYPE);
    mounts.last().map(|mount| mount.device.to_owned())
}

/// The mount point of the first mount in `table` that shows `directory` of `device`, or a path below it.
fn bound_at<'a>(table: &'a str, device: &str, directory: &str) -> Option<&'a str> {
    let directory = Path::new("/").join(directory);
    let mut mounts =
        mount_table::entries(table).filter(|mount| mount.kind == MOUNT_TYPE && mount.device == device);

    // The kernel appends `//deleted` to the root of a mount whose name has left its cache. Such a mount can
    // still work, and the comparison by components still finds it.
    let found = mounts.find(|mount| Path::new(&mount.root()).starts_with(&directory));
    found.map(|mount| mount.escaped_point)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_at_or_below_the_directory_count() {
        let table = "1 1 0:42 / /mnt/my\\040cluster rw - fuse.bramble bramble rw\n\
                     2 1 0:42 /my\\040site/html /www rw - fuse.bramble bramble rw\n\
                     3 1 0:42 /db//deleted /db rw - fuse.bramble bramble rw\n\
                     4 1 0:43 /other /other rw - fuse.bramble bramble rw\n";
        assert_eq!(device_at(table, Path::new("/mnt")), None);
        let device = device_at(table, Path::new("/mnt/my cluster/")).unwrap();
        let bound = |directory| bound_at(table, &device, directory);
        assert_eq!(
            ["my site", "my site/html", "db"].map(bound),
            ["/www", "/www", "/db"].map(Some)
        );
        assert_eq!(["my", "my site/html/below", "other"].map(bound), [None; 3]);
    }
}
