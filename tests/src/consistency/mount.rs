//! The system calls of the programs. A real mount answers them in the cluster test, and a model of the kernel in the
//! simulation.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags};
use rustix::io::Errno;

use super::history::Call;
use crate::sys::{RangeLock, lock_range};

/// The type that statfs reports for a FUSE mount.
const FUSE_MAGIC: i64 = 0x6573_5546;

/// A node, as its programs see it.
pub trait ProgramHost: Send + Sync {
    /// Opens `path` below the mount. The empty path is the root.
    fn open(&self, path: &str, flags: OFlags) -> io::Result<Box<dyn OpenFile>>;
    /// Records a call outside the mount.
    fn note(&self, call: &Call);
    /// Waits between two calls.
    fn pause(&self, time: Duration);
    /// How long this thread has waited for a processor so far.
    fn run_delay(&self) -> Duration;
}

/// An open file or directory. Calls with a name need a directory.
pub trait OpenFile: Send + Sync {
    fn open(&self, name: &str, flags: OFlags, mode: u32) -> io::Result<Box<dyn OpenFile>>;
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize>;
    /// Writes to a file that was opened with `O_APPEND`.
    fn append(&self, bytes: &[u8]) -> io::Result<usize>;
    fn sync(&self) -> io::Result<()>;
    /// Locks or unlocks the first byte, without waiting.
    fn lock(&self, kind: RangeLock) -> io::Result<()>;
    fn make_dir(&self, name: &str) -> io::Result<()>;
    fn remove(&self, name: &str, flags: AtFlags) -> io::Result<()>;
    fn rename(&self, from: &str, to: &str, flags: RenameFlags) -> io::Result<()>;
    fn mode_of(&self, name: &str) -> io::Result<u32>;
    /// Includes `.` and `..`.
    fn list(&self) -> io::Result<Vec<String>>;
}

impl dyn OpenFile {
    pub fn read_all(&self) -> io::Result<Vec<u8>> {
        let (mut bytes, mut piece) = (Vec::new(), vec![0; 64 << 10]);
        loop {
            match self.read_at(&mut piece, bytes.len() as u64)? {
                0 => return Ok(bytes),
                len => bytes.extend_from_slice(&piece[..len]),
            }
        }
    }

    /// Writes from the file's beginning on.
    pub fn write_all(&self, bytes: &[u8]) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            done += self.write_at(&bytes[done..], done as u64)?;
        }
        Ok(())
    }

    pub fn open_dir(&self, name: &str) -> io::Result<Box<dyn OpenFile>> {
        self.open(name, OFlags::RDONLY | OFlags::DIRECTORY, 0)
    }

    /// Removes a file, or a directory with its contents.
    pub fn remove_tree(&self, name: &str) -> io::Result<()> {
        match self.remove(name, AtFlags::empty()) {
            Err(error) if error.raw_os_error() == Some(libc::EISDIR) => {}
            removed => return removed,
        }
        let dir = self.open_dir(name)?;
        for name in dir.list()?.iter().filter(|name| !name.starts_with('.')) {
            dir.remove_tree(name)?;
        }
        self.remove(name, AtFlags::REMOVEDIR)
    }
}

/// A mount on this machine.
pub(super) struct RealHost {
    pub(super) mount: PathBuf,
    /// Opened for appending.
    pub(super) notes: File,
}

impl ProgramHost for RealHost {
    fn open(&self, path: &str, flags: OFlags) -> io::Result<Box<dyn OpenFile>> {
        let file = rustix::fs::open(self.mount.join(path), flags | OFlags::CLOEXEC, Mode::empty())?;
        // While a daemon is down, the path may lead to the directory below the mount.
        #[allow(clippy::unnecessary_cast, reason = "the type differs between machines")]
        if rustix::fs::fstatfs(&file)?.f_type as i64 != FUSE_MAGIC {
            return Err(Errno::NOENT.into());
        }
        Ok(Box::new(RealFile(file.into())))
    }

    fn note(&self, call: &Call) {
        let mut line = serde_json::to_vec(call).unwrap();
        line.push(b'\n');
        // In a single write, because others append to the same file.
        assert_eq!((&self.notes).write(&line).unwrap(), line.len());
    }

    fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }

    fn run_delay(&self) -> Duration {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        let delay = text.split(' ').nth(1).and_then(|field| field.parse().ok());
        Duration::from_nanos(delay.unwrap_or(0))
    }
}

struct RealFile(File);

impl OpenFile for RealFile {
    fn open(&self, name: &str, flags: OFlags, mode: u32) -> io::Result<Box<dyn OpenFile>> {
        let file = rustix::fs::openat(&self.0, name, flags | OFlags::CLOEXEC, Mode::from_raw_mode(mode))?;
        Ok(Box::new(Self(file.into())))
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        self.0.write_at(bytes, offset)
    }

    fn append(&self, bytes: &[u8]) -> io::Result<usize> {
        (&self.0).write(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }

    fn lock(&self, kind: RangeLock) -> io::Result<()> {
        lock_range(&self.0, kind, 0, 1, false)
    }

    fn make_dir(&self, name: &str) -> io::Result<()> {
        Ok(rustix::fs::mkdirat(&self.0, name, Mode::from_raw_mode(0o777))?)
    }

    fn remove(&self, name: &str, flags: AtFlags) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(&self.0, name, flags)?)
    }

    fn rename(&self, from: &str, to: &str, flags: RenameFlags) -> io::Result<()> {
        Ok(rustix::fs::renameat_with(&self.0, from, &self.0, to, flags)?)
    }

    fn mode_of(&self, name: &str) -> io::Result<u32> {
        Ok(rustix::fs::statat(&self.0, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let names = rustix::fs::Dir::read_from(&self.0)?;
        names
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }
}
