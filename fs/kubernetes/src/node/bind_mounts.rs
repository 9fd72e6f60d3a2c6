//! Makes, finds and removes the bind mounts of pods. The kernel's table is their only record.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::StatVfsMountFlags;
use rustix::mount::{MountFlags, UnmountFlags};

use crate::mount_table::{self, MountEntry};
use crate::settings::unless_missing;
use crate::tree::MOUNT_TYPE;

/// A volume that the kubelet has for a pod.
#[derive(Debug, PartialEq, Eq)]
pub struct PodMount {
    pub pod_uid: String,
    /// The volume's directory, relative to the tree's root.
    pub directory: PathBuf,
    pub only_reads: bool,
}

/// The kubelet mounts at `pods/UID/volumes/kubernetes.io~csi/NAME/mount`. Its call to unpublish names no pod.
pub fn pod_uid_of(target: &Path) -> Option<&str> {
    let parts = Vec::from_iter(target.to_str()?.rsplit('/').take(6));
    match parts[..] {
        ["mount", _, "kubernetes.io~csi", "volumes", uid, "pods"] if target.is_absolute() => Some(uid),
        _ => None,
    }
}

fn tree_mounts(table: &str) -> impl Iterator<Item = MountEntry<'_>> {
    mount_table::entries(table).filter(|entry| entry.kind == MOUNT_TYPE)
}

fn directory_of(entry: &MountEntry<'_>) -> PathBuf {
    // The kernel marks each name that has left its cache.
    entry
        .root()
        .trim_end_matches("//deleted")
        .trim_start_matches('/')
        .into()
}

/// Includes the dead ones.
pub fn pod_mounts(table: &str) -> Vec<PodMount> {
    let of_pod = |entry: MountEntry<'_>| {
        Some(PodMount {
            pod_uid: pod_uid_of(Path::new(&entry.point()))?.to_owned(),
            directory: directory_of(&entry),
            only_reads: entry.has_option("ro"),
        })
    };
    tree_mounts(table).filter_map(of_pod).collect()
}

