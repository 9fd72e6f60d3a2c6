//! Copies the files out of a store into an ordinary directory, for `bramble export`.
//!
//! This is the last resort when no cluster can run. It needs no mount: it walks the directory tree in the
//! metadata, depth first, and reads each file's extents from the chunks and the log. The copies keep their
//! owner, mode, times, extended attributes, hard links and holes.
//!
//! The store may be damaged, so the export saves what it can, and reports each loss:
//!
//! - Only bytes with a valid checksum are copied. The others become zeros, and the file counts as incomplete.
//! - A file that cannot be created is reported and skipped.
//!
//! The end of this file has a helper for an earlier step: it copies the metadata's directory, so that opening
//! the metadata does not change the store.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bramble_base::human::progress::ProgressMeter;
use bramble_base::tree::{FileAttributes, OpenTree, XattrSet};
use raftstore::disk::{Disk, Open};
use raftstore::meta::{Extent, FileKind, Ino, Inode, ROOT_INO, SNAPSHOTS_DIRECTORY, Source};
use rustix::fs::{FileType, OFlags};

use super::{ClosedStore, RecoveryError, path_of_name};

/// Bytes that are copied at a time.
const COPY_BYTES: usize = 1 << 20;
/// Rows that are read at a time.
const ROWS: usize = 1024;
/// A damaged chunk is read in pieces of this size. Each piece has its own checksum, so the intact ones are
/// saved.
const PIECE_BYTES: u32 = 4096;

/// What [`export`] has copied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExportReport {
    /// Names of files and directories.
    pub names: u64,
    /// Bytes of files.
    pub bytes: u64,
    /// Files with missing bytes, which are replaced by zeros.
    pub incomplete: u64,
    /// Files and directories that could not be created, or not with all their attributes.
    pub failed: u64,
}

/// Copies all files of `store` into `target`, an empty directory. Leaves snapshots out unless `snapshots` is
/// set. Calls `tell` for each file that is incomplete. Fails only if the metadata cannot be read, or the
/// target is full or cannot be synced.
pub fn export(
    store: &ClosedStore,
    target: &Path,
    snapshots: bool,
    meter: ProgressMeter,
    tell: &mut dyn FnMut(&Path, &str),
) -> Result<ExportReport, RecoveryError> {
    // Estimate the total for the progress meter.
    let reader = store.reader();
    let mut total_bytes = reader.usage()?.allocated_bytes;
    // Damaged rows of snapshots must not prevent the rescue.
    for snapshot in reader.snapshots(None).unwrap_or_default() {
        let project = reader.project(snapshot.project).ok().flatten();
        let bytes = project.map_or(0, |project| project.usage.allocated_bytes);
        // A snapshot either shares its rows with the volume (`Some`), or is a copy (`None`). The cluster's
        // usage includes only the copies. So add the former if they are exported, and subtract the latter if
        // not.
        match (snapshots, reader.snapshot_saved_bytes(&snapshot)) {
            (true, Ok(Some(_))) => total_bytes = total_bytes.saturating_add(bytes),
            (false, Ok(None)) => total_bytes = total_bytes.saturating_sub(bytes),
            _ => {}
        }
    }

    let at_target = |error: rustix::io::Errno| RecoveryError::Io(target.to_owned(), error.into());
    let mut copy = Copier {
        store,
        target: OpenTree::at(target)
            .and_then(|tree| tree.subtree(Path::new("")))
            .map_err(at_target)?,
        report: ExportReport::default(),
        copies_snapshots: snapshots,
        links: HashMap::new(),
        tell,
        meter,
        done_bytes: 0,
        total_bytes,
    };

    let mut steps = vec![CopyStep::Enter(ROOT_INO, PathBuf::new())];
    while let Some(step) = steps.pop() {
        match step {
            CopyStep::Enter(ino, path) => {
                if let Some(inode) = store.reader().inode(ino)? {
                    steps.push(CopyStep::Leave(Box::new(inode), path.clone()));
                }
                copy.copy_entries(ino, &path, &mut steps)?;
            }
            // A directory gets its mode and times last: a read-only mode would prevent the copy, and new
            // files would change its times.
            CopyStep::Leave(inode, path) => copy.attributes(&inode, &path)?,
        }
    }

    copy.target.sync().map_err(at_target)?;
    Ok(copy.report)
}

