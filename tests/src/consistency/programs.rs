//! The programs of one node.

use std::fs::OpenOptions;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::files::{LOGS, REGISTERS, REPLACED, contents};
use super::mount::{OpenFile, ProgramHost, RealHost};
use super::names::NAMES;
use super::program::{Program, ProgramStep};

/// The environment variable that holds a [`ProcessJob`] as JSON.
pub const VARIABLE: &str = "BRAMBLE_TEST_PROGRAMS";

/// Most fsyncs that collect reports of losses. Each open file reports a loss once.
const REPORTS_MAX: usize = 5;

pub const PROGRAMS: usize = 6;
/// The bit of [`Program::use_replaced`].
const REPLACER: u8 = 1 << 2;

/// For each kind of object: a function that makes the next calls, and one that reads every object once.
const KINDS: [(ProgramStep, ProgramStep); PROGRAMS] = [
    (Program::use_register, Program::read_registers),
    (Program::use_log, Program::read_logs),
    (Program::use_replaced, Program::read_all_replaced),
    (Program::use_name, Program::read_names),
    (Program::use_lock, Program::wait_for_lock),
    (Program::sync_any, |_| Ok(())),
];

/// What the programs of one node should do.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Job {
    /// The node, counted from 0.
    pub node: usize,
    /// Number of nodes.
    pub nodes: usize,
    /// Seed of the programs' random choices.
    pub seed: u64,
    /// Most calls that each program makes.
    pub calls_max: u32,
    /// One bit for each of the [`PROGRAMS`] that runs.
    pub programs: u8,
    /// The part of the round to run.
    pub part: Part,
}

/// A job for a process of its own. A call on a mount can hang for as long as a fault lasts. The test itself must not
/// have open files there, because it could not start other programs meanwhile.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ProcessJob {
    pub mount: PathBuf,
    /// The file in which calls are recorded, outside the mount.
    pub notes: PathBuf,
    pub job: Job,
}

/// Parts of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    /// One node creates the objects.
    Prepare,
    /// All nodes use the objects until the round ends.
    Work,
    /// All nodes read every object once.
    Read,
}

/// Runs the [`ProcessJob`] that [`VARIABLE`] holds. The work ends with the standard input.
///
/// # Panics
/// If the objects cannot be made.
pub fn run(job: &str) {
    let ProcessJob { mount, notes, job } = serde_json::from_str(job).unwrap();
    // The mode of a file identifies its creation, so the umask must not change it.
    rustix::process::umask(Mode::empty());
    let notes = OpenOptions::new().create(true).append(true).open(notes).unwrap();
    job.run(Arc::new(RealHost { mount, notes }), || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
    });
}

impl Job {
    /// The directory of the objects, below the mount.
    #[must_use]
    pub fn dir(&self) -> String {
        format!("round-{}", self.seed)
    }

    /// Runs the programs. The work ends when `until_end` returns.
    ///
    /// # Panics
    /// If the objects cannot be made.
    pub fn run(&self, host: Arc<dyn ProgramHost>, until_end: impl FnOnce()) {
        let root = || host.open("", OFlags::RDONLY | OFlags::DIRECTORY);
        if self.part == Part::Prepare {
            let prepared = root().and_then(|root| prepare(&*root, &self.dir(), self.programs));
            return prepared.unwrap_or_else(|error| panic!("{}: {error}", self.dir()));
        }
        let stop = AtomicBool::new(self.part == Part::Read);
        std::thread::scope(|scope| {
            for (index, (work, read)) in KINDS
                .into_iter()
                .enumerate()
                .filter(|(index, _)| self.programs & (1 << index) != 0)
            {
                let (mut program, stop) = (Program::new(self, host.clone(), index as u64), &stop);
                scope.spawn(move || match program.job.part {
                    // The program has recorded the error.
                    Part::Read => drop(read(&mut program)),
                    _ => program.run(work, stop),
                });
            }
            if self.part == Part::Work {
                until_end();
                stop.store(true, Ordering::Relaxed);
            }
        });
        if self.part == Part::Read {
            // So the next round starts without reports of losses.
            let _ = (0..REPORTS_MAX).find(|_| root().and_then(|root| root.sync()).is_ok());
        }
    }
}

fn prepare(root: &(dyn OpenFile + 'static), name: &str, programs: u8) -> io::Result<()> {
    for earlier in root.list()?.iter().filter(|name| name.starts_with("round-")) {
        root.remove_tree(earlier)?;
    }
    root.make_dir(name)?;
    let dir = root.open_dir(name)?;
    let create = |dir: &dyn OpenFile, name: String, bytes: &[u8]| {
        let file = dir.open(&name, OFlags::CREATE | OFlags::EXCL | OFlags::RDWR, 0o666)?;
        file.write_all(bytes)
    };
    for (index, bytes) in REGISTERS.iter().enumerate() {
        create(&*dir, format!("register-{index}"), &vec![0; *bytes])?;
    }
    (0..LOGS).try_for_each(|index| create(&*dir, format!("log-{index}"), &[]))?;
    dir.make_dir("replaced")?;
    let replaced = dir.open_dir("replaced")?;
    if programs & REPLACER != 0 {
        (0..REPLACED).try_for_each(|index| create(&*replaced, index.to_string(), &contents(0)))?;
    }
    (0..NAMES).try_for_each(|index| dir.make_dir(&format!("names-{index}")))?;
    create(&*dir, "lock".into(), &[0; 8])?;
    // The root covers the bytes of all files.
    root.sync()
}
