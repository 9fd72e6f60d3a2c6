//! Creates, replaces, reads and removes many small files, and reads their attributes.

use std::collections::BTreeMap;

use super::{Context, Engine};
use crate::job::Kind;
use crate::layer::{self, Open};
use crate::offsets::Offsets;
use crate::pattern::Buffer;
use crate::stats::{OperationKind, Recorder};
use crate::{Error, Result};

pub(super) struct SmallFiles<'a> {
    context: Context<'a>,
    offsets: Offsets,
    buffer: Buffer,
    /// Operations in this pass.
    done: u64,
    /// Number of this pass, from 0.
    pass: u64,
    /// Writes in all passes.
    writes: u64,
    /// With `verify`: the number of the last write to each path.
    written: BTreeMap<String, u64>,
}

impl<'a> SmallFiles<'a> {
    pub(super) fn new(context: Context<'a>) -> Self {
        let job = context.job;
        let offsets = if job.access.random {
            Offsets::shuffled(job.files, context.seed)
        } else {
            Offsets::sequential(job.files)
        };
        let buffer = Buffer::new(usize::try_from(job.bytes_of_file()).unwrap_or(0));
        Self {
            offsets,
            buffer,
            done: 0,
            pass: 0,
            writes: 0,
            written: BTreeMap::new(),
            context,
        }
    }

    /// Jobs that create files use a new directory for each pass.
    fn dir(&self) -> String {
        match self.context.job.kind {
            Kind::FileCreate | Kind::CreateFiles => format!("{}.{}", self.context.dir, self.pass),
            _ => self.context.dir.clone(),
        }
    }

    fn path(&self, file: u64) -> String {
        format!("{}/f{file:07}", self.dir())
    }

    /// Writes a file of one block, without a sync.
    fn write_file(&mut self, path: &str) -> std::io::Result<Box<dyn layer::OpenFile>> {
        self.writes += 1;
        let bytes = self.buffer.all();
        if !bytes.is_empty() {
            self.context.pattern.stamp(bytes, 0, self.writes);
        }
        let mut file = self
            .context
            .files
            .open(path, self.context.with_job_flags(Open::FRESH))?;
        layer::write_all(&mut *file, bytes, 0)?;
        Ok(file)
    }

    /// Reads each file or its attributes once, without measuring, because `filestat` and `readfiles` measure
    /// cached files.
    fn warm_up(&mut self) -> Result<()> {
        let job = self.context.job;
        for file in 0..job.files {
            let path = self.path(file);
            match job.kind {
                Kind::FileStat => self.context.files.stat(&path).map(drop),
                Kind::ReadFiles => self
                    .context
                    .files
                    .open(&path, self.context.with_job_flags(Open::READ))
                    .and_then(|mut open| {
                        open.size()?;
                        layer::read_all(&mut *open, self.buffer.all(), 0)
                    }),
                _ => return Ok(()),
            }
            .map_err(Error::io("read", &path))?;
        }
        Ok(())
    }

    fn remember_write(&mut self, path: String) {
        if self.context.pattern.verified() {
            self.written.insert(path, self.writes);
        }
    }

    fn replace(&mut self, recorder: &mut Recorder, path: &str) -> Result<()> {
        let temporary = format!("{path}.new");
        let bytes = self.context.job.block_bytes;
        recorder
            .timed(OperationKind::Write, bytes, |recorder| {
                let mut file = self.write_file(&temporary)?;
                recorder.timed(OperationKind::Sync, 0, |_| file.fsync())?;
                drop(file);
                self.context.files.rename(&temporary, path)
            })
            .map_err(Error::io("replace", path))
    }

    fn read(&mut self, recorder: &mut Recorder, path: &str) -> Result<()> {
        let bytes = self.context.job.block_bytes;
        let buffer = self.buffer.all();
        let files = self.context.files;
        let how = self.context.with_job_flags(Open::READ);
        recorder
            .timed(OperationKind::Read, bytes, |_| {
                let mut file = files.open(path, how)?;
                file.size()?;
                layer::read_all(&mut *file, buffer, 0)
            })
            .map_err(Error::io("read", path))?;
        if self.context.pattern.verified() {
            self.context.check(path, buffer, 0, None)?;
        }
        Ok(())
    }
}

impl Engine for SmallFiles<'_> {
    fn prepare(&mut self) -> Result<()> {
        self.context.mkdir(&self.dir())?;
        let job = self.context.job;
        if matches!(job.kind, Kind::FileCreate | Kind::CreateFiles) {
            return Ok(());
        }
        for file in 0..job.files {
            self.context.check_deadline()?;
            let path = self.path(file);
            self.write_file(&path).map_err(Error::io("lay out", &path))?;
        }
        self.warm_up()
    }

    fn step(&mut self, recorder: &mut Recorder) -> Result<bool> {
        if self.done >= self.context.job.operations() {
            return Ok(false);
        }
        self.done += 1;
        let file = self.offsets.next_block();
        let path = self.path(file);
        let files = self.context.files;
        match self.context.job.kind {
            Kind::FileStat => {
                recorder
                    .timed(OperationKind::Read, 0, |_| files.stat(&path))
                    .map_err(Error::io("stat", &path))?;
            }
            Kind::FileDelete => {
                recorder
                    .timed(OperationKind::Read, 0, |_| files.unlink(&path))
                    .map_err(Error::io("remove", &path))?;
            }
            Kind::ReadFiles => self.read(recorder, &path)?,
            Kind::ReplaceFile => {
                self.replace(recorder, &path)?;
                self.remember_write(path);
            }
            Kind::FileCreate => {
                recorder
                    .timed(OperationKind::Read, 0, |_| self.write_file(&path).map(drop))
                    .map_err(Error::io("create", &path))?;
            }
            _ => {
                let bytes = self.context.job.block_bytes;
                recorder
                    .timed(OperationKind::Write, bytes, |_| self.write_file(&path).map(drop))
                    .map_err(Error::io("create", &path))?;
                self.remember_write(path);
            }
        }
        Ok(true)
    }

    fn rewind(&mut self) -> Result<bool> {
        self.done = 0;
        self.pass += 1;
        match self.context.job.kind {
            Kind::FileDelete => return Ok(false),
            Kind::FileCreate | Kind::CreateFiles => self.context.mkdir(&self.dir())?,
            _ => {}
        }
        Ok(true)
    }

    fn finish(&mut self, recorder: &mut Recorder) -> Result<()> {
        let dir = self.dir();
        if self.context.job.end_fsync {
            recorder
                .timed(OperationKind::Sync, 0, |_| self.context.files.sync_tree(&dir))
                .map_err(Error::io("sync", &dir))?;
        }
        Ok(())
    }

    fn check(&mut self) -> Result<u64> {
        for (path, number) in &self.written {
            let mut file = self.context.open(path, Open::READ)?;
            let buffer = self.buffer.all();
            layer::read_all(&mut *file, buffer, 0).map_err(Error::io("read back", path))?;
            self.context.check(path, buffer, 0, Some(*number))?;
        }
        Ok(self.written.len() as u64)
    }
}
