//! Reads from /proc what each process has on a dead mount. That sends no request to any filesystem.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::mount::mount_point::MOUNT_TYPE;
use bramble_base::mount::mount_table::{self, MountEntry};
use raftstore::clock::Moment;
use rustix::fs::{AtFlags, CWD, OFlags, StatxFlags, makedev};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize};

use crate::copies::dead_copies;
use crate::owner::Supervised;
use crate::record::RecordedMount;

/// The kernel's own device numbers have so many bits for the minor number.
const MINOR_BITS: u32 = 20;

/// Names one process, also after the kernel has given its id to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ProcessKey {
    pub(crate) id: u32,
    pub(crate) start_ticks: u64,
}

impl ProcessKey {
    pub(crate) fn path(self, file: &str) -> PathBuf {
        format!("/proc/{}/{file}", self.id).into()
    }

    /// `None` once the process has ended.
    pub(crate) fn stat(self) -> Option<ProcessStat> {
        ProcessStat::read(self.id).filter(|stat| stat.key == self)
    }

    /// The kernel counts from the boot, as the monotonic clock does.
    pub(crate) fn started_at(self) -> Moment {
        Moment::START
            + Duration::from_millis(self.start_ticks * 1000 / rustix::param::clock_ticks_per_second())
    }

    /// A descriptor for signals, which can reach no other process.
    pub(crate) fn open(self) -> Option<OwnedFd> {
        let id = Pid::from_raw(self.id.try_into().ok()?)?;
        let descriptor = pidfd_open(id, PidfdFlags::empty()).ok()?;
        self.stat().map(|_| descriptor)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct ProcessStat {
    pub(crate) key: ProcessKey,
    pub(crate) name: String,
    pub(crate) parent_id: u32,
    pub(crate) is_stopped: bool,
}

impl ProcessStat {
    fn read(id: u32) -> Option<Self> {
        let text = read_text(format!("/proc/{id}/stat"));
        let (head, rest) = text.rsplit_once(") ")?;
        let fields = Vec::from_iter(rest.split(' '));
        Some(Self {
            key: ProcessKey {
                id,
                start_ticks: fields.get(19)?.parse().ok()?,
            },
            name: head.split_once('(')?.1.escape_default().to_string(),
            parent_id: fields.get(1)?.parse().ok()?,
            is_stopped: matches!(*fields.first()?, "T" | "t"),
        })
    }
}

/// What a process has on a dead mount. No new mount can replace that. The most dangerous kind comes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hold {
    /// A file that is open for reading, a mapping, a working directory, or a watch of inotify.
    Reader,
    Writer,
    Lock,
}

/// A mount table with dead copies. Processes with the same namespace and the same root directory share it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DeadView {
    /// The first of these processes.
    pub(crate) process: ProcessKey,
    pub(crate) table: String,
    /// Whether it is the machine's own namespace.
    pub(crate) is_of_machine: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct SeenProcess {
    pub(crate) stat: ProcessStat,
    pub(crate) owner: Option<Supervised>,
    pub(crate) hold: Option<Hold>,
    pub(crate) view: Option<Arc<DeadView>>,
}

impl SeenProcess {
    pub(crate) fn describe(&self) -> String {
        format!("{} (process {})", self.stat.name, self.stat.key.id)
    }
}

/// Returns all processes, but no threads of the kernel. The files of a process that ends meanwhile count as empty.
pub(crate) fn scan(dead: &[RecordedMount]) -> Vec<SeenProcess> {
    let devices = Vec::from_iter(dead.iter().map(|mount| mount.device));
    let first_groups = read_text("/proc/1/cgroup");
    let owner_of = |groups: &Path| Supervised::of(&read_text(groups), &first_groups);
    let own_owner = owner_of(Path::new("/proc/self/cgroup"));
    let own_namespace = fs::read_link("/proc/self/ns/mnt").ok();
    let mut views = BTreeMap::new();
    let see = |stat: ProcessStat| {
        let key = stat.key;
        fs::read_link(key.path("exe")).ok()?;
        let namespace = fs::read_link(key.path("ns/mnt")).ok()?;
        let is_of_machine = Some(&namespace) == own_namespace.as_ref();
        let view = views
            .entry((namespace, identify(&key.path("root"))))
            .or_insert_with(|| {
                let table = mount_table::read(&key.path("mountinfo")).ok()?;
                (!dead_copies(&table, &devices).is_empty()).then(|| {
                    Arc::new(DeadView {
                        process: key,
                        table,
                        is_of_machine,
                    })
                })
            });
        Some(SeenProcess {
            // The daemon must not end itself with the service or the container that has started it.
            owner: owner_of(&key.path("cgroup")).filter(|owner| Some(owner) != own_owner.as_ref()),
            hold: strongest_hold(key, dead),
            // A container that runc is still setting up has a copy of the machine's whole table.
            view: view.clone().filter(|_| !stat.name.starts_with("runc:[")),
            stat,
        })
    };
    all_processes().filter_map(see).collect()
}

/// The devices of the dead mounts that a daemon before version 0.6 has left. It has recorded none, and a mount does not
/// show its cluster. So only the daemon of the package takes them for its own.
pub(crate) fn unrecorded_mounts() -> Vec<u64> {
    let own = Supervised::of(&read_text("/proc/self/cgroup"), &read_text("/proc/1/cgroup"));
    if own != Some(Supervised::Service("bramble.service".into())) {
        return Vec::new();
    }
    let dead_ones = |process: ProcessStat| {
        let table = read_text(process.key.path("mountinfo"));
        let is_dead = |mount: &MountEntry<'_>| {
            let place = process.key.path(&format!("root{}", mount.point()));
            rustix::fs::statfs(&place).is_err_and(|error| error == Errno::NOTCONN)
                && identify(&place).map(|found| found.0) == mount.device_number()
        };
        let ours = mount_table::entries(&table).filter(|mount| mount.kind == MOUNT_TYPE);
        Vec::from_iter(ours.filter(is_dead).filter_map(|mount| mount.device_number()))
    };
    all_processes().flat_map(dead_ones).collect()
}

