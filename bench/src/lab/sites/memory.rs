//! A program on host 2 overwrites the same bytes again and again, and never syncs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{SingleRow, SiteLab, random_bytes, repeat_beside};
use crate::clock::{Clock as _, SystemClock};
use crate::lab::figures::mib;
use crate::lab::host::kib;
use crate::{Error, Result};

pub(super) const MEMORY_ROW: (&str, SingleRow) = ("overwrite_memory", measure);

const BLOCK_BYTES: usize = 512 << 10;
/// That is 60 MiB/s.
const WRITE_INTERVAL: Duration = Duration::from_micros(1_000_000 / 120);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// The heaps and stacks of these processes, and their files in memory, such as Bramble's mount log.
fn held_bytes(pids: &[u32]) -> u64 {
    let (mut anonymous_bytes, mut bytes_by_inode) = (0, BTreeMap::new());
    // A process can end, or close a file, at any time.
    for process in pids.iter().map(|pid| Path::new("/proc").join(pid.to_string())) {
        let status = fs::read_to_string(process.join("status")).unwrap_or_default();
        anonymous_bytes += kib(&status, "RssAnon:") * 1024;
        for entry in fs::read_dir(process.join("fd")).into_iter().flatten().flatten() {
            if fs::read_link(entry.path()).is_ok_and(|name| name.to_string_lossy().starts_with("/memfd:"))
                && let Ok(file) = fs::metadata(entry.path())
            {
                bytes_by_inode.insert(file.ino(), file.blocks() * 512);
            }
        }
    }
    anonymous_bytes + bytes_by_inode.values().sum::<u64>()
}

fn measure(lab: &SiteLab, paths: &[PathBuf], add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    lab.settle()?;
    // This starts a program, which would close its copy of an open file. So it comes first.
    let pids = lab.on_host(1, paths).0.pids()?;
    let (path, block) = (paths[1].join("state"), random_bytes(BLOCK_BYTES));
    let file = File::create(&path).map_err(Error::io("make", path))?;
    let (before, start, mut written_bytes) = (held_bytes(&pids), SystemClock.now(), 0);
    let overwrite = |_| {
        written_bytes += BLOCK_BYTES as u64;
        file.write_all_at(&block, 0)
    };
    let peak = repeat_beside(WRITE_INTERVAL, overwrite, || {
        let (end, mut peak) = (lab.end_of_row(), before);
        while SystemClock.now() < end {
            SystemClock.sleep(SAMPLE_INTERVAL);
            peak = peak.max(held_bytes(&pids));
        }
        Ok(peak)
    })?;
    let seconds = (SystemClock.now() - start).as_secs_f64();
    add("rise, MB", (peak - before) as f64 / 1e6);
    add("MiB/s", mib(written_bytes) / seconds);
    Ok(())
}
