//! Sockets. The real ones behind them are never bound or connected, so no traffic leaves this process.

use std::ffi::{c_int, c_void};
use std::net::{Ipv4Addr, SocketAddr};

use libc::{iovec, sockaddr, sockaddr_in, socklen_t};

use super::checked;
use super::files::{read_into, write_from};
use crate::os::descriptors::{Object, ObjectId};
use crate::os::{Errno, ThreadId, World, with_world};

fn with_socket<T>(fd: c_int, call: impl FnOnce(&mut World, ThreadId, ObjectId) -> T) -> Option<T> {
    with_world(|world, me| world.descriptors.socket_of(fd).map(|id| call(world, me, id)))
}

/// `None` for the path of a Unix socket.
unsafe fn read_address(address: *const sockaddr) -> Option<SocketAddr> {
    if c_int::from(unsafe { (*address).sa_family }) != libc::AF_INET {
        return None;
    }
    let address = unsafe { address.cast::<sockaddr_in>().read_unaligned() };
    Some(
        (
            Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)),
            u16::from_be(address.sin_port),
        )
            .into(),
    )
}

unsafe fn write_address(address: Option<SocketAddr>, target: *mut sockaddr, len: *mut socklen_t) {
    if target.is_null() {
        return;
    }
    unsafe {
        let Some(SocketAddr::V4(address)) = address else {
            ((*target).sa_family, *len) = (libc::AF_UNIX as u16, size_of::<u16>() as socklen_t);
            return;
        };
        target.cast::<sockaddr_in>().write_unaligned(sockaddr_in {
            sin_family: libc::AF_INET as u16,
            sin_port: address.port().to_be(),
            sin_addr: libc::in_addr {
                s_addr: address.ip().to_bits().to_be(),
            },
            sin_zero: [0; 8],
        });
        *len = size_of::<sockaddr_in>() as socklen_t;
    }
}

unsafe fn tell_address(
    fd: c_int,
    of_peer: bool,
    target: *mut sockaddr,
    len: *mut socklen_t,
) -> Option<Result<c_int, Errno>> {
    let address = with_socket(fd, |world, _, id| world.address_of(id, of_peer))?;
    Some(
        address
            .map(|address| unsafe { write_address(address, target, len) })
            .map(|()| 0),
    )
}

replace! {
    fn socket(family: c_int, kind: c_int, protocol: c_int) -> c_int {
        if ![libc::AF_INET, libc::AF_UNIX].contains(&family) || kind & 0xf != libc::SOCK_STREAM {
            return Some(Err(libc::EAFNOSUPPORT));
        }
        with_world(|world, me| {
            let fd = libc::socket(family, kind, protocol);
            world.add_socket(me, fd);
            Some(Ok(fd))
        })
    }

    // A pair that does not block is tokio's channel for signals. All hosts share it, and none gets a signal.
    fn socketpair(family: c_int, kind: c_int, protocol: c_int, fds: *mut c_int) -> c_int {
        (kind & libc::SOCK_NONBLOCK == 0).then(|| with_world(|world, me| {
            checked(libc::socketpair(family, kind, protocol, fds))?;
            world.add_socket_pair(me, [*fds, *fds.add(1)]);
            Ok(0)
        }))
    }

    fn bind(fd: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
        with_socket(fd, |world, _, id| world.bind(id, read_address(address)).map(|()| 0))
    }

    fn listen(fd: c_int, backlog: c_int) -> c_int {
        with_socket(fd, |_, _, _| Ok(0))
    }

    fn connect(fd: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
        with_socket(fd, |world, _, id| Err(world.connect(id, read_address(address))))
    }

    fn accept4(fd: c_int, address: *mut sockaddr, len: *mut socklen_t, flags: c_int) -> c_int {
        with_socket(fd, |world, me, listener| {
            let id = world.next_caller(listener)?;
            let is_unix = world.address_of(listener, false)?.is_none();
            let accepted = libc::socket(if is_unix { libc::AF_UNIX } else { libc::AF_INET }, libc::SOCK_STREAM | flags, 0);
            world.attach(me, accepted, id, Object::Socket);
            let unknown = (!is_unix).then(|| (Ipv4Addr::UNSPECIFIED, 0).into());
            write_address(world.address_of(id, true).unwrap_or(unknown), address, len);
            Ok(accepted)
        })
    }

    fn getsockname(fd: c_int, address: *mut sockaddr, len: *mut socklen_t) -> c_int {
        tell_address(fd, false, address, len)
    }

    fn getpeername(fd: c_int, address: *mut sockaddr, len: *mut socklen_t) -> c_int {
        tell_address(fd, true, address, len)
    }

    fn getsockopt(fd: c_int, level: c_int, name: c_int, value: *mut c_void, len: *mut socklen_t) -> c_int {
        ((level, name) == (libc::SOL_SOCKET, libc::SO_ERROR)).then_some(())?;
        *value.cast::<c_int>() = with_socket(fd, |world, _, id| world.take_socket_error(id))?.unwrap_or(0);
        Some(Ok(0))
    }

    fn shutdown(fd: c_int, how: c_int) -> c_int {
        with_socket(fd, |world, _, id| world.shut_down(id)).map(|()| Ok(0))
    }

    fn recv(fd: c_int, buffer: *mut c_void, len: usize, flags: c_int) -> isize {
        read_into(fd, buffer, len)
    }

    fn send(fd: c_int, bytes: *mut c_void, len: usize, flags: c_int) -> isize {
        write_from(fd, &[iovec { iov_base: bytes, iov_len: len }])
    }

    fn sendmsg(fd: c_int, message: *const libc::msghdr, flags: c_int) -> isize {
        write_from(fd, std::slice::from_raw_parts((*message).msg_iov, (*message).msg_iovlen))
    }
}
