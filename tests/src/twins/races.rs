//! Threads read, map and stat a file while one thread overwrites it. As on ext4, none may get bytes from before a write
//! that has returned.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::{scope, sleep};
use std::time::Duration;

use rand::RngExt as _;

use crate::Seed;
use crate::sys::MappedFile;

/// Only the first pages of the file change, so the threads often meet.
const PAGES: usize = 8;
const FILE_BYTES: u64 = 2 << 20;
const PAGE_BYTES: usize = 4096;
/// A local reader leaves processor time to the writer.
const LOCAL_PAUSE: Duration = Duration::from_micros(500);
/// Each call on another node costs the writer a commit.
const REMOTE_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy)]
pub struct WriteRace {
    pub writes: u64,
    /// Of each write. It begins at the start of a page.
    pub write_bytes: usize,
}

/// How often a thread has got old bytes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct OldReads {
    pub by_call: u64,
    pub by_mapping: u64,
}

/// The ways in which a thread can read the file.
struct RaceReader {
    files: [File; 2],
    mapping: MappedFile,
}

impl RaceReader {
    fn open(path: &Path) -> Self {
        let files = [true, false].map(|writes| File::options().read(true).write(writes).open(path).unwrap());
        let mapping = MappedFile::read_only(&files[0], PAGES * PAGE_BYTES).unwrap();
        Self { files, mapping }
    }

    fn read(&self, page: usize, way: usize) -> u64 {
        let (at, mut bytes) = (page * PAGE_BYTES, [0; 8]);
        match self.files.get(way) {
            Some(file) => file.read_exact_at(&mut bytes, at as u64).unwrap(),
            None => bytes.copy_from_slice(&self.mapping.read(at..at + 8)),
        }
        u64::from_le_bytes(bytes)
    }
}

const MAPPING_WAY: usize = 2;

/// Each write fills its bytes with its number.
struct RaceState {
    /// For each page: the numbers of the last write that has begun, and of the last one that has returned.
    pages: Vec<[AtomicU64; 2]>,
    /// By the way of reading.
    old_reads: [AtomicU64; 3],
    last_page: AtomicU64,
    is_over: AtomicBool,
}

impl RaceState {
    fn check(&self, reader: &RaceReader, page: usize, way: usize) {
        let [begun, returned] = &self.pages[page];
        let expected = returned.load(SeqCst);
        // During a write, ext4 can give a mixture of old and new bytes.
        if reader.read(page, way) != expected && begun.load(SeqCst) == expected {
            self.old_reads[way].fetch_add(1, SeqCst);
        }
    }

    fn keep_reading(&self, path: &Path, way: usize, pause: Duration, is_checked: bool) {
        let reader = RaceReader::open(path);
        // The read-ahead for a neighbour fetches the page that is being written.
        for distance in (0..4).cycle().take_while(|_| !self.is_over.load(SeqCst)) {
            let page = (self.last_page.load(SeqCst) as usize).saturating_sub(distance);
            if is_checked {
                self.check(&reader, page, way);
            } else {
                reader.read(page, way);
            }
            if distance == 0 {
                reader.files[0].metadata().unwrap();
            }
            sleep(pause);
        }
    }
}

impl WriteRace {
    /// Plays the race on a new file in `dir`. `remote` is the same directory on another node.
    #[must_use]
    pub fn play(self, dir: &Path, remote: Option<&Path>) -> OldReads {
        let name = format!("race-{}", self.write_bytes);
        let (path, remote) = (&dir.join(&name), remote.map(|dir| dir.join(&name)));
        File::create(path).unwrap().set_len(FILE_BYTES).unwrap();
        let state = &RaceState {
            pages: (0..PAGES).map(|_| Default::default()).collect(),
            old_reads: Default::default(),
            last_page: AtomicU64::new(0),
            is_over: AtomicBool::new(false),
        };
        scope(|scope| {
            for way in 0..=MAPPING_WAY {
                scope.spawn(move || state.keep_reading(path, way, LOCAL_PAUSE, true));
                if let Some(remote) = &remote {
                    // A mapping may show the change of another node a moment later.
                    scope.spawn(move || state.keep_reading(remote, way, REMOTE_PAUSE, way != MAPPING_WAY));
                }
            }
            let written = scope.spawn(|| self.write(path, state)).join();
            state.is_over.store(true, SeqCst);
            written.unwrap();
        });
        let [by_writable, by_read_only, by_mapping] =
            state.old_reads.each_ref().map(|count| count.load(SeqCst));
        OldReads {
            by_call: by_writable + by_read_only,
            by_mapping,
        }
    }

    fn write(self, path: &Path, state: &RaceState) {
        let (own, mut seed) = (RaceReader::open(path), Seed::new());
        for number in 1..=self.writes {
            let page = seed.random_range(0..PAGES);
            let [begun, returned] = &state.pages[page];
            state.last_page.store(page as u64, SeqCst);
            begun.store(number, SeqCst);
            let bytes = number.to_le_bytes().repeat(self.write_bytes / 8);
            own.files[0]
                .write_all_at(&bytes, (page * PAGE_BYTES) as u64)
                .unwrap();
            returned.store(number, SeqCst);
            state.check(&own, page, seed.random_range(0..=MAPPING_WAY));
        }
    }
}
