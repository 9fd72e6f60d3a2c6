//! What a web site asks of the cluster: replicas that share files, a database beside a copy, and pages.
#![expect(
    clippy::disallowed_methods,
    reason = "these rows measure the calls that programs make"
)]

mod commands;
mod copies;
mod costs;
mod empty_fuse;
mod everyday;
mod failovers;
mod memory;
mod neighbours;
mod pages;
mod public;
mod readers;
mod removals;
mod replicas;
mod request_costs;
mod stalls;
mod wear;

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::aged::{in_parallel, join};
use super::device::{DeviceKind, Limits};
use super::figures::{Figures, side_by_side};
use super::growth;
use super::host::{Hardware, Host, Hosts};
use super::meter::Meter;
use super::nodes::Nodes;
use super::system::System;
use super::testbed::absolute;
use crate::clock::{Clock as _, SystemClock};
use crate::progress::Progress;
use crate::{Error, Result};

/// Bramble commits all changes within this time.
const WRITE_BEHIND_TIME: Duration = Duration::from_secs(6);
const BEYOND_ANY_DEVICE: Limits = Limits {
    write_requests: 1 << 30,
    read_requests: 1 << 30,
    write_bytes: 1 << 40,
    read_bytes: 1 << 40,
};

#[derive(Debug, Clone, clap::Args)]
pub struct SitesOptions {
    /// Rows to measure. Default: those of replicas.
    #[arg(long = "row", value_delimiter = ',', value_parser = all_rows())]
    rows: Vec<String>,
    /// Storage device that each host simulates.
    #[arg(long = "device", value_enum, default_value = "usb")]
    device_kind: DeviceKind,
    /// Filesystems to measure. The table shows the ratio of the first to each of the others.
    #[arg(
        long = "only",
        value_enum,
        value_delimiter = ',',
        default_value = "bramble,glusterfs"
    )]
    systems: Vec<System>,
    /// Path of the bramble program.
    #[arg(long, default_value = "target/release/bramble")]
    bramble: PathBuf,
    /// Path of a second bramble program, for the column `baseline`.
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// Fails if a count of the row `costs` has grown by a fifth against the baseline, unless the first section of this file names it.
    #[arg(long, value_name = "FILE", requires = "baseline")]
    changelog: Option<PathBuf>,
    /// Seconds of each row.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// MiB that each of the rows `copy_*` copies.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..=2000))]
    copy_mib: u32,
    /// Copies of the files on which the row `everyday` works.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10))]
    copies: u32,
    /// Runs only the jobs of the rows `everyday`, `public` and `costs` whose names contain one of these texts.
    #[arg(long = "job", value_delimiter = ',')]
    jobs: Vec<String>,
    /// Number of runs of each row. The table shows medians.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Directory for the files that hold the devices' data.
    #[arg(long, default_value = "/var/tmp")]
    images: PathBuf,
}

impl SitesOptions {
    fn measured(&self) -> impl Iterator<Item = System> {
        let baseline = self.baseline.as_ref().map(|_| System::Baseline);
        self.systems.iter().copied().chain(baseline)
    }
}

/// Measures a row in a directory, of which it gets the path on each host.
type SingleRow = fn(&SiteLab, &[PathBuf], &mut dyn FnMut(&str, f64)) -> Result<()>;

fn single_rows() -> impl Iterator<Item = (&'static str, SingleRow)> {
    readers::READER_ROWS
        .into_iter()
        .chain(stalls::STALL_ROWS)
        .chain([
            neighbours::TEXT_ROW,
            wear::WEAR_ROW,
            memory::MEMORY_ROW,
            request_costs::REQUEST_ROW,
        ])
        .chain(removals::REMOVAL_ROWS)
        .chain(copies::COPY_ROWS)
        .chain(failovers::FAILOVER_ROWS)
}

fn default_rows() -> impl Iterator<Item = &'static str> {
    let replicas = replicas::REPLICA_ROWS.into_iter().map(|(name, _)| name);
    replicas.chain([replicas::QUIET_ROW])
}

fn all_rows() -> Vec<&'static str> {
    default_rows()
        .chain(neighbours::BULK_ROWS.map(|(name, _)| name))
        .chain(single_rows().map(|(name, _)| name))
        .chain([
            pages::PAGES_ROW,
            everyday::EVERYDAY_ROW,
            public::PUBLIC_ROW,
            commands::COMMANDS_ROW,
            costs::COSTS_ROW,
        ])
        .collect()
}

