//! The lab simulates hosts with slow devices on this machine, and runs the same jobs on several filesystems
//! there.

pub mod aged;
mod command;
mod database;
mod device;
mod figures;
mod fio;
mod fuse_requests;
mod growth;
mod host;

mod link;
mod mariadb;
mod meter;
mod nodes;
mod plan;
mod processor;
mod results;
mod rows;
pub mod sites;
mod system;
mod systemd;
mod tables;
mod testbed;
mod web;

use std::path::{Path, PathBuf};
use std::time::Duration;

use device::DeviceKind;
use plan::Plan;
use results::Results;
use rows::Step;
use system::System;
use testbed::Testbed;

use crate::clock::{Clock as _, SystemClock};
use crate::suite::Suite;
use crate::{Error, Result};

/// Command line options of the lab.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Storage device that each host simulates.
    #[arg(long = "device", visible_alias = "medium", value_enum, default_value = "usb")]
    device_kind: DeviceKind,
    /// Filesystems to measure. The tables show Bramble's ratio to each of the others.
    #[arg(
        long = "only",
        value_enum,
        value_delimiter = ',',
        default_value = "ext4,glusterfs,bramble"
    )]
    systems: Vec<System>,
    /// Path of the bramble program.
    #[arg(long, default_value = "target/release/bramble")]
    bramble: PathBuf,
    /// Path of a second bramble program. The lab measures it in the column `baseline`.
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// Number of runs of each row. The filesystems take turns, and the tables show medians.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Adds rows that fill each filesystem with this many empty files, measure synced writes, and remove the
    /// files.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=5_000_000))]
    files: Option<u64>,
    /// Seconds that each time-based job runs.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Built-in jobs to run.
    #[arg(long, value_enum, default_value = "core")]
    suite: Suite,
    /// Job file (.fio) to run.
    #[arg(long, conflicts_with = "suite")]
    jobs: Option<PathBuf>,
    /// Lets fio run the jobs that it can express.
    #[arg(long)]
    fio: bool,
    /// Runs only the jobs whose names contain one of these texts.
    #[arg(long, value_delimiter = ',')]
    job: Vec<String>,
    /// Runs only the rows with exactly these names, and those that --job selects.
    #[arg(long, value_delimiter = ',')]
    row: Vec<String>,
    /// Seconds after which a row fails. Default: 600, or 3600 with the suite `metadata`, and one more for each
    /// 100 of --files.
    #[arg(long)]
    limit: Option<u64>,
    /// Rate of each host's link, in the format of tc.
    #[arg(long, default_value = "1gbit")]
    link: String,
    /// Directory for the files that hold the devices' data.
    #[arg(long, default_value = "/var/tmp")]
    images: PathBuf,
    /// Writes the reports to this file, one object per filesystem. Updates it after each row.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Writes an HTML page with plots to this file.
    #[arg(long)]
    html: Option<PathBuf>,
}

impl Options {
    /// Time after which a row fails.
    fn limit(&self) -> Duration {
        let usual = match self.suite {
            Suite::Metadata => 3600,
            _ => 600,
        };
        let usual = usual.max(2 * self.seconds) + self.files.unwrap_or(0) / 100;
        Duration::from_secs(self.limit.unwrap_or(usual))
    }

    /// The filesystems to measure, each once.
    fn columns(&self) -> Vec<System> {
        let baseline = self.baseline.as_ref().map(|_| System::Baseline);
        let mut columns = Vec::new();
        for system in self.systems.iter().copied().chain(baseline) {
            if !columns.contains(&system) {
                columns.push(system);
            }
        }
        columns
    }

    /// The bramble program of a column, or `None` for another filesystem.
    fn program(&self, system: System) -> Option<&Path> {
        match system {
            System::Ext4 | System::Glusterfs => None,
            System::Bramble | System::BrambleSystemd => Some(&self.bramble),
            System::Baseline => self.baseline.as_deref(),
        }
    }
}

