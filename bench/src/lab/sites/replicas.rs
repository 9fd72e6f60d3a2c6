//! One program on each of three hosts makes a call in a shared directory, and rests. None syncs.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{SiteLab, timed_ms};
use crate::clock::{Clock as _, SystemClock};
use crate::lab::aged::in_parallel;
use crate::lab::figures::percentile;
use crate::{Result, files};

pub(super) const QUIET_ROW: &str = "quiet_creates";
/// After this time, Bramble lets the kernel cache for longest.
const QUIET_SECONDS: u32 = 33;
const SHARED_FILES: usize = 60;
const CONTENTS: [u8; 2000] = [b'x'; 2000];
const LINE_BYTES: usize = 150;

pub(super) type ReplicaCall = fn(&mut Replica) -> io::Result<()>;

pub(super) const REPLICA_ROWS: [(&str, ReplicaCall); 8] = [
    ("new_files", |replica| fs::write(replica.new_path(), CONTENTS)),
    ("bulk_files", |replica| {
        replica.rests = false;
        fs::write(replica.new_path(), CONTENTS)
    }),
    ("cache", |replica| replica.use_cache()),
    ("session", |replica| {
        let number = replica.any_file();
        replica.use_session(number)
    }),
    ("sticky_session", |replica| {
        let number = replica.any_file() / 3 * 3 + replica.host;
        replica.use_session(number)
    }),
    ("shared_lock", |replica| {
        let mut file = File::open(replica.directory.join("0"))?;
        file.lock_shared()?;
        file.read_to_end(&mut Vec::new()).map(drop)
    }),
    ("one_log", |replica| {
        replica.log.write_all(&CONTENTS[..LINE_BYTES])
    }),
    ("followed_log", |replica| match replica.host {
        0 => replica.log.write_all(&CONTENTS[..LINE_BYTES]),
        _ => replica.log.metadata().map(drop),
    }),
];

pub(super) struct Replica<'a> {
    host: usize,
    directory: &'a Path,
    log: File,
    rng: StdRng,
    rests: bool,
}

impl Replica<'_> {
    fn any_file(&mut self) -> usize {
        self.rng.random_range(0..SHARED_FILES)
    }

    fn new_path(&mut self) -> PathBuf {
        self.directory.join(format!("new{:x}", self.rng.random::<u64>()))
    }

    fn use_cache(&mut self) -> io::Result<()> {
        let path = self.directory.join(self.any_file().to_string());
        let outcome = if self.rng.random_ratio(1, 10) {
            let new = self.new_path();
            fs::write(&new, CONTENTS).and_then(|()| fs::rename(new, path))
        } else {
            fs::read(path).map(drop)
        };
        // GlusterFS can miss a file that another host has just replaced. For a cache, that is no failure.
        outcome.or_else(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::StaleNetworkFileHandle => Ok(()),
            _ => Err(error),
        })
    }

    fn use_session(&self, number: usize) -> io::Result<()> {
        let mut file = File::options()
            .read(true)
            .write(true)
            .open(self.directory.join(number.to_string()))?;
        file.lock()?;
        file.read_to_end(&mut Vec::new())?;
        file.write_all_at(&CONTENTS, 0)
    }
}

pub(super) fn measure(
    lab: &SiteLab,
    paths: &[PathBuf],
    call: ReplicaCall,
    add: &mut dyn FnMut(&str, f64),
) -> Result<()> {
    for number in 0..SHARED_FILES {
        timed_ms(|| fs::write(paths[0].join(number.to_string()), CONTENTS))?;
    }
    let mut replicas = Vec::new();
    for (host, directory) in paths.iter().enumerate() {
        replicas.push(Replica {
            host,
            directory,
            log: files::append_to(&directory.join("log"))?,
            rng: StdRng::seed_from_u64(host as u64),
            rests: true,
        });
    }
    lab.settle()?;
    let (first_index, end) = (lab.log_index(), lab.end_of_row());
    let waits_ms = in_parallel(replicas, |mut replica| {
        let mut waits_ms = Vec::new();
        while SystemClock.now() < end {
            waits_ms.push(timed_ms(|| call(&mut replica))?);
            if replica.rests {
                SystemClock.sleep(Duration::from_millis(replica.rng.random_range(10..=30)));
            }
        }
        Ok(waits_ms)
    })?
    .concat();
    let calls = waits_ms.len() as f64;
    add("calls", calls);
    add("p95, ms", percentile(waits_ms.iter().copied(), 95));
    add("longest, ms", percentile(waits_ms, 100));
    if let (Some(first), Some(last)) = (first_index, lab.log_index()) {
        add("log entries a call", (last - first) as f64 / calls);
    }
    Ok(())
}

/// All hosts have added files to a directory, and then only read it. Returns the longest of three simultaneous creates.
pub(super) fn quiet_creates_ms(paths: &[PathBuf]) -> Result<f64> {
    for (number, path) in paths.iter().cycle().take(6).enumerate() {
        files::write(&path.join(number.to_string()), "old")?;
    }
    for _ in 0..=QUIET_SECONDS {
        SystemClock.sleep(Duration::from_secs(1));
        for path in paths {
            files::read(&path.join("0"))?;
        }
    }
    let waits_ms = in_parallel(paths.iter().enumerate(), |(host, path)| {
        timed_ms(|| fs::write(path.join(format!("new{host}")), CONTENTS))
    })?;
    Ok(percentile(waits_ms, 100))
}
