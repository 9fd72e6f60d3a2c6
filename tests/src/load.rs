//! Work that records what was acknowledged, to be checked after a fault.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::{Node, wait_for_progress};

/// Length of a record, bytes.
const RECORD_BYTES: usize = 64;

/// Writes numbered records to a file and creates numbered names, and syncs each of them. Continues after
/// errors, as an application does that reopens its files. Remembers what was acknowledged.
pub struct Worker {
    rel: PathBuf,
    acknowledged: Arc<Acknowledged>,
    thread: Option<JoinHandle<()>>,
}

/// What was acknowledged to a worker.
#[derive(Debug, Default)]
struct Acknowledged {
    /// Number of records that are synced.
    records: AtomicU64,
    /// Number of names that are created and synced.
    names: AtomicU64,
    /// Number of names that the worker has tried to create.
    names_tried: AtomicU64,
    errors: AtomicU64,
    /// The newest error, and its time.
    last_error: Mutex<Option<(Instant, io::Error)>>,
    /// Longest time between two acknowledged records, in milliseconds.
    gap_ms: AtomicU64,
    stop: AtomicBool,
}

impl Worker {
    /// Starts to work in the new directory `rel` of the filesystem at `mount`.
    ///
    /// # Panics
    /// If the directory cannot be made.
    #[must_use]
    pub fn start(mount: &Path, rel: &str) -> Self {
        let dir = mount.join(rel);
        fs::create_dir_all(dir.join("names")).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
        let acknowledged = Arc::new(Acknowledged::default());
        let shared = acknowledged.clone();
        let thread = std::thread::spawn(move || work(&dir, &shared));
        Self {
            rel: rel.into(),
            acknowledged,
            thread: Some(thread),
        }
    }

    /// Starts a worker on each node, in a new directory with `prefix` and the node's name.
    #[must_use]
    pub fn start_on_each(nodes: &[Node], prefix: &str) -> Vec<Self> {
        let start = |node: &Node| Self::start(&node.mount, &format!("{prefix}-{}", node.name));
        nodes.iter().map(start).collect()
    }

    /// Number of records that were acknowledged so far.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.records.load(Ordering::Acquire)
    }

    /// Number of errors so far.
    #[must_use]
    pub fn errors(&self) -> u64 {
        self.acknowledged.errors.load(Ordering::Acquire)
    }

    /// Returns the longest wait for a record since the last call. A wait that has not ended yet counts in the
    /// next call.
    #[must_use]
    pub fn take_longest_gap(&self) -> Duration {
        Duration::from_millis(self.acknowledged.gap_ms.swap(0, Ordering::AcqRel))
    }

    /// Waits until `more` additional records are acknowledged.
    ///
    /// # Panics
    /// If that takes more than `limit`.
    pub fn wait_progress(&self, more: u64, limit: Duration) {
        let goal = self.acknowledged() + more;
        let start = Instant::now();
        wait_for_progress(
            &format!("{more} more records in {}", self.rel.display()),
            limit,
            || {
                let is_done = self.acknowledged() >= goal;
                // A fault causes errors for a moment. A worker that gets them for this long is not merely slow.
                if !is_done
                    && start.elapsed() >= limit
                    && let Some((at, error)) = &*self.acknowledged.last_error.lock().unwrap()
                {
                    assert!(*at < start + limit / 2, "{}: {error}", self.rel.display());
                }
                is_done.then_some(())
            },
        );
    }

    /// Stops the work. A call that was in progress may or may not have taken effect.
    pub fn stop(&mut self) {
        self.acknowledged.stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }

    /// Checks through another mount, or after a restart, that everything acknowledged is there. Also checks
    /// that the names are a prefix of those that the worker tried to create.
    ///
    /// # Panics
    /// If something is missing or out of order.
    pub fn check(&self, mount: &Path) {
        let dir = mount.join(&self.rel);
        let records = self.acknowledged();
        let bytes = fs::read(dir.join("records")).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
        let expected: Vec<u8> = (0..records).flat_map(record).collect();
        let same = bytes
            .iter()
            .zip(&expected)
            .take_while(|(found, expected)| found == expected)
            .count();
        assert!(
            same == expected.len(),
            "{}: record {} of {records} was synced, but is not there; the file has {} bytes",
            dir.display(),
            same / RECORD_BYTES,
            bytes.len()
        );
        // Before the listing, because the worker may still run.
        let acknowledged = self.acknowledged.names.load(Ordering::Acquire);
        let mut names: Vec<u64> = fs::read_dir(dir.join("names"))
            .unwrap()
            .map(|entry| entry.unwrap().file_name().to_str().unwrap().parse().unwrap())
            .collect();
        names.sort_unstable();
        let made = names.len() as u64;
        assert!(
            names.iter().copied().eq(0..made),
            "{}: names are missing: {names:?}",
            dir.display()
        );
        assert!(
            made >= acknowledged,
            "{}: {made} names are left of {acknowledged} synced ones",
            dir.display()
        );
        assert!(made <= self.acknowledged.names_tried.load(Ordering::Acquire));
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.acknowledged.stop.store(true, Ordering::Release);
    }
}

fn record(number: u64) -> [u8; RECORD_BYTES] {
    let mut record = [b'.'; RECORD_BYTES];
    let text = format!("{number:020} {:020}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    record[..text.len()].copy_from_slice(text.as_bytes());
    record[RECORD_BYTES - 1] = b'\n';
    record
}

fn work(dir: &Path, acknowledged: &Acknowledged) {
    let mut last = Instant::now();
    while !acknowledged.stop.load(Ordering::Acquire) {
        if let Err(error) = work_until_error(dir, acknowledged, &mut last) {
            *acknowledged.last_error.lock().unwrap() = Some((Instant::now(), error));
            acknowledged.errors.fetch_add(1, Ordering::AcqRel);
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

fn work_until_error(dir: &Path, acknowledged: &Acknowledged, last: &mut Instant) -> io::Result<()> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(dir.join("records"))?;
    let names = dir.join("names");
    while !acknowledged.stop.load(Ordering::Acquire) {
        let number = acknowledged.records.load(Ordering::Acquire);
        file.write_all_at(&record(number), number * RECORD_BYTES as u64)?;
        file.sync_data()?;
        acknowledged.records.store(number + 1, Ordering::Release);
        let gap = u64::try_from(last.elapsed().as_millis()).unwrap_or(u64::MAX);
        *last = Instant::now();
        acknowledged.gap_ms.fetch_max(gap, Ordering::AcqRel);
        if number.is_multiple_of(4) {
            make_name(&names, acknowledged)?;
        }
    }
    Ok(())
}

fn make_name(names: &Path, acknowledged: &Acknowledged) -> io::Result<()> {
    let number = acknowledged.names.load(Ordering::Acquire);
    acknowledged.names_tried.fetch_max(number + 1, Ordering::AcqRel);
    // After an error, the name may exist already.
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o644)
        .open(names.join(number.to_string()))?;
    file.sync_all()?;
    acknowledged.names.store(number + 1, Ordering::Release);
    Ok(())
}
