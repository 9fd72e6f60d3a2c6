//! Measures SQLite on a host. SQLite's shell prints a line after each statement, so each transaction can be
//! timed.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Stdio};
use std::time::Duration;

use super::command::run_line;
use super::host::{Host, Hosts};
use super::meter::Meter;
use crate::clock::{Clock as _, SystemClock};
use crate::job::Job;
use crate::run::{Observer as _, Outcome};
use crate::stats::{LiveCounters, OperationKind, Recorder};
use crate::{Error, Result};

/// The environment of the database benchmarks.
#[derive(Clone, Copy)]
pub struct Bench<'a> {
    /// The hosts. The databases run on the first one.
    pub hosts: &'a Hosts,
    /// Mount point of the measured filesystem, as the host sees it.
    pub mount: &'a Path,
    /// Duration of each row's measurement.
    pub time: Duration,
    /// A row fails if it takes longer than this, including its preparation.
    pub limit: Duration,
    /// Measures what each row costs the hosts.
    pub meter: &'a Meter<'a>,
}

/// SQLite's journal mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Journal {
    /// A write-ahead log.
    Wal,
    /// A rollback journal, which is deleted after each transaction.
    Rollback,
}

impl Journal {
    /// Both modes.
    pub const ALL: [Self; 2] = [Self::Wal, Self::Rollback];

    /// Name of the row.
    #[must_use]
    pub fn job_name(self) -> &'static str {
        match self {
            Self::Wal => "sqlite-insert-wal",
            Self::Rollback => "sqlite-insert-rollback",
        }
    }

    /// The row as a job.
    #[must_use]
    pub fn job(self, time: Duration) -> Job {
        Job {
            name: self.job_name().to_owned(),
            runtime: Some(time),
            time_based: true,
            options: vec![("journal_mode".to_owned(), self.pragma().to_owned())],
            ..Job::default()
        }
    }

    fn pragma(self) -> &'static str {
        match self {
            Self::Wal => "wal",
            Self::Rollback => "delete",
        }
    }
}

/// A database's command line client, running on a host.
pub struct Shell {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Shell {
    pub fn sqlite(host: &Host, file: &Path, limit: Duration) -> Result<Self> {
        Self::start(host, ["sqlite3", "-batch", &file.to_string_lossy()], limit)
    }

    pub fn start<'a>(host: &Host, words: impl IntoIterator<Item = &'a str>, limit: Duration) -> Result<Self> {
        let words = Vec::from_iter(words);
        let failed = |what: &str| Error::Command {
            command: words.join(" "),
            what: what.to_owned(),
        };
        let mut process = host
            .command("timeout")
            .args(["-s", "KILL", &limit.as_secs().to_string()])
            .args(&words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|e| failed(&e.to_string()))?;
        let (Some(input), Some(output)) = (process.stdin.take(), process.stdout.take()) else {
            return Err(failed("no pipes"));
        };
        let mut shell = Self {
            process,
            input,
            output: BufReader::new(output),
        };
        shell.ask("").map_err(|e| failed(&e.to_string()))?;
        Ok(shell)
    }

    /// The id of the client's process, which is the only child of `timeout`.
    pub fn pid(&self) -> Result<String> {
        Ok(run_line(&format!("pgrep -P {}", self.process.id()))?
            .trim()
            .to_owned())
    }

    /// Runs statements, and waits until they have finished.
    pub fn ask(&mut self, sql: &str) -> std::io::Result<()> {
        writeln!(self.input, "{sql}\nSELECT 'done';")?;
        self.input.flush()?;
        let mut line = String::new();
        while line.trim() != "done" {
            line.clear();
            if self.output.read_line(&mut line)? == 0 {
                let what =
                    "the client exited, or was killed because it took too long; its messages are above";
                return Err(std::io::Error::new(std::io::ErrorKind::BrokenPipe, what));
            }
        }
        Ok(())
    }

    pub fn end(mut self) {
        drop(self.input);
        let _ = self.process.wait();
    }
}

/// Inserts rows of 100 bytes with synchronous=full. Each row is one transaction.
pub fn sqlite(bench: &Bench, mode: Journal) -> Result<Outcome> {
    let Bench {
        hosts,
        mount,
        time,
        limit,
        meter,
    } = *bench;
    let host = hosts.first()?;
    let job = mode.job(time);
    let file = mount.join(format!("{}.db", job.name));
    let doing = |source| Error::Io {
        doing: format!("SQLite on {}", file.display()),
        source,
    };
    let mut shell = Shell::sqlite(host, &file, limit)?;
    let prepare = format!(
        ".bail on\nPRAGMA journal_mode={};\nPRAGMA synchronous=full;\nCREATE TABLE t(id INTEGER PRIMARY KEY, text TEXT);",
        mode.pragma()
    );
    shell.ask(&prepare).map_err(doing)?;
    meter.begins(&job);
    let live = LiveCounters::default();
    let mut recorder = Recorder::new(&SystemClock, &live)?;
    let row = "x".repeat(100);
    let insert = format!("INSERT INTO t(text) VALUES('{row}');");
    let mut shown = SystemClock.now();
    while recorder.elapsed() < time {
        recorder
            .step(|recorder| {
                recorder.timed(OperationKind::Write, 100, |_| shell.ask(&insert))?;
                Ok(true)
            })
            .map_err(doing)?;
        if SystemClock.now().saturating_sub(shown) > Duration::from_millis(200) {
            shown = SystemClock.now();
            meter.runs(&job, recorder.elapsed(), &live);
        }
    }
    let stats = recorder.finish();
    meter.ended(&job);
    shell.end();
    host.sh(&format!("rm -f {}*", file.display()))?;
    Ok(Outcome::new(job, stats, 0))
}
