//! Names that programs create, remove and rename, and a lock that they take.

use std::io;
use std::time::Duration;

use rand::RngExt as _;
use rustix::fs::{AtFlags, OFlags, RenameFlags};
use rustix::io::Errno;

use super::files::complete_write;
use super::history::{Act, Call, Object, Outcome, RenameMode, now_us};
use super::model::SLOTS;
use super::program::{OpenObject, Program};
use crate::sys::RangeLock;

pub(super) const NAMES: u8 = 3;
/// The lock of a dead program must be free within this time, even after an election.
pub(super) const LOCKED_MAX_US: u64 = 45_000_000;

impl Program {
    pub(super) fn use_name(&mut self) -> io::Result<()> {
        let index = self.choose(NAMES);
        let object = Object::Names(index);
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        let dir = self.open(object, &format!("names-{index}"), flags)?;
        if self.wants_sync() {
            return self.sync(object, &dir);
        }
        let slot = self.rng.random_range(0..SLOTS);
        match self.rng.random_range(0..18) {
            0..7 => self.create(object, slot, &dir),
            7..9 => {
                let remove = || {
                    let removed = dir.file.remove(&slot.to_string(), AtFlags::empty());
                    done_or_refused(removed, &[Errno::NOENT])
                };
                self.call(object, Act::Remove(slot), remove).map(drop)
            }
            9..13 => self.rename(object, slot, &dir),
            13..16 => self.stat_name(object, slot, &dir),
            _ => self.list(object, &dir),
        }
    }

    pub(super) fn create(&mut self, object: Object, slot: u8, dir: &OpenObject) -> io::Result<()> {
        let id = self.new_id();
        // All modes are used up, so no file can be created.
        let Some(token) = u16::try_from(id).ok().filter(|token| *token < 0o1000) else {
            return self.stat_name(object, slot, dir);
        };
        let mut created = None;
        self.call(object, Act::Create { slot, token }, || {
            let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY;
            let file = dir.file.open(&slot.to_string(), flags, token.into());
            done_or_refused(file.map(|file| created = Some((file, now_us()))), &[Errno::EXIST])
        })?;
        // fsync of the new file covers its name, too.
        match created.filter(|_| self.wants_sync()) {
            Some((file, opened_us)) => self.sync(
                object,
                &OpenObject {
                    object,
                    file,
                    opened_us,
                },
            ),
            None => Ok(()),
        }
    }

    pub(super) fn rename(&mut self, object: Object, from: u8, dir: &OpenObject) -> io::Result<()> {
        let to = (from + self.rng.random_range(1..SLOTS)) % SLOTS;
        let (how, flags, refusal) = match self.rng.random_range(0..3) {
            0 => (RenameMode::Keep, RenameFlags::NOREPLACE, Errno::EXIST),
            1 => (RenameMode::Exchange, RenameFlags::EXCHANGE, Errno::NOENT),
            _ => (RenameMode::Replace, RenameFlags::empty(), Errno::NOENT),
        };
        self.call(object, Act::Move { from, to, how }, || {
            let renamed = dir.file.rename(&from.to_string(), &to.to_string(), flags);
            done_or_refused(renamed, &[Errno::NOENT, refusal])
        })
        .map(drop)
    }

    pub(super) fn stat_name(&mut self, object: Object, slot: u8, dir: &OpenObject) -> io::Result<()> {
        self.call(object, Act::Lookup(slot), || {
            match dir.file.mode_of(&slot.to_string()) {
                Ok(mode) => Ok(Outcome::Saw(vec![u64::from(mode & 0o777)])),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Outcome::Saw(vec![0])),
                Err(error) => Err(error),
            }
        })
        .map(drop)
    }

    /// A listing does not show a single moment, so each name counts separately.
    pub(super) fn list(&mut self, object: Object, dir: &OpenObject) -> io::Result<()> {
        let start_us = now_us();
        let names = dir
            .file
            .list()
            .map_err(|error| self.failed(object, start_us, error))?;
        let end_us = now_us();
        for slot in 0..SLOTS {
            let count = names.iter().filter(|name| **name == slot.to_string()).count();
            // A name may occur again only if it was removed and created during the listing. So it was also absent.
            let presences: &[u64] = match count {
                0 => &[0],
                1 => &[1],
                _ => &[1, 0],
            };
            for presence in presences {
                self.note(&Call {
                    object,
                    node: self.job.node,
                    start_us,
                    end_us,
                    act: Act::List(slot),
                    outcome: Outcome::Saw(vec![*presence]),
                    opened_us: 0,
                });
            }
        }
        Ok(())
    }

    pub(super) fn read_names(&mut self) -> io::Result<()> {
        (0..NAMES).try_for_each(|index| {
            let (object, flags) = (Object::Names(index), OFlags::RDONLY | OFlags::DIRECTORY);
            let dir = self.open(object, &format!("names-{index}"), flags)?;
            (0..SLOTS).try_for_each(|slot| self.stat_name(object, slot, &dir))?;
            self.list(object, &dir)
        })
    }

    pub(super) fn use_lock(&mut self) -> io::Result<()> {
        let object = Object::Lock(0);
        let open = self.open(object, "lock", OFlags::RDWR)?;
        let result = self.write_locked(object, &open);
        if result.is_err() {
            // Closing the file releases the lock.
            let start_us = now_us();
            self.files.clear();
            drop(open);
            self.note(&Call {
                object,
                node: self.job.node,
                start_us,
                end_us: now_us(),
                act: Act::Unlock,
                outcome: Outcome::Failed(0),
                opened_us: 0,
            });
        }
        result.map(drop)
    }

    /// Returns false if another program has the lock.
    pub(super) fn write_locked(&mut self, object: Object, open: &OpenObject) -> io::Result<bool> {
        let lock = || match open.file.lock(RangeLock::Write) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) => {
                Ok(Outcome::Refused)
            }
            locked => locked.map(|()| Outcome::Done),
        };
        if self.call(object, Act::Lock, lock)? == Outcome::Refused {
            return Ok(false);
        }
        for _ in 0..self.rng.random_range(1..4) {
            self.pause();
            let id = self.new_id().to_le_bytes();
            self.call(object, Act::Guarded, || {
                complete_write(open.file.write_at(&id, 0)?, &id)
            })?;
        }
        self.call(object, Act::Unlock, || {
            open.file.lock(RangeLock::Unlock).map(|()| Outcome::Done)
        })
        .map(|_| true)
    }

    /// Takes the lock. If its holder has died, the lock must be free after a while.
    pub(super) fn wait_for_lock(&mut self) -> io::Result<()> {
        let open = self.open(Object::Lock(0), "lock", OFlags::RDWR)?;
        let start_us = now_us();
        while !self.write_locked(Object::Lock(0), &open)? {
            if now_us() - start_us > LOCKED_MAX_US {
                let error = io::Error::from_raw_os_error(libc::ETIMEDOUT);
                return Err(self.failed(Object::Lock(0), start_us, error));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }
}

/// Returns `Refused` for the errors that are expected.
fn done_or_refused(result: io::Result<()>, refusals: &[Errno]) -> io::Result<Outcome> {
    match result {
        Ok(()) => Ok(Outcome::Done),
        Err(error) if Errno::from_io_error(&error).is_some_and(|errno| refusals.contains(&errno)) => {
            Ok(Outcome::Refused)
        }
        Err(error) => Err(error),
    }
}