/// A running filesystem.
struct SiteLab<'a> {
    system: System,
    options: &'a SitesOptions,
    nodes: Option<Nodes>,
    hosts: Hosts,
}

impl<'a> SiteLab<'a> {
    fn start(system: System, options: &'a SitesOptions) -> Result<Self> {
        let program = match system {
            System::Ext4 | System::Glusterfs => None,
            System::Baseline => options.baseline.as_deref(),
            _ => Some(&*options.bramble),
        };
        program.map(super::check_bramble).transpose()?;
        let hardware = Hardware {
            device_kind: options.device_kind,
            device_bytes: 4 << 30,
            link: "1gbit",
            // ext4 needs an inode for each of the many files of `everyday`.
            files: 25_000 * u64::from(options.copies),
        };
        let hosts = Hosts::new(
            &absolute(&options.images)?,
            system.name(),
            system.hosts(),
            hardware,
        )?;
        let nodes = system.start(&hosts, program.map(absolute).transpose()?)?;
        Ok(Self {
            system,
            options,
            nodes,
            hosts,
        })
    }

    /// Makes a directory, and returns its path on three hosts. The only host of ext4 stands for all.
    fn make_directory(&self, name: &str) -> Result<Vec<PathBuf>> {
        let hosts = self.hosts.all().iter().cycle().take(3);
        let paths: Vec<_> = hosts
            .map(|host| host.reach(self.system.mount(host)).join(name))
            .collect();
        crate::files::make_dir(&paths[0])?;
        Ok(paths)
    }

    /// One of three hosts, and its own path of a directory from [`SiteLab::make_directory`]. SQLite would resolve the
    /// link in a path through /proc, and miss the host's mount.
    fn on_host(&self, host: usize, paths: &[PathBuf]) -> (&Host, PathBuf) {
        let host = &self.hosts.all()[host % self.hosts.all().len()];
        (
            host,
            self.system
                .mount(host)
                .join(paths[0].file_name().unwrap_or_default()),
        )
    }

    /// Waits until the devices have finished all earlier work.
    fn settle(&self) -> Result<()> {
        SystemClock.sleep(WRITE_BEHIND_TIME);
        self.wait_for_quiet()
    }

    fn wait_for_quiet(&self) -> Result<()> {
        self.make_first_lead()?;
        self.wait_for_devices()
    }

    fn wait_for_devices(&self) -> Result<()> {
        Meter::new(&self.hosts, &[], self.options.device_kind, &Progress::new(""))
            .wait_for_quiet(&[&self.hosts])
    }

    fn make_first_lead(&self) -> Result<()> {
        let nodes = self.nodes.as_ref();
        nodes.map_or(Ok(()), |nodes| nodes.make_first_lead(&self.hosts).map(drop))
    }

    /// Makes all changes of one of three hosts durable.
    fn sync_all(&self, host: usize) -> Result<()> {
        let host = &self.hosts.all()[host % self.hosts.all().len()];
        let root = host.reach(self.system.mount(host));
        File::open(&root)
            .and_then(|root| root.sync_all())
            .map_err(Error::io("sync", &root))?;
        // Only Bramble syncs all files with its root, and GlusterFS has no call for that.
        if self.nodes.is_none() {
            self.sync_devices()?;
        }
        Ok(())
    }

    fn sync_devices(&self) -> Result<()> {
        in_parallel(self.hosts.all(), Host::sync).map(drop)
    }

    fn log_index(&self) -> Option<u64> {
        self.nodes.as_ref()?.log_index(self.hosts.all().first()?)
    }

