//! Runs jobs one after the other. The clones of a job run at the same time.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::clock::Clock;
use crate::engine::{self, Deadline, Engine};
use crate::job::Job;
use crate::layer::Files;
use crate::stats::{LiveCounters, Recorder, Stats};
use crate::{Error, Result};

/// Subdirectory of the measured directory in which the jobs work.
pub const DATA_DIR: &str = "bramble-bench-data";
/// If a job has not ended this long after its limit, it hangs in a system call.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// Receives the progress of each job.
pub trait Observer: Sync {
    /// The job begins to write the files that it needs.
    fn prepares(&self, _job: &Job) {}
    /// The job's files are written and synced. The measurement begins when this method returns.
    fn begins(&self, job: &Job);
    /// The measurement has run for `elapsed`. Called several times a second.
    fn runs(&self, job: &Job, elapsed: Duration, live: &LiveCounters);
    /// The measurement has ended. The job's files still exist.
    fn ended(&self, job: &Job);
    /// The job hangs in a system call, and its limit is over. Only killing the filesystem's daemons can end
    /// it.
    fn hangs(&self, _job: &Job) {}
}

/// The result of a job.
#[derive(Debug)]
pub struct Outcome {
    pub job: Job,
    /// Measurements of all its clones together.
    pub stats: Stats,
    /// Number of blocks that were read back and were correct.
    pub verified: u64,
    /// The error, if the job failed. There are no measurements then.
    pub failure: Option<Error>,
}

impl Outcome {
    /// The result of a job that succeeded.
    #[must_use]
    pub fn new(job: Job, stats: Stats, verified: u64) -> Self {
        Self {
            job,
            stats,
            verified,
            failure: None,
        }
    }

    /// The result of a job that failed.
    pub fn failed(job: Job, failure: Error) -> Result<Self> {
        Ok(Self {
            failure: Some(failure),
            ..Self::new(job, Stats::new()?, 0)
        })
    }
}

/// Runs jobs in a directory.
pub struct Runner<'a> {
    /// The measured directory.
    pub files: &'a dyn Files,
    /// The same directory on other hosts. The clones of a job use `files` and these in turn.
    pub other_mounts: &'a [&'a dyn Files],
    /// The clock for all measurements.
    pub clock: &'a dyn Clock,
    /// Receives the progress.
    pub observer: &'a dyn Observer,
    /// A job fails if it takes longer than this, including the time to write its files.
    pub limit: Option<Duration>,
    /// Do not remove any files. For a filesystem that is deleted afterwards anyway.
    pub keep: bool,
}

