//! A [`Disk`] that reads from a store's device, and keeps everything that is written in memory.
//!
//! Opening a journal or a chunk store writes, for example to cut off a torn record or to prepare a segment.
//! But `bramble export` must not change a store, which may be the last copy, or lie on a read-only device.
//! Through this disk, the usual code can open it all the same. (It is unrelated to the overlay of uncommitted
//! changes in the write-behind layer.)
//!
//! It is copy-on-write at two levels. A table of paths records which files were created, renamed or removed.
//! Each file has the pages that were written, and reads all others from the device. The device is only ever
//! opened for reading. Only what opening a store needs is supported: directories cannot be renamed or
//! removed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use raftstore::disk::{Disk, DiskFile, Open, Space};

/// Changes are kept in pages of this size.
const PAGE_BYTES: usize = 4096;

pub struct OverlayDisk {
    base: Arc<dyn Disk>,
    changes: Mutex<Changes>,
}

#[derive(Default)]
struct Changes {
    /// Files that were opened here, by their present path; `None` for a removed one.
    files: BTreeMap<PathBuf, Option<Arc<ChangedFile>>>,
    /// Directories that were created here.
    dirs: BTreeSet<PathBuf>,
}

/// The state of a file that all its handles share. It follows the file through renames.
struct ChangedFile {
    /// Its path on the device; `None` for a new file.
    origin: Option<PathBuf>,
    pages: Mutex<Pages>,
}

#[derive(Default)]
struct Pages {
    /// Length of the file, if that was changed.
    len: Option<u64>,
    /// The shortest length to which the file was ever cut. The device's bytes count only up to here, so that
    /// they do not come back when the file grows again.
    origin_end: Option<u64>,
    /// Written pages, by their number. `None` is a page of zeros.
    written: BTreeMap<u64, Option<Box<[u8; PAGE_BYTES]>>>,
}

/// An open file.
struct OverlayFile {
    /// The device's file.
    base: Option<Arc<dyn DiskFile>>,
    changed: Arc<ChangedFile>,
}

fn error(kind: io::ErrorKind, path: &Path) -> io::Error {
    io::Error::new(kind, path.display().to_string())
}

impl OverlayDisk {
    /// Never writes to `base`.
    #[must_use]
    pub fn new(base: Arc<dyn Disk>) -> Self {
        Self {
            base,
            changes: Mutex::default(),
        }
    }

    /// The file that is at `path` now. A file of the device is entered in `changes` at its first use.
    fn resolve(&self, changes: &mut Changes, path: &Path) -> io::Result<Arc<ChangedFile>> {
        match changes.files.get(path) {
            Some(Some(changed)) => return Ok(Arc::clone(changed)),
            Some(None) => return Err(error(io::ErrorKind::NotFound, path)),
            None => {}
        }

        // Fails if the device has no such file either.
        self.base.open(path, Open::Read)?;
        let changed = Arc::new(ChangedFile {
            origin: Some(path.to_owned()),
            pages: Mutex::default(),
        });
        changes.files.insert(path.to_owned(), Some(Arc::clone(&changed)));
        Ok(changed)
    }
}

