//! Runs one command of restic as a child process, with limits on its memory and on the time without progress.
//!
//! restic shares a small machine with applications, and at night nobody watches it. It could use up the
//! memory, or wait forever for a dead server. Some kernels have no memory controller, so this module measures
//! restic itself, through `/proc`.
//!
//! Each command has three threads. The caller's thread reads restic's output. A second one reads its error
//! output. A third one watches the process, and ends it if it exceeds a limit, if it reports an error that no
//! retry can fix, or if the run is stopped.
//!
//! - restic gets a fixed environment. Its key is passed there, and not on the command line.
//! - restic does not outlive the thread that has started it.
//! - The password in a repository's address is removed from restic's errors.

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, Read, Seek as _, Write as _};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::clock::{Clock as _, SystemClock};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};

use super::error::BackupError;
use super::error_lines::ErrorLines;
use crate::settings::BackupSettings;

const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// After SIGINT, restic has this time to remove its lock from the repository.
pub(super) const END_TIMEOUT: Duration = Duration::from_secs(3);
/// Less than this does not count as progress, because restic reads and writes a few bytes even while it
/// waits.
const PROGRESS_BYTES_MIN: u64 = 64 << 10;
/// A longer line of the error output is cut. An error can have three paths.
const LINE_BYTES_MAX: u64 = 16 << 10;
/// The only variables of this process that restic inherits. Others of the daemon would let a child speak for
/// it to systemd.
const PASSED_VARIABLES: [&str; 5] = ["PATH", "http_proxy", "https_proxy", "no_proxy", "SSL_CERT_FILE"];
/// restic writes each pack to a temporary file before it sends the pack. In memory, that does not wear the
/// device.
const MEMORY_DIRECTORY: &str = "/dev/shm";

/// How to run restic for one repository.
#[derive(Clone)]
pub(super) struct ResticBinary {
    pub(super) settings: BackupSettings,
    pub(super) cache: PathBuf,
    pub(super) uses_cache: bool,
    /// Ends restic when it becomes true.
    pub(super) stop: Arc<AtomicBool>,
}

/// Follows one command while it runs.
#[derive(Default)]
pub(super) struct ResticObserver<'a> {
    /// Gets each line of the error output.
    pub(super) on_error: Option<ErrorHandler<'a>>,
    /// Gets the number of bytes that restic has written so far, and its process. An error ends restic.
    pub(super) on_written: Option<WriteHandler<'a>>,
    /// The size of restic's lines about its progress, which the reader of the output adds up. restic also
    /// writes them while it is stuck, so they do not count as moved data.
    pub(super) status_bytes: AtomicU64,
}

type ErrorHandler<'a> = &'a (dyn Fn(&[u8]) + Sync);
type WriteHandler<'a> = &'a (dyn Fn(u64, Pid) -> Result<(), BackupError> + Sync);

/// restic stands still until this is dropped.
pub(super) struct PausedRestic(Pid);

impl PausedRestic {
    pub(super) fn new(process: Pid) -> Self {
        let _ = kill_process(process, Signal::STOP);
        Self(process)
    }
}

impl Drop for PausedRestic {
    fn drop(&mut self) {
        let _ = kill_process(self.0, Signal::CONT);
    }
}

