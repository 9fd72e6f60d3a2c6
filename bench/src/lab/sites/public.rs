//! Benchmarks that users of small machines publish, made by the real programs.
//!
//! Others have designed these workloads, so they show what our own rows may miss. We have chosen the sizes and the durations, the
//! clients of pgbench, fs_mark and dbench, and PostgreSQL's buffers. Each job runs on host 2, which follows the leader. Bramble has a
//! snapshot of the job's files, as it has of nearly all files by default.

mod jobs;
mod scores;

use std::path::{Path, PathBuf};

use self::jobs::{PUBLIC_JOBS, PublicJob};
use super::SiteLab;
use crate::lab::command::run;
use crate::lab::figures::Figures;
use crate::lab::host::Host;
use crate::{Error, Result};

pub(super) const PUBLIC_ROW: &str = "public";
pub(super) const PUBLIC_PROGRAMS: [&str; 5] = ["dbench", "fio", "fs_mark", "pgbench", "sysbench"];

/// For each script of a job.
const SCRIPT_TIME_MAX: &str = "20m";
/// A container sees its volume through such a bind mount. PostgreSQL's user can enter this path.
const JOB_DIRECTORY: &str = "/run/public";
/// fs_mark has no time limit. With about as many files as the device makes writes in a second, it takes a few seconds.
const FILES_MIN: u64 = 100;
const FILES_MAX: u64 = 2000;

struct PublicLab<'a> {
    lab: &'a SiteLab<'a>,
    host: &'a Host,
}

impl PublicLab<'_> {
    /// Runs a script in the job's directory. The processor time of its programs does not count for the host.
    fn sh(&self, script: &str) -> Result<String> {
        let options = self.lab.options;
        let limits = options.device_kind.limits();
        let files = limits.map_or(FILES_MAX, |limits| limits.write_requests);

        let mut command = self.host.client_command("timeout");
        command
            .args(["--verbose", SCRIPT_TIME_MAX, "sh", "-euc"])
            .arg(format!("cd {JOB_DIRECTORY}\n{}\n{script}", jobs::FUNCTIONS))
            .env("LC_ALL", "C")
            .env("DURATION", options.seconds.to_string())
            .env("FILES", files.clamp(FILES_MIN, FILES_MAX).to_string());
        run(&mut command)
    }

    /// Runs a command of Bramble. The other filesystems have none.
    fn bramble(&self, words: &[&str]) -> Result<()> {
        if let Some(nodes) = &self.lab.nodes {
            run(&mut nodes.command(self.host, words))?;
        }
        Ok(())
    }

    fn daemons_seconds(&self) -> Result<f64> {
        let hosts = self.lab.hosts.used()?;
        Ok(hosts.iter().map(|host| host.cpu_seconds).sum())
    }

    fn measure(&self, job: &PublicJob, directory: &Path, figures: &mut Figures) -> Result<()> {
        let directory = directory.join("job");
        let directory = directory.display();
        self.host.sh(&format!(
            "mkdir -p '{directory}' {JOB_DIRECTORY}; mount --bind '{directory}' {JOB_DIRECTORY}"
        ))?;

        // The next job needs the same mount point and the same name for its snapshot, also after a failure.
        let measured = self.run_job(job, figures);
        let cleaned = self.lab.without_limits(|| {
            self.sh("stop_postgres")?;
            self.host
                .sh(&format!("umount {JOB_DIRECTORY}; rm -r '{directory}'"))?;
            self.bramble(&["volume", "rm", "/@public"])?;
            self.lab.sync_all(1)
        });
        measured.and(cleaned)
    }

    fn run_job(&self, job: &PublicJob, figures: &mut Figures) -> Result<()> {
        self.lab.without_limits(|| {
            self.sh(job.prepare)?;
            self.lab.sync_all(1)?;
            self.bramble(&["volume", "snapshot", "/", "public"])?;
            self.lab.settle()
        })?;
        if job.is_cold {
            self.lab.hosts.all().iter().try_for_each(Host::drop_cache)?;
        }
        self.sh(job.warm_up)?;

        let seconds_before = self.daemons_seconds()?;
        let printed = self.sh(job.run)?;
        let daemons_seconds = self.daemons_seconds()? - seconds_before;

        let score = (job.score)(&printed).filter(|score| score.operations > 0.0);
        let score = score.ok_or_else(|| Error::Usage(format!("{} has no result:\n{printed}", job.name)))?;
        figures.add(job.name, score.rate);
        // ext4 works in the calling program.
        if self.lab.hosts.all().len() > 1 {
            let name = format!("{}: daemons, µs for one", job.name);
            figures.add(&name, daemons_seconds * 1e6 / score.operations);
        }
        Ok(())
    }
}

pub(super) fn measure(lab: &SiteLab, paths: &[PathBuf], figures: &mut Figures) -> Result<()> {
    let (host, directory) = lab.on_host(1, paths);
    let public = PublicLab { lab, host };
    for job in PUBLIC_JOBS.iter().filter(|job| lab.is_selected(job.name)) {
        public.measure(job, &directory, figures)?;
    }
    Ok(())
}
