//! A simulated disk that records, for each sync, what a power cut just before and just after it leaves.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use raftstore::disk::{CrashMode, SimDisk};
use raftstore::testing::{HookedDisk, SyncHook};

use super::engine_files::EngineFiles;

/// The engine's directory, below the store's parent directory.
pub const META_DIR: &str = "store/meta";

/// What a node was doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// `init`.
    Making,
    /// From the opening of the store until there is a session: recovery, election, founding.
    Starting,
    /// Serving, or stopping.
    Working,
}

/// What the node had acknowledged when the power failed.
#[derive(Debug, Clone)]
pub struct WorkloadProgress {
    pub phase: Phase,
    /// The join token that `init` printed.
    pub token: Option<[u8; 32]>,
    /// Steps of the workload that were acknowledged completely.
    pub done: usize,
    /// Steps that had begun.
    pub begun: usize,
    /// Acknowledged changes of the step after those.
    pub acked: BTreeSet<usize>,
}

/// The device at one moment.
pub struct Cut {
    pub disk: SimDisk,
    pub engine: EngineFiles,
    /// Where the store's parent directory is on it.
    pub root: PathBuf,
    pub progress: WorkloadProgress,
    /// Which sync since the recording began, from 1.
    pub sync: usize,
    pub mode: CrashMode,
}

pub type RecordingDisk = HookedDisk<Recording>;

pub struct Recording {
    sim: SimDisk,
    root: PathBuf,
    progress: Mutex<WorkloadProgress>,
    /// `None` once the recording has ended.
    cuts: Mutex<Option<Vec<Cut>>>,
}

impl Recording {
    pub fn start(sim: SimDisk, root: &Path, progress: WorkloadProgress) -> Arc<RecordingDisk> {
        let recording = Self {
            sim: sim.clone(),
            root: root.to_owned(),
            progress: Mutex::new(progress),
            cuts: Mutex::new(Some(Vec::new())),
        };
        Arc::new(HookedDisk {
            sim,
            hook: Arc::new(recording),
        })
    }

    /// Changes the record of what was acknowledged.
    pub fn update<T>(&self, change: impl FnOnce(&mut WorkloadProgress) -> T) -> T {
        change(&mut self.progress.lock())
    }

    /// Ends the recording.
    pub fn take(&self) -> Vec<Cut> {
        self.cuts.lock().take().unwrap_or_default()
    }

    fn keep(&self, mode: CrashMode) {
        let mut cuts = self.cuts.lock();
        let Some(cuts) = cuts.as_mut() else { return };
        // The order matters. What was acknowledged before the cut must be there, so that is read first. What
        // had not begun after the cut must not be there, so that is read last.
        let mut progress = self.update(|progress| progress.clone());
        let disk = self.sim.fork();
        // After the disk, because the node purges only what the engine has flushed before.
        let engine = EngineFiles::copy(&self.root.join(META_DIR));
        progress.begun = self.update(|progress| progress.begun);
        let before = cuts.iter().filter(|cut| cut.mode == CrashMode::Before).count();
        cuts.push(Cut {
            disk,
            engine,
            root: self.root.clone(),
            progress,
            sync: before + usize::from(mode == CrashMode::Before),
            mode,
        });
    }
}

impl SyncHook for Recording {
    fn around(&self, _bytes: u64, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.keep(CrashMode::Before);
        sync()?;
        self.keep(CrashMode::After);
        Ok(())
    }
}
