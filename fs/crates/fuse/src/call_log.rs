//! Logs the calls that fail because of the cluster, or that wait for long, with their file and their application.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::task;
use bramble_posix::{FsError, Vfs};
use parking_lot::Mutex;
use raftstore::meta::Ino;

use super::calling_thread::CallingThread;
use super::request_times::CallKind;

/// Longer than the failure of another node delays a call.
const LONG_WAIT: Duration = Duration::from_secs(10);
/// The first count of repeats follows after this time. The interval then doubles, to spare the device of the log.
const COUNT_INTERVAL_MIN: Duration = Duration::from_secs(5);
const COUNT_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// With this many troubles, further files share one count for each kind of call and errno.
const TROUBLES_MAX: usize = 8;

/// The kind of call, its errno unless it still waits, and its file.
type Trouble = (&'static str, Option<i32>, Option<Ino>);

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

    /// Counts a call. Returns its trouble if that is new.
    fn count(&self, mut trouble: Trouble) -> Option<Trouble> {
        let mut repeats = self.repeats.lock();
        if repeats.len() >= TROUBLES_MAX && !repeats.contains_key(&trouble) {
            trouble.2 = None;
        }
        let count = repeats
            .entry(trouble)
            .and_modify(|count| *count += 1)
            .or_default();
        (*count == 0).then_some(trouble)
    }

    /// A trouble without repeats is over.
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

    /// Runs while the request waits.
    pub(super) async fn watch(&self) {
        // Another application may hold a lock for any time.
        if !matches!(self.kind, CallKind::Lock) {
            tokio::time::sleep(LONG_WAIT).await;
            self.report(None);
        }
    }

    fn report(&self, error: Option<&FsError>) {
        let (log, call, ino) = (self.log.clone(), self.kind.name(), self.ino);
        let Some(trouble) = log.count((call, error.map(FsError::errno), Some(ino))) else {
            return;
        };
        let what = match error {
            Some(error) => format!(
                "a request failed with {:?}",
                nix::errno::Errno::from_raw(error.errno())
            ),
            None => format!("a request has waited for {LONG_WAIT:?}"),
        };
        // After the reply, the application may be gone.
        let (error, process) = (error.map(FsError::to_string), self.thread.process());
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
            let (file, mut interval) = (trouble.2.map(|_| file), COUNT_INTERVAL_MIN);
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
