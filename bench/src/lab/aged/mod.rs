//! The aged benchmark: overwrites files in the lab for a long time, as a database does.

mod history;
mod load;
mod options;
mod pages;
mod reads;
mod rig;
mod snapshots;
mod timeline;

use std::sync::OnceLock;
use std::time::Duration;

use super::figures::{self, Figures, mib};
use history::HistoryDatabase;
pub use options::AgedOptions;
use pages::PageFile;
use rig::{PROGRESS, Rig};
pub(super) use rig::{in_parallel, join};

use super::host::Host;
use super::system::System;
use crate::clock::{Clock as _, SystemClock};
use crate::{Error, Result};

const DAY_SECONDS: f64 = 86_400.0;

/// If a filesystem fails, the table still has its figures up to the failure.
pub fn run(options: &AgedOptions) -> Result<()> {
    if options.mariadb {
        super::check_tools(&super::mariadb::PROGRAMS)?;
    }
    if let Some(database) = options.history {
        super::check_tools(database.programs())?;
        if database == HistoryDatabase::Mysql && !options.mysql.is_file() {
            return Err(Error::Usage(format!(
                "{} is missing: give the path of MySQL's server with --mysql",
                options.mysql.display()
            )));
        }
    }
    if let Some(dir) = &options.logs {
        crate::files::open(dir)?;
    }
    eprintln!("seed {}", options.seed);
    // All filesystems get files of the same size.
    let fill_bytes = OnceLock::new();
    let column = |system: &System| {
        let mut figures = Figures::new(system.name());
        let done = Rig::start(*system, options).and_then(|rig| {
            measure(&rig, &fill_bytes, &mut figures)
                .inspect_err(|error| eprintln!("{}: {error} {}", system.name(), rig.hosts.logs()))
                .and(rig.save_logs())
        });
        Ok((
            figures,
            done.err().map(|error| format!("{}: {error}", system.name())),
        ))
    };
    let columns = match options.history {
        // This load has a fixed rate, and its figures are bytes. So the filesystems can share the machine.
        Some(_) => in_parallel(&options.systems, column)?,
        None => options.systems.iter().map(column).collect::<Result<_>>()?,
    };
    let (columns, failures): (Vec<_>, Vec<_>) = columns.into_iter().unzip();
    print!("\n{}", figures::side_by_side(&columns).text());
    let failures = Vec::from_iter(failures.into_iter().flatten());
    if failures.is_empty() {
        return Ok(());
    }
    Err(Error::Usage(failures.join("\n")))
}

fn measure(rig: &Rig, fill_bytes: &OnceLock<u64>, figures: &mut Figures) -> Result<()> {
    let options = rig.options;
    if let Some(database) = options.history {
        history::measure(rig, database, figures)?;
        return measure_idle(rig, figures);
    }
    snapshots::set_schedule(rig)?;
    let available = rig.available_bytes()?;
    let bytes = *fill_bytes.get_or_init(|| options.fill.bytes(options.device_bytes, available));
    if bytes > options.device_bytes {
        return Err(Error::Usage("--fill is larger than --device-size".to_owned()));
    }
    figures.add("empty: df offers, MiB", mib(available));
    figures.add("empty: device used, MiB", mib(rig.used_bytes()?));
    figures.add("files, MiB", mib(bytes));
    let load = if options.mariadb { snapshots::measure } else { age };
    load(rig, bytes, figures)
}

fn measure_idle(rig: &Rig, figures: &mut Figures) -> Result<()> {
    if let Some(seconds) = rig.options.idle {
        let bytes = rest(rig, seconds)?;
        figures.add("written while idle, KiB", bytes as f64 / 1024.0);
        figures.add("an idle day, MiB", mib(bytes) * DAY_SECONDS / seconds as f64);
    }
    Ok(())
}

fn age(rig: &Rig, fill_bytes: u64, figures: &mut Figures) -> Result<()> {
    let options = rig.options;
    let writers = u64::from(options.writers);
    let create = |number| {
        let (name, seed) = (format!("pages{number}"), options.seed.wrapping_add(number));
        PageFile::create(
            &rig.mounts[0],
            name,
            fill_bytes / writers,
            options.page_bytes,
            seed,
        )
    };
    let mut files = (0..writers).map(create).collect::<Result<Vec<_>>>()?;
    let bytes: u64 = files.iter().map(PageFile::bytes).sum();
    rig.wait_for_quiet()?;
    figures.add("space / files, fresh", rig.used_bytes()? as f64 / bytes as f64);
    if options.reads {
        reads::measure(rig, &files, "fresh", figures)?;
    }
    let has_load = options.seconds != Some(0) && options.passes != Some(0);
    let stopwatch = rig.stopwatch()?;
    let load = has_load
        .then(|| load::overwrite(rig, &mut files, figures))
        .transpose()?;
    // ext4 has no work left after a sync.
    let has_daemons = rig.system != System::Ext4;
    rest(rig, if has_daemons { options.rest } else { 0 })?;
    let rested = stopwatch.sample(0)?;
    if let Some(load) = &load {
        figures.add(
            "wear, with the rest",
            rested.written_bytes as f64 / load.written_bytes as f64,
        );
    }
    figures.add(
        "space / files, after the rest",
        rested.used_bytes as f64 / bytes as f64,
    );
    if has_daemons {
        measure_idle(rig, figures)?;
    }
    if options.reads && has_load {
        reads::measure(rig, &files, "aged", figures)?;
    }
    let memory = rig.hosts.used()?.iter().map(|host| host.memory_peak_bytes).max();
    figures.add("peak memory of a host, MiB", mib(memory.unwrap_or(0)));
    in_parallel(&rig.mounts, |mount| {
        files.iter().try_for_each(|file| file.verify(mount))
    })?;
    figures.add("verified on each host, MiB", mib(bytes));
    load.and_then(|load| load.failure).map_or(Ok(()), Err)
}

/// Leaves the filesystem alone. Returns the most bytes that a device has written meanwhile.
fn rest(rig: &Rig, seconds: u64) -> Result<u64> {
    let stopwatch = rig.stopwatch()?;
    while let Some(left) = Duration::from_secs(seconds).checked_sub(stopwatch.elapsed()) {
        SystemClock.sleep(left.min(PROGRESS));
        let sample = stopwatch.sample(0)?;
        rig.show_progress(
            &sample,
            &format!("no load, {} KiB written", sample.written_bytes >> 10),
        );
    }
    in_parallel(rig.hosts.all(), Host::sync)?;
    Ok(stopwatch.sample(0)?.written_bytes)
}

#[cfg(test)]
mod tests;
