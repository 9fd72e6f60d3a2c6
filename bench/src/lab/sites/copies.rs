//! Host 2 copies many files of one size, and syncs once at the end.

use std::path::PathBuf;
use std::time::Duration;

use super::{DistinctFiles, SingleRow, SiteLab};
use crate::Result;
use crate::clock::{Clock as _, SystemClock};
use crate::lab::command::wait_for;
use crate::lab::figures::mib;

pub(super) const COPY_ROWS: [(&str, SingleRow); 3] = [
    ("copy_12k", |lab, paths, add| copy(lab, paths, 12_000, add)),
    ("copy_100k", |lab, paths, add| copy(lab, paths, 100_000, add)),
    ("copy_3m", |lab, paths, add| copy(lab, paths, 3_000_000, add)),
];

/// ext4 and GlusterFS need a request of the device for each file, and have no work that only a long copy shows.
const UNBATCHED_FILES_MAX: usize = 500;
/// Bramble's merger begins at most 7 seconds after the last commit.
const IDLE_TIME: Duration = Duration::from_secs(8);
const IDLE_BYTES_MAX: u64 = 512 << 10;
const MERGE_TIME_MAX: Duration = Duration::from_secs(1800);

/// Waits until the devices are idle. Returns what each has written so far.
fn final_written_bytes(lab: &SiteLab) -> Result<Vec<u64>> {
    let written = || {
        let hosts = lab.hosts.all().iter();
        hosts
            .map(|host| Ok(host.device_counters()?.written_bytes))
            .collect::<Result<Vec<_>>>()
    };
    let (mut earlier, mut since) = (written()?, SystemClock.now());
    wait_for("idle devices", MERGE_TIME_MAX, || {
        let now = written()?;
        if largest_rise(&earlier, &now) > IDLE_BYTES_MAX {
            (earlier, since) = (now, SystemClock.now());
        }
        Ok(SystemClock.now() - since > IDLE_TIME)
    })?;
    lab.sync_devices()?;
    written()
}

fn largest_rise(before: &[u64], after: &[u64]) -> u64 {
    let rises = before.iter().zip(after).map(|(before, after)| after - before);
    rises.max().unwrap_or(0)
}

fn copy(lab: &SiteLab, paths: &[PathBuf], file_bytes: usize, add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let mut count = ((lab.options.copy_mib as usize) << 20).div_ceil(file_bytes);
    if lab.nodes.is_none() {
        count = count.min(UNBATCHED_FILES_MAX);
    }
    let (contents, bytes) = (DistinctFiles::new(count, file_bytes), (count * file_bytes) as u64);
    lab.make_first_lead()?;
    let (before, start) = (final_written_bytes(lab)?, SystemClock.now());
    contents.write_into(&paths[1].join("copy"))?;
    lab.sync_all(1)?;
    add("MiB/s", mib(bytes) / (SystemClock.now() - start).as_secs_f64());
    let written_bytes = largest_rise(&before, &final_written_bytes(lab)?);
    add("written for a byte", written_bytes as f64 / bytes as f64);
    Ok(())
}
