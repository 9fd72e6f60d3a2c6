//! A program on host 2 replaces or removes small files. Beside it, a database syncs, and a third program writes much.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{DistinctFiles, SingleRow, SiteLab, random_bytes, repeat_beside, synced_file, timed_ms};
use crate::clock::{Clock as _, SystemClock};
use crate::lab::figures::percentile;
use crate::{Error, Result};

pub(super) const REMOVAL_ROWS: [(&str, SingleRow); 3] = [
    ("replace_beside_upload", |lab, paths, add| {
        let (path, block) = (paths[1].join("upload"), random_bytes(1 << 20));
        lab.settle()?;
        let mut upload = File::create(&path).map_err(Error::io("make", path))?;
        replace_beside(lab, &paths[1], block.len(), |_| upload.write_all(&block), add)
    }),
    ("replace_beside_photos", |lab, paths, add| {
        let photo = random_bytes(3_000_000);
        let copy = |number| fs::write(paths[1].join(format!("photo{number}")), &photo);
        lab.settle()?;
        replace_beside(lab, &paths[1], photo.len(), copy, add)
    }),
    ("remove_beside_writer", remove_beside_writer),
];

const CALL_INTERVAL: Duration = Duration::from_millis(200);
/// The large writer has filled its buffers after this time.
const HEAD_START: Duration = Duration::from_secs(2);

fn write_interval(bytes: usize, mib_per_s: u32) -> Duration {
    Duration::from_secs_f64(bytes as f64 / f64::from(mib_per_s << 20))
}

/// Runs `work` beside a database, and beside a program that calls `write` once in each `interval`.
fn beside_database_and_writer<T>(
    directory: &Path,
    interval: Duration,
    write: impl FnMut(usize) -> io::Result<()> + Send,
    add: &mut dyn FnMut(&str, f64),
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let (mut rows, mut syncs_ms) = (synced_file(&directory.join("rows"), b"")?, Vec::new());
    let commit = |_| {
        let waited = timed_ms(|| rows.write_all(&[1; 512]).and_then(|()| rows.sync_data()));
        waited.map(|ms| syncs_ms.push(ms)).map_err(io::Error::other)
    };
    let outcome = repeat_beside(CALL_INTERVAL, commit, || {
        repeat_beside(interval, write, || {
            SystemClock.sleep(HEAD_START);
            work()
        })
    })?;
    add("the database's sync, p50, ms", percentile(syncs_ms, 50));
    Ok(outcome)
}

/// `write` writes `bytes`. It offers more than a USB stick or an SD card takes.
fn replace_beside(
    lab: &SiteLab,
    directory: &Path,
    bytes: usize,
    write: impl FnMut(usize) -> io::Result<()> + Send,
    add: &mut dyn FnMut(&str, f64),
) -> Result<()> {
    let (page, new) = (directory.join("page"), directory.join("page.new"));
    synced_file(&page, b"old")?;
    let waits_ms = beside_database_and_writer(directory, write_interval(bytes, 16), write, add, || {
        let (end, mut waits_ms) = (lab.end_of_row(), Vec::new());
        while SystemClock.now() < end {
            waits_ms.push(timed_ms(|| {
                fs::write(&new, [b'x'; 2000]).and_then(|()| fs::rename(&new, &page))
            })?);
            SystemClock.sleep(CALL_INTERVAL);
        }
        Ok(waits_ms)
    })?;
    add("p50, ms", percentile(waits_ms.iter().copied(), 50));
    add("p95, ms", percentile(waits_ms, 95));
    Ok(())
}

/// The writer has synced its header, and appends 6 MiB/s. The removal ends early if the row's time is over.
fn remove_beside_writer(lab: &SiteLab, paths: &[PathBuf], add: &mut dyn FnMut(&str, f64)) -> Result<()> {
    let (old, contents) = (paths[1].join("old"), DistinctFiles::new(200, 2000));
    contents.write_into(&old)?;
    lab.sync_all(1)?;
    lab.settle()?;
    let (mut recording, block) = (
        synced_file(&paths[1].join("recording"), b"header")?,
        random_bytes(128 << 10),
    );
    let append = |_| recording.write_all(&block);
    let mut removed = 0;
    let took_ms = beside_database_and_writer(&paths[1], write_interval(block.len(), 6), append, add, || {
        let end = lab.end_of_row();
        timed_ms(|| {
            for (name, _) in contents.iter().take_while(|_| SystemClock.now() < end) {
                fs::remove_file(old.join(name))?;
                removed += 1;
            }
            Ok(())
        })
    })?;
    add("removed of 200", f64::from(removed));
    add("time, ms", took_ms);
    Ok(())
}
