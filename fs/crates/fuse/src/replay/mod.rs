//! Connects the announcer of [`bramble_posix::watches`] with this machine.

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
        let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
        let before = used();
        (
            self.applications.changed_watches(processes),
            used().saturating_sub(before),
        )
    }

    fn mounted_paths(&mut self) -> Option<Vec<String>> {
        self.applications.mounted_paths()
    }

    fn call(&mut self, replay: &Replay) -> Result<(), ReplayError> {
        // A lookup can move a directory, and so change the paths of its mounts.
        if matches!(replay, Replay::Revalidate(_)) {
            self.applications.forget_mounts();
        }
        self.process.call(replay)
    }
}
