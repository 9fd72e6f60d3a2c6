//! Files that programs write to, append to, and replace.

use std::io;

use rand::RngExt as _;
use rustix::fs::{OFlags, RenameFlags};

use super::history::{Act, Object, Outcome, now_us};
use super::names::NAMES;
use super::program::{OpenObject, Program};

/// Lengths of the registers, in bytes.
pub(super) const REGISTERS: [usize; 3] = [16, 4000, 40_000];
pub(super) const LOGS: u8 = 3;
/// Enough files that some are not used between their replacement and a crash.
pub(super) const REPLACED: u8 = 24;

impl Program {
    pub(super) fn use_register(&mut self) -> io::Result<()> {
        let index = usize::from(self.choose(REGISTERS.len() as u8));
        let (object, path) = (Object::Register(index as u8), format!("register-{index}"));
        let open = self.open(object, &path, OFlags::RDWR)?;
        if self.wants_sync() {
            return self.sync(object, &open);
        }
        match self.rng.random_range(0..20) {
            0..10 => {
                let id = self.new_id();
                let bytes = id.to_le_bytes().repeat(REGISTERS[index] / 8);
                self.call(object, Act::Write(id), || {
                    complete_write(open.file.write_at(&bytes, 0)?, &bytes)
                })?;
            }
            10..19 => self.read_register(index, &open)?,
            _ => drop(self.files.remove(&path)),
        }
        Ok(())
    }

    pub(super) fn read_register(&mut self, index: usize, open: &OpenObject) -> io::Result<()> {
        let mut bytes = vec![0; REGISTERS[index] + 8];
        self.call(Object::Register(index as u8), Act::Read, || {
            let len = open.file.read_at(&mut bytes, 0)?;
            Ok(single_value(&bytes[..len], |words| {
                words.len() == REGISTERS[index] / 8 && words[1] == words[0]
            }))
        })
        .map(drop)
    }

    pub(super) fn read_registers(&mut self) -> io::Result<()> {
        (0..REGISTERS.len()).try_for_each(|index| {
            let open = self.open(
                Object::Register(index as u8),
                &format!("register-{index}"),
                OFlags::RDWR,
            )?;
            self.read_register(index, &open)
        })
    }

    pub(super) fn use_log(&mut self) -> io::Result<()> {
        let index = self.choose(LOGS);
        let (object, path) = (Object::Log(index), format!("log-{index}"));
        let open = self.open(object, &path, OFlags::RDWR | OFlags::APPEND)?;
        if self.wants_sync() {
            return self.sync(object, &open);
        }
        match self.rng.random_range(0..20) {
            0..14 => {
                let id = self.new_id();
                self.call(object, Act::Append(id), || {
                    complete_write(open.file.append(&id.to_le_bytes())?, &[0; 8])
                })?;
            }
            14..19 => self.read_log(object, &open)?,
            _ => drop(self.files.remove(&path)),
        }
        Ok(())
    }

    pub(super) fn read_log(&mut self, object: Object, open: &OpenObject) -> io::Result<()> {
        let mut bytes = vec![0; 512 << 10];
        self.call(object, Act::Read, || {
            let len = open.file.read_at(&mut bytes, 0)?;
            if !len.is_multiple_of(8) {
                return Ok(Outcome::Torn(format!("{len} bytes")));
            }
            Ok(Outcome::Saw(words(&bytes[..len])))
        })
        .map(drop)
    }

    pub(super) fn read_logs(&mut self) -> io::Result<()> {
        (0..LOGS).try_for_each(|index| {
            let open = self.open(Object::Log(index), &format!("log-{index}"), OFlags::RDWR)?;
            self.read_log(Object::Log(index), &open)
        })
    }

    pub(super) fn use_replaced(&mut self) -> io::Result<()> {
        let index = self.choose(REPLACED);
        let object = Object::Replaced(index);
        let dir = self.open(object, "replaced", OFlags::RDONLY | OFlags::DIRECTORY)?;
        if self.wants_sync() {
            self.sync(object, &dir)
        } else if self.rng.random_bool(0.65) {
            self.replace(object, index, &dir)
        } else {
            self.read_replaced(object, index, &dir)
        }
    }

