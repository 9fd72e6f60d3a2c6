//! Makes, finds and removes the bind mounts through which pods get Bramble's volumes.
//!
//! A volume is a directory in the mount of the whole filesystem ("the tree"). The CSI driver binds it to a
//! path in the kubelet's directory of the pod, and the container runtime binds that path into the containers.
//! The kernel's mount table is the only record of these mounts, so the service can restart at any time.
//!
//! A bind mount is *dead* once the mount of the tree from which it was made has ended, for example after the
//! node has lost its session. It stays in the table with its old device number, and each call in it fails. So
//! finding and removing mounts never touches the filesystem.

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

/// Extracts the pod's uid from the path of a mount, which ends with
/// `pods/UID/volumes/kubernetes.io~csi/NAME/mount`. Neither the mount table nor the kubelet's call to
/// unpublish names the pod in another way.
pub fn pod_uid_of(target: &Path) -> Option<&str> {
    let parts: Vec<&str> = target.to_str()?.rsplit('/').take(6).collect();
    match parts[..] {
        ["mount", _, "kubernetes.io~csi", "volumes", uid, "pods"] if target.is_absolute() => Some(uid),
        _ => None,
    }
}

/// All mounts of Bramble in `table`, which is the text of a mountinfo file.
fn tree_mounts(table: &str) -> impl Iterator<Item = MountEntry<'_>> {
    mount_table::entries(table).filter(|entry| entry.kind == MOUNT_TYPE)
}

/// The directory that a mount shows, relative to the tree's root.
fn directory_of(entry: &MountEntry<'_>) -> PathBuf {
    // The kernel appends `//deleted` once the name has left its cache, also if the directory still exists.
    entry
        .root()
        .trim_end_matches("//deleted")
        .trim_start_matches('/')
        .into()
}

/// The mounts of volumes that the kubelet has for pods, including the dead ones.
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

/// Whether a container has a writable mount of `directory`, or of a part of it, that is not dead. `mount` is
/// the tree's mount point. Reads the mount table of one process in each mount namespace.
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

/// The test of [`has_writing_container`] for the mount table of one namespace. `own` is the machine's table.
fn writes_below(table: &str, own: &str, directory: &Path, mount: &Path) -> bool {
    // Only mounts with the device of the present tree are alive.
    let device = mount_table::mounted_on(own, mount).last().map(|tree| tree.device);
    // A systemd service with a namespace of its own has copies of all mounts of the machine, and is no
    // container. So ignore the mount points that the machine has, too.
    let is_of_machine =
        |entry: &MountEntry<'_>| tree_mounts(own).any(|own| own.escaped_point == entry.escaped_point);

    tree_mounts(table).any(|entry| {
        Some(entry.device) == device
            && !entry.has_option("ro")
            && directory_of(&entry).starts_with(directory)
            && !is_of_machine(&entry)
    })
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the mount option {0:?} is unknown: Bramble takes ro, nosuid, nodev and noexec")]
pub struct UnknownMountOption(String);

/// Turns the `mountOptions` of a PersistentVolume into flags. `only_reads` adds the option `ro`.
pub fn parse_options(options: &[String], only_reads: bool) -> Result<MountFlags, UnknownMountOption> {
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
            other => Err(UnknownMountOption(other.to_owned())),
        });
    flags.collect()
}

fn is_mounted(target: &Path) -> io::Result<bool> {
    // The table has canonical paths, and the kubelet's directory can be behind a symbolic link. Resolve only
    // the parent, because the mount itself can be dead.
    let parent = target.parent().unwrap_or(target).canonicalize()?;
    let point = parent.join(target.file_name().unwrap_or_default());
    Ok(mount_table::mounted_on(&mount_table::read_own()?, &point)
        .next()
        .is_some())
}

/// Binds the open `directory` to `target`, with `flags`. Can be repeated. Fails if the mount of `directory`
/// has ended.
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

    // A bind mount gets its flags only from a remount.
    Ok(rustix::mount::mount_remount(
        target,
        MountFlags::BIND | flags,
        "",
    )?)
}

/// Detaches all mounts at `target`, and removes that directory. Can be repeated. Sends no request to the
/// filesystem, so it works on a dead mount and without a quorum.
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
        assert!(
            parse("suid", false)
                .unwrap_err()
                .to_string()
                .contains("\"suid\" is unknown")
        );
    }
}