fn all_processes() -> impl Iterator<Item = ProcessStat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| ProcessStat::read(entry.file_name().to_str()?.parse().ok()?))
}

fn strongest_hold(process: ProcessKey, dead: &[RecordedMount]) -> Option<Hold> {
    let dead_mount = |device| dead.iter().find(|mount| mount.device == device);
    let directories = ["cwd", "root"].into_iter().filter_map(|link| {
        dead_mount(identify(&process.path(link))?.0)?;
        Some(Hold::Reader)
    });
    let descriptors = fs::read_dir(process.path("fd")).into_iter().flatten().flatten();
    let files = descriptors.filter_map(|entry| {
        let info = || read_text(process.path("fdinfo").join(entry.file_name()));
        if fs::read_link(entry.path()).ok()? == Path::new("anon_inode:inotify") {
            return watched_devices(&info())
                .find_map(dead_mount)
                .map(|_| Hold::Reader);
        }
        let (device, inode) = identify(&entry.path())?;
        Some(hold_of_file(dead_mount(device)?.locked.contains(&inode), &info()))
    });
    let maps = read_text(process.path("maps"));
    let mappings = maps.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let (rights, device) = (fields.nth(1)?, fields.nth(1)?.split_once(':')?);
        let [major, minor] = [device.0, device.1].map(|number| u32::from_str_radix(number, 16).ok());
        dead_mount(makedev(major?, minor?))?;
        let writes = rights.contains('w') && rights.contains('s');
        Some(if writes { Hold::Writer } else { Hold::Reader })
    });
    directories.chain(files).chain(mappings).max()
}

/// `info` is the file's entry in `fdinfo`. It lists only the locks of directories, which the kernel grants by itself.
fn hold_of_file(is_locked: bool, info: &str) -> Hold {
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
    let flags = flags.and_then(|flags| u32::from_str_radix(flags.trim(), 8).ok());
    if is_locked || info.contains("\nlock:") {
        Hold::Lock
    } else if flags.is_some_and(|flags| flags & OFlags::ACCMODE.bits() != 0) {
        Hold::Writer
    } else {
        Hold::Reader
    }
}

fn watched_devices(info: &str) -> impl Iterator<Item = u64> {
    info.split_whitespace().filter_map(|word| {
        let number = u32::from_str_radix(word.strip_prefix("sdev:")?, 16).ok()?;
        Some(makedev(number >> MINOR_BITS, number % (1 << MINOR_BITS)))
    })
}

/// The device and the inode behind a link of /proc, from the kernel's cache.
fn identify(link: &Path) -> Option<(u64, u64)> {
    let found = rustix::fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
    Some((makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}

pub(crate) fn read_text(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_information_about_a_descriptor_shows_its_hold() {
        for (is_locked, info, hold) in [
            (false, "pos:\t0\nflags:\t0100000\n", Hold::Reader),
            (false, "pos:\t0\nflags:\t0102001\n", Hold::Writer),
            (true, "pos:\t0\nflags:\t0100000\n", Hold::Lock),
            (false, "flags:\t0100000\nlock:\t1: FLOCK  ADVISORY", Hold::Lock),
        ] {
            assert_eq!(hold_of_file(is_locked, info), hold, "{info}");
        }
        let watches = "inotify wd:2 ino:5 sdev:12c mask:2\ninotify wd:1 ino:9 sdev:800001 mask:2";
        assert_eq!(
            Vec::from_iter(watched_devices(watches)),
            [makedev(0, 300), makedev(8, 1)]
        );
    }
}