/// What remains to do for a directory, with its path below the target.
enum CopyStep {
    /// Copy its entries.
    Enter(Ino, PathBuf),
    /// Set its attributes, after everything below it is copied.
    Leave(Box<Inode>, PathBuf),
}

struct Copier<'a> {
    store: &'a ClosedStore,
    target: OpenTree,
    report: ExportReport,
    copies_snapshots: bool,
    /// The first name of each file that has several.
    links: HashMap<Ino, PathBuf>,
    tell: &'a mut dyn FnMut(&Path, &str),
    meter: ProgressMeter,
    done_bytes: u64,
    total_bytes: u64,
}

impl Copier<'_> {
    /// Copies the entries of the directory `dir`. Subdirectories are created empty, and added to `steps`.
    fn copy_entries(
        &mut self,
        dir: Ino,
        path: &Path,
        steps: &mut Vec<CopyStep>,
    ) -> Result<(), RecoveryError> {
        let skip_snapshots = dir == ROOT_INO && !self.copies_snapshots;
        let reader = self.store.reader();
        let mut after = 0;
        loop {
            let items = reader.list(dir, after, ROWS)?;
            let Some(last) = items.last() else { return Ok(()) };
            after = last.entry.cookie;
            for item in items {
                if skip_snapshots && &item.name[..] == SNAPSHOTS_DIRECTORY {
                    continue;
                }
                let path = path.join(path_of_name(&item.name));
                let Some(inode) = reader.inode(item.entry.ino)? else {
                    continue;
                };
                match self.make(&inode, &path) {
                    Ok(()) if inode.kind == FileKind::Directory => {
                        steps.push(CopyStep::Enter(inode.ino, path))
                    }
                    Ok(()) => {}
                    Err(error) => self.failed(&path, "not copied", error)?,
                }
            }
        }
    }

    /// Creates a copy of `inode` at `path`, or a hard link if the inode was copied under another name.
    fn make(&mut self, inode: &Inode, path: &Path) -> io::Result<()> {
        self.report.names += 1;
        if let Some(first) = self.links.get(&inode.ino) {
            return Ok(self.target.link(first, path)?);
        }

        let special = |kind| {
            self.target
                .make_special(path, kind, device(inode.rdev), &inode.target)
        };
        match inode.kind {
            FileKind::Directory => return Ok(self.target.make_directory(path)?),
            FileKind::Regular => self.copy_contents(inode, path)?,
            FileKind::Symlink => special(FileType::Symlink)?,
            FileKind::Fifo => special(FileType::Fifo)?,
            FileKind::Socket => special(FileType::Socket)?,
            FileKind::CharDevice => special(FileType::CharacterDevice)?,
            FileKind::BlockDevice => special(FileType::BlockDevice)?,
        }

        if inode.nlink > 1 {
            self.links.insert(inode.ino, path.to_owned());
        }
        // Hide the error's kind, so that the export goes on: ext4 also reports a full device if the extended
        // attributes exceed one block. A target that is really full fails the next write.
        self.attributes(inode, path).map_err(io::Error::other)
    }

    /// Copies a regular file. It gets its full size first, so whatever is not written reads as zeros.
    fn copy_contents(&mut self, inode: &Inode, path: &Path) -> io::Result<()> {
        let file = File::from(
            self.target
                .open(path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL)?,
        );
        file.set_len(inode.size)?;

        let reader = self.store.reader();
        let mut from = 0;
        let mut missing_bytes = 0;
        while from < inode.size {
            let extents = reader.extents(inode.ino, from, inode.size, ROWS);
            let extents = extents.map_err(io::Error::other)?;
            let Some(last) = extents.last().map(Extent::end) else {
                break;
            };
            for extent in &extents {
                let extent = extent.clip(from, inode.size);
                self.meter.update(self.done_bytes, self.total_bytes);
                self.done_bytes += extent.len;
                let Source::Chunk { id, offset } = extent.source else {
                    continue;
                };
                let len = u32::try_from(extent.len).map_err(io::Error::other)?;
                if let Some(bytes) = self.store.read(id, offset, len) {
                    file.write_all_at(&bytes, extent.offset)?;
                    continue;
                }

                // The extent cannot be read whole. Save the pieces that can.
                let end = offset.saturating_add(len);
                let mut at = offset;
                while at < end {
                    let next = (at / PIECE_BYTES + 1).saturating_mul(PIECE_BYTES).min(end);
                    match self.store.read(id, at, next - at) {
                        Some(bytes) => file.write_all_at(&bytes, extent.offset + u64::from(at - offset))?,
                        None => missing_bytes += u64::from(next - at),
                    }
                    at = next;
                }
            }
            from = last;
        }

        self.report.bytes += inode.size;
        if missing_bytes > 0 {
            self.report.incomplete += 1;
            self.meter.erase();
            (self.tell)(
                &self.target.show(path),
                &format!("{missing_bytes} of {} bytes are missing", inode.size),
            );
        }
        Ok(())
    }

    /// Gives the copy at `path` the original's owner, extended attributes, mode and times.
    fn attributes(&mut self, inode: &Inode, path: &Path) -> Result<(), RecoveryError> {
        if let Err(error) = self.set_attributes(inode, path) {
            self.failed(path, "not all attributes were copied", error)?;
        }
        Ok(())
    }

    fn set_attributes(&self, inode: &Inode, path: &Path) -> io::Result<()> {
        let mut xattrs = XattrSet::default();
        if inode.has_xattrs {
            let reader = self.store.reader();
            for name in reader.xattr_names(inode.ino).map_err(io::Error::other)? {
                let value = reader.xattr(inode.ino, &name).map_err(io::Error::other)?;
                xattrs.0.insert(name.into(), value.unwrap_or_default().into());
            }
        }

        let Inode {
            uid,
            gid,
            mode,
            atime,
            mtime,
            ..
        } = *inode;
        Ok(self.target.set_attributes(
            path,
            &FileAttributes {
                uid,
                gid,
                mode,
                atime,
                mtime,
                xattrs,
            },
        )?)
    }

    /// Reports a failure and continues, unless the target is full.
    fn failed(&mut self, path: &Path, what: &str, error: io::Error) -> Result<(), RecoveryError> {
        if matches!(
            error.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::ReadOnlyFilesystem
        ) {
            return Err(RecoveryError::Io(self.target.show(path), error));
        }

        self.report.failed += 1;
        self.meter.erase();
        (self.tell)(&self.target.show(path), &format!("{what}: {error}"));
        Ok(())
    }
}

