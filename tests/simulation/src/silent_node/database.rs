//! The programs on the silent node. Each habit protects them by another rule, so a run can have any of them alone.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile;
use bramble_tests::sys::RangeLock;
use rustix::fs::{AtFlags, OFlags};

use crate::injector::pick;
use crate::kernel::{KernelFile, LockWait};
use crate::tenant::{create, read_file};

pub const PAGES: usize = 20;
pub const LINE: &[u8] = b"line\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Habit {
    /// Writes and syncs `table`.
    Commits,
    /// Appends to `log`, and never syncs it.
    Logs,
    /// Has `idle` open for writing.
    Idles,
    /// Has a committed flock of `lock`, which is open for reading only.
    Locks,
    /// The same with `young`, but the lock is only in the node's memory.
    HasJustLocked,
    /// Has changed and closed `drafts/old`, and has created `drafts/new`. Both changes are only in the node's memory.
    HasDrafts,
    /// Reads a file that it has removed.
    Sorts,
}

impl Habit {
    pub const ALL: [Self; 7] = [
        Self::Commits,
        Self::Logs,
        Self::Idles,
        Self::Locks,
        Self::HasJustLocked,
        Self::HasDrafts,
        Self::Sorts,
    ];
}

pub fn flock(file: &KernelFile, kind: RangeLock) -> io::Result<()> {
    file.lock_whole(true, kind, LockWait::Never)
}

pub struct Database {
    pub dir: KernelFile,
    habits: Vec<Habit>,
    table: Option<KernelFile>,
    log: Option<KernelFile>,
    idle: Option<KernelFile>,
    lock: Option<KernelFile>,
    young: Option<KernelFile>,
    temporary: Option<Box<dyn OpenFile>>,
    /// The appends to the log that have returned.
    pub lines: AtomicUsize,
}

impl Database {
    /// Creates and syncs the files of all habits.
    pub fn create(dir: KernelFile, habits: Vec<Habit>) -> io::Result<Self> {
        for name in ["drafts", "pages"] {
            dir.make_dir(name)?;
        }
        for name in ["table", "log", "idle", "lock", "young", "drafts/old"] {
            create(&dir, name)?;
        }
        (0..PAGES).try_for_each(|page| create(&dir, &format!("pages/{page}")).map(drop))?;
        let open = |habit, name, flags| {
            habits
                .contains(&habit)
                .then(|| dir.open_file(name, flags))
                .transpose()
        };
        let mut database = Self {
            table: open(Habit::Commits, "table", OFlags::WRONLY)?,
            log: open(Habit::Logs, "log", OFlags::WRONLY | OFlags::APPEND)?,
            idle: open(Habit::Idles, "idle", OFlags::WRONLY)?,
            lock: open(Habit::Locks, "lock", OFlags::RDONLY)?,
            young: open(Habit::HasJustLocked, "young", OFlags::RDONLY)?,
            temporary: None,
            lines: AtomicUsize::default(),
            dir,
            habits,
        };
        database
            .lock
            .iter()
            .try_for_each(|lock| flock(lock, RangeLock::Write))?;
        if database.has(Habit::Sorts) {
            let written = create(&database.dir, "temporary")?;
            written.write_at(b"sorted", 0)?;
            written.sync()?;
            database.temporary = Some(database.dir.open("temporary", OFlags::RDONLY, 0)?);
            database.dir.remove("temporary", AtFlags::empty())?;
        }
        database.dir.mode_of("upload").unwrap_err();
        database.dir.sync()?;
        Ok(database)
    }

    pub fn has(&self, habit: Habit) -> bool {
        self.habits.contains(&habit)
    }

    /// Returns at the first error.
    pub fn work_until(&self, stop: &AtomicBool) -> io::Result<()> {
        while !stop.load(Ordering::Relaxed) {
            self.append_line()?;
            if let Some(table) = &self.table {
                table.write_at(b"row", pick(0..4096))?;
            }
            sleep(Duration::from_millis(pick(0..400)));
            self.table.iter().try_for_each(KernelFile::sync)?;
        }
        Ok(())
    }

    fn append_line(&self) -> io::Result<()> {
        if let Some(log) = &self.log {
            log.append(LINE)?;
            self.lines.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The calls just before the silence.
    pub fn make_last_changes(&self) -> io::Result<()> {
        if self.has(Habit::HasDrafts) {
            self.dir
                .open("drafts/old", OFlags::WRONLY, 0)?
                .write_all(b"late")?;
            self.dir.open_file("drafts", OFlags::DIRECTORY)?.make_dir("new")?;
        }
        self.young
            .iter()
            .try_for_each(|young| flock(young, RangeLock::Write))
    }

    /// Checks through `other`, the same directory on another node, that this node has lost nothing.
    pub fn verify(&self, other: &KernelFile) -> io::Result<()> {
        // First, so that only the node's return can have made the other node forget what it has seen.
        let log = read_file(other, "log")?;
        assert!(
            log == LINE.repeat(self.lines.load(Ordering::Relaxed)),
            "invariant 4: after the silence, the log has only {} bytes",
            log.len()
        );
        if self.has(Habit::HasDrafts) {
            assert!(
                other.stat("drafts/new").is_ok() && read_file(other, "drafts/old")? == b"late",
                "invariant 4: the last changes before the silence have not arrived"
            );
        }
        for (name, _) in [("lock", &self.lock), ("young", &self.young)]
            .iter()
            .filter(|(_, file)| file.is_some())
        {
            let contender = flock(&other.open_file(name, OFlags::RDONLY)?, RangeLock::Read);
            assert!(
                contender.is_err(),
                "invariant 16: the silent node has lost its lock of {name}"
            );
        }
        if let Some(temporary) = &self.temporary {
            let bytes = temporary
                .read_all()
                .expect("invariant 16: a nameless file is gone");
            assert_eq!(bytes, b"sorted");
        }
        for file in [&self.table, &self.log, &self.idle].into_iter().flatten() {
            file.write_at(b"last", 0)?;
            file.sync()?;
        }
        Ok(())
    }
}
