//! Decides how the daemon ends: its exit status, and what becomes of the mount and of the device.
//!
//! `shutdown.rs` carries the decision out for the node, and `run.rs` for the process.

pub mod removal_note;

use bramble_cluster::client::wire::WireError;

use super::process::signals::StopRequest;
use super::run_error::RunError;

pub(super) const FAILURE_STATUS: i32 = 1;
/// With this exit status, a daemon asks to be started again.
pub const RESTART_STATUS: i32 = 75;
/// With this exit status, systemd does not start the daemon again (`RestartPreventExitStatus` in bramble.service).
const FINAL_STATUS: i32 = 78;

#[derive(Debug)]
pub(super) enum EndCause {
    Signal(StopRequest),
    /// `bramble upgrade` asks for the newly installed binary.
    BinaryReplaced,
    /// Someone else has unmounted the filesystem, or has ended its connection.
    Unmounted,
    /// The session has ended, and applications have relied on it.
    Fenced,
    /// The store has damage that the next start repairs.
    Damaged,
    /// The failure is recorded, and other nodes have the files. So the next daemon is a temporary node.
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
    Absent,
    /// An earlier daemon has left the mount, and this one does not serve it.
    Inherited,
    /// This daemon serves the mount, and no other daemon can continue it.
    Served,
    /// This daemon serves the mount, and the next one can continue it.
    Continuable,
}

impl MountStage {
    pub(super) fn unserved(is_inherited: bool) -> Self {
        if is_inherited {
            Self::Inherited
        } else {
            Self::Absent
        }
    }
}

#[derive(Debug)]
pub(super) enum ProcessEnd {
    Success,
    /// The daemon must start again, for this purpose.
    Restart(&'static str),
    Failure(RunError),
}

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

/// What the next daemon knows of the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeviceEnd {
    /// A recorded failure stays, and so do the files that a temporary node needs.
    Remember,
    /// If a failed device works again, the next daemon uses it.
    Recheck,
    /// No daemon continues the mount, so none needs a temporary node.
    Forget,
}

#[derive(Debug)]
pub(super) struct DaemonEnd {
    pub(super) process: ProcessEnd,
    pub(super) mount: MountEnd,
    pub(super) device: DeviceEnd,
    /// The daemon ends because of what an administrator or an application has done. The events do not call that a crash.
    pub(super) is_planned: bool,
}

impl DaemonEnd {
    pub(super) fn decide(cause: EndCause, stage: MountStage) -> Self {
        use DeviceEnd::{Forget, Recheck, Remember};
        use MountEnd::{Abandon, Abort, HandOver, Unmount, Untouched};
        use MountStage::{Absent, Continuable, Inherited, Served};
        use ProcessEnd::{Failure, Restart, Success};

        let stop = match stage {
            Absent => Untouched,
            // A node that stops ends its session, and the waiting applications would lose their changes and locks.
            Inherited => Abandon,
            Served | Continuable => Unmount,
        };
        let given_up = || Failure(RunError::LeftQuorum(WireError::Removed.to_string()));
        let is_unmounted = matches!(cause, EndCause::Unmounted);
        let (process, mount, device) = match (cause, stage) {
            (EndCause::Signal(StopRequest::Restart), Continuable) => (Success, HandOver, Recheck),
            // The next daemon can take over from the last one just as well.
            (EndCause::Signal(StopRequest::Restart), Inherited) => (Success, Abandon, Remember),
            (EndCause::Signal(_), _) => (Success, Unmount, Forget),
            (EndCause::BinaryReplaced | EndCause::DeviceReady, _) => (Success, HandOver, Recheck),
            (EndCause::Fenced, _) => (Restart("mount the filesystem again"), Abort, Remember),
            (EndCause::Unmounted, _) => (Restart("mount the filesystem again"), stop, Remember),
            (EndCause::Damaged | EndCause::DeviceFailed, Continuable) => (Success, Abandon, Remember),
            (EndCause::Damaged, _) => (Restart("repair damaged data"), stop, Remember),
            (EndCause::DeviceFailed, _) => (Restart("go on without the device"), stop, Remember),
            (EndCause::MemoryFull, _) => (Failure(RunError::MemoryFull), stop, Forget),
            // The cluster gave the temporary node up while it was cut off. The next daemon adds another one.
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

    /// Whether the tasks must close the store before the process ends. Otherwise they must stay: a dropped task
    /// answers its request with EIO, and then the kernel does not repeat the request for the next daemon.
    pub(super) fn drops_tasks(&self) -> bool {
        matches!(self.process, ProcessEnd::Restart(_)) || self.device == DeviceEnd::Forget
    }
}

#[cfg(test)]
mod tests;
