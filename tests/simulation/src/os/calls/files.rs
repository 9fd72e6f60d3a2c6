//! Paths and descriptors. Simulated threads see no file of this machine: a store is on a simulated device, and a few
//! files of /proc are made up here.

use std::ffi::{c_char, c_int, c_uint, c_void};
use std::slice;
use std::time::Duration;

use libc::{epoll_event, iovec};

use super::{checked, text};
use crate::node::MOUNT_PATH;
use crate::os::descriptors::{self, Epoll, Object};
use crate::os::{Errno, with_world};

/// The number of rename in `/proc/PID/syscall`, on one of the machines that the daemon knows.
const RENAME_CALL: u32 = 38;

/// Opens a file that exists only for this call.
fn open_path(path: &str, flags: c_int) -> Result<c_int, Errno> {
    let calling_thread = path
        .strip_prefix("/proc/")
        .and_then(|rest| rest.strip_suffix("/syscall")?.parse().ok());
    with_world(|world, me| {
        let contents = match (path, calling_thread) {
            ("/proc/self/mountinfo", _) => format!("2 1 0:42 / {MOUNT_PATH} rw - fuse.bramble bramble rw\n"),
            ("/proc/self/io", _) => format!("rchar: {}\nwrite_bytes: 0\n", world.process_of(me).io_bytes),
            (_, Some(thread)) if world.is_renaming(thread) => format!("{RENAME_CALL} 0x0 0x0\n"),
            (_, Some(_)) => "0 0x0 0x0\n".to_owned(),
            // The lock of a store, and the directory of its control socket.
            _ if path.ends_with("/store/lock") && flags & libc::O_CREAT != 0 => String::new(),
            _ if flags & libc::O_PATH != 0 => String::new(),
            _ => return Err(libc::ENOENT),
        };
        unsafe {
            let fd = checked(libc::memfd_create(c"simulated".as_ptr(), libc::MFD_CLOEXEC))?;
            libc::pwrite(fd, contents.as_ptr().cast(), contents.len(), 0);
            Ok(fd)
        }
    })
}

pub(super) unsafe fn read_into(fd: c_int, buffer: *mut c_void, len: usize) -> Option<Result<isize, Errno>> {
    let buffer = unsafe { slice::from_raw_parts_mut(buffer.cast(), len) };
    Some(descriptors::read(fd, buffer)?.map(usize::cast_signed))
}

pub(super) unsafe fn write_from(fd: c_int, parts: &[iovec]) -> Option<Result<isize, Errno>> {
    let parts = parts.iter().filter(|part| part.iov_len > 0);
    let bytes = parts.map(|part| unsafe { slice::from_raw_parts(part.iov_base.cast(), part.iov_len) });
    Some(descriptors::write(fd, &bytes.collect::<Vec<_>>())?.map(usize::cast_signed))
}

replace! {
    fn open(path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
        Some(open_path(text(path)?, flags))
    }

    fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
        Some(open_path(text(path)?, flags))
    }

    // The C library opens a directory without `open`. A null pointer reports the error.
    fn opendir(path: *const c_char) -> isize {
        *libc::__errno_location() = libc::ENOENT;
        Some(Ok(0))
    }

    // Without a path, the call is about an open file. Only the root directory exists.
    fn statx(dir: c_int, path: *const c_char, flags: c_int, mask: c_uint, found: *mut c_void) -> c_int {
        text(path).filter(|path| !["", "/"].contains(path)).map(|_| Err(libc::ENOENT))
    }

    // The number of a simulated thread can be that of a real process, whose namespaces a daemon would read.
    fn readlink(path: *const c_char, target: *mut c_char, len: usize) -> isize {
        Some(Err(libc::ENOENT))
    }

    fn statfs64(path: *const c_char, found: *mut c_void) -> c_int {
        Some(Err(libc::ENOENT))
    }

    fn mkdir(path: *const c_char, mode: c_uint) -> c_int {
        Some(Err(libc::EROFS))
    }

    fn rmdir(path: *const c_char) -> c_int {
        Some(Err(libc::ENOENT))
    }

    fn unlink(path: *const c_char) -> c_int {
        Some(Err(libc::ENOENT))
    }

    fn chmod(path: *const c_char, mode: c_uint) -> c_int {
        Some(Ok(0))
    }

    fn read(fd: c_int, buffer: *mut c_void, len: usize) -> isize {
        read_into(fd, buffer, len)
    }

    fn write(fd: c_int, bytes: *const c_void, len: usize) -> isize {
        write_from(fd, &[iovec { iov_base: bytes.cast_mut(), iov_len: len }])
    }

    fn writev(fd: c_int, parts: *const iovec, count: c_int) -> isize {
        write_from(fd, slice::from_raw_parts(parts, count as usize))
    }

    fn poll(fds: *mut libc::pollfd, count: libc::nfds_t, timeout_ms: c_int) -> c_int {
        let [polled] = slice::from_raw_parts_mut(fds, count as usize) else { return None };
        polled.revents = descriptors::poll_device(polled.fd, polled.events)?;
        assert_eq!(timeout_ms, 0, "the daemons wait for a device with read");
        Some(Ok((polled.revents != 0).into()))
    }

    fn close(fd: c_int) -> c_int {
        with_world(|world, _| world.detach(fd));
        None
    }

    fn fcntl(fd: c_int, command: c_int, argument: usize) -> c_int {
        (command == libc::F_DUPFD_CLOEXEC).then(|| with_world(|world, me| {
            let copy = checked(libc::fcntl(fd, command, argument))?;
            world.duplicate(me, fd, copy);
            Ok(copy)
        }))
    }

    fn eventfd(value: c_uint, flags: c_int) -> c_int {
        with_world(|world, me| {
            let fd = libc::eventfd(value, flags);
            world.attach_new(me, fd, Object::Event(false));
            Some(Ok(fd))
        })
    }

    fn epoll_create1(flags: c_int) -> c_int {
        with_world(|world, me| {
            let fd = libc::epoll_create1(flags);
            world.attach_new(me, fd, Object::Epoll(Epoll::default()));
            Some(Ok(fd))
        })
    }

    fn epoll_ctl(epoll: c_int, operation: c_int, fd: c_int, event: *mut epoll_event) -> c_int {
        let token = (operation != libc::EPOLL_CTL_DEL).then(|| (*event).u64);
        with_world(|world, _| world.watch(epoll, fd, token)).map(|()| Ok(0))
    }

    fn epoll_wait(epoll: c_int, events: *mut epoll_event, capacity: c_int, timeout_ms: c_int) -> c_int {
        let ready = descriptors::epoll_wait(epoll, u64::try_from(timeout_ms).ok().map(Duration::from_millis))?;
        assert!(ready.len() <= capacity as usize, "tokio asks for more events than a node has sockets");
        for (index, (token, flags)) in ready.iter().enumerate() {
            events.add(index).write(epoll_event { events: *flags, u64: *token });
        }
        Some(Ok(ready.len() as c_int))
    }
}
