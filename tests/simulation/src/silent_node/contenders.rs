//! What another node does beside the silent one. Each contender that ends the session does so by one rule only.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use bramble_tests::sys::RangeLock;
use rustix::fs::OFlags;

use super::database::{Database, Habit, LINE, PAGES, flock};
use crate::faults::FaultKind;
use crate::injector::pick;
use crate::kernel::{KernelFile, LockWait};
use crate::lease_rules;
use crate::os::{self, HostId};
use crate::tenant::{create, read_file};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contender {
    /// Lists and reads all files again and again, as `ls -l`, `tail` and a backup do.
    Reader,
    /// Changes files of which the silent node has leases without uncommitted changes.
    Neighbour,
    /// Creates a file in a directory that the silent node has read.
    Uploader,
    /// Opens a file that the database has open for writing, just after the node has returned.
    LateSuccessor,
    /// No node reaches any other.
    DeadSwitch,
    /// Writes the table through a descriptor from long before. The node may just have synced it, and then returns the lease.
    Overwriter,
    /// Opens this file for writing, and writes nothing.
    Opens(&'static str),
    /// Takes a shared lock of this file, for which a shared lease is enough.
    SharesLock(&'static str),
    /// Changes the mode of this file or directory.
    Changes(&'static str),
    WantsLock(LockWait),
    /// Does nothing for over three minutes.
    Patient,
}

use Contender::*;

/// Each with the habit without which it meets nothing, and whether the leader changes before the node returns.
pub const CONTENDERS: [(Contender, Habit, bool); 17] = [
    (Neighbour, Habit::Sorts, false),
    (Opens("idle"), Habit::Idles, false),
    // In the first seed, this one meets a daemon that starts with uncommitted changes.
    (Reader, Habit::Logs, false),
    (Changes("drafts/old"), Habit::HasDrafts, false),
    (WantsLock(LockWait::Never), Habit::Locks, false),
    (Uploader, Habit::Commits, false),
    (SharesLock("young"), Habit::HasJustLocked, false),
    (Reader, Habit::HasDrafts, true),
    (Changes("drafts"), Habit::HasDrafts, true),
    (LateSuccessor, Habit::Idles, false),
    (Changes("idle"), Habit::Idles, false),
    (Overwriter, Habit::Commits, false),
    (Opens("drafts/old"), Habit::HasDrafts, true),
    (DeadSwitch, Habit::Commits, false),
    (SharesLock("idle"), Habit::Idles, false),
    (
        WantsLock(LockWait::For(Duration::from_millis(1))),
        Habit::Locks,
        false,
    ),
    (Patient, Habit::Sorts, false),
];

impl Contender {
    /// `None` if both outcomes are right.
    pub fn ends_session(self) -> Option<bool> {
        match self {
            Reader | Neighbour | Uploader | LateSuccessor | DeadSwitch => Some(false),
            Overwriter => None,
            Opens(_) | SharesLock(_) | Changes(_) | WantsLock(_) | Patient => Some(true),
        }
    }

    /// Whether the outcome is certain beside this fault.
    pub fn suits(self, habit: Habit, kind: FaultKind) -> bool {
        match (self, kind) {
            (Reader | Neighbour | Uploader | Overwriter, _) => true,
            // Here the kernel counts no I/O, so each start seems to make progress. Then the node is not silent.
            (_, FaultKind::StalledStart) => false,
            // The node still answers the recall, if only after its pause. A daemon that starts may give up all leases without
            // changes.
            (Changes("idle"), FaultKind::StalledDevice | FaultKind::Pause | FaultKind::LateSuccessor) => {
                false
            }
            // The node commits its last changes before it notices the stall.
            (_, FaultKind::StalledDevice) => !matches!(habit, Habit::HasDrafts | Habit::HasJustLocked),
            _ => true,
        }
    }

    /// The calls long before the silence. They leave leases with this node, so that its later calls recall nothing.
    pub fn prepare(self, dir: &KernelFile) -> io::Result<Option<KernelFile>> {
        read_file(dir, "idle")?;
        match self {
            Overwriter => dir.open_file("table", OFlags::WRONLY).map(Some),
            WantsLock(_) => {
                let file = dir.open_file("lock", OFlags::RDONLY)?;
                flock(&file, RangeLock::Write).unwrap_err();
                Ok(Some(file))
            }
            _ => Ok(None),
        }
    }

    /// The calls during the silence. `prepared` is the result of [`Contender::prepare`].
    pub fn act(self, dir: &KernelFile, prepared: Option<&KernelFile>) -> io::Result<()> {
        match self {
            Reader | LateSuccessor | DeadSwitch | Patient => Ok(()),
            Neighbour => (0..PAGES).try_for_each(|page| create(dir, &format!("pages/{page}")).map(drop)),
            Uploader => create(dir, "upload")?.sync(),
            Overwriter => prepared.unwrap().write_at(b"other", 0).map(drop),
            Opens(path) => dir.open_file(path, OFlags::WRONLY).map(drop),
            SharesLock(path) => flock(&dir.open_file(path, OFlags::RDONLY)?, RangeLock::Read),
            Changes(path) => dir.set_mode(path, 0o700),
            WantsLock(wait) => prepared.unwrap().lock_whole(true, RangeLock::Write, wait),
        }
    }
}

/// Looks at all files of the database on the node `silent`. Returns how often the log has lacked a line.
pub fn read_until(
    stop: &AtomicBool,
    dir: &KernelFile,
    database: &Database,
    silent: HostId,
) -> io::Result<u64> {
    let mut misses = 0;
    while !stop.load(Ordering::Relaxed) {
        for parent in ["pages", "drafts"] {
            let names = dir.open_file(parent, OFlags::DIRECTORY)?.list()?;
            for name in names.iter().filter(|name| !name.starts_with('.')) {
                dir.stat(&format!("{parent}/{name}"))?;
            }
        }
        for path in ["table", "lock", "young", "drafts/old", "drafts"] {
            dir.stat(path)?;
        }
        let (begun, lines) = (os::now(), database.lines.load(Ordering::Relaxed));
        if read_file(dir, "log")?.len() < lines * LINE.len() {
            assert!(
                lease_rules::may_hide_changes(silent, begun),
                "invariant 4: a read misses a line of a node that is not bypassed"
            );
            misses += 1;
        }
        read_file(dir, "idle")?;
        sleep(Duration::from_millis(pick(50..1000)));
    }
    Ok(misses)
}
