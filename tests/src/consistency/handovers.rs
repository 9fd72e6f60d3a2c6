//! Faults between one daemon of a node and the next. The node needs a parent process, and a device of its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::machine::device_dir;
use crate::node::{child_of, signal_process};
use crate::run::{describe, run, sh};
use crate::{Cluster, Node, assert_in_time, wait_for_progress};

const PATIENCE: Duration = Duration::from_secs(120);
const MOUNTED: &str = "the filesystem is mounted";
/// What a daemon logs while it takes over a mount, in this order.
pub(super) const TAKEOVER_STEPS: [&str; 3] = [
    "session continued",
    "continuing what the last daemon did",
    MOUNTED,
];

/// The lines that a node logs from now on.
struct NewLines {
    log: PathBuf,
    start: usize,
}

impl NewLines {
    fn of(node: &Node) -> Self {
        Self {
            log: node.log.clone(),
            start: fs::read(&node.log).unwrap().len(),
        }
    }

    fn contain(&self, text: &str) -> bool {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap()[self.start..]).contains(text)
    }
}

/// Measures for how long no daemon serves the mount of a node.
pub(super) struct TakeoverWatch(Arc<Mutex<Duration>>);

impl TakeoverWatch {
    pub(super) fn start(node: &Node) -> Self {
        /// The leader may not notice a daemon that ends sooner.
        const SERVED_MIN: Duration = Duration::from_millis(700);
        let longest = Arc::<Mutex<Duration>>::default();
        let (shared, parent, mut lines) = (Arc::downgrade(&longest), node.started_pid(), NewLines::of(node));
        let (mut serving, mut served_at) = (Some((node.pid(), Instant::now() - SERVED_MIN)), Instant::now());
        std::thread::spawn(move || {
            while let Some(longest) = shared.upgrade() {
                // A zombie has no program.
                serving.take_if(|(pid, _)| fs::read_link(format!("/proc/{pid}/exe")).is_err());
                if let Some((_, since)) = serving {
                    if since.elapsed() >= SERVED_MIN {
                        served_at = Instant::now();
                    }
                } else {
                    let mut longest = longest.lock().unwrap();
                    *longest = served_at.elapsed().max(*longest);
                    if lines.contain(MOUNTED) {
                        lines.start = fs::read(&lines.log).unwrap().len();
                        serving = child_of(parent).map(|pid| (pid, Instant::now()));
                    }
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        Self(longest)
    }

    pub(super) fn longest(&self) -> Duration {
        *self.0.lock().unwrap()
    }
}

/// Ends the daemon with `end`, and runs `meanwhile` before the next one starts.
fn between_daemons(node: &Node, end: impl FnOnce(), meanwhile: impl FnOnce()) {
    let daemon = node.pid();
    signal_process(node.started_pid(), "STOP");
    end();
    wait_for_progress("the daemon to end", PATIENCE, || {
        let status = fs::read_to_string(format!("/proc/{daemon}/status")).unwrap();
        (status.contains("(zombie)") && status.contains("Threads:\t1\n")).then_some(())
    });
    meanwhile();
    signal_process(node.started_pid(), "CONT");
    wait_for_progress("another daemon", PATIENCE, || {
        (node.pid() != daemon).then_some(())
    });
}

/// Kills the daemon, and returns as soon as the next one has logged `step`.
pub(super) fn crash_until(node: &Node, step: &str) {
    let (lines, start) = (NewLines::of(node), Instant::now());
    node.crash();
    // A daemon whose session has ended skips the first steps.
    while !lines.contain(step) && !lines.contain(MOUNTED) {
        assert_in_time!(start.elapsed() < PATIENCE, "{}", node.log_tail());
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Restarts the daemon while its service manager does not respond. The parent process plays the part of systemd.
pub(super) fn restart_slowly(node: &Node) {
    between_daemons(
        node,
        || node.signal("USR1"),
        || std::thread::sleep(Duration::from_millis(2500)),
    );
}

/// Makes the device refuse a write to the journal. It works again for the next daemon.
pub(super) fn refuse_write(node: &Node) {
    let journal = node.store.join("journal");
    between_daemons(
        node,
        || drop(sh(&journal, "chattr +i segment-* || true")),
        // The daemon's record proves the fault. With a second one, a later round would replace the journal.
        || drop(sh(&journal, "chattr -i segment-*; rm failures")),
    );
}

/// Starts a second daemon for the store: beside the first, and between the first and its successor.
pub(super) fn start_second_daemons(cluster: &Cluster, node: &Node) {
    let start_second = || {
        let mut command = node.command(&["run", "--docker-plugin", "off", "--store"]);
        // As under systemd, so that it has no parent process.
        command
            .arg(&node.store)
            .env("NOTIFY_SOCKET", node.notify_socket());
        let mut second = command.stderr(Stdio::piped()).spawn().unwrap();
        cluster.janitor().add_pid(second.id());
        wait_for_progress("the second daemon to end", PATIENCE, || {
            second.try_wait().unwrap()
        });
        let output = second.wait_with_output().unwrap();
        let text = describe(&output);
        assert!(
            !output.status.success() && text.contains("another bramble daemon"),
            "{text}"
        );
    };
    start_second();
    between_daemons(node, || node.signal("KILL"), start_second);
}

/// A daemon that cannot finish its start, because its device takes no writes.
pub struct StalledStart {
    device_dir: PathBuf,
    lines: NewLines,
}

impl StalledStart {
    /// Kills the node's daemon, and stalls the start of the next one.
    ///
    /// # Panics
    /// If no other daemon starts.
    #[must_use]
    pub fn begin(node: &Node) -> Self {
        let (device_dir, lines) = (device_dir(node), NewLines::of(node));
        // A process that waits for a frozen device cannot be killed.
        between_daemons(
            node,
            || node.signal("KILL"),
            || drop(run("fsfreeze", [Path::new("-f"), &device_dir])),
        );
        Self { device_dir, lines }
    }

    /// Lets the start continue.
    ///
    /// # Panics
    /// If it has not stalled.
    pub fn end(self) {
        assert!(!self.lines.contain(MOUNTED), "the start has not stalled");
    }
}

impl Drop for StalledStart {
    fn drop(&mut self) {
        let _ = crate::try_run("fsfreeze", [Path::new("-u"), &self.device_dir]);
    }
}
