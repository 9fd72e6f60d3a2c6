//! Finds what the last daemon has left behind, so that this one can continue its mount.
//!
//! systemd, or the parent process of `bramble run`, keeps some descriptors while no daemon runs
//! ([`fd_store`]), and passes them to the next one. The functions here get them as `kept`, by name:
//!
//! - The FUSE connection. The mount exists while it is open, and the kernel queues requests meanwhile.
//! - The *mount log*, a file in memory with the mount's session, open files, locks and uncommitted changes.
//! - The socket on which the node listens for other nodes.
//!
//! A mount can be continued only with both connection and log. If either is unusable, both are released: a
//! connection that is kept but never served would make applications wait.
//!
//! `run.rs` looks for the predecessor at the start. Until `mounted.rs` has taken its state over,
//! [`keep_session`] and [`EarlierOpenFiles`] stand in for the mount towards the other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use bramble_backend::mount_log::EarlierLog;
use bramble_base::mount::mount_point;
use bramble_base::task;
use bramble_cluster::early_keep_alive;
use bramble_cluster::server::meta::OpenFiles;
use bramble_cluster::session::EarlierSession;
use bramble_data_dir::address::NodeAddress;
use bramble_data_dir::layout::{self, Layout};
use bramble_data_dir::tls::Credentials;
use bramble_status::process;
use raftstore::clock::SystemClock;
use raftstore::meta::{Ino, NodeId};
use tokio_util::task::AbortOnDropHandle;

use super::process::fd_store;

/// An earlier daemon, whose mount is still there.
pub(super) struct Predecessor {
    pub(super) log: EarlierLog,
    /// The connection to the kernel that serves the mount.
    pub(super) connection: OwnedFd,
}

impl Predecessor {
    /// Returns the daemon that has left these descriptors, if its mount on `mount` can be continued.
    pub(super) fn find(kept: &mut BTreeMap<String, OwnedFd>, mount: &Path) -> Option<Self> {
        let connection = kept.remove(fd_store::CONNECTION)?;
        let found = Self::if_continuable(connection, kept.remove(fd_store::LOG), mount);
        if found.is_none() {
            forget_mount();
        }
        found
    }

    fn if_continuable(connection: OwnedFd, log: Option<OwnedFd>, mount: &Path) -> Option<Self> {
        let log = log?;
        if !matches!(mount_point::is_mounted(mount), Ok(true)) {
            return None;
        }

        let log = match EarlierLog::open(log) {
            Ok(log) => log,
            Err(error) => {
                tracing::warn!(%error, "cannot continue the mount of the last daemon");
                return None;
            }
        };

        // The log must have the result of the kernel's INIT request, which the kernel sends only once.
        log.mount.connection?;
        Some(Self { log, connection })
    }

    /// The session that this daemon can continue. `None` if it had ended before the last daemon did.
    pub(super) fn session(&self) -> Option<EarlierSession> {
        Some(EarlierSession {
            session: self.log.mount.session?,
            runs: self.log.runs,
            undecided: self.log.mount.undecided(),
            leases: Arc::clone(&self.log.leases),
            log: Arc::clone(&self.log.appender),
        })
    }

    pub(super) fn open_files(&self) -> EarlierOpenFiles {
        let handles = self.log.mount.open.iter();
        EarlierOpenFiles {
            all: handles.clone().map(|((ino, _), _)| *ino).collect(),
            written: handles
                .filter(|(_, open)| open.writes)
                .map(|((ino, _), _)| *ino)
                .collect(),
        }
    }
}

