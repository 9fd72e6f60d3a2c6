//! Selects the rows that the lab measures, and their order.

use std::time::Duration;

use super::database::Journal;
use super::{Options, mariadb, web};
use crate::job::{self, Job};
use crate::run::same_tree;
use crate::suite::Suite;
use crate::{Error, Result, files};

/// The job that runs again in the filled filesystem.
const SYNCED_WRITE: &str = "randwrite-4k-fdatasync";
pub const REMOVE_ROW: &str = "remove-filled";

/// The hosts on which the clones of a job run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// Host 1, which is Bramble's leader.
    Leader,
    /// Host 2.
    Follower,
    /// All hosts in turn.
    AllHosts,
}

impl Placement {
    fn of(name: &str) -> Self {
        match name.rsplit('-').next() {
            Some("follower") => Self::Follower,
            Some("3nodes") => Self::AllHosts,
            _ => Self::Leader,
        }
    }

    /// Selects the hosts. A single host runs every job.
    pub fn among<T>(self, hosts: &[T]) -> &[T] {
        match self {
            Self::Leader => hosts.get(..1).unwrap_or(hosts),
            Self::Follower => hosts.get(1..2).unwrap_or(hosts),
            Self::AllHosts => hosts,
        }
    }
}

/// What one filesystem does before the next one has its turn.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// One job, or several that share a directory.
    Jobs(Vec<Job>, Placement),
    Sqlite(Journal),
    /// MariaDB with this number of threads.
    Mariadb(u32),
    Web,
    /// Creates the files of `--files`.
    Fill(Box<Job>),
    /// Removes the files of `--files`. The value is their number.
    Remove(u64),
}

impl Step {
    /// The jobs that the benchmark runs itself.
    pub fn jobs(&self) -> &[Job] {
        match self {
            Self::Jobs(jobs, _) => jobs,
            Self::Fill(job) => std::slice::from_ref(job),
            _ => &[],
        }
    }

    /// Whether `--runs` applies.
    pub fn repeats(&self) -> bool {
        !matches!(self, Self::Fill(_) | Self::Remove(_))
    }

    pub fn row_names(&self) -> Vec<String> {
        match self {
            Self::Jobs(..) | Self::Fill(_) => self.jobs().iter().map(|job| job.name.clone()).collect(),
            Self::Sqlite(mode) => vec![mode.job_name().to_owned()],
            Self::Mariadb(threads) => vec![mariadb::job_name(*threads)],
            Self::Web => vec![web::JOB_NAME.to_owned()],
            Self::Remove(_) => vec![REMOVE_ROW.to_owned()],
        }
    }
}

/// One run of a step on one filesystem.
#[derive(Debug, Clone, Copy)]
pub struct Turn<'a> {
    pub step: &'a Step,
    /// Position of the step among all steps.
    pub position: usize,
    /// Position of the filesystem.
    pub column: usize,
    /// Number of the run, from 1.
    pub run: usize,
    /// Whether this filesystem will run the step again.
    pub runs_again: bool,
}

/// All turns in order. Each run begins with another filesystem, so that none is always the first.
pub fn turns(steps: &[Step], runs: u32, columns: usize) -> Vec<Turn<'_>> {
    let mut turns = Vec::new();
    for (position, step) in steps.iter().enumerate() {
        let runs = if step.repeats() { runs as usize } else { 1 };
        for run in 0..runs {
            turns.extend((0..columns).map(|column| Turn {
                step,
                position,
                column: (column + run) % columns,
                run: run + 1,
                runs_again: run + 1 < runs,
            }));
        }
    }
    turns
}

/// The steps that the options select.
pub fn select(options: &Options) -> Result<Vec<Step>> {
    let mut steps = suite_steps(options)?;
    let mut filled = options.files.map_or(Ok(Vec::new()), filled_steps)?;
    let names: Vec<_> = steps.iter().chain(&filled).flat_map(Step::row_names).collect();
    if let Some(unknown) = options.row.iter().find(|row| !names.contains(row)) {
        return Err(Error::Usage(format!(
            "there is no row {unknown}; the rows are: {}",
            names.join(", ")
        )));
    }
    let wanted = |name: &String| {
        let all = options.job.is_empty() && options.row.is_empty();
        all || options.row.contains(name) || options.job.iter().any(|part| name.contains(part))
    };
    if filled.iter().flat_map(Step::row_names).any(|name| wanted(&name)) {
        steps.append(&mut filled);
    }
    for step in &mut steps {
        if let Step::Jobs(jobs, _) = step {
            jobs.retain(|job| wanted(&job.name));
            for job in jobs {
                job.run_for(Duration::from_secs(options.seconds));
            }
        }
    }
    // The rows after the fill need its files.
    steps.retain(|step| matches!(step, Step::Fill(_)) || step.row_names().iter().any(wanted));
    Ok(steps)
}