impl Disk for OverlayDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let mut changes = self.changes.lock();
        let changed = match (self.resolve(&mut changes, path), how) {
            (Ok(_), Open::New) => return Err(error(io::ErrorKind::AlreadyExists, path)),
            (Ok(changed), _) => changed,
            (Err(error), Open::New | Open::Any) if error.kind() == io::ErrorKind::NotFound => {
                let changed = Arc::new(ChangedFile {
                    origin: None,
                    pages: Mutex::default(),
                });
                changes.files.insert(path.to_owned(), Some(Arc::clone(&changed)));
                changed
            }
            (Err(error), _) => return Err(error),
        };

        let base = match &changed.origin {
            Some(origin) => Some(self.base.open(origin, Open::Read)?),
            None => None,
        };
        Ok(Arc::new(OverlayFile { base, changed }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let changes = self.changes.lock();
        let mut names: BTreeSet<String> = match self.base.list(dir) {
            Ok(names) => names.into_iter().collect(),
            Err(error) if error.kind() == io::ErrorKind::NotFound && changes.dirs.contains(dir) => {
                BTreeSet::new()
            }
            Err(error) => return Err(error),
        };

        for (path, file) in changes
            .files
            .iter()
            .filter(|(path, _)| path.parent() == Some(dir))
        {
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if file.is_some() {
                names.insert(name);
            } else {
                names.remove(&name);
            }
        }
        Ok(names.into_iter().collect())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.changes.lock().dirs.insert(dir.to_owned());
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut changes = self.changes.lock();
        self.resolve(&mut changes, path)?;
        changes.files.insert(path.to_owned(), None);
        Ok(())
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        Err(error(io::ErrorKind::ReadOnlyFilesystem, dir))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut changes = self.changes.lock();
        let changed = self.resolve(&mut changes, from)?;
        changes.files.insert(from.to_owned(), None);
        changes.files.insert(to.to_owned(), Some(changed));
        Ok(())
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn set_mode(&self, _path: &Path, _mode: u32) -> io::Result<()> {
        Ok(())
    }

    fn space(&self, path: &Path) -> io::Result<Space> {
        self.base.space(path)
    }
}

impl OverlayFile {
    fn len_of(&self, pages: &Pages) -> io::Result<u64> {
        match (pages.len, &self.base) {
            (Some(len), _) => Ok(len),
            (None, Some(base)) => base.len(),
            (None, None) => Ok(0),
        }
    }

    /// Fills `page` with the bytes of the device's file at `at`, and with zeros beyond its end.
    fn read_base(&self, pages: &Pages, page: &mut [u8], at: u64) -> io::Result<()> {
        page.fill(0);
        let Some(base) = &self.base else { return Ok(()) };
        let end = base.len()?.min(pages.origin_end.unwrap_or(u64::MAX));
        let take = end.saturating_sub(at).min(page.len() as u64);
        let take = usize::try_from(take).unwrap_or(page.len());
        base.read_exact_at(&mut page[..take], at)
    }
}

/// Splits `len` bytes from `offset` into pages. Returns for each the number of the page, the start within it,
/// and the length.
fn pieces(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, usize)> {
    let end = offset + len as u64;
    let unit = PAGE_BYTES as u64;
    (offset / unit..end.div_ceil(unit)).map(move |page| {
        let start = offset.max(page * unit);
        let past = end.min((page + 1) * unit);
        (page, (start - page * unit) as usize, (past - start) as usize)
    })
}

impl DiskFile for OverlayFile {
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let pages = self.changed.pages.lock();
        if offset + buf.len() as u64 > self.len_of(&pages)? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        self.read_base(&pages, buf, offset)?;
        if pages.written.is_empty() {
            return Ok(());
        }

        let mut at = 0;
        for (page, start, len) in pieces(offset, buf.len()) {
            match pages.written.get(&page) {
                Some(Some(bytes)) => buf[at..at + len].copy_from_slice(&bytes[start..start + len]),
                Some(None) => buf[at..at + len].fill(0),
                None => {}
            }
            at += len;
        }
        Ok(())
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let mut pages = self.changed.pages.lock();
        let len_before = self.len_of(&pages)?;

        let mut at = 0;
        for (page, start, len) in pieces(offset, buf.len()) {
            let bytes = &buf[at..at + len];
            at += len;
            if len == PAGE_BYTES && bytes.iter().all(|byte| *byte == 0) {
                // The journal fills whole new segments with zeros, and they must not take memory.
                pages.written.insert(page, None);
                continue;
            }

            // Pages are kept whole, so the rest of this one must have its present bytes.
            let mut whole = match pages.written.remove(&page) {
                Some(Some(whole)) => whole,
                Some(None) => Box::new([0; PAGE_BYTES]),
                None => {
                    let mut whole = Box::new([0; PAGE_BYTES]);
                    self.read_base(&pages, &mut whole[..], page * PAGE_BYTES as u64)?;
                    whole
                }
            };
            whole[start..start + len].copy_from_slice(bytes);
            pages.written.insert(page, Some(whole));
        }

        pages.len = Some(len_before.max(offset + buf.len() as u64));
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.len_of(&self.changed.pages.lock())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut pages = self.changed.pages.lock();
        let unit = PAGE_BYTES as u64;
        // Drop the pages beyond the new end, and clear the tail of the page in which it lies.
        drop(pages.written.split_off(&len.div_ceil(unit)));
        pages.origin_end = Some(pages.origin_end.unwrap_or(u64::MAX).min(len));
        if let Some(Some(last)) = pages.written.get_mut(&(len / unit)) {
            last[(len % unit) as usize..].fill(0);
        }
        pages.len = Some(len);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write_back(&self, _offset: u64, _len: u64) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftstore::disk::RealDisk;

    #[test]
    fn changes_are_seen_here_and_not_on_the_device() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let original: Vec<u8> = (0..10_000_u32).map(|i| i as u8).collect();
        let file = RealDisk.open(&path("a"), Open::New).unwrap();
        file.write_all_at(&original, 0).unwrap();
        let disk = OverlayDisk::new(Arc::new(RealDisk));
        let file = disk.open(&path("a"), Open::Existing).unwrap();
        file.write_all_at(&[0xff; 10], 4090).unwrap();
        file.write_all_at(&[1; 4], 12_000).unwrap();
        let mut expected = original.clone();
        expected[4090..4100].fill(0xff);
        expected.resize(12_000, 0);
        expected.extend([1; 4]);
        let read = |disk: &OverlayDisk, name: &str| {
            let file = disk.open(&path(name), Open::Read).unwrap();
            let mut bytes = vec![0; file.len().unwrap() as usize];
            file.read_exact_at(&mut bytes, 0).unwrap();
            bytes
        };
        assert_eq!(read(&disk, "a"), expected);
        // What is cut off does not come back.
        file.set_len(4095).unwrap();
        file.set_len(5000).unwrap();
        expected.truncate(4095);
        expected.resize(5000, 0);
        assert_eq!(read(&disk, "a"), expected);
        disk.rename(&path("a"), &path("b")).unwrap();
        assert_eq!(read(&disk, "b"), expected);
        assert_eq!(disk.list(dir.path()).unwrap(), ["b"]);
        assert!(disk.open(&path("a"), Open::Existing).is_err());
        disk.open(&path("new"), Open::New).unwrap();
        disk.remove(&path("b")).unwrap();
        assert_eq!(disk.list(dir.path()).unwrap(), ["new"]);
        assert_eq!(std::fs::read(path("a")).unwrap(), original);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
