//! The daemon's end of the helper process that replays the calls of other nodes, to cause inotify events.
//!
//! These calls go to the daemon's own mount, for which no thread of the daemon may wait in the kernel: a
//! killed daemon would then never end (see [`crate::notify_process`]). So [`ReplayProcess`] starts a process,
//! sends it one call at a time over a socket, and waits for the errno.
//!
//! The calls come back to the daemon as FUSE requests, and would really change files if they were taken for
//! those of an application. [`ReplayCallers`] tells them apart by the caller's id.
//!
//! # Invariants
//! - The id is known before the process gets its first call, and until the process has ended.
//! - A new process starts only after the last one has ended, so one id is enough.
//! - A daemon that continues a mount finds the processes of earlier daemons before it reads a request.

use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bramble_base::mount::probe::THIS_BINARY;
use bramble_base::process::process_ids;
use bramble_posix::watches::{Replay, ReplayError};
use parking_lot::Mutex;
use raftstore::clock::{Clock as _, Moment, SystemClock};

use super::calls::{COMMAND, PROCESS_NAME};

/// The least time between two starts of the process.
const RESTART_PAUSE: Duration = Duration::from_secs(5);
const EXIT_CHECKS_MAX: u32 = 100;
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Tells the requests of replayed calls from those of applications.
#[derive(Default)]
pub(crate) struct ReplayCallers {
    /// The id of this daemon's replaying process, or 0 if there is none. It has one thread, with the same id.
    own: AtomicU32,
    /// The processes of earlier daemons. Each may still be in its last call.
    earlier: Vec<u32>,
    child: Mutex<ReplayChild>,
}

#[derive(Default)]
struct ReplayChild {
    process: Option<Child>,
    is_unmounting: bool,
}

impl ReplayCallers {
    /// For a daemon that continues a mount. Must be called before it reads a request.
    pub(crate) fn with_earlier() -> Self {
        Self {
            earlier: process_ids().filter(|id| has_replay_name(*id)).collect(),
            ..Self::default()
        }
    }

    /// Whether `thread` is this daemon's replaying process. The kernel sends 0 for a caller outside the
    /// daemon's process namespace, which must not match the 0 in `own`.
    pub(crate) fn is_own(&self, thread: u32) -> bool {
        thread != 0 && thread == self.own.load(Ordering::Acquire)
    }

    /// Whether `thread` is the replaying process of an earlier daemon.
    pub(crate) fn is_earlier(&self, thread: u32) -> bool {
        // Another process may have got the id since.
        self.earlier.contains(&thread) && !self.is_own(thread) && has_replay_name(thread)
    }

    /// Ends the process for good, because its copy of the mount would keep the filesystem in use.
    pub(crate) fn end(&self) {
        self.child.lock().is_unmounting = true;
        self.kill();
    }

    /// Kills the process, and waits briefly for its end. Returns false if it still waits in a call.
    fn kill(&self) -> bool {
        let mut child = self.child.lock();
        let Some(process) = &mut child.process else {
            return true;
        };

        let _ = process.kill();
        for _ in 0..EXIT_CHECKS_MAX {
            if !matches!(process.try_wait(), Ok(None)) {
                self.own.store(0, Ordering::Release);
                child.process = None;
                return true;
            }
            std::thread::sleep(EXIT_CHECK_INTERVAL);
        }
        false
    }
}

fn has_replay_name(process: u32) -> bool {
    std::fs::read(format!("/proc/{process}/comm"))
        .is_ok_and(|name| name.trim_ascii_end() == PROCESS_NAME.to_bytes())
}

/// Starts the process at the first call, and again after it has ended.
pub(super) struct ReplayProcess {
    mount: PathBuf,
    callers: Arc<ReplayCallers>,
    socket: Option<UnixStream>,
    next_start: Moment,
}

impl ReplayProcess {
    pub(super) fn new(mount: PathBuf, callers: Arc<ReplayCallers>) -> Self {
        Self {
            mount,
            callers,
            socket: None,
            next_start: Moment::START,
        }
    }

    /// Has the process make one call, and blocks until its end.
    pub(super) fn call(&mut self, replay: &Replay) -> Result<(), ReplayError> {
        // Somebody may have killed the process since the last call. So a failure with an old process gets a
        // second try, which starts a new one.
        let was_running = self.socket.is_some();
        let answer = self.exchange(replay).or_else(|error| {
            if was_running {
                self.exchange(replay)
            } else {
                Err(error)
            }
        });

        match answer.map_err(ReplayError::Unavailable)? {
            0 => Ok(()),
            errno @ 1.. => Err(ReplayError::Failed(io::Error::from_raw_os_error(errno))),
            errno => Err(ReplayError::Unavailable(io::Error::from_raw_os_error(-errno))),
        }
    }

    /// Sends a call, and returns the answer: 0, its errno, or a negated errno if no call is possible. After
    /// an error the socket is dropped, so the next exchange starts a new process.
    fn exchange(&mut self, replay: &Replay) -> io::Result<i32> {
        let mut socket = self.socket.take().map_or_else(|| self.start(), Ok)?;

        let message = postcard::to_vec(replay).map_err(io::Error::other)?;
        let len = u16::try_from(message.len()).map_err(io::Error::other)?;
        socket.write_all(&[&len.to_le_bytes()[..], &message].concat())?;

        let mut errno = [0; 4];
        socket.read_exact(&mut errno)?;
        self.socket = Some(socket);
        Ok(i32::from_le_bytes(errno))
    }

    fn start(&mut self) -> io::Result<UnixStream> {
        // In unit tests, this binary is the test harness, which does not know the command.
        let may_start = !cfg!(test) && SystemClock.monotonic() >= self.next_start && self.callers.kill();
        let mut child = self.callers.child.lock();
        if !may_start || child.is_unmounting {
            return Err(io::Error::other("the process has ended"));
        }

        self.next_start = SystemClock.monotonic() + RESTART_PAUSE;
        let (socket, theirs) = UnixStream::pair()?;
        let process = Command::new(THIS_BINARY)
            .arg(COMMAND)
            .arg(&self.mount)
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .spawn()?;
        self.callers.own.store(process.id(), Ordering::Release);
        child.process = Some(process);
        Ok(socket)
    }
}
