//! Cleans up after a test, however the test ends.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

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
    dir: PathBuf,
    process: Child,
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
        static SWEEP: Once = Once::new();
        static COUNT: AtomicU32 = AtomicU32::new(0);
        SWEEP.call_once(sweep);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let dir = PathBuf::from(format!("{PREFIX}{}-{count}", std::process::id()));
        fs::create_dir(&dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
        let process = spawn(&dir, limit + SAVE_TIME);
        let logs = Arc::new(DaemonLogs::new(&dir));
        let (watched, kept) = (Arc::clone(&logs), logs.kept_dir());
        Self {
            dir,
            process,
            logs,
            _watchdog: Watchdog::start(limit, move || watched.report(kept.as_deref())),
        }
    }

    /// The state directory. The janitor removes it with its contents.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Lists a process to be killed. The janitor kills it only if its command line names the state directory.
    pub fn add_pid(&self, pid: u32) {
        self.add("pids", &pid.to_string());
    }

    /// Lists a daemon's log, or a directory with systemd's journal. It need not exist yet.
    pub fn add_log(&self, path: &Path) {
        self.logs.add(path);
    }

    /// Lists a copy of a log that is about to be deleted.
    pub fn add_log_copy(&self, path: &Path) {
        let copy = self.dir.join(
            path.strip_prefix(&self.dir)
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
        self.add("mounts", mount.to_str().unwrap());
    }

    /// Lists a loop device to be detached. The janitor detaches it only if its file is in the state
    /// directory.
    pub fn add_loop(&self, device: &str) {
        self.add("loops", device);
    }

    /// Lists a network namespace to be deleted.
    pub fn add_netns(&self, name: &str) {
        self.add("netns", name);
    }

    fn add(&self, list: &str, line: &str) {
        let mut file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.dir.join(list))
            .unwrap();
        writeln!(file, "{line}").unwrap();
    }
}

impl Drop for Janitor {
    fn drop(&mut self) {
        let has_failed = std::thread::panicking();
        let must_fail = !has_failed && self.logs.have_forbidden_line();
        if has_failed || must_fail {
            self.logs.report(self.logs.kept_dir().as_deref());
        }
        drop(self.process.stdin.take());
        let _ = self.process.wait();
        assert!(!must_fail, "a node has logged a broken invariant");
    }
}

fn spawn(dir: &Path, limit: Duration) -> Child {
    Command::new("/bin/sh")
        .args(["-c", include_str!("janitor.sh"), "janitor"])
        .arg(dir)
        .arg(limit.as_secs().to_string())
        .stdin(Stdio::piped())
        // A separate process group, so that Ctrl-C in the terminal does not end the janitor.
        .process_group(0)
        .spawn()
        .expect("cannot start the janitor")
}

/// Cleans up after earlier tests whose janitor was killed, too.
fn sweep() {
    for entry in fs::read_dir("/tmp").unwrap().flatten() {
        let path = entry.path();
        let Some(rest) = path.to_str().and_then(|path| path.strip_prefix(PREFIX)) else {
            continue;
        };
        let owner = rest.split('-').next().unwrap_or_default();
        if !owner.is_empty() && !Path::new("/proc").join(owner).exists() {
            eprintln!("removing what an earlier test left: {}", path.display());
            let mut process = spawn(&path, Duration::from_secs(60));
            drop(process.stdin.take());
            let _ = process.wait();
        }
    }
}
