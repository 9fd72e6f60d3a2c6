//! Measures MariaDB with its default durability settings, under load from sysbench.

use std::path::Path;
use std::time::Duration;

use super::command::{run, wait_for};
use super::database::Bench;
use super::host::Host;
use crate::job::Job;
use crate::run::{Observer as _, Outcome};
use crate::stats::{Series, Stats};
use crate::{Error, Result};

pub const PROGRAMS: [&str; 4] = ["mariadbd", "mariadb-install-db", "mariadb", "sysbench"];
pub const TABLES: u32 = 4;
const ROWS: u64 = 25_000;
const SOCKET: &str = "/run/lab-mariadb.sock";
const PID: &str = "/run/lab-mariadb.pid";

/// Name of the row for this number of threads.
#[must_use]
pub fn job_name(threads: u32) -> String {
    format!("mariadb-oltp-write-{threads}-at-a-time")
}

/// The row for this number of threads, as a job.
#[must_use]
pub fn job(threads: u32, time: Duration) -> Job {
    Job {
        name: job_name(threads),
        clones: threads,
        runtime: Some(time),
        ..Job::default()
    }
}

/// Starts a server on the first host, and loads its tables.
pub fn start(bench: &Bench) -> Result<()> {
    Database::on(bench)?.start(&bench.mount.join("mariadb"))
}

/// Runs sysbench's oltp_write_only on the started server.
/// Each run needs its own `seed`: MariaDB skips an update that sets the value that a row already has.
pub fn oltp(bench: &Bench, threads: u32, seed: usize) -> Result<Outcome> {
    Database::on(bench)?.measure(bench, job(threads, bench.time), seed)
}

/// Kills the server, if it still runs. A normal shutdown would only write data that is not measured.
pub fn kill(bench: &Bench) -> Result<()> {
    let database = Database::on(bench)?;
    if database.sql("DO 0").is_ok() {
        database.kill()?;
    }
    Ok(())
}

/// A MariaDB server on a host.
pub struct Database<'a> {
    pub host: &'a Host,
    /// Longest time for each command.
    pub limit: Duration,
    /// Rows of each table.
    pub rows: u64,
    /// Further options of the server.
    pub settings: &'a str,
}

impl<'a> Database<'a> {
    fn on(bench: &Bench<'a>) -> Result<Self> {
        Ok(Self {
            host: bench.hosts.first()?,
            limit: bench.limit,
            rows: ROWS,
            settings: "",
        })
    }

    /// Starts a server on the measured filesystem, and loads its tables. Afterwards its memory has many
    /// unwritten pages, as in any busy database. It writes them during the measurement.
    pub fn start(&self, data: &Path) -> Result<()> {
        // Creating the system tables takes thousands of small writes, so this happens in memory. The server
        // replaces the redo log of 8 MiB with a new one on the measured filesystem. So the measurement begins
        // with a new redo log.
        self.sh(&format!(
            "{install} --datadir={memory} >/dev/null
             cp -r {memory} {data}; rm -r {memory}; find {data} -exec sync {{}} +",
            install = bramble_hosts::install_mariadb!("--user=root --skip-test-db --innodb-log-file-size=8M"),
            memory = "/run/mariadb",
            data = data.display()
        ))?;
        self.run_server(data)?;
        self.sql("CREATE DATABASE sbtest; SET GLOBAL innodb_flush_log_at_trx_commit=0")?;
        self.sysbench("--rand-seed=1 prepare")?;
        self.sql("SET GLOBAL innodb_flush_log_at_trx_commit=1").map(drop)
    }

    /// Kills the server, and waits until it has closed its files.
    pub fn kill(&self) -> Result<()> {
        self.sh(&format!(
            "pid=$(cat {PID}); kill -9 $pid; while ls /proc/$pid/task/*/fd/* >/dev/null 2>&1; do sleep 0.1; done"
        ))
        .map(drop)
    }

    pub fn run_server(&self, data: &Path) -> Result<()> {
        self.sh(&format!(
            "mariadbd --no-defaults --user=root --datadir={} --socket={SOCKET} --skip-networking \
               --pid-file={PID} {} >>{} 2>&1 </dev/null &",
            data.display(),
            self.settings,
            self.host.log.display()
        ))?;
        wait_for("MariaDB to answer", self.limit, || Ok(self.sql("DO 0").is_ok()))
    }

