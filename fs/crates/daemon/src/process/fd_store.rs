//! Keeps descriptors open beyond the end of the daemon, in the file descriptor store of systemd.
//!
//! A FUSE mount ends when the last descriptor of its connection is closed, which a crash would do. So the
//! daemon sends a duplicate to systemd, over the notification socket and under a name ([`keep`]). systemd
//! holds it, and passes it to the next daemon ([`take`]). The same goes for the three other descriptors named
//! below.
//!
//! Without systemd, the parent process of `bramble run` has such a store, and accepts the same messages. It
//! passes the descriptors on under any number, and lists them in a variable of the environment.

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
/// The file in memory with the [mount log](bramble_backend::mount_log): what the next daemon must know to
/// continue the mount.
pub const LOG: &str = "log";
/// The socket for other nodes. While it exists, their connections wait and are not refused, so they do not
/// take this node for dead at once.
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

    // `FDPOLL=0`: if systemd polled the FUSE connection, each request to the filesystem would wake it.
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

/// Takes ownership of an inherited descriptor, and keeps it from child processes. `None` if it is not open.
fn own(number: RawFd) -> Option<OwnedFd> {
    // Standard input, output and error already have an owner.
    if number <= 2 || !std::path::Path::new(&format!("/proc/self/fd/{number}")).exists() {
        return None;
    }

    #[expect(unsafe_code, reason = "a process gets these descriptors by number")]
    // SAFETY: the descriptor is open, and the process that started this one passed it on for this purpose.
    let descriptor = unsafe { OwnedFd::from_raw_fd(number) };
    rustix::io::fcntl_setfd(&descriptor, FdFlags::CLOEXEC).ok()?;
    Some(descriptor)
}
