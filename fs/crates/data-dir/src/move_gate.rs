//! Keeps daemons away from a store while `bramble move` changes its device.
//!
//! The gate is a file in the machine's memory. A starting daemon waits while the command has locked it. While fstab and
//! the mount can name different devices, the file also has contents. If the command dies then, no daemon opens the
//! store: the next boot would mount the other copy, which lacks that daemon's writes. The boot removes the file.
#![expect(clippy::disallowed_methods, reason = "a lock file holds no data")]

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::PathBuf;

use super::layout::StoreError;
use super::memory_dir::MemoryDir;

/// A closed gate.
#[derive(Debug)]
pub struct MoveGate {
    file: File,
    path: PathBuf,
}

/// The file lies beside the store's directory in memory, because failed starts empty that directory.
fn path_of(memory: &MemoryDir) -> PathBuf {
    memory.copies().root().with_extension("move")
}

impl MoveGate {
    /// Fails unless the gate is open. The store can be missing meanwhile, and no command may then advise a new one.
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

    pub fn close(memory: &MemoryDir) -> io::Result<Self> {
        let path = path_of(memory);
        let file = File::options().create(true).append(true).open(&path)?;
        file.lock()?;
        Ok(Self { file, path })
    }

    /// From now on, only [`MoveGate::open`] or a boot opens the gate.
    pub fn begin_switch(&self) -> io::Result<()> {
        self.file.set_len(1)
    }

    pub fn open(self) -> io::Result<()> {
        // A daemon may have the file open already.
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
