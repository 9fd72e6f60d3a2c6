//! Copies, compares and removes single files, for `bramble import` and for `path_copier`.
//!
//! A file of the source is the *original*, and the file with the same relative path in the target is its
//! *copy*. The caller has listed the source, and decided what each file needs (`CopyJob`). `copy` brings
//! contents, attributes and hard links up to date, in place. The caller can then sync, and let `compare` read
//! the result back.
//!
//! The original may change meanwhile. If it is gone or replaced, the error is `ImportError::Vanished`.
//! Otherwise the copy gets the size, owner, mode and mtime of the listing, and not those of the present file.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use bramble_base::tree::{FileAttributes, OpenTree, stat_of};
use rustix::fs::{AtFlags, FileType, OFlags};
use rustix::io::Errno;

use super::attributes::copied_xattrs;
use super::contents::{self, ContentsError, ContentsUpdate};
use super::error::{ImportError, ImportResult};
use super::free_space::PassSpace;
use super::listing::{FileStamp, find_listed, open_for_reading};
use super::plan::CopyJob;
use super::writers;

/// What the copier has read from an original, and done to its copy.
pub(super) struct CopyOutcome {
    pub(super) attributes: FileAttributes,
    pub(super) contents: ContentsUpdate,
    /// Whether the copy was created, or anything in it had to change.
    pub(super) has_changed: bool,
    /// Whether an application had a write lock on the original.
    pub(super) was_locked: bool,
}

pub(super) struct FileCopier<'a> {
    pub(super) source: &'a OpenTree,
    pub(super) target: &'a OpenTree,
    /// Stops a copy before the cluster is full. `None` for no such check.
    pub(super) space: Option<&'a PassSpace<'a>>,
    /// Whether a new copy on the filesystem of its original shares that file's bytes. Such a copy needs no space.
    pub(super) shares_bytes: bool,
}

impl FileCopier<'_> {
    /// Names the copy at `path` in an error.
    fn writing<T>(&self, path: &Path, result: Result<T, impl Into<io::Error>>) -> ImportResult<T> {
        result.map_err(|error| ImportError::io("write", &self.target.show(path), error))
    }

    /// Names the original at `path` in an error, and recognises an original that has vanished.
    fn reading<T>(&self, path: &Path, result: Result<T, impl Into<io::Error>>) -> ImportResult<T> {
        result.map_err(|error| ImportError::reading(&self.source.show(path), error))
    }

    /// Removes a file or an empty directory of the target, if it exists.
    pub(super) fn remove(&self, path: &Path) -> ImportResult<()> {
        let removed = match self.target.remove(path, AtFlags::empty()) {
            Err(Errno::ISDIR) => self.target.remove(path, AtFlags::REMOVEDIR),
            Err(Errno::NOENT) => Ok(()),
            removed => removed,
        };
        removed.map_err(|error| ImportError::io("remove", &self.target.show(path), error))
    }

    pub(super) fn make_directory(&self, path: &Path) -> ImportResult<()> {
        self.writing(path, self.target.make_directory(path))
    }

    /// Makes the copy equal to its original. A directory must exist already, and only gets its attributes.
    pub(super) fn copy(&self, job: &CopyJob) -> ImportResult<CopyOutcome> {
        let path = job.path;
        let (original, stat) = find_listed(self.source, path, &job.stamp)?;

        // Take these from the listing, because the import records the listed stamp, and later expects the
        // copy to match it. If the original has changed since, the next pass sees a new stamp.
        let FileStamp {
            uid,
            gid,
            mode,
            mtime,
            ..
        } = job.stamp;
        let mut outcome = CopyOutcome {
            attributes: FileAttributes {
                uid,
                gid,
                mode: mode & 0o7777,
                mtime,
                ..FileAttributes::of(&stat, self.reading(path, copied_xattrs(&original))?)
            },
            contents: ContentsUpdate::default(),
            has_changed: !job.exists || !job.unlinked.is_empty(),
            was_locked: false,
        };

        if job.stamp.is_file() {
            self.copy_contents(job, &original, &mut outcome)?;
        } else if !job.exists {
            self.make_special(job, &original)?;
        }

        // The attributes come after the contents, because a write changes the mtime.
        let copy = self.writing(path, self.target.open(path, OFlags::PATH))?;
        outcome.has_changed |= self.writing(path, outcome.attributes.write(&copy))?;

        for link in &job.unlinked {
            self.remove(link)?;
            self.writing(link, self.target.link(path, link))?;
        }
        Ok(outcome)
    }

    fn copy_contents(
        &self,
        job: &CopyJob,
        original: &OwnedFd,
        outcome: &mut CopyOutcome,
    ) -> ImportResult<()> {
        let path = job.path;
        let original = self.reading(path, open_for_reading(original))?;
        outcome.was_locked = writers::is_locked(&original);

        let flags = if job.exists {
            OFlags::RDWR
        } else {
            OFlags::RDWR | OFlags::CREATE | OFlags::EXCL
        };
        let copy = File::from(self.writing(path, self.target.open(path, flags))?);

        if self.shares_bytes && self.writing(path, contents::share(&original, &job.stamp, &copy))? {
            return Ok(());
        }

        outcome.contents = match contents::update(&original, &job.stamp, &copy, self.space) {
            Ok(done) => done,
            Err(ContentsError::NoSpace(shortage)) => {
                return Err(ImportError::NearlyFull {
                    shortage,
                    target: self.target.name.clone(),
                });
            }
            Err(ContentsError::Original(error)) => return self.reading(path, Err(error)),
            Err(ContentsError::Copy(error)) => return self.writing(path, Err(error)),
        };
        outcome.has_changed |= outcome.contents.has_changed;
        Ok(())
    }

    /// Creates the copy of a symbolic link, a device file, a FIFO or a socket.
    fn make_special(&self, job: &CopyJob, original: &OwnedFd) -> ImportResult<()> {
        let path = job.path;
        let stamp = &job.stamp;
        let text =
            (stamp.kind() == FileType::Symlink).then(|| rustix::fs::readlinkat(original, "", Vec::new()));
        let text = self.reading(path, text.transpose())?.unwrap_or_default();
        self.writing(
            path,
            self.target
                .make_special(path, stamp.kind(), stamp.rdev, text.as_bytes()),
        )
    }

    /// Reads back what [`Self::copy`] has written. False if the copy differs.
    pub(super) fn compare(&self, job: &CopyJob, outcome: &CopyOutcome) -> ImportResult<bool> {
        let compare = || -> io::Result<bool> {
            let copy = self.target.open(job.path, OFlags::PATH)?;
            let ino = stat_of(&copy)?.stx_ino;
            for link in &job.unlinked {
                if stat_of(self.target.open(link, OFlags::PATH)?)?.stx_ino != ino {
                    return Ok(false);
                }
            }
            Ok(FileStamp::of(&stat_of(&copy)?).looks_like(&job.stamp)
                && outcome.attributes.xattrs.matches(&copied_xattrs(&copy)?)
                && (!outcome.contents.has_changed || outcome.contents.is_in(&open_for_reading(&copy)?)?))
        };
        compare().map_err(|error| ImportError::io("read", &self.target.show(job.path), error))
    }
}
