//! The aged benchmark: overwrites files in the lab for a long time, as a database does.

mod load;
mod options;
mod pages;
mod reads;
mod rig;
mod snapshots;
mod timeline;

use std::time::Duration;

use super::figures::{self, Figures, mib};
pub use options::AgedOptions;
use pages::PageFile;
use rig::{PROGRESS, Rig};
pub(super) use rig::{in_parallel, join};

use super::host::Host;
use super::system::System;
use crate::clock::{Clock as _, SystemClock};
use crate::{Error, Result};

/// Measures one filesystem after the other. If one fails, the table still has its figures up to the failure.
pub fn run(options: &AgedOptions) -> Result<()> {
    if options.mariadb {
        super::check_tools(&super::mariadb::PROGRAMS)?;
    }
    if let Some(dir) = &options.logs {
        crate::files::open(dir)?;
    }
    eprintln!("seed {}", options.seed);
    let (mut columns, mut failures) = (Vec::new(), Vec::new());
    // All filesystems get files of the same size.
    let mut fill_bytes = None;
    for system in &options.systems {
        let mut figures = Figures::new(system.name());
        let done = Rig::start(*system, options).and_then(|rig| {
            let available = rig.available_bytes()?;
            let bytes = *fill_bytes.get_or_insert(options.fill.bytes(options.device_bytes, available));
            if bytes > options.device_bytes {
                return Err(Error::Usage("--fill is larger than --device-size".to_owned()));
            }
            figures.add("empty: df offers, MiB", mib(available));
            figures.add("empty: device used, MiB", mib(rig.used_bytes()?));
            figures.add("files, MiB", mib(bytes));
            let measure = if options.mariadb { snapshots::measure } else { age };
            measure(&rig, bytes, &mut figures)
                .inspect_err(|error| eprintln!("{}: {error} {}", system.name(), rig.hosts.logs()))
                .and(rig.save_logs())
        });
        failures.extend(done.err().map(|error| format!("{}: {error}", system.name())));
        columns.push(figures);
    }
    print!("\n{}", figures::side_by_side(&columns).text());
    if failures.is_empty() {
        return Ok(());
    }
    Err(Error::Usage(failures.join("\n")))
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
    if let Some(seconds) = options.idle.filter(|_| has_daemons) {
        figures.add("written while idle, KiB", rest(rig, seconds)? as f64 / 1024.0);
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
