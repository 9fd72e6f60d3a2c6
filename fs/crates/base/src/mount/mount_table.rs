//! Parses the kernel's table of mounts, `/proc/PID/mountinfo` (see proc(5)).
//!
//! Reading the table sends no request to any mounted filesystem. So unlike `stat` of a mount point, it never
//! waits for a daemon that hangs or has no quorum, and a daemon can use it for its own mount.
//!
//! The Kubernetes driver includes this file by its path, so it must use nothing else of this crate.

use std::io;
use std::path::Path;

/// The table of this process.
pub const OWN_PATH: &str = "/proc/self/mountinfo";

/// One line of the table.
#[derive(Debug, Clone, Copy)]
pub struct MountEntry<'t> {
    pub id: &'t str,
    /// The id of the mount that contains this one's mount point.
    pub parent_id: &'t str,
    /// Major and minor number, as sysfs writes them: `0:42`.
    pub device: &'t str,
    escaped_root: &'t str,
    /// The mount point as the kernel writes it. [`MountEntry::point`] gives the real path.
    pub escaped_point: &'t str,
    pub mount_options: &'t str,
    /// Such as `shared:1 master:2`.
    propagation: &'t str,
    /// The type of the filesystem.
    pub kind: &'t str,
    escaped_source: &'t str,
    filesystem_options: &'t str,
}

impl<'t> MountEntry<'t> {
    /// Parses a line such as `36 22 0:42 / /mnt rw shared:1 - fuse.bramble bramble rw`.
    fn parse(line: &'t str) -> Option<Self> {
        let (mount, filesystem) = line.split_once(" - ")?;
        // The seventh field takes all optional ones, of which there can be any number.
        let mut mount = mount.splitn(7, ' ');
        let mut filesystem = filesystem.split(' ');
        Some(Self {
            id: mount.next()?,
            parent_id: mount.next()?,
            device: mount.next()?,
            escaped_root: mount.next()?,
            escaped_point: mount.next()?,
            mount_options: mount.next()?,
            propagation: mount.next().unwrap_or_default(),
            kind: filesystem.next()?,
            escaped_source: filesystem.next()?,
            filesystem_options: filesystem.next()?,
        })
    }

    /// The device as `st_dev` has it.
    #[must_use]
    pub fn device_number(&self) -> Option<u64> {
        let (major, minor) = self.device.split_once(':')?;
        Some(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?))
    }

    /// Whether the mount itself has an option such as `ro`.
    #[must_use]
    pub fn has_option(&self, option: &str) -> bool {
        self.mount_options.split(',').any(|own| own == option)
    }

    /// Whether mounts and unmounts below it propagate to its peers, and theirs to it.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.propagation.contains("shared:")
    }

    /// Whether mounts and unmounts below another mount, its master, propagate to it.
    #[must_use]
    pub fn is_slave(&self) -> bool {
        self.propagation.contains("master:")
    }

    /// The directory within the filesystem that the mount shows.
    #[must_use]
    pub fn root(&self) -> String {
        unescape(self.escaped_root)
    }

    /// The path at which it is mounted.
    #[must_use]
    pub fn point(&self) -> String {
        unescape(self.escaped_point)
    }

    /// The device file or the server, as in fstab.
    #[must_use]
    pub fn source(&self) -> String {
        unescape(self.escaped_source)
    }

    /// The value of an option `name=value` of the filesystem, such as an overlay's `upperdir`.
    pub(crate) fn filesystem_option(&self, name: &str) -> Option<String> {
        let mut options = self.filesystem_options.split(',');
        options.find_map(|option| option.strip_prefix(name)?.strip_prefix('=').map(unescape))
    }
}

/// Reads the table of this process.
pub fn read_own() -> io::Result<String> {
    read(Path::new(OWN_PATH))
}

/// Reads a mountinfo file. Bytes that are not UTF-8 are replaced, so that one odd path does not make the
/// whole table unreadable.
pub fn read(file: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(file)?).into_owned())
}

/// The mounts in the text of a mountinfo file, in its order. Skips lines that cannot be parsed.
pub fn entries(table: &str) -> impl Iterator<Item = MountEntry<'_>> {
    table.lines().filter_map(MountEntry::parse)
}

/// The mounts on `point`. The last one is on top.
pub fn mounted_on<'t>(table: &'t str, point: &Path) -> impl Iterator<Item = MountEntry<'t>> {
    entries(table).filter(move |mount| Path::new(&mount.point()) == point)
}

/// The mount that contains a canonical path.
#[must_use]
pub fn containing<'t>(table: &'t str, path: &Path) -> Option<MountEntry<'t>> {
    let above = entries(table).filter(|mount| path.starts_with(mount.point()));
    // The longest mount point is the innermost. Of several mounts on it, this takes the last, which hides the
    // others.
    above.max_by_key(|mount| mount.escaped_point.len())
}

/// The kernel writes space, tab, newline and backslash as octal numbers. So does fstab.
#[must_use]
pub fn unescape(field: &str) -> String {
    let field = field.replace("\\040", " ").replace("\\011", "\t");
    field.replace("\\012", "\n").replace("\\134", "\\")
}
