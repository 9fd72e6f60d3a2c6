//! The process that replays calls on the mount.

use std::ffi::CStr;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use bramble_base::mount::DISPLACED_SUFFIX;
use bramble_base::tree::path_of;
use bramble_posix::watches::{EntryPath, PHANTOM_FILE, Replay, SCRATCH_NAME};
use nix::poll::{PollFd, PollFlags, poll};
use raftstore::meta::{Ino, ROOT_INO};
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, OFlags, RenameFlags, StatxFlags, Timespec, Timestamps};
use rustix::io::{Errno, Result};
use rustix::mount::{OpenTreeFlags, open_tree};

/// The name of the command that calls [`serve`].
pub const COMMAND: &str = "replay-calls";
/// The next daemon knows this process by its name.
pub(super) const PROCESS_NAME: &CStr = c"bramble-replay";
/// The daemon answers a request for this attribute with [`GREETING`] if it knows the caller as its own process.
pub(super) const REPLAY_XATTR: &str = "trusted.bramble.replay";
/// No stored attribute can cause this error.
pub(super) const GREETING: Errno = Errno::ISCONN;
/// The process gives its copy of the mount up after this time without a call.
const IDLE_MS: u16 = 300;
/// The type of file handle that FUSE uses for an inode without its parent.
const FILEID_INO64_GEN: i32 = 0x81;

/// Runs the process. Standard input is the socket to the daemon. Each answer is an errno, which is negative if no call
/// is possible.
///
/// # Errors
/// If the daemon sends garbage. The end of the daemon is no error.
pub fn serve(mount: &Path) -> io::Result<()> {
    rustix::thread::set_name(PROCESS_NAME)?;
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut copy = None;
    loop {
        if poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], IDLE_MS) == Ok(0) {
            rustix::process::chdir("/")?;
            copy = None;
        }
        let mut len = [0; 2];
        if socket.read_exact(&mut len).is_err() {
            return Ok(());
        }
        let mut message = vec![0; u16::from_le_bytes(len).into()];
        socket.read_exact(&mut message)?;
        let replay =
            postcard::from_bytes(&message).map_err(|error| io::Error::other(format!("{error:?}")))?;
        let errno = match copy.take().map_or_else(|| enter(mount), Ok) {
            Ok(entered) => {
                copy = Some(entered);
                call(&replay).err().map_or(0, Errno::raw_os_error)
            }
            Err(error) => -error.raw_os_error(),
        };
        if socket.write_all(&errno.to_le_bytes()).is_err() {
            return Ok(());
        }
    }
}

/// Makes a copy of the mount the working directory. It has no mounts below it, so no call reaches another filesystem.
fn enter(mount: &Path) -> Result<OwnedFd> {
    let copy = open_tree(
        CWD,
        mount,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?;
    // Any other filesystem or daemon would carry the calls out.
    if fs::getxattr(path_of(&copy), REPLAY_XATTR, &mut [0_u8; 0]) != Err(GREETING) {
        return Err(Errno::NODEV);
    }
    rustix::process::fchdir(&copy)?;
    open_by_handle(ROOT_INO)?;
    Ok(copy)
}

fn call(replay: &Replay) -> Result<()> {
    match replay {
        Replay::Create {
            path,
            is_directory: true,
        } => fs::mkdirat(reach(path.parent)?, &*path.name, Mode::empty()),
        Replay::Create { path, .. } => make_node(path, FileType::RegularFile),
        // A creation trusts no cached name. The daemon refuses this kind.
        Replay::Revalidate(path) => match make_node(path, FileType::Fifo) {
            Err(Errno::EXIST) => Ok(()),
            outcome => outcome,
        },
        Replay::Delete { path, is_directory } => {
            let flags = if *is_directory {
                AtFlags::REMOVEDIR
            } else {
                AtFlags::empty()
            };
            fs::unlinkat(reach(path.parent)?, &*path.name, flags)
        }
        Replay::Move { from, to } => {
            let (old, new) = (reach(from.parent)?, reach(to.parent)?);
            fs::renameat_with(old, &*from.name, new, &*to.name, RenameFlags::NOREPLACE)
        }
        Replay::Modify(path) => {
            let [last_access, last_modification] =
                [fs::UTIME_OMIT, fs::UTIME_NOW].map(|tv_nsec| Timespec { tv_sec: 0, tv_nsec });
            let file = find(path)?;
            fs::utimensat(
                CWD,
                path_of(&file),
                &Timestamps {
                    last_access,
                    last_modification,
                },
                AtFlags::empty(),
            )
        }
        Replay::Attrib(path) => {
            let file = find(path)?;
            fs::removexattr(path_of(&file), REPLAY_XATTR)
        }
        Replay::CloseWrite(path) | Replay::ClosePhantom(path) => {
            let file = find(path)?;
            // The name may belong to a device or a pipe by now, whose open has effects.
            let known = fs::statx(
                &file,
                "",
                AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
                StatxFlags::TYPE | StatxFlags::INO,
            )?;
            let is_cached_binary = matches!(replay, Replay::ClosePhantom(_)) && known.stx_ino != PHANTOM_FILE;
            if is_cached_binary || FileType::from_raw_mode(known.stx_mode.into()) != FileType::RegularFile {
                return Err(Errno::INVAL);
            }
            fs::open(path_of(&file), OFlags::WRONLY | OFlags::NONBLOCK, Mode::empty()).map(drop)
        }
        Replay::Evict(ino) => evict(*ino),
        Replay::Prune(ino) => prune(*ino),
    }
}

fn make_node(path: &EntryPath, kind: FileType) -> Result<()> {
    fs::mknodat(reach(path.parent)?, &*path.name, kind, Mode::empty(), 0)
}

/// Walks the path that the kernel has cached for an orphan. The kernel drops the first name that is wrong.
fn evict(ino: Ino) -> Result<()> {
    let orphan = reach(ino)?;
    // The kernel ends the watches of an inode only if it knows that no link is left.
    fs::statx(
        &orphan,
        "",
        AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC,
        StatxFlags::NLINK,
    )?;
    let path = fs::readlink(path_of(&orphan), Vec::new())?;
    // If the kernel drops a directory of the path, it keeps the names below it that are in use.
    drop(orphan);
    let mut names = path
        .to_bytes()
        .split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty());
    let _ = names.try_fold(reach(ROOT_INO)?, |directory, name| open_name(&directory, name));
    Ok(())
}

