//! Reads from /proc what each process has on a dead mount.
//!
//! **Problem.** After a mount has ended, the daemon must find all its users. Paths cannot find them: a
//! container can have a directory above the mount, or one that the machine has bound from the tree.
//!
//! **Method.** [`scan`] goes by device number, which all copies of a mount share. For each process, it looks
//! at the open files, the mappings, the working and root directories and the watches of inotify. Anything of
//! these on the mount is a [`Hold`]. It also reads the process's mount table ([`MountView`]), and its
//! container or service. The same scan finds the users of files that a restore has replaced.
//!
//! Invariants:
//!
//! - A scan sends no request to any filesystem. It reads only /proc, and attributes that the kernel has
//!   cached.
//! - A process is named by its id together with its start time ([`ProcessKey`]). So a signal never reaches
//!   another process that has got the same id.

use std::collections::BTreeMap;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::process::{FileMapping, file_mappings, process_ids, process_text};
use raftstore::clock::Moment;
use rustix::fs::{AtFlags, CWD, OFlags, StatxFlags, makedev};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize};

use crate::record::RecordedMount;
use crate::supervised::Supervised;

/// The kernel's own device numbers have so many bits for the minor number.
const MINOR_BITS: u32 = 20;
/// The processes through which people log in. If systemd makes no session for a login, its processes stay in
/// the service of one of these, but are no part of that service's application.
const LOGIN_NAMES: [&str; 3] = ["sshd", "dropbear", "login"];
/// `PF_FORKNOEXEC` among the flags of a process.
const FORKED_FLAG: u32 = 0x40;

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

    /// A checksum of the command line, by which the daemon recognises the next run of a killed application.
    pub(crate) fn command_sum(self) -> u32 {
        crc32fast::hash(process_text(self.id, "cmdline").as_bytes())
    }

    /// The start of the process on the monotonic clock, which counts from the boot as the kernel's ticks do.
    pub(crate) fn started_at(self) -> Moment {
        Moment::START
            + Duration::from_millis(self.start_ticks * 1000 / rustix::param::clock_ticks_per_second())
    }

    /// Opens a pidfd, through which a signal can reach only this process. `None` if it has ended.
    pub(crate) fn open(self) -> Option<OwnedFd> {
        let id = Pid::from_raw(self.id.try_into().ok()?)?;
        let descriptor = pidfd_open(id, PidfdFlags::empty()).ok()?;

        // Check after the open that the id still belongs to the same process.
        self.stat().map(|_| descriptor)
    }
}

/// The needed fields of `/proc/PID/stat`.
#[derive(Debug, Clone)]
pub(crate) struct ProcessStat {
    pub(crate) key: ProcessKey,
    pub(crate) name: String,
    pub(crate) parent_id: u32,
    pub(crate) group_id: u32,
    pub(crate) session_id: u32,
    /// It has not called exec since its fork, so it still runs the binary of its parent.
    pub(crate) is_fork: bool,
}

impl ProcessStat {
    pub(crate) fn read(id: u32) -> Option<Self> {
        let text = process_text(id, "stat");

        // The name stands in parentheses, and can contain anything. Index 0 of the rest is field 3 of
        // proc(5).
        let (head, rest) = text.rsplit_once(") ")?;
        let fields: Vec<&str> = rest.split(' ').collect();
        let number = |index: usize| fields.get(index)?.parse::<u32>().ok();
        Some(Self {
            key: ProcessKey {
                id,
                start_ticks: fields.get(19)?.parse().ok()?,
            },
            name: head.split_once('(')?.1.escape_default().to_string(),
            parent_id: number(1)?,
            group_id: number(2)?,
            session_id: number(3)?,
            is_fork: number(6)? & FORKED_FLAG != 0,
        })
    }
}

/// What a process has on a dead mount. Unlike a bind mount, it cannot be replaced from outside. The most
/// dangerous kind comes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Hold {
    /// A file that is open for reading, a mapping, a working directory, or a watch of inotify.
    Reader,
    /// A file that is open for writing, or a mapping that can change its file.
    Writer,
    /// A lock, or an open file on which some application had a lock.
    Lock,
}

/// A mount table. Processes with the same namespace and the same root directory share it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MountView {
    /// The oldest of these processes. It serves as the table's name.
    pub(crate) process: ProcessKey,
    /// The text of `/proc/PID/mountinfo`.
    pub(crate) table: String,
    /// Whether it is the machine's own namespace.
    pub(crate) is_of_machine: bool,
}

