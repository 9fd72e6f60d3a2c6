//! Causes inotify events on this machine for the changes of other nodes.
//!
//! The kernel makes such events only for calls on its own mount. So a helper process *replays* the calls of
//! other nodes there, and the daemon confirms them without a change. The announcer in
//! [`bramble_posix::watches`] decides what to replay and when. This module gives it what it needs of the
//! machine, as [`ThisMachine`]:
//! - `applications` finds the watches and mounts of applications in /proc.
//! - `process` starts the helper process, and sends it the calls.
//! - `calls` is that process.
//! - `requests` answers the FUSE requests that its calls cause.

mod applications;
pub mod calls;
mod process;
mod requests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bramble_posix::watches::{MountHost, Replay, ReplayError, WatchMasks};
use rustix::time::{ClockId, clock_gettime};

use self::applications::Applications;
pub(super) use self::process::ReplayCallers;
use self::process::ReplayProcess;
pub(super) use self::requests::{REFUSAL, ReplayRequest};

pub(super) struct ThisMachine {
    applications: Applications,
    process: ReplayProcess,
}

impl ThisMachine {
    pub(super) fn new(mount: PathBuf, device: u64, callers: Arc<ReplayCallers>) -> Self {
        Self {
            applications: Applications::new(device),
            process: ReplayProcess::new(mount, callers),
        }
    }
}

impl MountHost for ThisMachine {
    fn find_watches(&mut self) -> (Option<WatchMasks>, Duration) {
        let Some(processes) = applications::process_ids() else {
            return (None, Duration::ZERO);
        };

        // The announcer limits its searches by the processor time that they take.
        let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        let before = used();
        let watches = self.applications.changed_watches(processes);
        (watches, used().saturating_sub(before))
    }

    fn mounted_paths(&mut self) -> Option<Vec<String>> {
        self.applications.mounted_paths()
    }

    fn call(&mut self, replay: &Replay) -> Result<(), ReplayError> {
        // This call makes the kernel look a name up again. That can move a directory in its cache, and so
        // change the paths of the mounts below it.
        if matches!(replay, Replay::Revalidate(_)) {
            self.applications.forget_mounts();
        }
        self.process.call(replay)
    }
}