/// The kernel drops unused names below a directory only when that loses its own name. Names that were in use at that
/// moment stay cached, and no path leads to them. So the directory gets a name again for one lookup.
fn prune(ino: Ino) -> Result<()> {
    let directory = reach(ino)?;
    let path = fs::readlink(path_of(&directory), Vec::new())?;
    // With a name, it is below another removed directory. That one's turn covers it.
    let Some(path) = path.to_bytes().strip_suffix(b" (deleted)") else {
        return Ok(());
    };
    // A working directory keeps its parent, and also its name in /proc unless another file has taken that.
    let parent = open_name(&directory, b"..")?;
    let own = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    // A restore finds the bind mounts of a removed directory by its name.
    let displaced = [own, DISPLACED_SUFFIX.as_bytes()].concat();
    for name in [own, &displaced, SCRATCH_NAME.as_bytes()] {
        if open_name(&parent, name)
            .and_then(fs::fstat)
            .is_ok_and(|found| found.st_ino == ino)
        {
            drop(open_name(&parent, name));
            break;
        }
    }
    Ok(())
}

fn find(path: &EntryPath) -> Result<OwnedFd> {
    let parent = reach(path.parent)?;
    if path.name.is_empty() {
        Ok(parent)
    } else {
        open_name(&parent, &path.name)
    }
}

fn reach(ino: Ino) -> Result<OwnedFd> {
    // The kernel opens a directory only with a path. The daemon lends one to a removed directory.
    open_by_handle(ino).or_else(|error| {
        let lent = open_name(&open_by_handle(ROOT_INO)?, SCRATCH_NAME.as_bytes())?;
        if fs::fstat(&lent)?.st_ino == ino {
            Ok(lent)
        } else {
            Err(error)
        }
    })
}

fn open_name(directory: &OwnedFd, name: &[u8]) -> Result<OwnedFd> {
    fs::openat(directory, name, OFlags::PATH | OFlags::NOFOLLOW, Mode::empty())
}

#[expect(unsafe_code, reason = "neither rustix nor nix has this call")]
fn open_by_handle(ino: Ino) -> Result<OwnedFd> {
    // The length and type of the handle, then the inode's number and generation.
    let handle = [12, FILEID_INO64_GEN, (ino >> 32) as i32, ino as i32, 0];
    // SAFETY: the array has the layout of `struct file_handle`, and the kernel only reads it.
    let opened = unsafe {
        libc::syscall(
            libc::SYS_open_by_handle_at,
            libc::AT_FDCWD,
            handle.as_ptr(),
            libc::O_PATH,
        )
    };
    if opened < 0 {
        return Err(Errno::from_raw_os_error(nix::errno::Errno::last_raw()));
    }
    // SAFETY: the descriptor is new, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(opened as i32) })
}
