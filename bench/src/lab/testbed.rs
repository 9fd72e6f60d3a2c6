//! One running filesystem on its hosts. It runs the lab's steps.

use std::cell::{Cell, OnceCell};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::command::run;
use super::database::{self, Bench};
use super::host::{Hardware, Hosts};
use super::meter::Meter;
use super::nodes::Nodes;
use super::results::Results;
use super::rows::{Placement, REMOVE_ROW, Step, Turn};
use super::system::System;
use super::{Options, fio, mariadb, web};
use crate::clock::SystemClock;
use crate::job::Job;
use crate::layer::Files;
use crate::progress::Progress;
use crate::report::JobReport;
use crate::run::{Observer as _, Outcome, Runner};
use crate::stats::{LiveCounters, Recorder};
use crate::{Error, Result};

/// Directory for the files of `--files`.
const FILL_DIR: &str = "fill";

pub struct Testbed<'a> {
    system: System,
    options: &'a Options,
    hosts: Hosts,
    /// `None` if the filesystem is not Bramble.
    nodes: Option<Nodes>,
    /// The first row that needs MariaDB or the web site prepares it for all rows.
    mariadb: OnceCell<Result<()>>,
    site: OnceCell<Result<()>>,
    logs_shown: Cell<bool>,
}

impl<'a> Testbed<'a> {
    /// Creates hosts with room for the files of `steps`, and starts the filesystem.
    pub fn start(system: System, steps: &[Step], options: &'a Options) -> Result<Self> {
        let progress = progress(system);
        progress.say("building hosts");
        let files = |step: &Step| {
            step.jobs()
                .iter()
                .map(|job| job.files * u64::from(job.clones))
                .max()
        };
        let hardware = Hardware {
            device_kind: options.device_kind,
            device_bytes: 4 << 30,
            link: &options.link,
            files: steps.iter().filter_map(files).sum(),
        };
        let hosts = Hosts::new(
            &absolute(&options.images)?,
            system.name(),
            system.hosts(),
            hardware,
        )?;
        progress.say("starting");
        let program = options.program(system).map(absolute).transpose()?;
        let nodes = system.start(&hosts, program)?;
        Ok(Self {
            system,
            options,
            hosts,
            nodes,
            mariadb: OnceCell::new(),
            site: OnceCell::new(),
            logs_shown: Cell::new(false),
        })
    }