    /// Runs `work` on devices that are as fast as this machine.
    fn without_limits<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let Some(limits) = self.options.device_kind.limits() else {
            return work();
        };
        let limit = |limits| {
            let mut hosts = self.hosts.all().iter();
            hosts.try_for_each(|host| host.limit_device(self.hosts.janitor(), limits))
        };
        limit(BEYOND_ANY_DEVICE)?;
        let done = work();
        limit(limits).and(done)
    }

    fn is_selected(&self, job: &str) -> bool {
        self.options.jobs.is_empty() || self.options.jobs.iter().any(|part| job.contains(part))
    }

    /// Adds the milliseconds that `work` returns, with the kernel's requests and the log entries that `host` has caused.
    fn add_with_counts(
        &self,
        figures: &mut Figures,
        name: &str,
        host: usize,
        work: impl FnOnce() -> Result<f64>,
    ) -> Result<()> {
        let (first_index, first_requests) = (self.log_index(), self.hosts.fuse_requests()?);
        let name = format!("{name}, ms");
        figures.add(&name, self.hosts.count_fuse_requests(work)?);
        let requests = self.hosts.fuse_requests()? - first_requests;
        self.without_limits(|| self.sync_all(host))?;
        figures.add_count(&name, "requests", requests);
        if let (Some(first), Some(last)) = (first_index, self.log_index()) {
            figures.add_count(&name, "log entries", last - first);
        }
        Ok(())
    }

    fn end_of_row(&self) -> Duration {
        SystemClock.now() + Duration::from_secs(self.options.seconds)
    }

    fn measure(&self, row: &str, figures: &mut Figures) -> Result<()> {
        if row == pages::PAGES_ROW {
            return pages::measure(self, figures);
        }
        if row == commands::COMMANDS_ROW {
            return commands::measure(self, figures);
        }
        for run in 0..self.options.runs {
            let paths = self.make_directory(&format!("{row}{run}"))?;
            if row == everyday::EVERYDAY_ROW {
                everyday::measure(self, &paths, figures)?;
                continue;
            }
            if row == public::PUBLIC_ROW {
                public::measure(self, &paths, figures)?;
                continue;
            }
            if row == costs::COSTS_ROW {
                costs::measure(self, &paths, figures)?;
                continue;
            }
            let mut add = |name: &str, value| figures.add(&format!("{row}: {name}"), value);
            if let Some((_, call)) = replicas::REPLICA_ROWS.iter().find(|(name, _)| *name == row) {
                replicas::measure(self, &paths, *call, &mut add)?;
            } else if let Some((_, bulk)) = neighbours::BULK_ROWS.iter().find(|(name, _)| *name == row) {
                neighbours::measure(self, &paths, *bulk, &mut add)?;
            } else if let Some((_, measure)) = single_rows().find(|(name, _)| *name == row) {
                measure(self, &paths, &mut add)?;
            } else {
                add("longest, ms", replicas::quiet_creates_ms(&paths)?);
            }
        }
        Ok(())
    }
}

/// Bytes that do not shrink.
fn random_bytes(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(0).fill_bytes(&mut bytes);
    bytes
}

/// Files of one size. Their bytes do not shrink, also if a filesystem compresses neighbours together.
struct DistinctFiles {
    count: usize,
    file_bytes: usize,
    pool: Vec<u8>,
}

impl DistinctFiles {
    /// Contents repeat only after this distance.
    const POOL_BYTES_MAX: usize = 32 << 20;

    fn new(count: usize, file_bytes: usize) -> Self {
        Self {
            count,
            file_bytes,
            pool: random_bytes((count * file_bytes).min(Self::POOL_BYTES_MAX)),
        }
    }

    /// The name and the bytes of each file.
    fn iter(&self) -> impl Iterator<Item = (String, &[u8])> {
        let names = (0..self.count).map(|number| number.to_string());
        names.zip(self.pool.chunks_exact(self.file_bytes).cycle())
    }

    /// Makes the directory, and writes the files without a sync.
    fn write_into(&self, directory: &Path) -> Result<()> {
        crate::files::make_dir(directory)?;
        self.iter()
            .try_for_each(|(name, bytes)| std::fs::write(directory.join(name), bytes))
            .map_err(Error::io("fill", directory))
    }
}

/// Runs `work`, while another thread makes a numbered `call` once in each `interval`, or as often as it can.
fn repeat_beside<T>(
    interval: Duration,
    mut call: impl FnMut(usize) -> std::io::Result<()> + Send,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    std::thread::scope(|scope| {
        let (working, ended) = channel::<()>();
        let neighbour = scope.spawn(move || {
            let (mut number, mut next) = (0, SystemClock.now());
            while ended.recv_timeout(next.saturating_sub(SystemClock.now())) == Err(RecvTimeoutError::Timeout)
            {
                call(number)?;
                (number, next) = (number + 1, (next + interval).max(SystemClock.now()));
            }
            Ok(())
        });
        let outcome = work();
        drop(working);
        join(neighbour).map_err(Error::io("use", "the measured filesystem"))?;
        outcome
    })
}

