//! Descriptors that outlive the daemon, in the file descriptor store of systemd.
//!
//! The parent process of `bramble run` has such a store too, and speaks the same protocol. It passes the descriptors
//! under any number, and lists them in a variable of the environment.

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd as _, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;

use rustix::io::FdFlags;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};

use super::systemd::notify;

/// The variable in which the parent process lists the descriptors: `NAME:NUMBER`, separated by commas.
pub const VARIABLE: &str = "BRAMBLE_KEPT_FDS";
/// The socket of systemd, or of the parent process.
pub const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// The connection to the kernel that serves the mount.
pub const CONNECTION: &str = "connection";
/// The [mount's log](bramble_backend::mount_log).
pub const LOG: &str = "log";
/// The socket for other nodes. While it exists, they do not take this node for dead at once.
pub const LISTENER: &str = "listener";
/// The [locks](super::instance_locks) that keep other daemons away from the store and the mount point.
pub const LOCKS: &str = "locks";

/// Whether systemd or a parent process may keep descriptors of this process.
#[must_use]
pub fn has_keeper() -> bool {
    std::env::var_os(SOCKET_VARIABLE).is_some()
}

/// Whether the parent process of `bramble run` keeps the descriptors, and not systemd.
#[must_use]
pub fn belongs_to_parent() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Adds a descriptor to the store, or replaces the one with this name.
///
/// # Errors
/// If nobody keeps descriptors.
pub fn keep(name: &str, descriptor: BorrowedFd<'_>) -> io::Result<()> {
    let socket = std::env::var_os(SOCKET_VARIABLE).ok_or(io::ErrorKind::NotFound)?;
    let sender = UnixDatagram::unbound()?;
    sender.connect(socket)?;
    release(name);
    // If systemd polled the connection, each request to the filesystem would wake it.
    let message = format!("FDSTORE=1\nFDPOLL=0\nFDNAME={name}\n");
    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptors = [descriptor];
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    let parts = [IoSlice::new(message.as_bytes())];
    rustix::net::sendmsg(sender.as_fd(), &parts, &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Removes a descriptor from the store.
pub fn release(name: &str) {
    let name = format!("FDNAME={name}");
    notify(&[
        sd_notify::NotifyState::Custom("FDSTOREREMOVE=1"),
        sd_notify::NotifyState::Custom(&name),
    ]);
}

/// The descriptors that this process got from the store, by name. Must be called once, before the process opens any
/// other descriptor.
#[must_use]
pub fn take() -> BTreeMap<String, OwnedFd> {
    let listed = std::env::var(VARIABLE).unwrap_or_default();
    let from_parent = listed.split(',').filter_map(|entry| {
        let (name, number) = entry.split_once(':')?;
        Some((number.parse::<RawFd>().ok()?, name.to_owned()))
    });
    let from_systemd = sd_notify::listen_fds_with_names().into_iter().flatten();
    let mut taken = BTreeMap::new();
    for (number, name) in from_parent.chain(from_systemd) {
        if let Some(descriptor) = own(number) {
            taken.insert(name, descriptor);
        }
    }
    taken
}

fn own(number: RawFd) -> Option<OwnedFd> {
    // Standard input, output and error belong to somebody else.
    if number <= 2 || !std::path::Path::new(&format!("/proc/self/fd/{number}")).exists() {
        return None;
    }
    #[expect(unsafe_code, reason = "a process gets these descriptors by number")]
    // SAFETY: the descriptor is open, and the process that started this one passed it on for this purpose.
    let descriptor = unsafe { OwnedFd::from_raw_fd(number) };
    rustix::io::fcntl_setfd(&descriptor, FdFlags::CLOEXEC).ok()?;
    Some(descriptor)
}
