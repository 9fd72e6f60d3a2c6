//! Cleans up after a test, however the test ends.

use std::fs;
use std::path::Path;
use std::sync::{Arc, Once};
use std::time::Duration;

use bramble_hosts::janitor::{JanitorProcess, Resource};

use crate::failure::Watchdog;
use crate::logs::DaemonLogs;

const PREFIX: &str = "/tmp/bramble-test-";
/// Time to save the logs of a test that hangs, before the janitor removes them.
const SAVE_TIME: Duration = Duration::from_secs(3);

/// A state directory, and a process that removes it with everything listed in it. This happens when this
/// value is dropped, or when this process ends, be it by a panic, Ctrl-C or `kill -9`.
///
/// Dropping it fails the test if a listed log has a [forbidden line](crate::logs::FORBIDDEN).
pub struct Janitor {
    pub process: JanitorProcess,
    pub(crate) logs: Arc<DaemonLogs>,
    _watchdog: Watchdog,
}

impl Janitor {
    /// Creates a state directory. If the test has not ended after `limit`, its daemons are killed so that it
    /// fails.
    ///
    /// # Panics
    /// If that does not work.
    #[must_use]
    pub fn new(limit: Duration) -> Self {
        static CLEANUP: Once = Once::new();

        CLEANUP.call_once(clean_up_earlier_runs);
        let process = JanitorProcess::start(Path::new("/tmp"), "test", Some(limit + SAVE_TIME)).unwrap();
        let logs = Arc::new(DaemonLogs::new(process.dir()));
        let (watched, kept) = (Arc::clone(&logs), logs.kept_dir());
        Self {
            process,
            logs,
            _watchdog: Watchdog::start(limit, move || watched.report(kept.as_deref())),
        }
    }

    /// The state directory. The janitor removes it with its contents.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.process.dir()
    }

    /// Lists a process to be killed. The janitor kills it only if its command line names the state directory.
    pub fn add_pid(&self, pid: u32) {
        self.add(Resource::Process, &pid.to_string());
    }

    /// Lists a daemon's log, or a directory with systemd's journal. It need not exist yet.
    pub fn add_log(&self, path: &Path) {
        self.logs.add(path);
    }

    /// Lists a copy of a log that is about to be deleted.
    pub fn add_log_copy(&self, path: &Path) {
        let copy = self.dir().join(
            path.strip_prefix(self.dir())
                .unwrap_or(path)
                .to_string_lossy()
                .replace('/', "."),
        );
        if fs::copy(path, &copy).is_ok() {
            self.add_log(&copy);
        }
    }

    /// Lists a directory to be unmounted.
    pub fn add_mount(&self, mount: &Path) {
        self.add(Resource::Mount, mount.to_str().unwrap());
    }

    /// Lists a loop device to be detached. The janitor detaches it only if its file is in the state
    /// directory.
    pub fn add_loop(&self, device: &str) {
        self.add(Resource::Loop, device);
    }

    fn add(&self, resource: Resource, line: &str) {
        self.process.register(resource, line).unwrap();
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        let has_failed = std::thread::panicking();
        let must_fail = !has_failed && self.logs.have_forbidden_line();
        if has_failed || must_fail {
            self.logs.report(self.logs.kept_dir().as_deref());
        }

        assert!(!must_fail, "a node has logged a broken invariant");
    }
}

/// Cleans up after earlier tests whose janitor was killed, too.
fn clean_up_earlier_runs() {
    for entry in fs::read_dir("/tmp").unwrap().flatten() {
        let path = entry.path();
        let Some(rest) = path.to_str().and_then(|path| path.strip_prefix(PREFIX)) else {
            continue;
        };
        let pid = rest.split('-').next().unwrap_or_default();
        if !pid.is_empty() && !Path::new("/proc").join(pid).exists() {
            eprintln!("removing what an earlier test left: {}", path.display());
            drop(JanitorProcess::adopt(path, None).unwrap());
        }
    }
}
