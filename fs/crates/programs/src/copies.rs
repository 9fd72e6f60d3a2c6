//! Finds the copies of dead mounts in one mount table.

use std::collections::BTreeMap;
use std::path::Path;

use bramble_base::mount::mount_table::{self, MountEntry};

/// A mount whose calls all fail.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeadCopy<'t> {
    pub(crate) entry: MountEntry<'t>,
    /// No path leads to such a mount, so nobody can move it to a new copy.
    pub(crate) has_inner_mounts: bool,
    /// The kernel itself brings the next mount of the machine here, as for Docker's option `rslave`.
    pub(crate) follows_machine: bool,
}

/// The copies of the filesystems on `devices` that no other mount hides.
pub(crate) fn dead_copies<'t>(table: &'t str, devices: &[u64]) -> Vec<DeadCopy<'t>> {
    let entries = BTreeMap::from_iter(mount_table::entries(table).map(|entry| (entry.id, entry)));
    let parent = |entry: &MountEntry<'_>| entries.get(entry.parent_id).filter(|above| above.id != entry.id);
    let children = |id| {
        entries
            .values()
            .filter(move |entry| entry.parent_id == id && entry.id != id)
    };
    let is_hidden = |copy: &MountEntry<'t>| {
        // A table that changes while it is read can contain a circle.
        let mut chain = std::iter::successors(Some(copy), |entry| parent(entry)).take(entries.len());
        children(copy.id).any(|child| child.escaped_point == copy.escaped_point)
            || chain.any(|step| {
                children(step.parent_id).any(|other| {
                    other.escaped_point != step.escaped_point
                        && Path::new(step.escaped_point).starts_with(other.escaped_point)
                })
            })
    };
    let is_dead = |entry: &&MountEntry<'_>| entry.device_number().is_some_and(|own| devices.contains(&own));
    let visible = entries.values().filter(is_dead).filter(|entry| !is_hidden(entry));
    let copies = visible.map(|entry| DeadCopy {
        entry: *entry,
        has_inner_mounts: children(entry.id).next().is_some(),
        // A container's root directory is a slave, too, but has no mount point of the machine.
        follows_machine: parent(entry)
            .is_some_and(|above| above.escaped_point != "/" && (above.is_shared() || above.is_slave())),
    });
    copies.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reachable_copies_of_dead_mounts_count() {
        let table = "\
            1 1 8:1 / / rw master:3 - ext4 sda rw
2 1 0:42 /html /www ro - fuse.bramble bramble rw
3 1 0:43 / /alive rw - fuse.bramble bramble rw
4 1 0:42 /db /db rw - fuse.bramble bramble rw
5 4 0:9 / /db/tmp rw - tmpfs tmpfs rw
6 1 8:1 /mnt /mnt rw master:1 - ext4 sda rw
7 6 0:42 / /mnt/cluster rw master:7 - fuse.bramble bramble rw
8 1 0:42 / /covered rw - fuse.bramble bramble rw
9 8 0:43 / /covered rw - fuse.bramble bramble rw
10 1 0:42 / /home/site rw - fuse.bramble bramble rw
11 1 0:9 / /home rw - tmpfs tmpfs rw";
        let found = dead_copies(table, &[rustix::fs::makedev(0, 42)]);
        let found = found.iter().map(|copy| {
            (
                copy.entry.escaped_point,
                copy.has_inner_mounts,
                copy.follows_machine,
            )
        });
        let expected = [
            ("/www", false, false),
            ("/db", true, false),
            ("/mnt/cluster", false, true),
        ];
        assert_eq!(Vec::from_iter(found), expected);
    }
}