    pub fn name(&self) -> &'static str {
        self.system.name()
    }

    pub fn hosts(&self) -> &Hosts {
        &self.hosts
    }

    /// Runs a step once, and adds its rows to `results`. `running` has the hosts of all running filesystems.
    /// After an error, no further step can run on this filesystem.
    pub fn measure(&self, turn: Turn, running: &[&Hosts], results: &mut Results) -> Result<()> {
        let progress = progress(self.system);
        let meter = Meter::new(&self.hosts, running, self.options.device_kind, &progress);
        let bench = Bench {
            hosts: &self.hosts,
            mount: self.system.mount(self.hosts.first()?),
            time: Duration::from_secs(self.options.seconds),
            limit: self.options.limit(),
            meter: &meter,
        };
        let mut term = self.make_first_lead()?;
        let mut rows_left = turn.step.row_names().len();
        let mut each = |job: &Job, mut row: JobReport| {
            progress.say("");
            let incomplete = row.error != 0;
            if !incomplete
                && self
                    .nodes
                    .as_ref()
                    .and_then(|nodes| nodes.term_of_first(&self.hosts))
                    != term
            {
                row = failed_row(job, Error::LeaderChanged)?;
            }
            if row.error != 0 && !self.logs_shown.replace(true) {
                eprintln!("{}", self.hosts.logs());
            }
            results.add(self.name(), row, meter.take()?, self.hosts.used()?)?;
            if incomplete && matches!(turn.step, Step::Fill(_)) {
                return Err(Error::Usage(
                    "the remaining rows need all files of --files".to_owned(),
                ));
            }
            rows_left -= 1;
            if rows_left > 0 {
                term = self.make_first_lead()?;
            }
            Ok(())
        };
        let (job, done) = match turn.step {
            Step::Jobs(jobs, placement) => {
                let dir = format!("step{}", turn.position);
                self.run_jobs(&bench, jobs, *placement, &dir, &mut each)?;
                // The devices have no room for the files of many runs.
                return if turn.runs_again {
                    remove(&bench, &dir)
                } else {
                    Ok(())
                };
            }
            Step::Fill(_) => {
                // The next rows show the memory of the nodes alone.
                if let Some(Ok(())) = self.mariadb.get() {
                    mariadb::kill(&bench)?;
                }
                return self.run_jobs(&bench, turn.step.jobs(), Placement::Leader, FILL_DIR, &mut each);
            }
            Step::Remove(files) => {
                let job = Job {
                    name: REMOVE_ROW.to_owned(),
                    ..Job::default()
                };
                (job.clone(), measure_removal(&bench, job, *files))
            }
            Step::Sqlite(mode) => (mode.job(bench.time), database::sqlite(&bench, *mode)),
            Step::Mariadb(threads) => {
                progress.say("preparing MariaDB");
                let ready = start_once(&self.mariadb, "MariaDB", || mariadb::start(&bench));
                (
                    mariadb::job(*threads, bench.time),
                    ready.and_then(|()| mariadb::oltp(&bench, *threads, turn.run)),
                )
            }
            Step::Web => {
                progress.say("preparing a web site");
                let ready = start_once(&self.site, "the web site", || web::start_site(&bench));
                (web::job(bench.time), ready.and_then(|()| web::pages(&bench)))
            }
        };
        let row = done.map(|outcome| JobReport::new(0, &outcome));
        each(&job, row.or_else(|failure| failed_row(&job, failure))?)
    }

    /// Returns the term in which host 1 leads, or `None` for a filesystem without a leader.
    fn make_first_lead(&self) -> Result<Option<u64>> {
        self.nodes
            .as_ref()
            .map(|nodes| nodes.make_first_lead(&self.hosts))
            .transpose()
    }

    /// Runs jobs in the new directory `dir`.
    fn run_jobs(
        &self,
        bench: &Bench,
        jobs: &[Job],
        placement: Placement,
        dir: &str,
        each: &mut dyn FnMut(&Job, JobReport) -> Result<()>,
    ) -> Result<()> {
        let root = self.hosts.first()?.directory(bench.mount)?;
        root.mkdir(dir).map_err(Error::io("make", dir))?;
        let hosts = placement.among(self.hosts.all()).iter();
        let path_on = |host| self.system.mount(host).join(dir);
        if let [job] = jobs
            && self.options.fio
            && fio::can_run(job)
        {
            let directories = Vec::from_iter(hosts.map(|host| host.reach(&path_on(host))));
            let row = fio::measure(bench, job, &directories);
            return each(job, row.or_else(|failure| failed_row(job, failure))?);
        }
        let directories = hosts
            .map(|host| host.directory(&path_on(host)))
            .collect::<Result<Vec<_>>>()?;
        let mounts: Vec<_> = directories.iter().map(|dir| dir as &dyn Files).collect();
        let runner = Runner {
            files: mounts[0],
            other_mounts: &mounts[1..],
            clock: &SystemClock,
            observer: bench.meter,
            limit: Some(bench.limit),
            keep: true,
        };
        runner.run(jobs, &mut |outcome| {
            each(&outcome.job, JobReport::new(0, &outcome))
        })
    }
}

fn failed_row(job: &Job, failure: Error) -> Result<JobReport> {
    Ok(JobReport::new(0, &Outcome::failed(job.clone(), failure)?))
}

fn progress(system: System) -> Progress {
    Progress::new(&format!("{}: ", system.name()))
}

/// Programs on the hosts have a different working directory, so they need absolute paths.
pub fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(Error::io("find", path))
}

fn start_once(started: &OnceCell<Result<()>>, name: &str, start: impl FnOnce() -> Result<()>) -> Result<()> {
    match started.get_or_init(start) {
        Ok(()) => Ok(()),
        Err(error) => Err(Error::Usage(format!("cannot start {name}: {error}"))),
    }
}

/// Removes a directory of the measured filesystem, and syncs its parent.
fn remove(bench: &Bench, dir: &str) -> Result<()> {
    let limit = bench.limit.as_secs().to_string();
    let script = r#"cd "$1"; rm -rf "$2"; sync ."#;
    let mut command = bench.hosts.first()?.client_command("timeout");
    command.args(["-k", "5", &limit, "/bin/sh", "-euc", script, "remove"]);
    run(command.arg(bench.mount).arg(dir)).map(drop)
}

/// Removes the files of `--files`. Each file counts as an operation.
fn measure_removal(bench: &Bench, job: Job, files: u64) -> Result<Outcome> {
    bench.meter.begins(&job);
    let live = LiveCounters::default();
    let mut recorder = Recorder::new(&SystemClock, &live)?;
    recorder.step(|recorder| {
        recorder
            .timed_reads(|| remove(bench, FILL_DIR).map(|()| files))
            .map(|_| true)
    })?;
    let stats = recorder.finish();
    bench.meter.ended(&job);
    Ok(Outcome::new(job, stats, 0))
}