/// One process, as a scan has seen it.
#[derive(Debug, Clone)]
pub(crate) struct SeenProcess {
    pub(crate) stat: ProcessStat,
    /// The name of the executable file. For a script, that is its interpreter.
    pub(crate) executable: String,
    /// Its container or service. `None` also in a login, and in the daemon's own unit.
    pub(crate) unit: Option<Supervised>,
    /// The most dangerous of its holds.
    pub(crate) hold: Option<Hold>,
    /// If it reached the new mount, it could write beside a successor that another node has started.
    pub(crate) is_stale_writer: bool,
    pub(crate) view: Arc<MountView>,
}

impl SeenProcess {
    pub(crate) fn describe(&self) -> String {
        let name = &self.stat.name;
        let id = self.stat.key.id;
        match &self.unit {
            Some(Supervised::Service(unit)) => format!("{name} (process {id}) of {unit}"),
            _ => format!("{name} (process {id})"),
        }
    }

    pub(crate) fn is_in_container(&self) -> bool {
        matches!(self.unit, Some(Supervised::Container(_)))
    }
}

/// Returns each mount table of `processes` once. The machine's comes first, because the kernel passes its
/// mounts on to most services.
pub(crate) fn distinct_views<'p>(processes: impl Iterator<Item = &'p SeenProcess>) -> Vec<&'p MountView> {
    let views = processes.map(|process| &*process.view);
    let sorted: BTreeMap<_, _> = views
        .map(|view| ((!view.is_of_machine, view.process), view))
        .collect();
    sorted.into_values().collect()
}

/// Returns all processes with their holds on `mounts`, the oldest first. Only the inodes for which `is_lost`
/// is true count as holds. Threads of the kernel are left out, as are processes that end during the scan.
pub(crate) fn scan(mounts: &[RecordedMount], is_lost: &dyn Fn(u64) -> bool) -> Vec<SeenProcess> {
    let first_groups = process_text(1, "cgroup");
    let unit_of = |id| Supervised::of(&process_text(id, "cgroup"), &first_groups);

    // Skip a container that runc is still setting up: for that moment, it has a copy of the machine's whole
    // table.
    let stats = process_ids().filter_map(ProcessStat::read);
    let mut stats: Vec<ProcessStat> = stats.filter(|stat| !stat.name.starts_with("runc:[")).collect();
    stats.sort_by_key(|stat| stat.key.start_ticks);

    // The processes of an ignored unit count as having none, so that the unit never ends as a whole.
    let logins = stats.iter().filter(|stat| LOGIN_NAMES.contains(&&*stat.name));
    let logins = logins.filter_map(|stat| unit_of(stat.key.id));
    let mut ignored_units: Vec<Supervised> = logins
        .filter(|unit| matches!(unit, Supervised::Service(_)))
        .collect();
    // The daemon must not end itself with the service or the container that has started it.
    ignored_units.extend(unit_of(std::process::id()));

    let own_namespace = fs::read_link("/proc/self/ns/mnt").ok();
    let mut views = BTreeMap::new();
    let see = |stat: ProcessStat| {
        let key = stat.key;
        let executable = fs::read_link(key.path("exe"))
            .ok()?
            .file_name()?
            .display()
            .to_string();

        // Read each mount table only once, for its oldest process.
        let location = (
            fs::read_link(key.path("ns/mnt")).ok()?,
            identify(&key.path("root")),
        );
        if !views.contains_key(&location) {
            let view = MountView {
                process: key,
                table: Some(process_text(key.id, "mountinfo")).filter(|table| !table.is_empty())?,
                is_of_machine: Some(&location.0) == own_namespace.as_ref(),
            };
            views.insert(location.clone(), Arc::new(view));
        }

        let unit = unit_of(key.id).filter(|unit| !ignored_units.contains(unit));
        let holds: Vec<(Hold, &RecordedMount)> = mounts
            .iter()
            .filter_map(|mount| Some((strongest_hold(key, mount, is_lost)?, mount)))
            .collect();

        // A writer outside of any unit, such as a person's editor, is spared after a clean stop of the
        // daemon, because nothing starts a successor for it.
        let is_stale_writer = |(hold, mount): &(Hold, &RecordedMount)| match hold {
            Hold::Reader => false,
            Hold::Writer => unit.is_some() || mount.may_have_successors,
            Hold::Lock => true,
        };

        Some(SeenProcess {
            hold: holds.iter().map(|(hold, _)| *hold).max(),
            is_stale_writer: holds.iter().any(is_stale_writer),
            view: Arc::clone(&views[&location]),
            executable,
            unit,
            stat,
        })
    };
    stats.into_iter().filter_map(see).collect()
}

