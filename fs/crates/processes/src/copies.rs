//! Finds the copies of a Bramble mount in one mount table, which is the text of `/proc/PID/mountinfo`.
//!
//! A *copy* is any entry with the mount's device number: the mount itself, a bind mount of one of its
//! directories, or what a container or a service has inherited of these. When the mount ends, its copies stay
//! behind, and are dead. The other modules use [`copies_of`] to learn what an application can reach, and with
//! which restrictions. The *tree* is Bramble's filesystem. This file does no I/O.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bramble_base::mount::DISPLACED_SUFFIX;
use bramble_base::mount::mount_point::MOUNT_TYPE;
use bramble_base::mount::mount_table::{self, MountEntry};
use rustix::mount::MountAttrFlags;

/// One copy, with its neighbours in the table.
#[derive(Debug, Clone)]
pub(crate) struct MountCopy<'t> {
    pub(crate) entry: MountEntry<'t>,
    /// The mount in which its mount point lies.
    pub(crate) parent: Option<MountEntry<'t>>,
    /// The mounts whose mount points lie in it. No path leads into a dead copy, so nobody can move them to a
    /// new one.
    pub(crate) inner: Vec<MountEntry<'t>>,
}

impl MountCopy<'_> {
    /// Whether the kernel itself brings the next mount of the machine into this container, as for Docker's
    /// `rslave`.
    pub(crate) fn follows_machine(&self) -> bool {
        // The kernel passes mounts on into a parent that is shared or a slave. A container's root directory
        // is a slave too, but contains no mount point of the machine.
        self.parent
            .is_some_and(|above| above.escaped_point != "/" && (above.is_shared() || above.is_slave()))
    }

    /// Whether it lies directly in the root filesystem of its table.
    pub(crate) fn is_at_top(&self) -> bool {
        self.parent.is_some_and(|parent| parent.escaped_point == "/")
    }

    /// The path from the tree's root that an application reaches at `point` through this copy.
    pub(crate) fn tree_path(&self, point: &Path) -> Option<PathBuf> {
        let below = point.strip_prefix(self.entry.point()).ok()?;
        Some(shown_directory(&self.entry).iter().chain(below).collect())
    }

    /// Its restricting options, as flags of `mount_setattr`.
    pub(crate) fn restrictions(&self) -> MountAttrFlags {
        let all = [
            ("ro", MountAttrFlags::MOUNT_ATTR_RDONLY),
            ("nosuid", MountAttrFlags::MOUNT_ATTR_NOSUID),
            ("nodev", MountAttrFlags::MOUNT_ATTR_NODEV),
            ("noexec", MountAttrFlags::MOUNT_ATTR_NOEXEC),
            ("nosymfollow", MountAttrFlags::MOUNT_ATTR_NOSYMFOLLOW),
        ];
        let present = all
            .into_iter()
            .filter(|(option, _)| self.entry.has_option(option));
        present.map(|(_, flag)| flag).collect()
    }
}

/// The path that a copy shows, from the tree's root.
pub(crate) fn shown_directory(entry: &MountEntry<'_>) -> PathBuf {
    // Remove two kinds of marks. The kernel appends `//deleted` to a name that has left its cache. Bramble
    // appends `DISPLACED_SUFFIX` to a removed directory in that cache, if a new one has taken its name.
    let root = entry.root();
    let names = root.trim_end_matches("//deleted").split('/');
    let names: Vec<&str> = names
        .map(|name| name.trim_end_matches(DISPLACED_SUFFIX))
        .collect();
    names.join("/").into()
}

/// The directory of the local disk that the mount hides. A container that has bound it while nothing was
/// mounted sees that directory in place of the tree, and has no copy that could be replaced.
pub(crate) struct BareDirectory {
    device: String,
    /// Within its filesystem.
    path: PathBuf,
}

impl BareDirectory {
    /// Finds the directory below the mount `device`. `table` is that of the machine.
    pub(crate) fn below(table: &str, device: u64) -> Option<Self> {
        let mount = copies_of(table, &[device])
            .into_iter()
            .find(|copy| copy.entry.root() == "/")?;
        let parent = mount.parent?;
        let point = PathBuf::from(mount.entry.point());
        Some(Self {
            device: parent.device.to_owned(),
            path: Path::new(&parent.root()).join(point.strip_prefix(parent.point()).ok()?),
        })
    }

