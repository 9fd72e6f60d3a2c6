//! The helper process that replays calls on the mount.
//!
//! The kernel makes inotify events only for calls on its own mount. So when another node has changed a
//! watched file, the daemon sends a [`Replay`] to this process, which makes a system call with the same
//! event. The daemon recognises the resulting FUSE requests, and confirms them without changing anything
//! (`requests.rs`). Other replays make the kernel drop cached names of removed files.
//!
//! The process names files by inode number and opens them by handle, because the paths in the kernel's cache
//! may be outdated. `process.rs` is the daemon's end of the socket.
//!
//! # Invariants
//! No call may change a file, here or on another filesystem. So the process
//! - works in a copy of the mount without the mounts below it, and cannot reach another filesystem;
//! - first checks that its own daemon answers there;
//! - opens only regular files for writing.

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
/// The daemon answers a request for this attribute with [`GREETING`] if it knows the caller as its own
/// process.
pub(super) const REPLAY_XATTR: &str = "trusted.bramble.replay";
/// The daemon's answer to [`REPLAY_XATTR`]. It is an error that no stored attribute can cause.
pub(super) const GREETING: Errno = Errno::ISCONN;
/// The process gives its copy of the mount up after this time without a call, because the copy keeps the
/// filesystem in use.
const IDLE_MS: u16 = 300;
/// The type of file handle that FUSE uses for an inode without its parent.
const FILEID_INO64_GEN: i32 = 0x81;

/// Runs the process. Standard input is the socket to the daemon. Each request is a length of 2 bytes and a
/// [`Replay`]. Each answer is 0 or the call's errno, or a negated errno if no call is possible at all.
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

/// Makes a copy of the mount the working directory. It has no mounts below it, so no call reaches another
/// filesystem.
fn enter(mount: &Path) -> Result<OwnedFd> {
    let copy = open_tree(
        CWD,
        mount,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?;

    // Only this process's own daemon gives the greeting. Any other filesystem or daemon would really carry
    // the calls out.
    if fs::getxattr(path_of(&copy), REPLAY_XATTR, &mut [0_u8; 0]) != Err(GREETING) {
        return Err(Errno::NODEV);
    }

    rustix::process::fchdir(&copy)?;
    // All calls open inodes by handle, so this fails early if that is not possible.
    open_by_handle(ROOT_INO)?;
    Ok(copy)
}

/// Makes the system call that has the effect of `replay` on the kernel.
fn call(replay: &Replay) -> Result<()> {
    match replay {
        Replay::Create {
            path,
            is_directory: true,
        } => fs::mkdirat(reach(path.parent)?, &*path.name, Mode::empty()),
        Replay::Create { path, .. } => make_node(path, FileType::RegularFile),
        // The kernel trusts no cached name for a creation, and so asks the daemon again. Nothing is created,
        // because the daemon refuses a named pipe from this process.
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
            let old = reach(from.parent)?;
            let new = reach(to.parent)?;
            fs::renameat_with(old, &*from.name, new, &*to.name, RenameFlags::NOREPLACE)
        }
        // Setting only the mtime causes IN_MODIFY.
        Replay::Modify(path) => {
            let special = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
            let last_access = special(fs::UTIME_OMIT);
            let last_modification = special(fs::UTIME_NOW);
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
        // The removal of any extended attribute causes IN_ATTRIB.
        Replay::Attrib(path) => {
            let file = find(path)?;
            fs::removexattr(path_of(&file), REPLAY_XATTR)
        }
        // Opening a file for writing and closing it causes IN_CLOSE_WRITE.
        Replay::CloseWrite(path) | Replay::ClosePhantom(path) => {
            let file = find(path)?;
            // The name may belong to a device or a pipe by now, whose open has effects.
            let known = fs::statx(
                &file,
                "",
                AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
                StatxFlags::TYPE | StatxFlags::INO,
            )?;
            // `ClosePhantom` is for a binary that may be about to run, and so must not be open for writing.
            // The daemon answers its lookup with a *phantom*, an inode that only this process sees. But the
            // kernel may have used the real file from its cache instead.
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

/// Makes the kernel drop its cached name of an *orphan*, a file that has lost its last name. This walks the
/// path that the kernel has cached for it, and the kernel drops the first name that is wrong.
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
    // The orphan must not be in use during the walk: if the kernel drops a directory of the path, it keeps
    // the names below it that are in use.
    drop(orphan);

    let mut names = path
        .to_bytes()
        .split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty());
    // The walk is expected to fail, at the name that is gone.
    let _ = names.try_fold(reach(ROOT_INO)?, |directory, name| open_name(&directory, name));
    Ok(())
}

/// Makes the kernel drop the unused names below a removed directory.
///
/// The kernel does that only at the moment when the directory loses its own name. Names that were in use then
/// stay cached, and no path leads to them. So the daemon gives the directory a name again for one lookup, and
/// the second lookup takes it away.
fn prune(ino: Ino) -> Result<()> {
    let directory = reach(ino)?;
    let path = fs::readlink(path_of(&directory), Vec::new())?;
    // If the directory still has a name in the cache, it is below another removed directory. Pruning that one
    // covers it.
    let Some(path) = path.to_bytes().strip_suffix(b" (deleted)") else {
        return Ok(());
    };

    // A process may have the directory as its working directory. So it gets the name under its old parent,
    // and if possible its old name, which /proc shows.
    let parent = open_name(&directory, b"..")?;
    let own = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    // If another file has taken that name, a similar one is next, because the restore of a volume finds the
    // bind mounts of the directory that it has replaced by that directory's name.
    let displaced = [own, DISPLACED_SUFFIX.as_bytes()].concat();
    for name in [own, &displaced, SCRATCH_NAME.as_bytes()] {
        if open_name(&parent, name)
            .and_then(fs::fstat)
            .is_ok_and(|found| found.st_ino == ino)
        {
            // The second lookup.
            drop(open_name(&parent, name));
            break;
        }
    }
    Ok(())
}

/// Opens what `path` names, without any effect on it. With an empty name, that is the inode `parent` itself.
fn find(path: &EntryPath) -> Result<OwnedFd> {
    let parent = reach(path.parent)?;
    if path.name.is_empty() {
        Ok(parent)
    } else {
        open_name(&parent, &path.name)
    }
}

/// Opens an inode by its number, without any effect on it.
fn reach(ino: Ino) -> Result<OwnedFd> {
    // The kernel opens a directory by handle only if it finds a path to it. A removed directory has none, so
    // the daemon lends it a name in the root directory that only this process sees.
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
    // The length of the handle in bytes and its type, then the high and low half of the inode's number, and
    // its generation.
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
