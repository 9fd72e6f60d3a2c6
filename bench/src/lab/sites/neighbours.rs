//! Host 2 syncs 4 KiB about five times a second, as a database does. Another program writes as fast as it can.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{SingleRow, SiteLab, random_bytes, synced_file, timed_ms};
use crate::clock::{Clock as _, SystemClock};
use crate::lab::aged::join;
use crate::lab::figures::{mib, percentile};
use crate::{Error, Result};

#[derive(Clone, Copy)]
pub(super) struct BulkWriter {
    host: usize,
    makes_files: bool,
}

pub(super) const BULK_ROWS: [(&str, BulkWriter); 4] = [
    (
        "sync_beside_copy",
        BulkWriter {
            host: 0,
            makes_files: false,
        },
    ),
    (
        "sync_beside_own_copy",
        BulkWriter {
            host: 1,
            makes_files: false,
        },
    ),
    (
        "sync_beside_files",
        BulkWriter {
            host: 0,
            makes_files: true,
        },
    ),
    (
        "sync_beside_own_files",
        BulkWriter {
            host: 1,
            makes_files: true,
        },
    ),
];
/// Copies 256 MiB of words on host 1.
pub(super) const TEXT_ROW: (&str, SingleRow) = ("text_copy", |lab, paths, add| {
    let word = |byte| format!("{:x} ", u32::from(byte).pow(3)).into_bytes();
    let text = Vec::from_iter(random_bytes(1 << 20).into_iter().flat_map(word).take(1 << 20)).repeat(256);
    let used_bytes = || lab.hosts.first()?.device_used_bytes();
    lab.settle()?;
    let (before, start) = (used_bytes()?, SystemClock.now());
    synced_file(&paths[0].join("text"), &text)?;
    add(
        "MiB/s",
        mib(text.len() as u64) / (SystemClock.now() - start).as_secs_f64(),
    );
    lab.settle()?;
    add(
        "stored for a byte",
        used_bytes()?.saturating_sub(before) as f64 / text.len() as f64,
    );
    Ok(())
});

/// A filesystem that only fills the page cache would take minutes to write more.
const BULK_BYTES_PER_S_MAX: u64 = 16 << 20;

impl BulkWriter {
    /// Returns MiB per second, including a last sync.
    fn write(self, directory: &Path, end: Duration) -> io::Result<f64> {
        fs::create_dir(directory)?;
        let block = random_bytes(if self.makes_files { 12_000 } else { 1 << 20 });
        let (start, mut bytes, mut file) = (SystemClock.now(), 0, File::create(directory.join("first"))?);
        while SystemClock.now() < end && bytes < BULK_BYTES_PER_S_MAX * ((end - start).as_secs() + 1) {
            if self.makes_files {
                file = File::create(directory.join(bytes.to_string()))?;
            }
            file.write_all(&block)?;
            bytes += block.len() as u64;
        }
        file.sync_all()?;
        Ok(mib(bytes) / (SystemClock.now() - start).as_secs_f64())
    }
}

pub(super) fn measure(
    lab: &SiteLab,
    paths: &[PathBuf],
    bulk: BulkWriter,
    add: &mut dyn FnMut(&str, f64),
) -> Result<()> {
    let write = |name, end| {
        bulk.write(&paths[bulk.host].join(name), end)
            .map_err(Error::io("write", name))
    };
    let database = File::create(paths[1].join("database")).map_err(Error::io("make", "database"))?;
    let sync = || {
        timed_ms(|| {
            database
                .write_all_at(&[1; 4096], 0)
                .and_then(|()| database.sync_data())
        })
    };
    let written_bytes = || Ok::<_, Error>(lab.hosts.first()?.device_counters()?.written_bytes);
    lab.settle()?;
    let alone = write("alone", lab.end_of_row())?;
    lab.settle()?;
    // The database runs before the copy begins.
    for _ in 0..2 {
        sync()?;
    }
    let (end, mut rng) = (lab.end_of_row(), StdRng::seed_from_u64(0));
    let (mut waits_ms, mut ahead_kib) = (Vec::new(), Vec::new());
    let beside = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write("beside", end));
        while SystemClock.now() < end {
            let before = written_bytes()?;
            waits_ms.push(sync()?);
            ahead_kib.push((written_bytes()? - before) as f64 / 1024.0);
            // A fixed pause would always meet the same moment of the throttle's time slice.
            SystemClock.sleep(Duration::from_millis(rng.random_range(100..300)));
        }
        join(writer)
    })?;
    add("p50, ms", percentile(waits_ms.iter().copied(), 50));
    add("p95, ms", percentile(waits_ms, 95));
    add("p95 of KiB ahead", percentile(ahead_kib, 95));
    add("writer, MiB/s", beside);
    add("writer against its rate alone", beside / alone);
    Ok(())
}
