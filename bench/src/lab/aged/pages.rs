//! A file of pages. It remembers the last write to each page, so that every read is verified.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::clock::{Clock as _, SystemClock};
use crate::layer::{Files, Open, OpenFile, read_all, write_all};
use crate::pattern::Pattern;
use crate::{Error, Result};

/// Size of sequential reads and writes.
pub const BLOCK_BYTES: u64 = 1 << 20;

pub struct PageFile {
    name: String,
    page_bytes: usize,
    pattern: Pattern,
    rng: StdRng,
    block: Vec<u8>,
    /// The number of the last write to each page. `None` if that write or its sync has failed.
    versions: Vec<Option<u64>>,
}

impl PageFile {
    /// Writes and syncs a file of at least one page.
    pub fn create(dir: &dyn Files, name: String, bytes: u64, page_bytes: u64, seed: u64) -> Result<Self> {
        let mut rng = StdRng::seed_from_u64(seed);
        // It differs from file to file, so that a page of another file is wrong.
        let version = rng.random();
        let mut this = Self {
            name,
            page_bytes: page_bytes as usize,
            pattern: Pattern::new(seed, true),
            rng,
            block: vec![0; BLOCK_BYTES as usize],
            versions: vec![Some(version); (bytes / page_bytes).max(1) as usize],
        };
        let mut file = this.open(dir, Open::FRESH)?;
        for pages in this.blocks() {
            this.write(&mut *file, pages, version)?;
        }
        file.fsync().map_err(Error::io("sync", &this.name))?;
        Ok(this)
    }

    pub fn pages(&self) -> usize {
        self.versions.len()
    }

    pub fn bytes(&self) -> u64 {
        self.offset(self.pages())
    }

    fn offset(&self, page: usize) -> u64 {
        page as u64 * self.page_bytes as u64
    }

    /// The pages of each block, from the start of the file to its end.
    pub fn blocks(&self) -> impl Iterator<Item = Range<usize>> + use<> {
        let (pages, step) = (self.pages(), self.block.len() / self.page_bytes);
        (0..pages)
            .step_by(step)
            .map(move |first| first..pages.min(first + step))
    }

    fn open(&self, dir: &dyn Files, how: Open) -> Result<Box<dyn OpenFile>> {
        dir.open(&self.name, how).map_err(Error::io("open", &self.name))
    }

    pub fn open_to_write(&self, dir: &dyn Files) -> Result<Box<dyn OpenFile>> {
        self.open(
            dir,
            Open {
                write: true,
                ..Open::READ
            },
        )
    }

    /// Opens the file for reading, and drops its pages from the cache of this mount.
    pub fn open_uncached(&self, dir: &dyn Files) -> Result<Box<dyn OpenFile>> {
        let mut file = self.open(dir, Open::READ)?;
        file.drop_cache()
            .map_err(Error::io("drop the cache of", &self.name))?;
        Ok(file)
    }

    fn write(&mut self, file: &mut dyn OpenFile, pages: Range<usize>, version: u64) -> Result<()> {
        let start = self.offset(pages.start);
        let block = &mut self.block[..pages.len() * self.page_bytes];
        for (bytes, offset) in block
            .chunks_mut(self.page_bytes)
            .zip((start..).step_by(self.page_bytes))
        {
            self.pattern.stamp(bytes, offset, version);
        }
        write_all(file, block, start).map_err(Error::io("write", &self.name))
    }

    /// Overwrites `count` random pages, and syncs them.
    pub fn commit(&mut self, file: &mut dyn OpenFile, count: u64, skewed: bool) -> Result<CommitTime> {
        let start = SystemClock.now();
        let mut written = Vec::new();
        for _ in 0..count {
            let page = choose_page(&mut self.rng, self.versions.len(), skewed);
            let version = self.rng.random();
            self.versions[page] = None;
            self.write(file, page..page + 1, version)?;
            written.push((page, version));
        }
        let sync_start = SystemClock.now();
        file.fdatasync().map_err(Error::io("sync", &self.name))?;
        let end = SystemClock.now();
        for (page, version) in written {
            self.versions[page] = Some(version);
        }
        Ok(CommitTime {
            sync: end - sync_start,
            whole: end - start,
        })
    }

    /// Reads these pages with one call, and verifies them.
    pub fn read(&self, file: &mut dyn OpenFile, pages: Range<usize>, buffer: &mut Vec<u8>) -> Result<()> {
        buffer.resize(pages.len() * self.page_bytes, 0);
        read_all(file, buffer, self.offset(pages.start)).map_err(Error::io("read", &self.name))?;
        buffer
            .chunks(self.page_bytes)
            .zip(pages)
            .try_for_each(|(bytes, page)| {
                let offset = self.offset(page);
                let checked = self.pattern.check(bytes, offset, self.versions[page]);
                checked.map_err(|what| Error::Verify {
                    file: self.name.clone(),
                    offset,
                    what,
                })
            })
    }

    pub fn verify(&self, dir: &dyn Files) -> Result<()> {
        let (mut file, mut buffer) = (self.open_uncached(dir)?, Vec::new());
        self.blocks()
            .try_for_each(|pages| self.read(&mut *file, pages, &mut buffer))
    }
}

pub struct CommitTime {
    pub sync: Duration,
    /// The writes and their sync. A filesystem can make its caller wait in either.
    pub whole: Duration,
}

/// In a skewed load, each tenth page is hot. So a store gains only if it separates them from the cold ones.
pub fn choose_page(rng: &mut StdRng, pages: usize, skewed: bool) -> usize {
    let page = rng.random_range(0..pages);
    // A tenth of the remaining ninth is hot too, which gives 90 %.
    if skewed && rng.random_ratio(8, 9) {
        page - page % 10
    } else {
        page
    }
}
