//! Implements [`Disk`] and [`DiskFile`] for `SimDisk`, the disk in memory of crash tests.
//!
//! A call changes what the running system sees, and leaves an unsynced change that a simulated power cut may
//! lose. Only the syncs and `create_dir_all` make changes durable. Each change of names gets a *group*
//! number, and the changes of one group survive together or not at all, which makes a rename atomic.
//!
//! The calls also produce the faults that a test has planned: no power, a full device, bad sectors, and a
//! failing write or sync. As on Linux, the changes of a failed sync stay visible but never become durable.
//!
//! Each change is made under the disk's one lock, so a simulated power cut never finds half of one. The power
//! cut itself then decides which unsynced writes it tears.

use std::io;
use std::path::{Component, Path};
use std::sync::Arc;

use super::inode::{SimDir, SimInode};
use super::{ROOT, SimDisk, SyncFate, eio, has_any_of, not_a_file};
use crate::disk::{Disk, DiskFile, Open, Space};

impl Disk for SimDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.powered()?;
        let (dir, name) = state.parent_of(path)?;
        let names = &state.dirs.get(&dir).ok_or(io::ErrorKind::NotADirectory)?.current;
        let inode = match (names.get(name).copied(), how) {
            (Some(_), Open::New) => return Err(io::ErrorKind::AlreadyExists.into()),
            (Some(inode), _) => inode,
            (None, Open::Existing | Open::Read) => return Err(io::ErrorKind::NotFound.into()),
            (None, _) => {
                let inode = state.new_inode();
                let group = state.new_group();
                state.files.insert(inode, SimInode::default());
                state.change(dir, group, name, Some(inode))?;
                inode
            }
        };

        if !state.files.contains_key(&inode) {
            return Err(not_a_file());
        }

        // No file has this last byte. So only a file whose whole range `0..u64::MAX` is bad fails to open.
        state.check_readable(inode, &(u64::MAX - 1..u64::MAX))?;
        Ok(Arc::new(SimFile {
            disk: self.clone(),
            inode,
        }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.powered()?;
        let inode = state.resolve(dir)?;
        let dir = state.dirs.get(&inode).ok_or(io::ErrorKind::NotADirectory)?;
        Ok(dir.current.keys().cloned().collect())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.powered()?;
        let mut at = ROOT;
        for component in dir.components() {
            let Component::Normal(name) = component else {
                continue;
            };
            let name = name.to_str().ok_or(io::ErrorKind::InvalidInput)?;
            let known = state
                .dirs
                .get(&at)
                .ok_or(io::ErrorKind::NotADirectory)?
                .current
                .get(name)
                .copied();
            at = match known {
                Some(inode) => inode,
                None => {
                    let inode = state.new_inode();
                    let group = state.new_group();
                    state.dirs.insert(inode, SimDir::default());
                    state.change(at, group, name, Some(inode))?;
                    state.sync_dir(at)?;
                    inode
                }
            };
        }

        if state.dirs.contains_key(&at) {
            Ok(())
        } else {
            Err(io::ErrorKind::NotADirectory.into())
        }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.powered()?;
        let inode = state.resolve(path)?;
        if !state.files.contains_key(&inode) {
            return Err(not_a_file());
        }
        let (dir, name) = state.parent_of(path)?;
        let group = state.new_group();
        state.change(dir, group, name, None)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.powered()?;
        let inode = match state.resolve(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            result => result?,
        };
        if !state.dirs.contains_key(&inode) {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let (parent, name) = state.parent_of(dir)?;
        state.remove_tree(parent, name, inode)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.powered()?;
        let inode = state.resolve(from)?;
        let (from_dir, from_name) = state.parent_of(from)?;
        let (to_dir, to_name) = state.parent_of(to)?;
        if (from_dir, from_name) == (to_dir, to_name) {
            return Ok(());
        }

        // Only a file can replace an existing name, and only that of another file.
        let target = state
            .dirs
            .get(&to_dir)
            .ok_or(io::ErrorKind::NotADirectory)?
            .current
            .get(to_name)
            .copied();
        if let Some(target) = target
            && (state.dirs.contains_key(&target) || state.dirs.contains_key(&inode))
        {
            return Err(io::ErrorKind::AlreadyExists.into());
        }

        let group = state.new_group();
        state.change(from_dir, group, from_name, None)?;
        state.change(to_dir, group, to_name, Some(inode))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.powered()?;
        let inode = state.resolve(dir)?;
        let fate = state.begin_sync()?;
        if fate == SyncFate::Fail {
            state
                .dirs
                .get_mut(&inode)
                .ok_or(io::ErrorKind::NotADirectory)?
                .lose_unsynced();
        } else {
            state.sync_dir(inode)?;
        }
        state.end_sync(fate)
    }

    /// The simulation ignores permissions.
    fn set_mode(&self, path: &Path, _mode: u32) -> io::Result<()> {
        self.powered()?.resolve(path).map(drop)
    }

    fn space(&self, _path: &Path) -> io::Result<Space> {
        let state = self.powered()?;
        let capacity_bytes = state.capacity_bytes;
        Ok(Space {
            capacity_bytes,
            available_bytes: capacity_bytes.saturating_sub(state.used_bytes()),
        })
    }
}

/// An open file. It refers to its inode, so it stays usable after a rename or a removal.
struct SimFile {
    disk: SimDisk,
    inode: u64,
}

impl SimFile {
    /// Runs `call` on the file, if the device has space for a file length of `grown_len`.
    fn change(&self, grown_len: u64, call: impl FnOnce(&mut SimInode)) -> io::Result<()> {
        let mut state = self.disk.powered()?;
        let used_bytes = state.used_bytes();
        let capacity_bytes = state.capacity_bytes;
        let file = state.files.get_mut(&self.inode).ok_or(io::ErrorKind::NotFound)?;

        let growth = grown_len.saturating_sub(file.current.len());
        if growth > 0 && used_bytes + growth > capacity_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        call(file);
        Ok(())
    }
}

impl DiskFile for SimFile {
    fn drop_cached(&self, _offset: u64, _len: u64) {
        if let Ok(mut state) = self.disk.powered() {
            state.counters.cache_drops += 1;
        }
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let _readable = self.disk.hold_reads();
        let mut state = self.disk.powered()?;
        state.counters.reads += 1;
        state.check_readable(self.inode, &(offset..offset + buf.len() as u64))?;

        let file = state.files.get(&self.inode).ok_or(io::ErrorKind::NotFound)?;
        if file.current.read(buf, offset) {
            Ok(())
        } else {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }

    fn write_all_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let fails = {
            let mut state = self.disk.powered()?;
            state.counters.writes += 1;
            let bytes = offset..offset + buf.len() as u64;
            state.fail_write == Some(state.counters.writes)
                || has_any_of(&state.unwritable, self.inode, &bytes)
        };
        if fails {
            return Err(eio());
        }

        self.change(offset + buf.len() as u64, |file| file.write(buf, offset))?;
        self.disk.powered()?.counters.written_bytes += buf.len() as u64;
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        let state = self.disk.powered()?;
        Ok(state
            .files
            .get(&self.inode)
            .ok_or(io::ErrorKind::NotFound)?
            .current
            .len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(len, |file| file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        let _taken = self.disk.hold_device();
        let mut state = self.disk.powered()?;
        let fate = state.begin_sync()?;
        let file = state.files.get_mut(&self.inode).ok_or(io::ErrorKind::NotFound)?;
        if fate == SyncFate::Fail {
            file.lose_unsynced();
        } else {
            file.sync();
        }
        state.end_sync(fate)
    }

    /// The bytes stay unsynced, so a power cut may still lose them.
    fn write_back(&self, _offset: u64, _len: u64) -> io::Result<()> {
        let _taken = self.disk.hold_device();
        self.disk.powered().map(drop)
    }
}