fn suite_steps(options: &Options) -> Result<Vec<Step>> {
    let jobs = match &options.jobs {
        Some(path) => job::parse(&path.display().to_string(), &files::read(path)?)?,
        None => options.suite.jobs()?,
    };
    let mut steps: Vec<_> = jobs
        .chunk_by(same_tree)
        .map(|jobs| Step::Jobs(jobs.to_vec(), Placement::Leader))
        .collect();
    if options.jobs.is_some() || options.suite == Suite::Metadata {
        return Ok(steps);
    }
    for mut job in job::parse("lab.jobs", include_str!("../../jobs/lab.jobs"))? {
        if options.suite == Suite::Quick {
            job = job.scaled_down();
        }
        let placement = Placement::of(&job.name);
        steps.push(Step::Jobs(vec![job], placement));
    }
    steps.extend(Journal::ALL.map(Step::Sqlite));
    steps.extend([Step::Mariadb(1), Step::Mariadb(8), Step::Web]);
    Ok(steps)
}

fn filled_steps(files: u64) -> Result<Vec<Step>> {
    let fill = format!("[fill]\nioengine=treecreate\nnrfiles={files}\nfilesize=0\nend_fsync=1");
    let mut steps: Vec<_> = job::parse("--files", &fill)?
        .into_iter()
        .map(|job| Step::Fill(Box::new(job)))
        .collect();
    let mut writes = Suite::Core.jobs()?;
    writes.retain(|job| job.name == SYNCED_WRITE);
    for job in &mut writes {
        job.name.push_str("-filled");
    }
    steps.extend([Step::Jobs(writes, Placement::Leader), Step::Remove(files)]);
    Ok(steps)
}

#[cfg(test)]
pub mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    /// The steps that a command line selects.
    pub fn selected(line: &str) -> Result<Vec<Step>> {
        let command = Options::augment_args(clap::Command::new("lab").no_binary_name(true));
        let matches = command.try_get_matches_from(line.split_whitespace()).unwrap();
        select(&Options::from_arg_matches(&matches).unwrap())
    }

    fn names(line: &str) -> Vec<String> {
        selected(line).unwrap().iter().flat_map(Step::row_names).collect()
    }

    #[test]
    fn row_matches_whole_names_and_job_matches_parts() {
        assert_eq!(names("--job randwrite-4k-fdatasync").len(), 3);
        assert_eq!(
            names("--row randwrite-4k-fdatasync --job wal"),
            [SYNCED_WRITE, "sqlite-insert-wal"]
        );
        let error = selected("--row sqlite").unwrap_err().to_string();
        assert!(
            error.contains("no row sqlite;") && error.contains("create-4k"),
            "{error}"
        );
    }

    #[test]
    fn the_fill_runs_only_for_rows_that_need_it() {
        assert!(names("--job fill").is_empty());
        assert_eq!(names("--files 9 --row create-4k"), ["create-4k"]);
        assert_eq!(names("--files 9 --row remove-filled"), ["fill", REMOVE_ROW]);
    }

    #[test]
    fn filesystems_take_turns_and_are_filled_once() {
        let steps = selected("--files 9 --row randwrite-4k-fdatasync-filled").unwrap();
        let order: Vec<_> = turns(&steps, 2, 2)
            .iter()
            .map(|turn| (turn.position, turn.column, turn.runs_again))
            .collect();
        assert_eq!(order[..2], [(0, 0, false), (0, 1, false)]);
        assert_eq!(
            order[2..],
            [(1, 0, true), (1, 1, true), (1, 1, false), (1, 0, false)]
        );
    }

    #[test]
    fn jobs_that_share_a_directory_are_one_step() {
        let steps = selected("--suite metadata --job 10k,100k").unwrap();
        assert_eq!((steps.len(), steps[0].jobs().len()), (1, 8));
    }

    #[test]
    fn writers_run_on_the_hosts_that_their_rows_name() {
        let steps = selected("--job randwrite-4k-fdatasync").unwrap();
        for (step, hosts) in steps.iter().zip([&[1][..], &[2], &[1, 2, 3]]) {
            let Step::Jobs(_, placement) = step else {
                panic!("{step:?}")
            };
            assert_eq!(placement.among(&[1, 2, 3]), hosts);
            assert_eq!(placement.among(&[1]), [1]);
        }
    }
}
