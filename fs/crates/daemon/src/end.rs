//! Decides how the daemon ends: its exit status, and what becomes of the mount and of the device.
//!
//! A mount can outlive its daemon. systemd keeps the FUSE connection and the *mount log*, a record in memory
//! of open files, locks and uncommitted changes. With both, the next daemon continues the mount. So a daemon
//! that ends has a choice, and either mistake hurts: a needless unmount takes the files from all
//! applications, and a mount that no daemon continues makes them wait.
//!
//! `DaemonEnd::decide` makes that choice in one table, from the cause of the end and the stage of the mount.
//! It has no side effects. `shutdown.rs` carries the decision out for the node, and `run.rs` for the process.
//! The table follows these rules:
//!
//! - A stop unmounts. A restart leaves the mount to the next daemon, if that one can continue it.
//! - A daemon that has failed leaves such a mount at once, and does not try to commit. The mount log has the
//!   uncommitted changes.
//! - An error does not end a mount or a session that this daemon has only inherited. The next daemon may
//!   succeed.
//! - A fenced mount is never continued: its session has ended, so its applications must not write any more.
//! - If no daemon can follow, a served mount ends, so that applications get errors and do not wait.
//!
//! A *temporary node* is what a daemon runs after its device has failed: a node with its store in memory.

pub mod removal_note;

use bramble_cluster::client::wire::WireError;

use super::process::signals::StopRequest;
use super::run_error::RunError;

pub(super) const FAILURE_STATUS: i32 = 1;
/// With this exit status, a daemon asks to be started again.
pub const RESTART_STATUS: i32 = 75;
/// With this exit status, systemd does not start the daemon again (`RestartPreventExitStatus` in bramble.service).
const FINAL_STATUS: i32 = 78;

/// Why the daemon must end.
#[derive(Debug)]
pub(super) enum EndCause {
    Signal(StopRequest),
    /// `bramble upgrade` asks for the newly installed binary.
    BinaryReplaced,
    /// Another process has unmounted the filesystem, or has ended its FUSE connection.
    Unmounted,
    /// The node's session has ended while applications relied on it: they had locks, files open for writing
    /// or uncommitted changes.
    Fenced,
    /// The store has damage that the next start repairs.
    Damaged,
    /// The device has failed, that is recorded, and other nodes have the files. So the next daemon runs a
    /// temporary node.
    DeviceFailed,
    /// This temporary node can use the device again.
    DeviceReady,
    /// The metadata of this temporary node does not fit into the memory.
    MemoryFull,
    /// The cluster has removed this node.
    Removed {
        is_temporary: bool,
    },
    Error(RunError),
}

/// The mount at the moment when the daemon must end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MountStage {
    /// Nothing is mounted yet.
    Absent,
    /// An earlier daemon has left the mount, and this one does not serve it yet.
    Inherited,
    /// This daemon serves the mount without a mount log, so no other daemon can continue it.
    Served,
    /// This daemon serves the mount, and the next one can continue it.
    Continuable,
}

impl MountStage {
    /// The stage of a daemon that does not serve a mount yet.
    pub(super) fn unserved(is_inherited: bool) -> Self {
        if is_inherited {
            Self::Inherited
        } else {
            Self::Absent
        }
    }
}

/// How the process exits. See [`DaemonEnd::exit_status`].
#[derive(Debug)]
pub(super) enum ProcessEnd {
    Success,
    /// The daemon must start again. The text gives the purpose, for the log.
    Restart(&'static str),
    Failure(RunError),
}

/// What becomes of the mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MountEnd {
    /// The daemon unmounts, commits all changes, and stops the node.
    Unmount,
    /// There is no mount, so the daemon only stops the node.
    Untouched,
    /// The daemon commits all changes. The next daemon continues the mount and the session.
    HandOver,
    /// The daemon ends at once. The next daemon continues the mount, with all uncommitted changes.
    Abandon,
    /// The daemon makes all calls on the mount fail. The next daemon mounts again.
    Abort,
}

/// What the next daemon knows of the device. A failure of the device is recorded in `/run/bramble`, beside
/// the copies of the store's small files from which a temporary node starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeviceEnd {
    /// A recorded failure stays, and so do the files that a temporary node needs.
    Remember,
    /// If a failed device works again, this daemon clears the record, and the next daemon uses the device.
    Recheck,
    /// The record and the copies are removed. No daemon continues the mount, so none needs a temporary node.
    Forget,
}

