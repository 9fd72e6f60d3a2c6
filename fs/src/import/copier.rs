//! Copies, compares and removes single files.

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
    pub(super) has_changed: bool,
    pub(super) was_locked: bool,
}

pub(super) struct FileCopier<'a> {
    pub(super) source: &'a OpenTree,
    pub(super) target: &'a OpenTree,
    pub(super) space: Option<&'a PassSpace<'a>>,
    /// Whether a new copy on the filesystem of its original shares that file's bytes. Such a copy needs no space.
    pub(super) shares_bytes: bool,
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

    pub(super) fn copy(&self, job: &CopyJob) -> ImportResult<CopyOutcome> {
        let path = job.path;
        let (original, stat) = find_listed(self.source, path, &job.stamp)?;
        // The record has the listed stamp, so the next pass notices a later change.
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

    fn make_special(&self, job: &CopyJob, original: &OwnedFd) -> ImportResult<()> {
        let (path, stamp) = (job.path, &job.stamp);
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
                && copied_xattrs(&copy)? == outcome.attributes.xattrs
                && (!outcome.contents.has_changed || outcome.contents.is_in(&open_for_reading(&copy)?)?))
        };
        compare().map_err(|error| ImportError::io("read", &self.target.show(job.path), error))
    }
}
