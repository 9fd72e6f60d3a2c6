//! Finds the processes that use a mount. Reads only /proc, which sends the filesystem no request.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::mount_point::MOUNT_TYPE;
use super::mount_table;

fn processes() -> impl Iterator<Item = (u32, PathBuf)> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
}

/// The name and the id of each process that has an open file or its working directory below the path `mount`.
#[must_use]
pub fn programs_below(mount: &Path) -> Vec<String> {
    let describe = |(id, directory): (u32, PathBuf)| {
        let descriptors = fs::read_dir(directory.join("fd")).ok()?.flatten();
        let mut links = descriptors
            .map(|entry| entry.path())
            .chain([directory.join("cwd")]);
        links.find(|link| fs::read_link(link).is_ok_and(|target| target.starts_with(mount)))?;
        let name = fs::read(directory.join("comm")).ok()?;
        Some(format!("{} (process {id})", name.trim_ascii_end().escape_ascii()))
    };
    processes().filter_map(describe).collect()
}

/// The control groups of the processes that have a mount of Bramble, but not the present one on `mount`. Those of a
/// container contain its id.
#[must_use]
pub fn groups_with_dead_mount(mount: &Path) -> BTreeSet<String> {
    let own = mount_table::read_own().unwrap_or_default();
    let Some(present) = mount_table::mounted_on(&own, mount).find(|mount| mount.kind == MOUNT_TYPE) else {
        return BTreeSet::new();
    };
    let groups = processes().filter_map(|(_, directory)| {
        let table = mount_table::read(&directory.join("mountinfo")).ok()?;
        let mut mounts = mount_table::entries(&table)
            .filter(|mount| mount.kind == MOUNT_TYPE)
            .peekable();
        // The number of a device is free only after the last copy of its mount has gone (`kill_anon_super`).
        let is_dead = mounts.peek().is_some() && mounts.all(|mount| mount.device != present.device);
        is_dead.then(|| fs::read_to_string(directory.join("cgroup")).ok())?
    });
    groups.collect()
}
