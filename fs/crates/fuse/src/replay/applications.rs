//! Reads from /proc how applications use the mount, also in containers. This sends the daemon no request.
//!
//! The node causes inotify events for the changes of other nodes, by replaying their calls on its own mount.
//! For that it needs two facts that FUSE does not report:
//! - **Which inodes are watched.** `/proc/PID/fdinfo` lists the watches of each inotify descriptor. To keep
//!   the search cheap, it skips processes that have used no processor time since the last one.
//! - **Which paths have mounts.** A replayed call can make the kernel drop a cached name, and with it the
//!   mounts there. `/proc/PID/mountinfo` lists them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;
use std::time::Duration;

use bramble_base::mount::mount_table;
use bramble_posix::watches::WatchMasks;
use nix::time::ClockId;
use raftstore::clock::{Clock as _, Moment, SystemClock};
use raftstore::meta::Ino;
use rustix::fs::{major, minor};

/// The most watches that a search finds. Further ones get no events from other nodes.
const WATCHES_MAX: usize = 262_144;
/// The result of a search for mounts is used for this time, so that a burst of events shares one search.
const MOUNTS_AGE_MAX: Duration = Duration::from_millis(20);

#[derive(Default)]
struct ProcessWatches {
    /// A process that has not run since has the same watches.
    processor_time: Option<Duration>,
    /// Each watched inode, with the mask of the events that are wanted.
    watches: Vec<(Ino, u32)>,
}

/// The results of the last searches.
pub(super) struct Applications {
    /// The device number of the mount, by which /proc names it.
    device: u64,
    processes: BTreeMap<i32, ProcessWatches>,
    mounts: Vec<String>,
    mounts_until: Moment,
}

/// `None` if /proc is not mounted.
pub(super) fn process_ids() -> Option<impl Iterator<Item = i32>> {
    fs::read("/proc/self/comm").ok()?;
    Some(bramble_base::process::process_ids().map(u32::cast_signed))
}

impl Applications {
    pub(super) fn new(device: u64) -> Self {
        Self {
            device,
            processes: BTreeMap::new(),
            mounts: Vec::new(),
            mounts_until: Moment::START,
        }
    }

    /// Searches `processes`. Returns all watched inodes, each with the union of its masks, or `None` if
    /// nothing has changed since the last search.
    pub(super) fn changed_watches(&mut self, processes: impl Iterator<Item = i32>) -> Option<WatchMasks> {
        let mut earlier = std::mem::take(&mut self.processes);
        let own = std::process::id().cast_signed();
        let mut has_changed = false;
        let mut capacity_left = WATCHES_MAX;

        for id in processes.filter(|id| *id != own) {
            let mut process = earlier.remove(&id).unwrap_or_default();
            let processor_time = processor_time(id);
            if processor_time.is_none() || processor_time != process.processor_time {
                let watches = self.watches_of(id, capacity_left).unwrap_or_default();
                has_changed |= watches != process.watches;
                process = ProcessWatches {
                    processor_time,
                    watches,
                };
            }
            capacity_left = capacity_left.saturating_sub(process.watches.len());
            self.processes.insert(id, process);
        }

        // What is left in `earlier` are the processes that have ended.
        if !has_changed && earlier.values().all(|ended| ended.watches.is_empty()) {
            return None;
        }
        if capacity_left == 0 {
            tracing::warn!(
                "programs have over {WATCHES_MAX} inotify watches: some miss the changes of other nodes"
            );
        }

        let mut masks = WatchMasks::new();
        for (ino, mask) in self.processes.values().flat_map(|process| &process.watches) {
            *masks.entry(*ino).or_default() |= mask;
        }
        Some(masks)
    }

