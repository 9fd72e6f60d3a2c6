//! Searches the daemons' logs for broken invariants, and keeps the logs of failed tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use crate::failure::report_defect;

/// Messages that fail every test, also if no program has noticed anything.
pub const FORBIDDEN: [&str; 2] = [
    "the cluster has refused a change that this node had acknowledged",
    "the metadata of this node differed",
];
/// Rules out a second attempt. It fails no test by itself, because a daemon survives panics on damaged metadata.
const PANIC: &str = " panicked at ";
const REPORTED_LINES_MAX: usize = 10;

/// The logs of all daemons below one state directory.
pub(crate) struct DaemonLogs {
    state_dir: PathBuf,
    paths: Mutex<Vec<PathBuf>>,
}

impl DaemonLogs {
    pub(crate) fn new(state_dir: &Path) -> Self {
        Self {
            state_dir: state_dir.to_owned(),
            paths: Mutex::default(),
        }
    }

    pub(crate) fn add(&self, path: &Path) {
        self.paths
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(path.to_owned());
    }

    /// Returns the name and the text of each log that exists.
    fn read(&self) -> Vec<(String, String)> {
        let paths = self.paths.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let read = |path: &PathBuf| {
            let bytes = if path.is_dir() {
                Command::new("journalctl")
                    .args(["--no-pager", "--all", "--directory"])
                    .arg(path)
                    .output()
                    .ok()?
                    .stdout
            } else {
                fs::read(path).ok()?
            };
            let name = path.strip_prefix(&self.state_dir).unwrap_or(path);
            Some((
                name.to_string_lossy().replace('/', "."),
                String::from_utf8_lossy(&bytes).into_owned(),
            ))
        };
        paths.iter().filter_map(read).collect()
    }

    pub(crate) fn have_forbidden_line(&self) -> bool {
        self.read().iter().any(|(_, text)| is_forbidden(text))
    }

    /// Reports the defects that the logs of a failed test show, and copies the logs to `kept`.
    pub(crate) fn report(&self, kept: Option<&Path>) {
        for (name, text) in self.read() {
            let defects = text
                .lines()
                .filter(|line| is_forbidden(line) || line.contains(PANIC));
            for line in defects.take(REPORTED_LINES_MAX) {
                report_defect(format_args!("{name}: {line}"));
            }
            if let Some(dir) = kept {
                let _ = fs::create_dir_all(dir).and_then(|()| fs::write(dir.join(name), text));
            }
        }
        if let Some(dir) = kept {
            eprintln!("logs: {}", dir.display());
        }
    }

    /// The directory below `BRAMBLE_TEST_LOGS` for the test that runs on this thread.
    pub(crate) fn kept_dir(&self) -> Option<PathBuf> {
        let root = PathBuf::from(std::env::var_os("BRAMBLE_TEST_LOGS")?);
        // GitHub refuses colons in the paths of an artifact.
        let test = std::thread::current()
            .name()
            .unwrap_or("unnamed")
            .replace("::", ".");
        Some(root.join(test).join(self.state_dir.file_name()?))
    }
}

fn is_forbidden(text: &str) -> bool {
    FORBIDDEN.iter().any(|message| text.contains(message))
}