impl Runner<'_> {
    /// Runs all jobs, and calls `each` with each outcome. If a job fails, the next ones still run. Returns an
    /// error only if `each` fails, or if the data directory cannot be created or removed.
    pub fn run(&self, jobs: &[Job], each: &mut dyn FnMut(Outcome) -> Result<()>) -> Result<()> {
        make_data_dir(self.files)?;
        let mut failed_tree: Option<&str> = None;
        let mut result = Ok(());
        for (i, job) in jobs.iter().enumerate() {
            let shares_tree = |other: Option<&Job>| other.is_some_and(|other| same_tree(other, job));
            let fresh = !shares_tree(i.checked_sub(1).and_then(|i| jobs.get(i)));
            let outcome = if failed_tree.is_some_and(|tree| job.tree.as_deref() == Some(tree)) {
                let what = "skipped: an earlier job with the same `tree` failed";
                Err(Error::Usage(what.to_owned()))
            } else {
                self.run_job(job, fresh)
            };
            if outcome.is_err() {
                failed_tree = job.tree.as_deref();
            }
            if !self.keep && !shares_tree(jobs.get(i + 1)) {
                // If this fails, the removal of the data directory at the end tries again and reports the
                // error.
                let _ = self.remove(job.directory());
            }
            let outcome = outcome.or_else(|failure| Outcome::failed(job.clone(), failure));
            result = outcome.and_then(&mut *each);
            if result.is_err() {
                break;
            }
        }
        if self.keep {
            return result;
        }
        let removed = self
            .files
            .remove_tree(DATA_DIR)
            .map_err(Error::io("remove", DATA_DIR));
        result.and(removed)
    }

    fn remove(&self, directory: &str) -> Result<()> {
        let dir = format!("{DATA_DIR}/{directory}");
        self.files.remove_tree(&dir).map_err(Error::io("remove", &dir))?;
        self.files
            .sync_tree(DATA_DIR)
            .map_err(Error::io("sync", DATA_DIR))
    }

    fn run_job(&self, job: &Job, fresh: bool) -> Result<Outcome> {
        self.observer.prepares(job);
        let dir = format!("{DATA_DIR}/{}", job.directory());
        if fresh {
            self.files.mkdir(&dir).map_err(Error::io("make", &dir))?;
        }
        self.run_clones(job, &dir)
    }

    fn run_clones(&self, job: &Job, dir: &str) -> Result<Outcome> {
        let live = LiveCounters::default();
        let clones = usize::try_from(job.clones).unwrap_or(1);
        let (prepared, go) = (Barrier::new(clones + 1), Barrier::new(clones + 1));
        let (running, ended) = (AtomicBool::new(false), AtomicBool::new(false));
        let deadline = Deadline {
            clock: self.clock,
            at: self.limit.map(|limit| self.clock.now() + limit),
        };
        let (stats, verified) = std::thread::scope(|scope| {
            scope.spawn(|| self.watch(job, &live, &running, &ended));
            let mounts = std::iter::once(&self.files).chain(self.other_mounts);
            let workers: Vec<_> = (0..job.clones)
                .zip(mounts.cycle())
                .map(|(clone, files)| {
                    let (live, prepared, go) = (&live, &prepared, &go);
                    let mut engine = engine::new(*files, job, dir, clone, deadline);
                    scope.spawn(move || {
                        let ready = engine.prepare();
                        prepared.wait();
                        go.wait();
                        ready
                            .and_then(|()| run_clone(&mut *engine, job, live, deadline))
                            .map(|stats| (engine, stats))
                    })
                })
                .collect();
            prepared.wait();
            let settled = self.files.sync_tree(dir).map_err(Error::io("sync", dir));
            self.observer.begins(job);
            running.store(true, Ordering::Release);
            go.wait();
            let done: Vec<_> = workers
                .into_iter()
                .map(|worker| {
                    let lost = || Error::Usage(format!("a clone of {} panicked", job.name));
                    worker.join().map_err(|_| lost()).flatten()
                })
                .collect();
            running.store(false, Ordering::Release);
            self.observer.ended(job);
            let gathered = settled.and_then(|()| gather(done));
            ended.store(true, Ordering::Release);
            gathered
        })?;
        Ok(Outcome::new(job.clone(), stats, verified))
    }

    fn watch(&self, job: &Job, live: &LiveCounters, running: &AtomicBool, ended: &AtomicBool) {
        let start = self.clock.now();
        let mut began = None;
        let mut hangs = false;
        while !ended.load(Ordering::Acquire) {
            let now = self.clock.now();
            if running.load(Ordering::Acquire) {
                let began = *began.get_or_insert(now);
                self.observer.runs(job, now.saturating_sub(began), live);
            }
            let limit = self.limit.map(|limit| limit + STUCK_AFTER);
            if !hangs && limit.is_some_and(|limit| now.saturating_sub(start) > limit) {
                hangs = true;
                self.observer.hangs(job);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Whether two jobs share a directory (option `tree`).
pub(crate) fn same_tree(one: &Job, other: &Job) -> bool {
    one.tree.is_some() && one.tree == other.tree
}

fn make_data_dir(files: &dyn Files) -> Result<()> {
    files.mkdir(DATA_DIR).map_err(|source| {
        if source.kind() == std::io::ErrorKind::AlreadyExists {
            let what = format!(
                "the directory already has a {DATA_DIR}, from another run that is active or was killed; \
                 if no other run is active, remove it"
            );
            return Error::Usage(what);
        }
        Error::io("make", DATA_DIR)(source)
    })
}

/// Merges the measurements of all clones, and verifies what they wrote. Returns the number of verified
/// blocks, too.
fn gather(done: Vec<Result<(Box<dyn Engine + '_>, Stats)>>) -> Result<(Stats, u64)> {
    let mut stats = Stats::new()?;
    let mut verified = 0;
    for clone in done {
        let (mut engine, part) = clone?;
        stats.merge(&part);
        verified += engine.check()?;
    }
    Ok((stats, verified))
}

/// Runs the measured part of one clone.
fn run_clone(engine: &mut dyn Engine, job: &Job, live: &LiveCounters, deadline: Deadline) -> Result<Stats> {
    let clock = deadline.clock;
    let mut recorder = Recorder::new(clock, live)?;
    let mut operations: u32 = 0;
    while job.runtime.is_none_or(|runtime| recorder.elapsed() < runtime) {
        deadline.check()?;
        if !recorder.step(|recorder| engine.step(recorder))? {
            if job.time_based && engine.rewind()? {
                continue;
            }
            break;
        }
        operations = operations.saturating_add(1);
        if !job.think.is_zero() {
            clock.sleep(job.think);
        }
        if let Some(rate) = job.rate_iops {
            let due = Duration::from_secs(1) * operations / rate;
            clock.sleep(due.saturating_sub(recorder.elapsed()));
        }
    }
    engine.finish(&mut recorder)?;
    Ok(recorder.finish())
}