impl ResticBinary {
    /// Prepares a command with restic's environment. Start it with `run` or `run_observed`.
    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let settings = &self.settings;
        let passed = PASSED_VARIABLES
            .iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?)));
        let mut command = Command::new("restic");
        command.args(arguments).current_dir("/").stdin(Stdio::null());
        command.args((!self.uses_cache).then_some("--no-cache"));
        command.env_clear().envs(passed).env("HOME", "/root");

        // At night, nobody answers a question of ssh. So a question must be a failure by day too, when the
        // administrator can see it.
        command.envs([("SSH_ASKPASS", "/bin/false"), ("SSH_ASKPASS_REQUIRE", "force")]);
        // Save memory: each thread has its own buffers, and each pack (restic's unit of upload, here of 8
        // MiB) is held while it is sent.
        command.envs([("GOMAXPROCS", "1"), ("RESTIC_PACK_SIZE", "8")]);
        // restic's runtime, Go, then collects its garbage before Bramble's limit is reached.
        command.env("GOMEMLIMIT", (settings.memory_bytes_max / 3 * 2).to_string());
        command.env("RESTIC_CACHE_DIR", &self.cache);
        if rustix::fs::statvfs(MEMORY_DIRECTORY)
            .is_ok_and(|space| space.f_bavail.saturating_mul(space.f_frsize) >= 128 << 20)
        {
            command.env("TMPDIR", MEMORY_DIRECTORY);
        }

        command.envs(&settings.environment);
        command.env("RESTIC_REPOSITORY", &settings.repository);
        command.env("RESTIC_PASSWORD", &settings.key);

        // The signal that restic gets when Bramble ends. restic ignores the hang-up of a terminal, and would
        // go on alone. After SIGINT, it removes its lock from the repository. A restore has no lock, and may
        // be paused: then only SIGKILL ends it.
        let signal = if arguments.contains(&"--no-lock") {
            Signal::KILL
        } else {
            Signal::INT
        };
        #[expect(unsafe_code, reason = "only the child can ask for this signal")]
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe {
            command.pre_exec(move || Ok(set_parent_process_death_signal(Some(signal))?));
        }
        command
    }

    /// Runs the command, and gives its output to `read`. If `read` fails, restic is ended.
    pub(super) fn run<T>(
        &self,
        command: Command,
        read: impl FnOnce(&mut BufReader<ChildStdout>) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        self.run_observed(command, &ResticObserver::default(), read)
    }

    /// As `run`, and also tells `observer` what happens. Of two errors, it returns the cause: that of `read`
    /// if restic was ended for it, and otherwise restic's own.
    pub(super) fn run_observed<T>(
        &self,
        mut command: Command,
        observer: &ResticObserver<'_>,
        read: impl FnOnce(&mut BufReader<ChildStdout>) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        let started = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = started.map_err(|error| match error.kind() {
            // A missing working directory gives the same error as a missing binary.
            io::ErrorKind::NotFound if command.get_current_dir().is_none_or(Path::exists) => {
                BackupError::NoRestic
            }
            _ => BackupError::Process(error),
        })?;
        let (Some(output), Some(errors)) = (child.stdout.take(), child.stderr.take()) else {
            return Err(BackupError::Process(io::ErrorKind::BrokenPipe.into()));
        };

        let lines = Mutex::new(ErrorLines::default());
        // Tells the watching thread that `read` has failed, so that restic's work is of no use.
        let is_unwanted = AtomicBool::new(false);
        let (answer, was_cut, ended) = std::thread::scope(|scope| {
            scope.spawn(|| collect(errors, &lines, observer));
            let watch = scope.spawn(|| self.watch(&mut child, &lines, &is_unwanted, observer));
            let mut output = BufReader::with_capacity(64 << 10, output);
            let answer = read(&mut output);
            // If `read` has failed because the output ended too early, restic has failed first, and knows the
            // reason.
            let was_cut = answer.is_err() && output.fill_buf().is_ok_and(<[u8]>::is_empty);
            is_unwanted.store(answer.is_err() && !was_cut, Ordering::Relaxed);
            // Drain the pipe, so that restic does not block on it.
            let _ = io::copy(&mut output, &mut io::sink());
            (answer, was_cut, watch.join().unwrap_or(Err(BackupError::Stopped)))
        });
        if answer.is_err() && !was_cut {
            return answer;
        }

        let words = self.settings.redact(&lines.lock().text());
        match ended {
            Ok(status) if status.success() => answer,
            Ok(status) => Err(ErrorLines::failure(status, words)),
            Err(BackupError::Stalled { timeout_s, .. }) if !words.is_empty() => Err(BackupError::Stalled {
                timeout_s,
                words: format!(" ({words})"),
            }),
            Err(error) => Err(error),
        }
    }

    /// Waits until restic has ended, and ends it if it exceeds a limit.
    fn watch(
        &self,
        child: &mut Child,
        lines: &Mutex<ErrorLines>,
        is_unwanted: &AtomicBool,
        observer: &ResticObserver<'_>,
    ) -> Result<ExitStatus, BackupError> {
        let BackupSettings {
            memory_bytes_max,
            timeout_s,
            ..
        } = self.settings;
        // What restic had read and written at its last progress, and when that was.
        let mut moved_bytes = 0;
        let mut moved_at = SystemClock.monotonic();
        let error = loop {
            if let Some(status) = child.try_wait().map_err(BackupError::Process)? {
                return Ok(status);
            }
            let now = SystemClock.monotonic();
            if let Some(on_written) = observer.on_written
                && let Some(bytes) = process_counters(child, "io", &["wchar:"])
                && let Err(error) = on_written(bytes, Pid::from_child(child))
            {
                break error;
            }

            let status_bytes = observer.status_bytes.load(Ordering::Relaxed);
            match process_counters(child, "io", &["rchar:", "wchar:"])
                .map(|bytes| bytes.saturating_sub(status_bytes))
            {
                Some(bytes) if bytes < moved_bytes + PROGRESS_BYTES_MIN => {}
                // A kernel without these counters gives no reason to end restic, so `None` counts as
                // progress.
                bytes => {
                    moved_bytes = bytes.unwrap_or(0);
                    moved_at = now;
                }
            }

            let memory_kib = process_counters(child, "status", &["RssAnon:", "VmSwap:"]).unwrap_or(0);
            let lasting_error = lines.lock().lasting_error();
            if self.stop.load(Ordering::Relaxed) || is_unwanted.load(Ordering::Relaxed) {
                break BackupError::Stopped;
            } else if memory_kib.saturating_mul(1024) > memory_bytes_max {
                break BackupError::Memory(memory_bytes_max);
            } else if now.since(moved_at).as_secs() >= timeout_s {
                let words = String::new();
                break BackupError::Stalled { timeout_s, words };
            } else if let Some(error) = lasting_error {
                break error(self.settings.redact(&lines.lock().text()));
            }
            std::thread::sleep(WATCH_INTERVAL);
        };
        end(child);
        Err(error)
    }
}