/// Sends keep-alives for the predecessor's `session` until the result is dropped. A start on a slow device
/// can take longer than the leader waits for a silent session.
///
/// `files` has the credentials of `node` and the list of members. It is the store, or the copies of its small
/// files in memory.
pub(super) fn keep_session(
    files: &Layout,
    node: NodeId,
    session: EarlierSession,
) -> Option<AbortOnDropHandle<()>> {
    let tls = match Credentials::load(files) {
        Ok(credentials) => credentials.client_config(),
        Err(error) => {
            tracing::debug!(%error, "cannot keep the session open while the node starts");
            return None;
        }
    };

    let members = layout::load_members(files).into_iter();
    let others = members
        .filter(|(id, _)| *id != node)
        .map(|(_, member)| member.listen);

    let task = early_keep_alive::keep_alive(
        node,
        session,
        others.collect(),
        tls,
        SystemClock,
        process::io_bytes,
    );
    Some(AbortOnDropHandle::new(task::spawn(task)))
}

/// The files that applications have open through a mount that this daemon does not serve yet. Other nodes ask
/// for these, for example before the leader frees a deleted file.
pub(super) struct EarlierOpenFiles {
    all: BTreeSet<Ino>,
    written: Vec<Ino>,
}

impl OpenFiles for EarlierOpenFiles {
    /// Reports all `inodes` as in use, because the kernel may use any of them without an open handle.
    fn open_of(&self, inodes: &[Ino]) -> Vec<Ino> {
        inodes.to_vec()
    }

    fn surely_open_of(&self, inodes: &[Ino]) -> Vec<Ino> {
        inodes
            .iter()
            .copied()
            .filter(|ino| self.all.contains(ino))
            .collect()
    }

    /// Reports all `inodes`, because any of them may have a change in the mount log that is not committed.
    fn unfinished_of(&self, inodes: &[Ino]) -> Vec<Ino> {
        inodes.to_vec()
    }

    fn written(&self) -> Vec<Ino> {
        self.written.clone()
    }

    fn uncommitted(&self) -> Vec<(Ino, bool)> {
        Vec::new()
    }
}

/// The socket on which the last daemon listened, if it has the address `wanted`.
pub(super) fn listener(kept: &mut BTreeMap<String, OwnedFd>, wanted: &NodeAddress) -> Option<TcpListener> {
    let listener = TcpListener::from(kept.remove(fd_store::LISTENER)?);
    let address = listener.local_addr().ok()?;
    let is_wanted = match wanted {
        NodeAddress::Ip(wanted) => *wanted == address,
        NodeAddress::Name { port, .. } => *port == address.port(),
    };
    is_wanted.then_some(listener)
}

/// Gives the socket to systemd or the parent process, for the next daemon. Returns false if there is neither.
pub(super) fn keep_listener(listener: &TcpListener) -> bool {
    let kept = fd_store::keep(fd_store::LISTENER, listener.as_fd());
    if let Err(error) = &kept {
        tracing::debug!(%error, "nobody keeps the socket for the next daemon");
    }
    kept.is_ok()
}

/// Releases the connection and the log if the kernel has ended that connection, for example after `umount
/// -f`. systemd does not poll the descriptors, so it keeps a dead one, too.
pub(super) fn drop_ended_connection(kept: &mut BTreeMap<String, OwnedFd>) {
    if kept.get(fd_store::CONNECTION).is_some_and(mount_point::has_ended) {
        tracing::warn!("the kernel has ended the mount of the last daemon");
        kept.remove(fd_store::CONNECTION);
        kept.remove(fd_store::LOG);
        forget_mount();
    }
}

/// Detaches the mount at once. Applications that still use it get errors when this process has ended, because
/// no process keeps the connection open then.
pub(super) fn end_mount(mount: &Path) {
    forget_mount();
    if matches!(mount_point::device(mount), Ok(Some(_)))
        && let Err(error) = mount_point::detach(mount)
    {
        tracing::warn!(%error, "cannot detach the mount");
    }
}

/// Makes systemd or the parent process close the connection and the log. No other daemon can continue the
/// mount after this.
pub(super) fn forget_mount() {
    fd_store::release(fd_store::CONNECTION);
    fd_store::release(fd_store::LOG);
}
