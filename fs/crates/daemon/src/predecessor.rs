//! What an earlier daemon has left behind, so that this one can continue its mount.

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
        let found = Self::with(connection, kept.remove(fd_store::LOG), mount);
        if found.is_none() {
            forget_mount();
        }
        found
    }

    fn with(connection: OwnedFd, log: Option<OwnedFd>, mount: &Path) -> Option<Self> {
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

/// Keeps the session of `node` open while that starts. `files` has its credentials and the list of members. The
/// result ends that when it is dropped.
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

/// The files that applications have open through a mount that this daemon does not serve yet.
pub(super) struct EarlierOpenFiles {
    all: BTreeSet<Ino>,
    written: Vec<Ino>,
}

impl OpenFiles for EarlierOpenFiles {
    /// The kernel may use any of them without a handle.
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

/// Keeps the socket for the next daemon. Returns false if nobody does that.
pub(super) fn keep_listener(listener: &TcpListener) -> bool {
    let kept = fd_store::keep(fd_store::LISTENER, listener.as_fd());
    if let Err(error) = &kept {
        tracing::debug!(%error, "nobody keeps the socket for the next daemon");
    }
    kept.is_ok()
}

/// Removes a connection that the kernel has ended from `kept`. systemd does not watch it.
pub(super) fn drop_ended_connection(kept: &mut BTreeMap<String, OwnedFd>) {
    if kept.get(fd_store::CONNECTION).is_some_and(mount_point::has_ended) {
        tracing::warn!("the kernel has ended the mount of the last daemon");
        kept.remove(fd_store::CONNECTION);
        kept.remove(fd_store::LOG);
        forget_mount();
    }
}

/// Removes the mount at once. Its calls fail when this process has ended.
pub(super) fn end_mount(mount: &Path) {
    forget_mount();
    if matches!(mount_point::device(mount), Ok(Some(_)))
        && let Err(error) = mount_point::detach(mount)
    {
        tracing::warn!(%error, "cannot detach the mount");
    }
}

/// The mount is gone, so no other daemon can continue it.
pub(super) fn forget_mount() {
    fd_store::release(fd_store::CONNECTION);
    fd_store::release(fd_store::LOG);
}
