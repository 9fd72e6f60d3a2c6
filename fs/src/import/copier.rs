//! Copies, compares and removes single files.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::attributes::{FileAttributes, XattrSet};
use super::contents::{self, ContentsError, ContentsUpdate};
use super::error::{ImportError, ImportResult};
use super::listing::{OpenTree, open_for_reading, stat_of};
use super::plan::CopyJob;
use super::writers;

/// What the copier has read from an original, and done to its copy.
pub(super) struct CopyOutcome {
    pub(super) attributes: FileAttributes,
    pub(super) contents: ContentsUpdate,
    pub(super) has_changed: bool,
    pub(super) was_locked: bool,
}

pub(super) struct FileCopier<'a> {
    pub(super) source: &'a OpenTree,
    pub(super) target: &'a OpenTree,
}

impl FileCopier<'_> {
    fn writing<T>(&self, path: &Path, result: Result<T, impl Into<io::Error>>) -> ImportResult<T> {
        result.map_err(|error| ImportError::io("write", &self.target.show(path), error))
    }

    fn reading<T>(&self, path: &Path, result: Result<T, impl Into<io::Error>>) -> ImportResult<T> {
        result.map_err(|error| ImportError::reading(&self.source.show(path), error))
    }

    /// Removes a file or an empty directory of the target, if it exists.
    pub(super) fn remove(&self, path: &Path) -> ImportResult<()> {
        let (dir, name) = self.writing(path, self.target.parent(path))?;
        let removed = match rustix::fs::unlinkat(&dir, name, AtFlags::empty()) {
            Err(Errno::ISDIR) => rustix::fs::unlinkat(&dir, name, AtFlags::REMOVEDIR),
            Err(Errno::NOENT) => Ok(()),
            removed => removed,
        };
        removed.map_err(|error| ImportError::io("remove", &self.target.show(path), error))
    }

    /// Only root can enter the new directory until it gets its attributes.
    pub(super) fn make_directory(&self, path: &Path) -> ImportResult<()> {
        let (dir, name) = self.writing(path, self.target.parent(path))?;
        self.writing(path, rustix::fs::mkdirat(dir, name, Mode::RWXU))
    }

    pub(super) fn copy(&self, job: &CopyJob) -> ImportResult<CopyOutcome> {
        let path = job.path;
        let (original, stat) = self.source.find(path, &job.stamp)?;
        let mut outcome = CopyOutcome {
            attributes: FileAttributes {
                stamp: job.stamp,
                atime: stat.stx_atime,
                xattrs: self.reading(path, XattrSet::read(&original))?,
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
        let copy = self.writing(path, self.target.open(path, OFlags::PATH))?;
        outcome.has_changed |= self.writing(path, outcome.attributes.write(&copy))?;
        for link in &job.unlinked {
            self.remove(link)?;
            let (from, name) = self.writing(path, self.target.parent(path))?;
            let (to, link_name) = self.writing(link, self.target.parent(link))?;
            self.writing(
                link,
                rustix::fs::linkat(from, name, to, link_name, AtFlags::empty()),
            )?;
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
        outcome.contents = match contents::update(&original, &job.stamp, &copy) {
            Ok(done) => done,
            Err(ContentsError::Original(error)) => return self.reading(path, Err(error)),
            Err(ContentsError::Copy(error)) => return self.writing(path, Err(error)),
        };
        outcome.has_changed |= outcome.contents.has_changed;
        Ok(())
    }

    fn make_special(&self, job: &CopyJob, original: &OwnedFd) -> ImportResult<()> {
        let (path, stamp) = (job.path, &job.stamp);
        let (dir, name) = self.writing(path, self.target.parent(path))?;
        let made = if stamp.kind() == FileType::Symlink {
            let text = self.reading(path, rustix::fs::readlinkat(original, "", Vec::new()))?;
            rustix::fs::symlinkat(text, dir, name)
        } else {
            rustix::fs::mknodat(dir, name, stamp.kind(), Mode::empty(), stamp.rdev)
        };
        self.writing(path, made)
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
            Ok(outcome.attributes.are_those_of(&copy)?
                && (!outcome.contents.has_changed || outcome.contents.is_in(&open_for_reading(&copy)?)?))
        };
        compare().map_err(|error| ImportError::io("read", &self.target.show(job.path), error))
    }
}