    /// Whether `table` has a visible bind mount of this directory, or of a path below it.
    pub(crate) fn is_shown_in(&self, table: &str) -> bool {
        !visible(table, |entry| {
            entry.device == self.device && Path::new(&entry.root()).starts_with(&self.path)
        })
        .is_empty()
    }
}

/// Returns the visible copies of the mounts `devices`. The type must be Bramble's too, because the kernel
/// gives the device number of a vanished mount to the next filesystem.
pub(crate) fn copies_of<'t>(table: &'t str, devices: &[u64]) -> Vec<MountCopy<'t>> {
    visible(table, |entry| {
        entry.kind == MOUNT_TYPE && entry.device_number().is_some_and(|own| devices.contains(&own))
    })
}

/// The wanted mounts that no other mount hides.
fn visible<'t>(table: &'t str, is_wanted: impl Fn(&MountEntry<'_>) -> bool) -> Vec<MountCopy<'t>> {
    let entries: BTreeMap<&str, MountEntry<'t>> = mount_table::entries(table)
        .map(|entry| (entry.id, entry))
        .collect();
    let parent = |entry: &MountEntry<'_>| entries.get(entry.parent_id).filter(|above| above.id != entry.id);
    let children = |id| {
        entries
            .values()
            .filter(move |entry| entry.parent_id == id && entry.id != id)
    };

    // A mount is hidden if another one lies on the same point. It is also hidden if it, or a mount above it,
    // has a sibling on a directory further up its path.
    let is_hidden = |copy: &MountEntry<'t>| {
        // The chain has a bound, because a table that changes while it is read can contain a circle.
        let mut chain = std::iter::successors(Some(copy), |entry| parent(entry)).take(entries.len());
        children(copy.id).any(|child| child.escaped_point == copy.escaped_point)
            || chain.any(|step| {
                children(step.parent_id).any(|other| {
                    other.escaped_point != step.escaped_point
                        && Path::new(step.escaped_point).starts_with(other.escaped_point)
                })
            })
    };

    let visible = entries
        .values()
        .filter(|entry| is_wanted(entry) && !is_hidden(entry));
    let copies = visible.map(|entry| MountCopy {
        entry: *entry,
        parent: parent(entry).copied(),
        inner: children(entry.id).copied().collect(),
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
11 1 0:9 / /home rw - tmpfs tmpfs rw
12 1 0:42 / /successor rw - tmpfs tmpfs rw";
        let found = copies_of(table, &[rustix::fs::makedev(0, 42)]);
        let found = found.iter().map(|copy| {
            (
                copy.entry.escaped_point,
                !copy.inner.is_empty(),
                copy.follows_machine(),
            )
        });
        let expected = [
            ("/www", false, false),
            ("/db", true, false),
            ("/mnt/cluster", false, true),
        ];
        assert_eq!(Vec::from_iter(found), expected);
    }

    #[test]
    fn only_a_bind_of_the_mount_point_or_below_it_is_bare() {
        let machine =
            "1 0 8:1 /@root / rw - btrfs sda rw\n2 1 0:42 / /mnt/cluster rw - fuse.bramble bramble rw";
        let bare = BareDirectory::below(machine, rustix::fs::makedev(0, 42)).unwrap();
        let covered = "\n3 2 0:42 / /data rw - fuse.bramble bramble rw";
        for (source, rest, is_bare) in [
            ("/mnt/cluster", "", true),
            ("/mnt/cluster/db", "", true),
            ("/mnt/cluster", covered, false),
            ("/mnt", "", false),
            ("/mnt/clusters", "", false),
        ] {
            let table = format!(
                "1 0 0:7 / / rw - overlay o rw\n2 1 8:1 /@root{source} /data rw - btrfs sda rw{rest}"
            );
            assert_eq!(bare.is_shown_in(&table), is_bare, "{table}");
        }
    }
}