    /// The watches of one process on this filesystem.
    fn watches_of(&self, process: i32, watches_max: usize) -> io::Result<Vec<(Ino, u32)>> {
        let mut watches = Vec::new();
        for entry in fs::read_dir(format!("/proc/{process}/fd"))?.flatten() {
            #[expect(
                clippy::disallowed_methods,
                reason = "the kernel's state, which can have megabytes"
            )]
            if fs::read_link(entry.path()).is_ok_and(|target| target.as_os_str() == "anon_inode:inotify")
                && let Ok(list) =
                    File::open(format!("/proc/{process}/fdinfo/{}", entry.file_name().display()))
            {
                let lines = BufReader::new(list).lines().map_while(Result::ok);
                let found = lines.filter_map(|line| parse_watch(&line, self.device));
                watches.extend(found.take(watches_max - watches.len()));
            }
        }
        Ok(watches)
    }

    /// The paths in this filesystem that are bound elsewhere, or have a mount on them, for any process.
    /// `None` if /proc is not mounted.
    pub(super) fn mounted_paths(&mut self) -> Option<Vec<String>> {
        if SystemClock.monotonic() > self.mounts_until {
            self.mounts = self.find_mounts(process_ids()?);
            self.mounts_until = SystemClock.monotonic() + MOUNTS_AGE_MAX;
        }
        Some(self.mounts.clone())
    }

    pub(super) fn forget_mounts(&mut self) {
        self.mounts_until = Moment::START;
    }

    fn find_mounts(&self, processes: impl Iterator<Item = i32>) -> Vec<String> {
        let device = format!("{}:{}", major(self.device), minor(self.device));
        let mut paths = Vec::new();
        let mut views = BTreeSet::new();
        for id in processes {
            // Processes with the same mount namespace and root have the same table, so one of them is enough.
            let view = ["ns/mnt", "root"].map(|name| fs::read_link(format!("/proc/{id}/{name}")).ok());
            if !views.contains(&view)
                && let Ok(table) = mount_table::read(Path::new(&format!("/proc/{id}/mountinfo")))
            {
                views.insert(view);
                paths.extend(mounted_paths(&table, &device));
            }
        }
        paths
    }
}

/// The paths in the filesystem `device` that are bound elsewhere, or have a mount on them.
fn mounted_paths(table: &str, device: &str) -> Vec<String> {
    let own: Vec<_> = mount_table::entries(table)
        .filter(|mount| mount.device == device)
        .collect();
    let below = mount_table::entries(table).filter_map(|mount| {
        let parent = own.iter().find(|parent| parent.id == mount.parent_id)?;
        let point = mount.point();
        let inside = Path::new(&point).strip_prefix(parent.point()).ok()?;
        Some(Path::new(&parent.root()).join(inside).display().to_string())
    });
    below.chain(own.iter().map(|mount| mount.root())).collect()
}

/// The processor time that a process has used so far.
fn processor_time(process: i32) -> Option<Duration> {
    // Linux derives the number of a process's clock from its id. The 2 selects nanoseconds.
    ClockId::from_raw(!process << 3 | 2)
        .now()
        .ok()
        .map(Duration::from)
}

/// Parses a line of fdinfo such as `inotify wd:1 ino:2a sdev:12c mask:108`, with hexadecimal numbers. `None`
/// for other lines, and for a watch on another device.
fn parse_watch(line: &str, device: u64) -> Option<(Ino, u32)> {
    let fields = line.strip_prefix("inotify ")?.split(' ');
    let number =
        |name| u64::from_str_radix(fields.clone().find_map(|field| field.strip_prefix(name))?, 16).ok();
    // `sdev` is in the kernel's own form, with the minor number in the low 20 bits.
    let is_here = number("sdev:")? == u64::from(major(device)) << 20 | u64::from(minor(device));
    is_here.then_some((number("ino:")?, u32::try_from(number("mask:")?).ok()?))
}

#[cfg(test)]
mod tests {
    use rustix::fs::makedev;

    use super::*;

    #[test]
    fn only_watches_of_this_filesystem_count() {
        let line = "inotify wd:1 ino:2a sdev:12c mask:108 ignored_mask:0 fhandle-bytes:c";
        assert_eq!(parse_watch(line, makedev(0, 300)), Some((42, 0x108)));
        assert_eq!(parse_watch(line, makedev(1, 44)), None);
        assert_eq!(parse_watch("ino:\t1057", makedev(0, 300)), None);
    }

    #[test]
    fn mounts_have_their_paths_within_the_filesystem() {
        let table = "1 0 8:1 / / rw - ext4 sda rw\n2 1 0:42 /volumes/web /www rw - fuse.bramble bramble rw\n\
                     3 2 0:50 / /www/cache rw - tmpfs none rw\n4 1 0:51 / /tmp rw - tmpfs none rw\n";
        assert_eq!(
            mounted_paths(table, "0:42"),
            ["/volumes/web/cache", "/volumes/web"]
        );
    }
}
