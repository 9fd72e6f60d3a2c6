//! Logs the calls that fail because of the cluster or for lack of space, or that wait for long, with their
//! file and their application.
//!
//! The administrator needs these lines to explain an application's error. But one outage can fail thousands
//! of calls, and a line for each would wear the device. So calls of the same kind, errno and file form one
//! *trouble*. Its first call gets a full line. A task then logs only the number of repeats, at growing
//! intervals, and forgets the trouble after an interval without any.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_posix::{FsError, Vfs};
use parking_lot::Mutex;
use raftstore::meta::Ino;

use super::calling_thread::CallingThread;
use super::request_times::CallKind;

/// A call that waits this long is logged. The failure of another node delays a call for less.
const LONG_WAIT: Duration = Duration::from_secs(10);
/// The first count of repeats follows after this time. The interval then doubles, to spare the device of the
/// log.
const COUNT_INTERVAL_MIN: Duration = Duration::from_secs(5);
const COUNT_INTERVAL_MAX: Duration = Duration::from_mins(10);
/// With this many troubles, further files share one count for each kind of call and errno.
const TROUBLES_MAX: usize = 8;

/// What the calls have in common that share their lines in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Trouble {
    /// The name of the [`CallKind`].
    call: &'static str,
    /// `None` for calls that still wait.
    errno: Option<i32>,
    /// `None` for the shared count of further files: see [`TROUBLES_MAX`].
    file: Option<Ino>,
}

pub(super) struct CallLog {
    vfs: Arc<Vfs>,
    /// The calls since each trouble's last line.
    repeats: Mutex<BTreeMap<Trouble, u64>>,
}

/// A request, as the log names it.
pub(super) struct LoggedCall {
    log: Arc<CallLog>,
    kind: CallKind,
    ino: Ino,
    thread: CallingThread,
}

impl CallLog {
    pub(super) fn new(vfs: Arc<Vfs>) -> Arc<Self> {
        Arc::new(Self {
            vfs,
            repeats: Mutex::default(),
        })
    }

    pub(super) fn call(self: &Arc<Self>, kind: CallKind, ino: Ino, thread: u32) -> LoggedCall {
        LoggedCall {
            log: self.clone(),
            kind,
            ino,
            thread: CallingThread(thread),
        }
    }

    /// Counts a call. Returns its trouble if that is new, and the caller must then log it.
    fn count(&self, mut trouble: Trouble) -> Option<Trouble> {
        let mut repeats = self.repeats.lock();
        if repeats.len() >= TROUBLES_MAX && !repeats.contains_key(&trouble) {
            trouble.file = None;
        }

        let count = repeats
            .entry(trouble)
            .and_modify(|count| *count += 1)
            .or_default();
        // The count is that of the repeats, so only a new trouble has 0.
        (*count == 0).then_some(trouble)
    }

    /// Returns the number of calls since the trouble's last line, and begins a new count. If there were none,
    /// the trouble is over: this forgets it, and returns `None`.
    fn take_repeats(&self, trouble: Trouble) -> Option<u64> {
        let mut repeats = self.repeats.lock();
        let count = repeats.remove(&trouble).filter(|count| *count > 0)?;
        repeats.insert(trouble, 0);
        Some(count)
    }
}

impl LoggedCall {
    pub(super) fn note_failure(&self, error: &FsError) {
        // Applications expect all other errors, and a local filesystem has them too.
        if matches!(error.errno(), libc::EIO | libc::ENOSPC | libc::EDQUOT)
            || matches!(error, FsError::PidFileInUse)
        {
            self.report(Some(error));
        }
    }

    /// Logs the request once it has waited for long. The caller drops this future when the request ends.
    pub(super) async fn watch(&self) {
        // Another application may hold a lock for any time.
        if !matches!(self.kind, CallKind::Lock) {
            tokio::time::sleep(LONG_WAIT).await;
            self.report(None);
        }
    }

    /// Logs the failure with `error`, or the long wait if there is none.
    fn report(&self, error: Option<&FsError>) {
        let log = self.log.clone();
        let call = self.kind.name();
        let ino = self.ino;
        let trouble = Trouble {
            call,
            errno: error.map(FsError::errno),
            file: Some(ino),
        };
        let Some(trouble) = log.count(trouble) else {
            return;
        };

        let what = match error {
            Some(error) => format!(
                "a request failed with {:?}",
                nix::errno::Errno::from_raw(error.errno())
            ),
            None => format!("a request has waited for {LONG_WAIT:?}"),
        };

        // The caller is looked up now, because it may be gone after the reply.
        let error = error.map(FsError::to_string);
        let process = self.thread.process();
        let (application, container) = self
            .thread
            .application()
            .map(|application| (application.name, application.container_id))
            .unzip();

        task::spawn(async move {
            let file = log.vfs.describe_file(ino).await;
            tracing::warn!(
                call,
                file,
                program = application,
                process,
                container = container.flatten(),
                error,
                "{what}"
            );

            let file = trouble.file.map(|_| file);
            let mut interval = COUNT_INTERVAL_MIN;
            loop {
                tokio::time::sleep(interval).await;
                let Some(repeats) = log.take_repeats(trouble) else {
                    return;
                };
                tracing::warn!(call, file, repeats, "{what}");
                interval = COUNT_INTERVAL_MAX.min(2 * interval);
            }
        });
    }
}