    pub(super) fn replace(&mut self, object: Object, index: u8, dir: &OpenObject) -> io::Result<()> {
        let id = self.new_id();
        let new = format!("new-{}", self.job.node);
        let (start_us, syncs) = (now_us(), self.wants_sync());
        let write = || -> io::Result<()> {
            let file = dir
                .file
                .open(&new, OFlags::CREATE | OFlags::TRUNC | OFlags::WRONLY, 0o644)?;
            file.write_all(&contents(id))?;
            if syncs { file.sync() } else { Ok(()) }
        };
        write().map_err(|error| self.failed(object, start_us, error))?;
        self.call(object, Act::Write(id), || {
            dir.file.rename(&new, &index.to_string(), RenameFlags::empty())?;
            Ok(Outcome::Done)
        })?;
        if syncs { self.sync(object, dir) } else { Ok(()) }
    }

    pub(super) fn read_replaced(&mut self, object: Object, index: u8, dir: &OpenObject) -> io::Result<()> {
        self.call(object, Act::Read, || {
            let bytes = dir.file.open(&index.to_string(), OFlags::RDONLY, 0)?.read_all()?;
            Ok(single_value(&bytes, |words| {
                words.len() > 1 && words[1] == words.len() as u64 - 2
            }))
        })
        .map(drop)
    }

    pub(super) fn read_all_replaced(&mut self) -> io::Result<()> {
        let dir = self.open(
            Object::Replaced(0),
            "replaced",
            OFlags::RDONLY | OFlags::DIRECTORY,
        )?;
        (0..REPLACED).try_for_each(|index| self.read_replaced(Object::Replaced(index), index, &dir))
    }
}

impl Program {
    /// Syncs objects through files and directories that this program only reads. Each open file must report a
    /// loss.
    pub(super) fn sync_any(&mut self) -> io::Result<()> {
        let registers =
            (0..REGISTERS.len() as u8).map(|index| (Object::Register(index), format!("register-{index}")));
        let logs = (0..LOGS).map(|index| (Object::Log(index), format!("log-{index}")));
        let names = (0..NAMES).map(|index| (Object::Names(index), format!("names-{index}")));
        let replaced = (Object::Replaced(0), "replaced".to_owned());
        // Open all of them before anything can be lost.
        let files = registers.chain(logs).chain(names).chain([replaced]);
        let files = files.map(|(object, path)| self.open(object, &path, OFlags::RDONLY));
        let files: Vec<_> = files.collect::<io::Result<_>>()?;
        if !self.wants_sync() {
            return Ok(());
        }
        let open = &files[self.rng.random_range(0..files.len())];
        match self.sync(open.object, open) {
            // The files stay open after they have reported a loss.
            Err(error) if error.raw_os_error() == Some(libc::EIO) => Ok(()),
            synced => synced,
        }
    }
}

/// Returns the contents of a file that replaces another: the id, a count, and the id repeated that many
/// times.
pub(super) fn contents(id: u64) -> Vec<u8> {
    // Some of these files fit into a log entry, others do not.
    let count = if id % 16 == 7 { 40_000 } else { id * 7919 % 3000 };
    let words = [id, count].into_iter().chain((0..count).map(|_| id));
    words.flat_map(u64::to_le_bytes).collect()
}

pub(super) fn words(bytes: &[u8]) -> Vec<u64> {
    bytes
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u64::from_le_bytes)
        .collect()
}

/// Returns the id in a register or a replaced file, or `Torn` if the contents are not complete.
pub(super) fn single_value(bytes: &[u8], is_whole: impl FnOnce(&[u64]) -> bool) -> Outcome {
    let found = words(bytes);
    let is_one = |value: &u64| {
        found
            .iter()
            .enumerate()
            .all(|(at, word)| at == 1 || word == value)
    };
    match found.first() {
        Some(value) if bytes.len().is_multiple_of(8) && is_one(value) && is_whole(&found) => {
            Outcome::Saw(vec![*value])
        }
        first => {
            let other = found.iter().position(|word| Some(word) != first);
            Outcome::Torn(format!(
                "{} bytes, at first {first:?}, word {other:?} differs",
                bytes.len()
            ))
        }
    }
}

pub(super) fn complete_write(written: usize, bytes: &[u8]) -> io::Result<Outcome> {
    if written == bytes.len() {
        Ok(Outcome::Done)
    } else {
        Err(io::Error::other(format!("{written} bytes were written")))
    }
}