/// Asks restic to end, so that it removes its lock, and kills it if it does not.
fn end(child: &mut Child) {
    let _ = kill_process(Pid::from_child(child), Signal::INT);
    let deadline = SystemClock.monotonic() + END_TIMEOUT;
    while matches!(child.try_wait(), Ok(None)) && SystemClock.monotonic() < deadline {
        std::thread::sleep(WATCH_INTERVAL);
    }
    let _ = child.kill();
    let _ = child.wait();
}

/// The sum of the named numbers in a file of `/proc/PID`.
fn process_counters(child: &Child, file: &str, names: &[&str]) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{}/{file}", child.id())).ok()?;
    let value = |line: &str| {
        let mut words = line.split_whitespace();
        names
            .contains(&words.next()?)
            .then(|| words.next()?.parse::<u64>().ok())?
    };
    Some(text.lines().filter_map(value).sum())
}

/// Reads restic's error output to its end, and gives each line to the observer and to `lines`.
fn collect(errors: impl Read, lines: &Mutex<ErrorLines>, observer: &ResticObserver<'_>) {
    let mut errors = BufReader::new(errors);
    let mut line = Vec::new();
    while let Ok(1..) = errors.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
        if line.last() != Some(&b'\n') {
            let _ = errors.skip_until(b'\n');
            line.push(b'\n');
        }
        if let Some(on_error) = observer.on_error {
            on_error(&line);
        }
        lines.lock().add(&String::from_utf8_lossy(&line));
        line.clear();
    }
}

/// A standard input with these bytes.
pub(super) fn input(bytes: &[u8]) -> io::Result<Stdio> {
    let mut file = std::fs::File::from(memfd_create("backup", MemfdFlags::CLOEXEC)?);
    file.write_all(bytes)?;
    file.rewind()?;
    Ok(file.into())
}

/// The pattern for `--include` or `--exclude` that matches only this absolute path, and all below it.
/// Wildcards in the path are escaped.
pub(super) fn literal_pattern(path: &[u8]) -> OsString {
    let escaped = |byte: &u8| {
        br"\[]*?"
            .contains(byte)
            .then_some(b'\\')
            .into_iter()
            .chain([*byte])
    };
    OsString::from_vec(path.iter().flat_map(escaped).collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    /// The kernel sends the signal when the thread ends that has started the process.
    #[test]
    fn a_paused_restore_ends_with_its_caller() {
        let dir = tempfile::tempdir().unwrap();
        symlink("/bin/sh", dir.path().join("restic")).unwrap();
        let binary = ResticBinary {
            settings: BackupSettings {
                environment: [("PATH".into(), dir.path().display().to_string())].into(),
                ..BackupSettings::default()
            },
            cache: dir.path().into(),
            uses_cache: true,
            stop: Arc::default(),
        };
        let caller = std::thread::spawn(move || {
            let restic = binary
                .command(&["-c", "exec /bin/sleep 60", "--no-lock"])
                .spawn()
                .unwrap();
            std::mem::forget(PausedRestic::new(Pid::from_child(&restic)));
            restic
        });
        let mut restic = caller.join().unwrap();
        // After SIGINT, the process would end now, with that signal.
        kill_process(Pid::from_child(&restic), Signal::CONT).unwrap();
        assert_eq!(restic.wait().unwrap().signal(), Some(Signal::KILL.as_raw()));
    }
}