/// Runs the lab. If a filesystem fails, the others are still measured and reported. Always removes the hosts
/// at the end.
pub fn run(options: &Options) -> Result<()> {
    let steps = rows::select(options)?;
    check_machine(options, &steps)?;
    let plan = Plan {
        steps: &steps,
        device_kind: options.device_kind,
        seconds: options.seconds,
        runs: options.runs,
    };
    let columns = options.columns();
    println!("{}\n", plan.text(&columns));
    let mut results = Results::new(options.json.clone());
    // A single run has no turns, so each filesystem can have the machine for itself.
    let together = if options.runs == 1 {
        1
    } else {
        columns.len().max(1)
    };
    for systems in columns.chunks(together) {
        measure(systems, &steps, options, &mut results);
    }
    tables::report(options, results.documents())?;
    results.failure()
}

/// Starts these filesystems, and lets them take turns with each step.
fn measure(systems: &[System], steps: &[Step], options: &Options, results: &mut Results) {
    let start = SystemClock.now();
    let mut testbeds = Vec::new();
    for system in systems {
        results.begin(system.name());
        match Testbed::start(*system, steps, options) {
            Ok(testbed) => testbeds.push(testbed),
            Err(error) => results.stop(system.name(), &error),
        }
    }
    let running: Vec<_> = testbeds.iter().map(Testbed::hosts).collect();
    for turn in rows::turns(steps, options.runs, testbeds.len()) {
        let testbed = &testbeds[turn.column];
        if results.has_stopped(testbed.name()) {
            continue;
        }
        if let Err(error) = testbed.measure(turn, &running, results) {
            results.stop(testbed.name(), &error);
        }
    }
    let minutes = SystemClock.now().saturating_sub(start).as_secs_f64() / 60.0;
    for system in systems {
        results.end(system.name(), minutes);
    }
}

fn check_machine(options: &Options, steps: &[Step]) -> Result<()> {
    let mut programs = Vec::new();
    for step in steps {
        match step {
            Step::Sqlite(_) => programs.push("sqlite3"),
            Step::Mariadb(_) => programs.extend(mariadb::PROGRAMS),
            Step::Web => programs.extend(web::SITE_PROGRAMS),
            Step::Jobs(..) | Step::Fill(_) | Step::Remove(_) => {}
        }
    }
    if options.fio {
        programs.push("fio");
    }
    if options.systems.contains(&System::BrambleSystemd) {
        programs.push("systemctl");
    }
    if options.systems.contains(&System::Glusterfs) {
        programs.push("glusterd");
    }
    check_tools(&programs)?;
    if let Some(baseline) = options.baseline.as_ref().filter(|path| !path.is_file()) {
        return Err(Error::Usage(format!(
            "{} is missing: check the path after --baseline",
            baseline.display()
        )));
    }
    if options
        .systems
        .iter()
        .any(|system| options.program(*system).is_some())
    {
        check_bramble(&options.bramble)?;
    }
    Ok(())
}

/// Checks that this process can build hosts, and that the machine also has the programs `more`.
fn check_tools(more: &[&str]) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Err(Error::Usage(
            "the lab creates namespaces and mounts: run it as root".to_owned(),
        ));
    }
    let programs = [
        "ip",
        "tc",
        "nsenter",
        "unshare",
        "losetup",
        "mkfs.ext4",
        "xargs",
        "timeout",
    ];
    for program in programs.iter().chain(more) {
        let found = std::env::var_os("PATH")
            .is_some_and(|path| std::env::split_paths(&path).any(|dir| dir.join(program).exists()));
        if !found {
            let packages = "iproute2 util-linux e2fsprogs findutils curl file fio git python3 rsync procps glusterfs-server sqlite3 \
                            mariadb-client-core mariadb-server-core sysbench apache2 libapache2-mod-php php-mysql \
                            wordpress wordpress-theme-twentytwentythree systemd dbench fsmark postgresql";
            return Err(Error::Usage(format!(
                "{program} is missing: run 'apt-get install {packages}', or choose other rows (--job) \
                 or filesystems (--only)"
            )));
        }
    }
    Ok(())
}

fn check_bramble(program: &Path) -> Result<()> {
    if program.exists() {
        return Ok(());
    }
    Err(Error::Usage(format!(
        "{} is missing: build it with 'cargo build --release -p bramble', or give its path with --bramble",
        program.display()
    )))
}