/// Whether a container can write to `directory` through the present mount of the tree.
pub fn has_writing_container(directory: &Path, mount: &Path) -> io::Result<bool> {
    let own = mount_table::read_own()?;
    let mut namespaces = BTreeSet::new();
    for process in std::fs::read_dir("/proc")? {
        let process = process?.path();
        let is_new =
            std::fs::read_link(process.join("ns/mnt")).is_ok_and(|namespace| namespaces.insert(namespace));
        if is_new
            && let Ok(table) = mount_table::read(&process.join("mountinfo"))
            && writes_below(&table, &own, directory, mount)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn writes_below(table: &str, own: &str, directory: &Path, mount: &Path) -> bool {
    let device = mount_table::mounted_on(own, mount).last().map(|tree| tree.device);
    // A service with a namespace of its own has all mounts of the machine.
    let is_of_machine =
        |entry: &MountEntry<'_>| tree_mounts(own).any(|own| own.escaped_point == entry.escaped_point);
    tree_mounts(table).any(|entry| {
        Some(entry.device) == device
            && !entry.has_option("ro")
            && directory_of(&entry).starts_with(directory)
            && !is_of_machine(&entry)
    })
}

/// Takes the `mountOptions` of a PersistentVolume.
pub fn parse_options(options: &[String], only_reads: bool) -> Result<MountFlags, String> {
    let words = options.iter().flat_map(|option| option.split(','));
    let flags = words
        .chain(only_reads.then_some("ro"))
        .map(|word| match word.trim() {
            "ro" => Ok(MountFlags::RDONLY),
            "nosuid" => Ok(MountFlags::NOSUID),
            "nodev" => Ok(MountFlags::NODEV),
            "noexec" => Ok(MountFlags::NOEXEC),
            // Bramble never writes a time of access.
            "rw" | "defaults" | "noatime" | "nodiratime" | "relatime" => Ok(MountFlags::empty()),
            other => Err(format!(
                "the mount option {other:?} is unknown: Bramble takes ro, nosuid, nodev and noexec"
            )),
        });
    flags.collect()
}

fn is_mounted(target: &Path) -> io::Result<bool> {
    // The kubelet's directory can be behind a link. The mount itself can be dead.
    let parent = target.parent().unwrap_or(target).canonicalize()?;
    let point = parent.join(target.file_name().unwrap_or_default());
    Ok(mount_table::mounted_on(&mount_table::read_own()?, &point)
        .next()
        .is_some())
}

/// Can be repeated. Fails if the mount of `directory` has ended.
pub fn bind(directory: &OwnedFd, target: &Path, mut flags: MountFlags) -> io::Result<()> {
    // A bind mount must not lift the restrictions of the tree.
    let restrictions = rustix::fs::fstatvfs(directory)?.f_flag;
    flags.set(
        MountFlags::NOSUID,
        flags.contains(MountFlags::NOSUID) || restrictions.contains(StatVfsMountFlags::NOSUID),
    );
    flags.set(
        MountFlags::NODEV,
        flags.contains(MountFlags::NODEV) || restrictions.contains(StatVfsMountFlags::NODEV),
    );
    if !is_mounted(target)? {
        std::fs::create_dir_all(target)?;
        rustix::mount::mount_bind(format!("/proc/self/fd/{}", directory.as_raw_fd()), target)?;
    }
    Ok(rustix::mount::mount_remount(
        target,
        MountFlags::BIND | flags,
        "",
    )?)
}

/// Can be repeated. Sends no request to the filesystem, so it works on a dead mount and without a quorum.
pub fn unbind(target: &Path) -> io::Result<()> {
    let removal = || {
        while is_mounted(target)? {
            rustix::mount::unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
        }
        std::fs::remove_dir(target)
    };
    unless_missing(removal())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: &str = "\
        2 1 0:42 / /mnt/cluster rw - fuse.bramble bramble rw
3 1 0:41 /volumes/db//deleted /k/pods/u1/volumes/kubernetes.io~csi/pv/mount rw - fuse.bramble bramble rw
4 1 0:42 /my\\040site /k/pods/u2/volumes/kubernetes.io~csi/pv/mount ro - fuse.bramble bramble rw
5 1 0:42 /volumes/db/part /k/pods/u1/volume-subpaths/pv/app/0 rw - fuse.bramble bramble rw
6 1 8:1 / /k/pods/u3/volumes/kubernetes.io~csi/other/mount rw - ext4 sda rw";

    #[test]
    fn the_table_has_the_mounts_of_pods() {
        let found = pod_mounts(MACHINE);
        let found = found
            .iter()
            .map(|own| (&*own.pod_uid, own.directory.to_str().unwrap(), own.only_reads));
        assert_eq!(
            Vec::from_iter(found),
            [("u1", "volumes/db", false), ("u2", "my site", true)]
        );
    }

    #[test]
    fn only_a_living_and_writable_copy_in_a_container_is_a_writer() {
        for (entry, writes) in [
            ("0:42 /volumes/db /data rw", true),
            ("0:42 /volumes/db/part /data rw", true),
            ("0:42 /volumes/db /data ro", false),
            ("0:41 /volumes/db /data rw", false),
            ("0:42 /volumes/db2 /data rw", false),
            ("0:42 / /all rw", false),
        ] {
            let table = format!("{MACHINE}\n9 1 {entry} - fuse.bramble bramble rw");
            let found = writes_below(
                &table,
                MACHINE,
                Path::new("volumes/db"),
                Path::new("/mnt/cluster"),
            );
            assert_eq!(found, writes, "{entry}");
        }
    }

    #[test]
    fn no_mount_option_is_ignored() {
        let parse = |option: &str, only_reads| parse_options(&[option.into()], only_reads);
        assert_eq!(
            parse("noatime,noexec", true),
            Ok(MountFlags::NOEXEC | MountFlags::RDONLY)
        );
        assert!(parse("suid", false).unwrap_err().contains("\"suid\" is unknown"));
    }
}