    fn measure(&self, bench: &Bench, job: Job, seed: usize) -> Result<Outcome> {
        bench.meter.begins(&job);
        let outcome = self.transact(job.clone(), &format!("--rand-seed={seed}"));
        bench.meter.ended(&job);
        outcome
    }

    /// Runs transactions for the job's time. `choice` has sysbench's options that choose the rows.
    pub fn transact(&self, job: Job, choice: &str) -> Result<Outcome> {
        let seconds = job.runtime.unwrap_or_default().as_secs().max(1);
        let text = self.sysbench(&format!(
            "{choice} --threads={} --time={seconds} --histogram --report-interval=1 run",
            job.clones
        ))?;
        outcome(job, &text)
    }

    pub fn sql(&self, text: &str) -> Result<String> {
        self.sh(&format!(
            "mariadb --socket={SOCKET} --skip-column-names -e '{text}'"
        ))
    }

    fn sysbench(&self, what: &str) -> Result<String> {
        self.sh(&format!(
            "sysbench oltp_write_only --db-driver=mysql --mysql-socket={SOCKET} --mysql-user=root \
             --tables={TABLES} --table-size={} {what}",
            self.rows
        ))
    }

    /// Runs a script on the host, and kills it if it takes longer than the limit.
    fn sh(&self, script: &str) -> Result<String> {
        let limit = self.limit.as_secs().to_string();
        let mut command = self.host.command("timeout");
        run(command.args(["-k", "5", &limit, "/bin/sh", "-euc", script]))
    }
}

/// Parses the output of sysbench: one line per second, a histogram in milliseconds, and totals.
fn outcome(job: Job, text: &str) -> Result<Outcome> {
    let unreadable = || Error::Command {
        command: "sysbench".to_owned(),
        what: format!("cannot parse its output:\n{text}"),
    };
    let sum = text
        .lines()
        .find_map(|line| line.trim().strip_prefix("total time:"));
    let seconds = sum.and_then(|time| time.trim().trim_end_matches('s').parse::<f64>().ok());
    let bucket = |line: &str| {
        let (value, rest) = line.split_once('|')?;
        let ms: f64 = value.trim().parse().ok()?;
        let count = rest.split_whitespace().next_back()?.parse().ok()?;
        Some((Duration::try_from_secs_f64(ms / 1000.0).ok()?, count))
    };
    let each_second = |line: &str| {
        let (_, rest) = line.split_once("tps:")?;
        Some(rest.split_whitespace().next()?.parse::<f64>().ok()?.round() as u64)
    };
    let series = Series {
        interval: Duration::from_secs(1),
        counts: text.lines().filter_map(each_second).collect(),
    };
    let mut stats = Stats::new()?;
    stats.write.add_timed(text.lines().filter_map(bucket), series);
    stats.step = stats.write.clone();
    stats.elapsed = seconds
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
        .ok_or_else(unreadable)?;
    if stats.write.count() == 0 {
        return Err(unreadable());
    }
    Ok(Outcome::new(job, stats, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysbench_is_read() {
        let text = "[ 1s ] thds: 1 tps: 29.00 qps: 180.92 (r/w/o: 0.00/120.94/59.98) lat (ms,95%): 90.78\n\
                    [ 2s ] thds: 1 tps: 31.00 qps: 180.92 (r/w/o: 0.00/120.94/59.98) lat (ms,95%): 90.78\n\
                    Latency histogram (values are in milliseconds)\n\
                    \x20      value  ------------- distribution ------------- count\n\
                    \x20     12.100 |****************************************  50\n\
                    \x20     34.200 |********                                  10\n\
                    SQL statistics:\n    transactions:                        60    (29.93 per sec.)\n\
                    General statistics:\n    total time:                          2.0050s\n";
        let outcome = outcome(Job::default(), text).unwrap();
        assert_eq!(outcome.stats.write.count(), 60);
        assert_eq!(
            (outcome.stats.write.min_ns, outcome.stats.write.max_ns),
            (12_100_000, 34_200_000)
        );
        assert_eq!(outcome.stats.write.series.counts.iter().sum::<u64>(), 60);
        assert_eq!(outcome.stats.elapsed, Duration::from_micros(2_005_000));
        assert!(super::outcome(Job::default(), "garbage").is_err());
        assert!(super::outcome(Job::default(), "total time: 1.0s").is_err());
    }
}