/// The most dangerous hold that one process has on one mount, if it has any.
fn strongest_hold(process: ProcessKey, mount: &RecordedMount, is_lost: &dyn Fn(u64) -> bool) -> Option<Hold> {
    if mount.lockers.contains(&process) {
        return Some(Hold::Lock);
    }

    let counts = |(device, inode): &(u64, u64)| *device == mount.device && is_lost(*inode);
    let inode_at = |link: &Path| Some(identify(link).filter(counts)?.1);

    let directories = ["cwd", "root"].into_iter();
    let directories = directories.filter_map(|link| inode_at(&process.path(link)).map(|_| Hold::Reader));
    let descriptors = fs::read_dir(process.path("fd")).into_iter().flatten().flatten();
    let files = descriptors.filter_map(|entry| {
        let info = || process_text(process.id, &format!("fdinfo/{}", entry.file_name().display()));
        if fs::read_link(entry.path()).ok()? == Path::new("anon_inode:inotify") {
            return watched_inodes(&info())
                .any(|watched| counts(&watched))
                .then_some(Hold::Reader);
        }
        Some(hold_of_file(
            mount.locked.contains(&inode_at(&entry.path())?),
            &info(),
        ))
    });

    let mappings = file_mappings(process.id)
        .into_iter()
        .filter(|mapping| counts(&(mapping.device, mapping.ino)));
    let mappings = mappings.map(|mapping| {
        if mapping.changes_file {
            Hold::Writer
        } else {
            Hold::Reader
        }
    });

    directories.chain(files).chain(mappings).max()
}

/// The hold of one open file. `info` is its entry in `fdinfo`. That lists only the locks of directories,
/// which the kernel grants by itself. For the others, `is_locked` comes from the daemon's record.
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

/// The device and the inode of each watch in the `fdinfo` of an inotify descriptor.
fn watched_inodes(info: &str) -> impl Iterator<Item = (u64, u64)> {
    info.lines().filter_map(|line| {
        let field =
            |name| u64::from_str_radix(line.split(' ').find_map(|word| word.strip_prefix(name))?, 16).ok();
        let number = u32::try_from(field("sdev:")?).ok()?;
        Some((
            makedev(number >> MINOR_BITS, number % (1 << MINOR_BITS)),
            field("ino:")?,
        ))
    })
}

/// The inodes of `device` that a process has open or mapped, each with its path as the process sees it.
pub(crate) fn held_files(process: ProcessKey, device: u64) -> Vec<(u64, PathBuf)> {
    let descriptors = fs::read_dir(process.path("fd")).into_iter().flatten().flatten();
    let opened = descriptors.filter_map(|entry| {
        let (_, inode) = identify(&entry.path()).filter(|(own, _)| *own == device)?;
        Some((inode, fs::read_link(entry.path()).ok()?))
    });

    let maps = process_text(process.id, "maps");
    let mapped = maps.lines().filter_map(|line| {
        let mapping = FileMapping::parse(line).filter(|mapping| mapping.device == device)?;
        Some((mapping.ino, line[line.find('/')?..].into()))
    });
    opened.chain(mapped).collect()
}

/// The device and the inode behind a link of /proc, from the kernel's cache.
fn identify(link: &Path) -> Option<(u64, u64)> {
    let found = rustix::fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
    Some((makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn seen(id: u32, table: &str, is_of_machine: bool) -> SeenProcess {
        let process = ProcessKey { id, start_ticks: 0 };
        SeenProcess {
            stat: ProcessStat {
                key: process,
                name: String::new(),
                parent_id: 1,
                group_id: id,
                session_id: id,
                is_fork: false,
            },
            executable: String::new(),
            unit: None,
            hold: None,
            is_stale_writer: false,
            view: Arc::new(MountView {
                process,
                table: table.into(),
                is_of_machine,
            }),
        }
    }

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
            Vec::from_iter(watched_inodes(watches)),
            [(makedev(0, 300), 5), (makedev(8, 1), 9)]
        );
    }
}
