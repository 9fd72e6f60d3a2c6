//! Overwrites random pages, and watches the devices meanwhile.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use super::pages::PageFile;
use super::rig::{PROGRESS, Rig, in_parallel, join};
use super::timeline::{Sample, Timeline};
use crate::clock::{Clock as _, SystemClock};
use crate::lab::figures::{Figures, figure, mib};
use crate::lab::host::Host;
use crate::lab::system::System;
use crate::{Error, Result};

/// A store that never becomes steady gets the load for this long.
const UNSTEADY_SECONDS_MAX: u64 = 3600;
/// After this time without a finished sync, the filesystem counts as hung.
const STALL_SECONDS_MAX: usize = 300;

/// What the writers share with the thread that watches them.
#[derive(Default)]
struct Writers {
    stop: AtomicBool,
    writes: AtomicU64,
    errors: AtomicU64,
    longest_sync_us: AtomicU64,
    longest_commit_us: AtomicU64,
    /// The longest commit since the last line of progress.
    recent_commit_us: AtomicU64,
}

/// A load that has ended.
pub struct Load {
    pub written_bytes: u64,
    /// The first error ends all writers, as it ends a database.
    pub failure: Option<Error>,
}

pub fn overwrite(rig: &Rig, files: &mut [PageFile], figures: &mut Figures) -> Result<Load> {
    let pages = files.iter().map(|file| file.pages() as u64).sum();
    let writers = Writers::default();
    let write = |file| {
        writers.write(rig, file).inspect_err(|_| {
            writers.errors.fetch_add(1, Relaxed);
            writers.stop.store(true, Relaxed);
        })
    };
    let (samples, written) = std::thread::scope(|scope| {
        let thread = scope.spawn(|| in_parallel(files, write));
        let samples = writers.watch(rig, pages, || thread.is_finished());
        writers.stop.store(true, Relaxed);
        (samples, join(thread))
    });
    let samples = samples?;
    let (all, page_bytes) = (Timeline(&samples), rig.options.page_bytes);
    let written_bytes = writers.writes.into_inner() * page_bytes;
    for (name, value) in [
        ("load, s", all.seconds()),
        ("load, MiB", mib(written_bytes)),
        (
            "steady (1 is yes)",
            f64::from(rig.system == System::Ext4 || all.is_steady(pages)),
        ),
        ("errors", writers.errors.into_inner() as f64),
        ("writes/s, mean", all.rate()),
        ("writes/s, last third", all.third(3).rate()),
        ("writes/s, worst minute", all.worst_minute()),
        (
            "longest fsync, ms",
            writers.longest_sync_us.into_inner() as f64 / 1e3,
        ),
        (
            "longest commit, ms",
            writers.longest_commit_us.into_inner() as f64 / 1e3,
        ),
        (
            "space / files, peak",
            all.used_bytes_max() as f64 / (pages * page_bytes) as f64,
        ),
        ("wear, mean", all.wear() / page_bytes as f64),
        ("wear, last third", all.third(3).wear() / page_bytes as f64),
    ] {
        figures.add(name, value);
    }
    Ok(Load {
        written_bytes,
        failure: written.err(),
    })
}

impl Writers {
    fn write(&self, rig: &Rig, file: &mut PageFile) -> Result<()> {
        let options = rig.options;
        let round_bytes = options.pages_per_sync * options.page_bytes * u64::from(options.writers);
        let period =
            Duration::from_secs_f64(options.rate.map_or(0.0, |rate| round_bytes as f64 / rate as f64));
        let mut handle = file.open_to_write(&rig.mounts[0])?;
        while !self.stop.load(Relaxed) {
            let time = file.commit(&mut *handle, options.pages_per_sync, options.skewed)?;
            self.writes.fetch_add(options.pages_per_sync, Relaxed);
            self.longest_sync_us
                .fetch_max(time.sync.as_micros() as u64, Relaxed);
            self.longest_commit_us
                .fetch_max(time.whole.as_micros() as u64, Relaxed);
            self.recent_commit_us
                .fetch_max(time.whole.as_micros() as u64, Relaxed);
            SystemClock.sleep(period.saturating_sub(time.whole));
        }
        Ok(())
    }

    /// Takes a sample each second, and tells the writers when to stop.
    fn watch(&self, rig: &Rig, pages: u64, have_ended: impl Fn() -> bool) -> Result<Vec<Sample>> {
        let stopwatch = rig.stopwatch()?;
        let mut samples = vec![stopwatch.sample(0)?];
        let mut shown = 0;
        while !have_ended() {
            let due = Duration::from_secs(samples.len() as u64);
            // Time after the last write would lower the rates.
            while stopwatch.elapsed() < due && !have_ended() {
                SystemClock.sleep(Duration::from_millis(50));
            }
            let sample = stopwatch.sample(self.writes.load(Relaxed))?;
            samples.push(sample);
            if due.as_secs().is_multiple_of(PROGRESS.as_secs()) {
                rig.show_progress(&sample, &self.progress(rig, Timeline(&samples[shown..])));
                shown = samples.len() - 1;
            }
            self.stop
                .fetch_or(is_complete(rig, Timeline(&samples), pages), Relaxed);
            let earlier = samples.iter().nth_back(STALL_SECONDS_MAX);
            if earlier.is_some_and(|earlier| earlier.operations == sample.operations) {
                // Only this ends the writers' calls.
                rig.hosts.all().iter().try_for_each(Host::kill_all)?;
                return Err(Error::Usage(format!(
                    "no sync has ended for {STALL_SECONDS_MAX} s"
                )));
            }
        }
        Ok(samples)
    }

    fn progress(&self, rig: &Rig, recent: Timeline) -> String {
        let page_bytes = rig.options.page_bytes;
        format!(
            "{:.0} writes/s ({:.1} MiB/s), wear {}, longest commit {} ms, {:.0} MiB so far",
            recent.rate(),
            recent.rate() * mib(page_bytes),
            figure(recent.wear() / page_bytes as f64),
            self.recent_commit_us.swap(0, Relaxed) / 1000,
            mib(self.writes.load(Relaxed) * page_bytes)
        )
    }
}

fn is_complete(rig: &Rig, timeline: Timeline, pages: u64) -> bool {
    let lasted = |seconds: u64| timeline.seconds() >= seconds as f64;
    let wrote = |passes: u32| timeline.operations() >= f64::from(passes) * pages as f64;
    match (rig.options.seconds, rig.options.passes) {
        _ if matches!(rig.system, System::Ext4 | System::Glusterfs) && lasted(rig.options.ext4_seconds) => {
            true
        }
        (None, None) => timeline.is_steady(pages) || lasted(UNSTEADY_SECONDS_MAX),
        (seconds, passes) => seconds.is_some_and(lasted) || passes.is_some_and(wrote),
    }
}