/// The decision.
#[derive(Debug)]
pub(super) struct DaemonEnd {
    pub(super) process: ProcessEnd,
    pub(super) mount: MountEnd,
    pub(super) device: DeviceEnd,
    /// The process succeeds, or another process has unmounted the filesystem. `shutdown.rs` uses this to tell
    /// a stop from a failure in the cluster's events.
    pub(super) is_planned: bool,
}

impl DaemonEnd {
    pub(super) fn decide(cause: EndCause, stage: MountStage) -> Self {
        use DeviceEnd::{Forget, Recheck, Remember};
        use MountEnd::{Abandon, Abort, HandOver, Unmount, Untouched};
        use MountStage::{Absent, Continuable, Inherited, Served};
        use ProcessEnd::{Failure, Restart, Success};

        // What happens to a mount that is not passed on deliberately.
        let stop = match stage {
            Absent => Untouched,
            // A node that stops in order ends its session. The applications that wait in the inherited mount
            // would then lose their changes and locks.
            Inherited => Abandon,
            Served | Continuable => Unmount,
        };
        let given_up = || Failure(RunError::LeftQuorum(WireError::Removed.to_string()));
        let is_unmounted = matches!(cause, EndCause::Unmounted);

        let (process, mount, device) = match (cause, stage) {
            (EndCause::Signal(StopRequest::Restart), Continuable) => (Success, HandOver, Recheck),
            // This daemon has not served the mount, so the next one takes over from the same earlier daemon.
            (EndCause::Signal(StopRequest::Restart), Inherited) => (Success, Abandon, Remember),
            (EndCause::Signal(_), _) => (Success, Unmount, Forget),
            (EndCause::BinaryReplaced | EndCause::DeviceReady, _) => (Success, HandOver, Recheck),
            (EndCause::Fenced, _) => (Restart("mount the filesystem again"), Abort, Remember),
            (EndCause::Unmounted, _) => (Restart("mount the filesystem again"), stop, Remember),
            (EndCause::Damaged | EndCause::DeviceFailed, Continuable) => (Success, Abandon, Remember),
            (EndCause::Damaged, _) => (Restart("repair damaged data"), stop, Remember),
            (EndCause::DeviceFailed, _) => (Restart("go on without the device"), stop, Remember),
            (EndCause::MemoryFull, _) => (Failure(RunError::MemoryFull), stop, Forget),
            // The cluster has removed the temporary node while it was cut off. The next daemon adds another
            // one.
            (EndCause::Removed { is_temporary: true }, Continuable) => (given_up(), Abandon, Remember),
            (EndCause::Removed { is_temporary: true }, _) => (given_up(), stop, Remember),
            (EndCause::Removed { is_temporary: false }, _) => (Failure(RunError::Removed), stop, Remember),
            // No daemon follows, so applications must not wait for one.
            (EndCause::Error(error @ RunError::ReplaceDevice(_)), _) => (Failure(error), stop, Remember),
            (EndCause::Error(error), Continuable) => (Failure(error), Abandon, Remember),
            (EndCause::Error(error), _) => (Failure(error), stop, Remember),
        };

        Self {
            is_planned: is_unmounted || matches!(process, Success),
            process,
            mount,
            device,
        }
    }

    pub(super) fn exit_status(&self) -> i32 {
        match self.process {
            ProcessEnd::Success => 0,
            ProcessEnd::Restart(_) => RESTART_STATUS,
            ProcessEnd::Failure(RunError::ReplaceDevice(_) | RunError::Removed) => FINAL_STATUS,
            ProcessEnd::Failure(_) => FAILURE_STATUS,
        }
    }

    /// Whether the process drops its asynchronous tasks before it ends, which closes the store.
    ///
    /// If the next daemon continues the mount, they must not be dropped. A dropped task answers its FUSE
    /// request with EIO, and the kernel resends only unanswered requests to the next daemon.
    pub(super) fn drops_tasks(&self) -> bool {
        matches!(self.process, ProcessEnd::Restart(_)) || self.device == DeviceEnd::Forget
    }
}

#[cfg(test)]
mod tests;
