//! The files in a chunk store's directory: the packs, and a few notes.
//!
//! A *pack* is a large, numbered, append-only file that holds many chunks. A store may have thousands, so
//! only the most recently used ones stay open. Handles are shared, so a reader can finish although its pack
//! has left this *cache* of open packs, or has been removed. A running store never uses a pack's number
//! twice, so a cached handle is never that of another pack.
//!
//! A *note* is a small file beside the packs, such as the list of damaged chunks or the progress of scrubbing
//! (the regular read of all chunks). A note is either replaced atomically and durably, or overwritten without
//! a sync and protected by a checksum. No chunk depends on a note.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use raftstore::disk::{Disk, DiskFile, Open, Space};

use super::format::{BLOCK_BYTES, pack_name};

/// File name prefix of damaged packs that were moved aside. The number of the pack follows.
const SET_ASIDE: &str = "damaged-";
/// Packs kept open for reading. An open can wait for the device. So only these packs can serve a read from
/// the page cache on the thread that received the request, which must never block.
pub(super) const OPEN_FILES_MAX: usize = 128;

pub(super) struct PackFiles {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The open packs with their numbers, least recently used first.
    open: Mutex<VecDeque<(u32, Arc<dyn DiskFile>)>>,
    /// How many packs were removed. It changes only under the lock of `open`.
    removals: AtomicU64,
}

impl PackFiles {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        Self {
            disk,
            dir,
            open: Mutex::new(VecDeque::new()),
            removals: AtomicU64::new(0),
        }
    }

    pub(super) fn path(&self, pack: u32) -> PathBuf {
        self.dir.join(pack_name(pack))
    }

    /// Opens an existing pack.
    pub(super) fn get(&self, pack: u32) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = self.get_open(pack) {
            return Ok(file);
        }

        let removals_before = self.removals.load(Ordering::Acquire);
        let file = self.disk.open(&self.path(pack), Open::Existing)?;
        self.remember(pack, Arc::clone(&file), removals_before);
        Ok(file)
    }

    /// Returns a pack only if it is open already, because an open can wait for the device.
    pub(super) fn get_open(&self, pack: u32) -> Option<Arc<dyn DiskFile>> {
        let mut open = self.open.lock();
        let position = open.iter().rposition(|(number, _)| *number == pack)?;
        let (_, file) = open.remove(position)?;
        open.push_back((pack, Arc::clone(&file)));
        Some(file)
    }

    /// Creates a pack, and makes its name durable.
    pub(super) fn create(&self, pack: u32) -> io::Result<Arc<dyn DiskFile>> {
        let removals_before = self.removals.load(Ordering::Acquire);
        let file = self.disk.open(&self.path(pack), Open::New)?;
        self.disk.sync_dir(&self.dir)?;
        self.remember(pack, Arc::clone(&file), removals_before);
        Ok(file)
    }

    /// Removes a pack. Readers that have it open can still read it. The removal is not synced: if a crash
    /// brings the pack back, each of its chunks has a newer record, which wins, or was no longer needed here,
    /// and is dropped again.
    pub(super) fn remove(&self, pack: u32) -> io::Result<()> {
        // The name goes first, so that nobody can open the pack after it has left the cache.
        let removed = self.disk.remove(&self.path(pack));

        let mut open = self.open.lock();
        self.removals.fetch_add(1, Ordering::Release);
        let position = open.iter().position(|(number, _)| *number == pack);
        let cached = position.and_then(|position| open.remove(position));

        // The last close frees the file's blocks, which can wait for the device.
        drop(open);
        drop(cached);
        removed
    }

    /// Renames a pack without a readable chunk, so that an administrator can examine it. Recovery calls this.
    /// The rename is not synced: after a crash, the next recovery finds the same pack again.
    pub(super) fn set_aside(&self, pack: u32) -> io::Result<()> {
        self.disk
            .rename(&self.path(pack), &self.dir.join(format!("{SET_ASIDE}{pack:08x}")))
    }

    /// Replaces a note atomically and durably.
    pub(super) fn replace_note(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let draft = self.dir.join(format!("{name}.new"));
        raftstore::disk::replace_through(&*self.disk, &draft, &self.dir.join(name), bytes, None)
    }

    /// Overwrites a note with these numbers and their checksum. There is no sync, so a power cut may damage
    /// the note, and [`PackFiles::load_numbers`] then ignores it.
    pub(super) fn save_numbers(&self, name: &str, numbers: &[u64]) -> io::Result<()> {
        let mut bytes: Vec<_> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());

        self.disk
            .open(&self.dir.join(name), Open::Any)?
            .write_all_at(&bytes, 0)
    }

    /// What [`PackFiles::save_numbers`] has written. `None` if the note is missing or damaged.
    pub(super) fn load_numbers<const COUNT: usize>(&self, name: &str) -> Option<[u64; COUNT]> {
        let note_bytes = size_of::<[u64; COUNT]>() + size_of::<u32>();
        let note = self.note(name, note_bytes).ok()??;
        let (bytes, crc) = note.split_last_chunk()?;
        if note.len() != note_bytes || crc32fast::hash(bytes) != u32::from_le_bytes(*crc) {
            return None;
        }

        let numbers: [_; COUNT] = bytes.as_chunks().0.try_into().ok()?;
        Some(numbers.map(u64::from_le_bytes))
    }

    /// The first `bytes_max` bytes of a note; `None` if there is no such file.
    pub(super) fn note(&self, name: &str, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
        let file = match self.disk.open(&self.dir.join(name), Open::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut bytes = vec![0; file.len()?.min(bytes_max as u64) as usize];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(Some(bytes))
    }

    /// The size and the free space of the filesystem under the store.
    pub(super) fn space(&self) -> io::Result<Space> {
        self.disk.space(&self.dir)
    }

    pub(super) fn available_bytes(&self) -> io::Result<u64> {
        Ok(self.disk.space(&self.dir)?.available_bytes)
    }

    /// Adds an open pack to the cache, unless another thread has done so meanwhile. Evicts the least recently
    /// used one. `removals_before` is the count of removals from before the open.
    fn remember(&self, pack: u32, file: Arc<dyn DiskFile>, removals_before: u64) {
        let mut open = self.open.lock();
        // This very pack may have been removed, and a cached handle would keep its space in use. The count
        // does not tell which pack has gone, so any removal prevents the caching. That costs only another
        // open.
        if self.removals.load(Ordering::Acquire) != removals_before {
            return;
        }

        if open.iter().all(|(number, _)| *number != pack) {
            open.push_back((pack, file));
        }
        if open.len() > OPEN_FILES_MAX {
            open.pop_front();
        }
    }
}

/// Byte offset of a block.
pub(super) fn at_block(block: u32) -> u64 {
    u64::from(block) * BLOCK_BYTES as u64
}

/// The size of so many blocks.
pub(super) fn bytes_of_blocks(blocks: u32) -> u64 {
    at_block(blocks)
}