/// Converts a device number from the kernel's 32-bit format, in which 12 bits of the major number lie between
/// the two parts of the minor one, to the format that mknod takes.
fn device(rdev: u32) -> u64 {
    rustix::fs::makedev((rdev >> 8) & 0xfff, (rdev & 0xff) | ((rdev >> 12) & 0xf_ff00))
}

/// Copies the directory of the metadata store, but not the marks that say that it is damaged: the copy is
/// used as far as it can be read.
pub(super) fn copy_metadata(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), RecoveryError> {
    let mut dirs = vec![(from.to_owned(), to.to_owned())];
    while let Some((from, to)) = dirs.pop() {
        let failed = |error| RecoveryError::Io(from.clone(), error);
        disk.create_dir_all(&to).map_err(failed)?;
        for name in disk.list(&from).map_err(failed)? {
            if name.starts_with("damaged-") {
                continue;
            }
            let from = from.join(&name);
            let to = to.join(&name);
            if disk.list(&from).is_ok() {
                dirs.push((from, to));
            } else {
                copy_file(disk, &from, &to).map_err(|error| RecoveryError::Io(from, error))?;
            }
        }
    }
    Ok(())
}

fn copy_file(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    let source = disk.open(from, Open::Read)?;
    let target = disk.open(to, Open::New)?;
    let len = source.len()?;
    let mut buffer = vec![0; COPY_BYTES];
    let mut offset = 0;
    while offset < len {
        let take = usize::try_from(len - offset)
            .unwrap_or(COPY_BYTES)
            .min(COPY_BYTES);
        source.read_exact_at(&mut buffer[..take], offset)?;
        target.write_all_at(&buffer[..take], offset)?;
        offset += take as u64;
    }
    Ok(())
}