/// Makes a file with these bytes, and syncs it. Returns it open for reading and writing.
fn synced_file(path: &Path, bytes: &[u8]) -> Result<File> {
    let make = || {
        let mut file = File::create_new(path)?;
        file.write_all(bytes)?;
        file.sync_all().map(|()| file)
    };
    make().map_err(Error::io("make", path))
}

/// Returns the duration of the call.
fn timed_ms(call: impl FnOnce() -> std::io::Result<()>) -> Result<f64> {
    let start = SystemClock.now();
    call().map_err(Error::io("use", "the measured filesystem"))?;
    Ok((SystemClock.now() - start).as_secs_f64() * 1000.0)
}

/// Measures one filesystem after the other, each into its column. Returns the errors of rows; the other rows still run.
fn measure_systems(options: &SitesOptions, rows: &[&str], columns: &mut [Figures]) -> Result<Vec<String>> {
    let mut failures = Vec::new();
    for (system, figures) in options.measured().zip(columns) {
        let lab = SiteLab::start(system, options)?;
        for row in rows {
            if let Err(error) = lab.measure(row, figures) {
                failures.push(format!("{}: {row}: {error}\n{}", system.name(), lab.hosts.logs()));
            }
        }
    }
    Ok(failures)
}

/// Returns a line for each count that has grown from the second column to the first.
///
/// Work in the background, such as a new segment of the journal, falls into any one workload. So a workload with a grown count
/// runs twice more on new clusters, and the medians of the three runs decide.
fn find_growth(options: &SitesOptions, columns: &mut [Figures], changelog: &str) -> Result<Vec<String>> {
    if !growth::has_workload(&columns[0]) {
        return Ok(vec!["no workload has run: check --row and --job".into()]);
    }
    let suspects = growth::unexplained(&columns[0], &columns[1], changelog);
    if suspects.is_empty() {
        return Ok(Vec::new());
    }

    for suspect in &suspects {
        eprintln!("{suspect}, so its workload runs twice more");
    }
    let again = SitesOptions {
        jobs: growth::jobs_of(&suspects),
        ..options.clone()
    };
    let mut failures = Vec::new();
    for _ in 0..2 {
        failures.extend(measure_systems(&again, &[costs::COSTS_ROW], columns)?);
    }

    let grown = growth::unexplained(&columns[0], &columns[1], changelog);
    failures.extend(grown.iter().map(ToString::to_string));
    Ok(failures)
}

pub fn run(options: &SitesOptions) -> Result<()> {
    let mut rows: Vec<&str> = options.rows.iter().map(String::as_str).collect();
    if rows.is_empty() {
        rows = default_rows().collect();
    }
    let changelog = options.changelog.as_deref().map(crate::files::read).transpose()?;
    if changelog.is_some() && options.systems != [System::Bramble] {
        return Err(Error::Usage("--changelog needs --only bramble".into()));
    }
    let all_programs = [
        &super::web::SITE_PROGRAMS[..],
        &everyday::EVERYDAY_PROGRAMS,
        &super::mariadb::PROGRAMS,
    ]
    .concat();
    for row in &rows {
        super::check_tools(match *row {
            pages::PAGES_ROW => &super::web::SITE_PROGRAMS,
            everyday::EVERYDAY_ROW => &everyday::EVERYDAY_PROGRAMS,
            public::PUBLIC_ROW => &public::PUBLIC_PROGRAMS,
            commands::COMMANDS_ROW => &["curl"],
            costs::COSTS_ROW => &all_programs,
            _ => &[],
        })?;
    }

    let mut columns = Vec::from_iter(options.measured().map(|system| Figures::new(system.name())));
    let mut failures = measure_systems(options, &rows, &mut columns)?;
    if let Some(changelog) = changelog
        && failures.is_empty()
    {
        failures = find_growth(options, &mut columns, &changelog)?;
    }

    print!("\n{}", side_by_side(&columns).text());
    if failures.is_empty() {
        return Ok(());
    }
    Err(Error::Usage(failures.join("\n")))
}
