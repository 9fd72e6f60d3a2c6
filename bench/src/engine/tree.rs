//! Creates, lists and reads the attributes of very many files, in directories of 1,000 each. Several jobs can
//! share them (option `tree`).

use std::io::ErrorKind;

use super::{Context, Engine};
use crate::job::{FILES_PER_DIR, Kind};
use crate::layer::{self, Open};
use crate::offsets::Offsets;
use crate::pattern::Buffer;
use crate::stats::{OperationKind, Recorder};
use crate::{Error, Result};

pub(super) struct Tree<'a> {
    context: Context<'a>,
    /// Number of existing files. They are numbered from 0 without gaps.
    existing: u64,
    /// Order in which files or directories are visited.
    offsets: Offsets,
    buffer: Buffer,
    /// Operations in this pass.
    done: u64,
}

impl<'a> Tree<'a> {
    pub(super) fn new(context: Context<'a>) -> Self {
        let buffer = Buffer::new(usize::try_from(context.job.bytes_of_file()).unwrap_or(0));
        Self {
            offsets: offsets(&context),
            existing: 0,
            buffer,
            done: 0,
            context,
        }
    }

    fn dir(&self, dir: u64) -> String {
        format!("{}/d{dir:05}", self.context.dir)
    }

    fn path(&self, file: u64) -> String {
        format!("{}/f{file:07}", self.dir(file / FILES_PER_DIR))
    }

    /// Counts the files that earlier jobs created. They are numbered without gaps, so a binary search finds
    /// the first missing one.
    fn count_existing(&self) -> Result<u64> {
        let (mut existing, mut missing) = (0, self.context.job.files);
        while existing < missing {
            let middle = existing + (missing - existing) / 2;
            let path = self.path(middle);
            match self.context.files.stat(&path) {
                Ok(_) => existing = middle + 1,
                Err(error) if error.kind() == ErrorKind::NotFound => missing = middle,
                Err(error) => return Err(Error::io("stat", &path)(error)),
            }
        }
        Ok(existing)
    }

    /// Creates the next file, and its directory if the file is the first one in it.
    fn create_next(&mut self) -> Result<()> {
        if self.existing.is_multiple_of(FILES_PER_DIR) {
            self.mkdir_if_missing(&self.dir(self.existing / FILES_PER_DIR))?;
        }
        let path = self.path(self.existing);
        self.existing += 1;
        let bytes = self.buffer.all();
        if !bytes.is_empty() {
            self.context.pattern.stamp(bytes, 0, self.existing);
        }
        let made = self
            .context
            .files
            .open(&path, self.context.with_job_flags(Open::FRESH));
        made.and_then(|mut file| layer::write_all(&mut *file, bytes, 0))
            .map_err(Error::io("create", &path))
    }

    fn mkdir_if_missing(&self, path: &str) -> Result<()> {
        match self.context.files.mkdir(path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(Error::io("make", path)(error)),
            _ => Ok(()),
        }
    }

    fn stat(&self, file: u64) -> Result<()> {
        let path = self.path(file);
        let size = self.context.files.stat(&path).map_err(Error::io("stat", &path))?;
        self.expect(&path, size, self.context.job.bytes_of_file())
    }

    fn list(&self, dir: u64) -> Result<u64> {
        let path = self.dir(dir);
        let names = self.context.files.list(&path).map_err(Error::io("list", &path))?;
        let expected = (self.context.job.files - dir * FILES_PER_DIR).min(FILES_PER_DIR);
        // An earlier job may have created more files than this job needs, but never fewer.
        self.expect(&path, names.min(expected), expected)?;
        Ok(names)
    }

    fn expect(&self, path: &str, found: u64, expected: u64) -> Result<()> {
        if found == expected {
            return Ok(());
        }
        Err(Error::Verify {
            file: path.to_owned(),
            offset: 0,
            what: format!("{found} bytes or names instead of {expected}"),
        })
    }
}

/// The order is the same in each pass.
fn offsets(context: &Context) -> Offsets {
    let job = context.job;
    match job.kind {
        Kind::TreeList => Offsets::shuffled(job.files.div_ceil(FILES_PER_DIR), context.seed),
        _ => Offsets::shuffled(job.files, context.seed),
    }
}

impl Engine for Tree<'_> {
    fn prepare(&mut self) -> Result<()> {
        let job = self.context.job;
        self.mkdir_if_missing(&self.context.dir)?;
        self.existing = self.count_existing()?;
        if job.kind == Kind::TreeCreate {
            return Ok(());
        }
        while self.existing < job.files {
            self.context.check_deadline()?;
            self.create_next()?;
        }
        if job.pre_read {
            for _ in 0..job.operations() {
                let next = self.offsets.next_block();
                match job.kind {
                    Kind::TreeList => self.list(next).map(drop)?,
                    _ => self.stat(next)?,
                }
            }
            self.rewind()?;
        } else if job.invalidate {
            // The kernel cannot drop inodes with unwritten changes.
            let dir = &self.context.dir;
            self.context
                .files
                .sync_tree(dir)
                .map_err(Error::io("sync", dir))?;
            // Fails unless this program runs as root. The job then measures cached names.
            let _ = self.context.files.drop_names();
        }
        Ok(())
    }

    fn step(&mut self, recorder: &mut Recorder) -> Result<bool> {
        let job = self.context.job;
        let over = match job.kind {
            Kind::TreeCreate => self.existing >= job.files || self.done >= job.operations(),
            _ => self.done >= job.operations(),
        };
        if over {
            return Ok(false);
        }
        self.done += 1;
        match job.kind {
            Kind::TreeCreate => {
                recorder.timed(OperationKind::Write, job.bytes_of_file(), |_| self.create_next())?;
            }
            Kind::TreeList => {
                let dir = self.offsets.next_block();
                recorder.timed_reads(|| self.list(dir))?;
            }
            _ => {
                let file = self.offsets.next_block();
                recorder.timed(OperationKind::Read, 0, |_| self.stat(file))?;
            }
        }
        Ok(true)
    }

    fn rewind(&mut self) -> Result<bool> {
        self.done = 0;
        self.offsets = offsets(&self.context);
        Ok(self.context.job.kind != Kind::TreeCreate)
    }

    fn finish(&mut self, recorder: &mut Recorder) -> Result<()> {
        let dir = &self.context.dir;
        if self.context.job.end_fsync {
            recorder
                .timed(OperationKind::Sync, 0, |_| self.context.files.sync_tree(dir))
                .map_err(Error::io("sync", dir))?;
        }
        Ok(())
    }

    fn check(&mut self) -> Result<u64> {
        Ok(0)
    }
}
