//! Keeps daemons away from a node's store while `bramble move` switches it to another device.
//!
//! The command has two equal copies of the store then, and changes first fstab and then the mount. Between
//! these steps, a daemon would write to the old copy, and the next boot would mount the new one, which lacks
//! those writes. That must not happen even if the command dies.
//!
//! The gate is a file in /run, with three states:
//!
//! | the file is | meaning | a starting daemon |
//! |---|---|---|
//! | missing, or empty and unlocked | no move, or one that has died before the switch | opens the store |
//! | locked | the command is at work | waits |
//! | unlocked and not empty | the command has died during the switch | does not open the store |
//!
//! A boot removes the file, and also makes the mount agree with fstab again.
#![expect(clippy::disallowed_methods, reason = "a lock file holds no data")]

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::PathBuf;

use super::layout::StoreError;
use super::memory_dir::MemoryDir;

/// A closed gate, which the command holds. Dropping it opens the gate, unless the switch has begun.
#[derive(Debug)]
pub struct MoveGate {
    file: File,
    path: PathBuf,
}

/// The file lies beside the store's directory in /run, and not in it, because failed starts of the daemon
/// empty that directory.
fn path_of(memory: &MemoryDir) -> PathBuf {
    memory.copies().root().with_extension("move")
}

impl MoveGate {
    /// Fails unless the gate is open. Commands check this too: the store can be missing during the switch,
    /// and they must not advise creating a new one.
    pub fn check(memory: &MemoryDir) -> Result<(), StoreError> {
        let Ok(file) = File::open(path_of(memory)) else {
            return Ok(());
        };
        match file.try_lock_shared() {
            Err(TryLockError::WouldBlock) => Err(StoreError::Moving),
            _ if file.metadata().is_ok_and(|found| found.len() == 0) => Ok(()),
            _ => Err(StoreError::MoveInterrupted),
        }
    }

    /// Creates and locks the file.
    pub fn close(memory: &MemoryDir) -> io::Result<Self> {
        let path = path_of(memory);
        let file = File::options().create(true).append(true).open(&path)?;
        file.lock()?;
        Ok(Self { file, path })
    }

    /// Gives the file one byte. From now on, only [`MoveGate::open`] or a boot opens the gate.
    pub fn begin_switch(&self) -> io::Result<()> {
        self.file.set_len(1)
    }

    pub fn open(self) -> io::Result<()> {
        // Empty the file first. A daemon that has opened it already would otherwise take the move for
        // interrupted.
        self.file.set_len(0)?;
        fs::remove_file(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_the_command_opens_the_gate_only_before_the_switch() {
        let dir = tempfile::tempdir().unwrap();
        let memory = MemoryDir::below(dir.path(), "/store".as_ref());
        let gate = MoveGate::close(&memory).unwrap();
        assert!(matches!(MoveGate::check(&memory), Err(StoreError::Moving)));
        drop(gate);
        MoveGate::check(&memory).unwrap();
        MoveGate::close(&memory).unwrap().begin_switch().unwrap();
        assert!(matches!(
            MoveGate::check(&memory),
            Err(StoreError::MoveInterrupted)
        ));
        MoveGate::close(&memory).unwrap().open().unwrap();
        MoveGate::check(&memory).unwrap();
    }
}
