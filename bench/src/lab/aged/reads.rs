//! Reads with cold caches on all hosts, alone and beside a writer on another host.

use std::ops::Range;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use super::pages::PageFile;
use super::rig::{Rig, in_parallel, join};
use crate::Result;
use crate::clock::{Clock as _, SystemClock};
use crate::lab::figures::{Figures, mib};
use crate::lab::host::Host;

const READ_TIME_MAX: Duration = Duration::from_secs(20);
const RANDOM_JOBS: usize = 8;
const NEIGHBOUR_BYTES: u64 = 4 << 20;

/// The index of a file, and the pages that one call reads from it.
type PageRead = (usize, Range<usize>);

/// `age` begins the names of the figures.
pub fn measure(rig: &Rig, files: &[PageFile], age: &str, figures: &mut Figures) -> Result<()> {
    let (mut sequential, mut random) = (Vec::new(), Vec::new());
    for (index, file) in files.iter().enumerate() {
        sequential.extend(file.blocks().map(|pages| (index, pages)));
        random.extend((0..file.pages()).map(|page| (index, page..page + 1)));
    }
    random.shuffle(&mut StdRng::seed_from_u64(rig.options.seed));
    // Later reads would often find pages that were read ahead.
    random.truncate(random.len().div_ceil(4));
    let kinds = [("sequential", &sequential, 1), ("random", &random, RANDOM_JOBS)];
    for (kind, reads, jobs) in kinds {
        drop_caches(rig)?;
        let rate = read(rig, files, reads, jobs)?;
        figures.add(&format!("{age} {kind} read, MiB/s"), rate);
    }
    if !rig.options.neighbour {
        return Ok(());
    }
    let ((), p95) = beside_neighbour(rig, || SystemClock.sleep(READ_TIME_MAX / 2))?;
    figures.add(&format!("{age} neighbour alone, p95 ms"), p95);
    for (kind, reads, jobs) in kinds {
        let (rate, p95) = beside_neighbour(rig, || read(rig, files, reads, jobs))?;
        figures.add(&format!("{age} {kind} read beside neighbour, MiB/s"), rate?);
        figures.add(&format!("{age} neighbour beside {kind} read, p95 ms"), p95);
    }
    Ok(())
}

fn drop_caches(rig: &Rig) -> Result<()> {
    rig.wait_for_quiet()?;
    in_parallel(rig.hosts.all(), Host::drop_cache).map(drop)
}

/// Divides the reads among jobs on the first host. Returns MiB per second.
fn read(rig: &Rig, files: &[PageFile], reads: &[PageRead], jobs: usize) -> Result<f64> {
    let open = |_| {
        files
            .iter()
            .map(|file| file.open_uncached(&rig.mounts[0]))
            .collect()
    };
    let handles = (0..jobs).map(open).collect::<Result<Vec<Vec<_>>>>()?;
    let shares = reads.chunks(reads.len().div_ceil(jobs)).zip(handles);
    let stopwatch = rig.stopwatch()?;
    let bytes = in_parallel(shares, |(share, mut handles)| {
        let (mut bytes, mut buffer) = (0, Vec::new());
        for (index, pages) in share.iter().take_while(|_| stopwatch.elapsed() < READ_TIME_MAX) {
            files[*index].read(&mut *handles[*index], pages.clone(), &mut buffer)?;
            bytes += buffer.len() as u64;
        }
        Ok(bytes)
    })?;
    let (read_mib, sample) = (mib(bytes.iter().sum()), stopwatch.sample(0)?);
    let devices: Vec<_> = stopwatch
        .devices()?
        .iter()
        .map(|device| {
            format!(
                "{:.0} MiB in {} requests",
                mib(device.read_bytes),
                device.read_requests
            )
        })
        .collect();
    rig.show_progress(
        &sample,
        &format!("read {read_mib:.0} MiB; the devices read {}", devices.join(", ")),
    );
    Ok(read_mib / sample.seconds)
}

/// Runs `work` with cold caches while the second host writes and syncs single pages. Also returns the 95th
/// percentile of these commits in milliseconds.
fn beside_neighbour<T: Send>(rig: &Rig, work: impl FnOnce() -> T + Send) -> Result<(T, f64)> {
    let (mount, options) = (rig.mounts.get(1).unwrap_or(&rig.mounts[0]), rig.options);
    let mut file = PageFile::create(
        mount,
        "neighbour".to_owned(),
        NEIGHBOUR_BYTES,
        options.page_bytes,
        options.seed,
    )?;
    let mut handle = file.open_to_write(mount)?;
    drop_caches(rig)?;
    std::thread::scope(|scope| {
        let thread = scope.spawn(work);
        let mut times = Vec::new();
        while times.is_empty() || !thread.is_finished() {
            times.push(file.commit(&mut *handle, 1, false)?.whole);
        }
        times.sort_unstable();
        Ok((join(thread), times[times.len() * 95 / 100].as_secs_f64() * 1e3))
    })
}
