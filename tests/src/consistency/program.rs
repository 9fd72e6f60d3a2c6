//! One program: a thread that makes one call after another and records them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustix::fs::OFlags;

use super::history::{Act, Call, Object, Outcome, now_us};
use super::mount::{OpenFile, ProgramHost};
use super::programs::Job;

/// Share of the calls that use any object, and not one that mostly this node uses.
const SHARED_PART: f64 = 0.15;
/// Share of the calls that are an fsync. In some rounds a dead node loses little, and in others much.
const SYNCS_PARTS: [f64; 2] = [0.15, 0.02];
/// Pause between two calls of a program, in milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 5..50;
/// How long cached names and attributes may be outdated (docs/SEMANTICS.md).
const LENT: Duration = Duration::from_millis(250);
/// If this thread waited longer than this for a processor, cached answers may be older by that wait.
const DELAY_MAX: Duration = Duration::from_millis(40);

/// Makes a program's next call, or a few calls.
pub(super) type ProgramStep = fn(&mut Program) -> io::Result<()>;

/// An open file or directory.
pub(super) struct OpenObject {
    pub(super) object: Object,
    pub(super) file: Box<dyn OpenFile>,
    /// When open returned. A file whose open has waited through a loss counts as opened after it.
    pub(super) opened_us: u64,
}

/// A thread that makes one call after another.
pub(super) struct Program {
    pub(super) job: Job,
    pub(super) rng: StdRng,
    host: Arc<dyn ProgramHost>,
    /// Number of changes so far.
    made: u64,
    calls: u32,
    /// Open files by path.
    pub(super) files: BTreeMap<String, Arc<OpenObject>>,
    /// When the file that is being synced was opened, or 0.
    syncing_us: u64,
    /// Share of this program's calls that are an fsync.
    syncs_part: f64,
    /// How much older than the call a cached answer may be, and until when.
    stale: (Duration, Instant),
}

impl Program {
    pub(super) fn new(job: &Job, host: Arc<dyn ProgramHost>, index: u64) -> Self {
        Self {
            job: job.clone(),
            rng: StdRng::seed_from_u64(
                job.seed
                    .wrapping_mul(64)
                    .wrapping_add(index * 8 + job.node as u64),
            ),
            host,
            made: 0,
            calls: 0,
            files: BTreeMap::new(),
            syncing_us: 0,
            syncs_part: SYNCS_PARTS[usize::from((job.seed / 3).is_multiple_of(2))],
            stale: (Duration::ZERO, Instant::now()),
        }
    }

    pub(super) fn run(mut self, work: ProgramStep, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) && self.calls < self.job.calls_max {
            if work(&mut self).is_err() {
                // Open the files again, as a program does that restarts after an error.
                self.files.clear();
            }
            self.pause();
        }
        for open in std::mem::take(&mut self.files).into_values() {
            // `sync` records the error.
            let _ = self.sync(open.object, &open);
        }
    }

    pub(super) fn pause(&mut self) {
        self.host
            .pause(Duration::from_millis(self.rng.random_range(PAUSE_MS)));
    }

    /// Decides whether the next call is an fsync.
    pub(super) fn wants_sync(&mut self) -> bool {
        self.rng.random_bool(self.syncs_part)
    }

    /// Returns a number that identifies a change of this round. Never 0.
    pub(super) fn new_id(&mut self) -> u64 {
        self.made += 1;
        self.made * self.job.nodes as u64 + self.job.node as u64
    }

    /// Chooses one of `count` objects. Mostly chooses one that only this node uses for a while. Otherwise the
    /// other nodes would make this node commit its changes early.
    pub(super) fn choose(&mut self, count: u8) -> u8 {
        let any = self.rng.random_range(0..count);
        if self.rng.random_bool(SHARED_PART) {
            return any;
        }
        let nodes = self.job.nodes as u8;
        let own = any / nodes * nodes + self.job.node as u8;
        if own < count {
            own
        } else {
            self.job.node as u8 % count
        }
    }

    /// Makes a call and records it.
    pub(super) fn call(
        &mut self,
        object: Object,
        act: Act,
        call: impl FnOnce() -> io::Result<Outcome>,
    ) -> io::Result<Outcome> {
        let delay = self.host.run_delay();
        let begun = Instant::now();
        let start_us = now_us();
        let result = call();
        let end_us = now_us();
        let outcome = match &result {
            Ok(outcome) => outcome.clone(),
            Err(error) => Outcome::Failed(error.raw_os_error().unwrap_or(0)),
        };
        let by_name = matches!(object, Object::Replaced(_) | Object::Names(_));
        let stale = if by_name && begun < self.stale.1 {
            self.stale.0
        } else {
            Duration::ZERO
        };
        self.note(&Call {
            object,
            node: self.job.node,
            start_us: start_us - u64::try_from(stale.as_micros()).unwrap(),
            end_us,
            act,
            outcome,
            opened_us: self.syncing_us,
        });
        let delay = self.host.run_delay().saturating_sub(delay);
        if delay > DELAY_MAX {
            self.stale = (delay + LENT, Instant::now() + delay + LENT);
        }
        result
    }

    pub(super) fn note(&mut self, call: &Call) {
        self.calls += 1;
        self.host.note(call);
    }

    /// Opens a file or directory of this round. It stays open until an error.
    pub(super) fn open(&mut self, object: Object, path: &str, flags: OFlags) -> io::Result<Arc<OpenObject>> {
        if let Some(open) = self.files.get(path) {
            return Ok(open.clone());
        }
        let start_us = now_us();
        let file = self.host.open(&format!("{}/{path}", self.job.dir()), flags);
        let open = Arc::new(OpenObject {
            object,
            file: file.map_err(|error| self.failed(object, start_us, error))?,
            opened_us: now_us(),
        });
        self.files.insert(path.to_owned(), open.clone());
        Ok(open)
    }

    /// Records an error that does not affect the state of an object.
    pub(super) fn failed(&mut self, object: Object, start_us: u64, error: io::Error) -> io::Error {
        self.note(&Call {
            object,
            node: self.job.node,
            start_us,
            end_us: now_us(),
            act: Act::Prepare,
            outcome: Outcome::Failed(error.raw_os_error().unwrap_or(0)),
            opened_us: 0,
        });
        error
    }

    pub(super) fn sync(&mut self, object: Object, open: &OpenObject) -> io::Result<()> {
        self.syncing_us = open.opened_us;
        let result = self.call(object, Act::Sync, || open.file.sync().map(|()| Outcome::Done));
        self.syncing_us = 0;
        result.map(drop)
    }
}
