//! The command line of `bramble-bench`. bench/README.md describes it.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use bramble_bench::clock::{Clock as _, SystemClock};
use bramble_bench::layer::Directory;
use bramble_bench::progress::Progress;
use bramble_bench::report::{Document, compare, html, table};
use bramble_bench::run::Runner;
use bramble_bench::suite::Suite;
use bramble_bench::{Error, Result, files, job, lab};
use clap::{Args, Parser, Subcommand};

/// Benchmarks a directory with jobs like fio's, or compares filesystems on simulated slow devices.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs jobs on a directory.
    Run(RunArgs),
    /// Shows reports side by side, with ratios to the first one. Also reads fio's JSON.
    Compare(CompareArgs),
    /// Simulates hosts with slow devices on this machine, and runs the jobs on several filesystems there.
    /// Needs root.
    Lab(lab::Options),
    /// Overwrites files in the lab until the store is steady. Reports rates, space and wear. Needs root.
    Aged(lab::aged::AgedOptions),
    /// Measures replicas that share files, syncs beside a copy, and web pages in the lab. Needs root.
    Sites(lab::sites::SitesOptions),
}

#[derive(Debug, Args)]
struct RunArgs {
    /// Directory to measure. The jobs work in a new subdirectory, which is removed at the end.
    #[arg(long)]
    dir: PathBuf,
    /// Job file (.fio) to run.
    #[arg(long, conflicts_with = "suite")]
    jobs: Option<PathBuf>,
    /// Built-in jobs to run.
    #[arg(long, value_enum, default_value = "quick")]
    suite: Suite,
    /// Runs only the jobs whose names contain this text.
    #[arg(long)]
    only: Option<String>,
    /// Seconds that each time-based job runs.
    #[arg(long)]
    seconds: Option<u64>,
    /// Writes the report to this file, in the format of fio's --output-format=json.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Writes an HTML page with plots to this file.
    #[arg(long)]
    html: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct CompareArgs {
    /// Reports to compare. Ratios are to the first one.
    #[arg(required = true, num_args = 2..)]
    reports: Vec<PathBuf>,
    /// Writes an HTML page with plots to this file.
    #[arg(long)]
    html: Option<PathBuf>,
}

fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::Run(args) => run_jobs(&args),
        Command::Compare(args) => compare_reports(&args),
        Command::Lab(options) => lab::run(&options),
        Command::Sites(options) => lab::sites::run(&options),
        Command::Aged(options) => lab::aged::run(&options),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bramble-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run_jobs(args: &RunArgs) -> Result<()> {
    let mut jobs = match &args.jobs {
        Some(path) => job::parse(&path.display().to_string(), &files::read(path)?)?,
        None => args.suite.jobs()?,
    };
    if let Some(part) = &args.only {
        jobs.retain(|job| job.name.contains(part));
    }
    if let Some(seconds) = args.seconds {
        for job in &mut jobs {
            job.run_for(Duration::from_secs(seconds));
        }
    }
    if jobs.is_empty() {
        return Err(Error::Usage(
            "no job matches: check the name after --only".to_owned(),
        ));
    }
    let dir = Directory::open(&args.dir).map_err(Error::io("open", &args.dir))?;
    let mut document = Document::new(&[], SystemClock.unix_ms());
    let runner = Runner {
        files: &dir,
        clock: &SystemClock,
        observer: &Progress::new(""),
        limit: None,
        keep: false,
        other_mounts: &[],
    };
    let ran = runner.run(&jobs, &mut |outcome| {
        document.add(&outcome);
        Ok(())
    });
    document.date(SystemClock.unix_ms());
    let summary = table::summary(&document);
    print!("{}", summary.text());
    if let Some(path) = &args.json {
        let json = serde_json::to_string_pretty(&document).map_err(|e| Error::Usage(e.to_string()))?;
        files::write(path, &(json + "\n"))?;
    }
    if let Some(path) = &args.html {
        let note = format!("{}, measured by {}", args.dir.display(), document.version);
        let page = html::page("Benchmark", &note, &[&summary], &[("", &document)]);
        files::write(path, &page)?;
    }
    ran?;
    let failures: Vec<_> = document.failures().collect();
    if failures.is_empty() {
        return Ok(());
    }
    Err(Error::Usage(failures.join("\n")))
}

fn compare_reports(args: &CompareArgs) -> Result<()> {
    let documents = args
        .reports
        .iter()
        .map(|path| Ok((name(path), read_report(path)?)))
        .collect::<Result<Vec<_>>>()?;
    let reports: Vec<html::NamedReport> = documents
        .iter()
        .map(|(name, document)| (name.as_str(), document))
        .collect();
    let pairs = compare::to_first(&reports);
    let figures = [compare::RATE, compare::WAIT_P50, compare::WAIT_P99];
    let tables = figures.map(|figure| figure.table(&reports, &pairs));
    for table in &tables {
        println!("{}", table.text());
    }
    if let Some(path) = &args.html {
        let note =
            "Ratios are to the first report. A wait is the time of an operation and of the sync after it.";
        files::write(
            path,
            &html::page("Comparison", note, &tables.each_ref(), &reports),
        )?;
    }
    Ok(())
}

fn read_report(path: &Path) -> Result<Document> {
    serde_json::from_str(&files::read(path)?).map_err(|source| Error::Report {
        path: path.to_owned(),
        source,
    })
}

/// The file name of a report, without its extension.
fn name(path: &Path) -> String {
    path.file_stem()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}
