//! Runs restic, with limits on its memory and on the time without progress.

use std::io::{self, BufRead as _, BufReader, Read, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::clock::{Clock as _, SystemClock};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Signal, kill_process};

use super::error::BackupError;
use crate::settings::BackupSettings;

const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// After SIGINT, restic has this time to remove its lock from the repository.
pub(super) const END_TIMEOUT: Duration = Duration::from_secs(3);
/// restic reads and writes a few bytes even while it waits.
const PROGRESS_BYTES_MIN: u64 = 64 << 10;
const LINE_BYTES_MAX: u64 = 400;
/// OpenSSH has no error code for a full disk, and answers "Failure".
const FULL_ERRORS: [&str; 2] = ["no space left on device", "Write: sftp: \"Failure\""];
/// The other variables of the daemon would let a program speak for it to systemd.
const PASSED_VARIABLES: [&str; 5] = ["PATH", "http_proxy", "https_proxy", "no_proxy", "SSL_CERT_FILE"];
/// restic writes each pack to a temporary file before it sends the pack. In memory, that does not wear the device.
const MEMORY_DIRECTORY: &str = "/dev/shm";

pub(super) struct ResticProgram {
    pub(super) settings: BackupSettings,
    pub(super) cache: PathBuf,
    /// Ends restic when it becomes true.
    pub(super) stop: Arc<AtomicBool>,
}

/// The lines of restic's error output that explain a failure.
#[derive(Default)]
struct ErrorLines {
    first: String,
    fatal: String,
    /// restic would repeat such a write for minutes.
    is_full: bool,
}

impl ErrorLines {
    fn add(&mut self, line: &str) {
        let line = line.replace(char::is_control, " ").trim().to_owned();
        if line.contains("signal interrupt received") {
            // This is restic's answer to `end`, and no cause.
            return;
        }
        if FULL_ERRORS.iter().any(|words| line.contains(words)) && !self.is_full {
            (self.is_full, self.first) = (true, line);
        } else if let Some(fatal) = line.strip_prefix("Fatal: ").filter(|_| self.fatal.is_empty()) {
            self.fatal = fatal.to_owned();
        } else if self.first.is_empty() && self.fatal.is_empty() {
            self.first = line;
        }
    }

    fn text(&self) -> String {
        match (self.first.as_str(), self.fatal.as_str()) {
            (first, _) if self.is_full => format!("the repository is probably full ({first})"),
            // restic often loses the words of ssh.
            ("", fatal) if fatal.contains("unable to start the sftp session") => {
                format!("{fatal}. Can root on that node log in with ssh, without any question?")
            }
            ("", line) | (line, "") => line.to_owned(),
            (first, fatal) => format!("{fatal} ({first})"),
        }
    }
}

impl ResticProgram {
    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let settings = &self.settings;
        let passed = PASSED_VARIABLES
            .iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?)));
        let mut command = Command::new("restic");
        command.args(arguments).current_dir("/").stdin(Stdio::null());
        command.env_clear().envs(passed).env("HOME", "/root");
        // At night, nobody answers a question of ssh. So it must fail in the same way by day.
        command.envs([("SSH_ASKPASS", "/bin/false"), ("SSH_ASKPASS_REQUIRE", "force")]);
        // Each thread has its own buffers, and each pack on its way takes memory.
        command.envs([("GOMAXPROCS", "1"), ("RESTIC_PACK_SIZE", "8")]);
        // Go then collects its garbage before the limit is reached.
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
        command
    }

    /// Runs the command, and gives its output to `read`. If `read` fails, restic is ended.
    pub(super) fn run<T>(
        &self,
        mut command: Command,
        read: impl FnOnce(&mut BufReader<ChildStdout>) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        let started = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = started.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound if command.get_current_dir().is_none_or(Path::exists) => {
                BackupError::NoRestic
            }
            _ => BackupError::Process(error),
        })?;
        let (Some(output), Some(errors)) = (child.stdout.take(), child.stderr.take()) else {
            return Err(BackupError::Process(io::ErrorKind::BrokenPipe.into()));
        };
        let (lines, is_unwanted) = (Mutex::new(ErrorLines::default()), AtomicBool::new(false));
        let (answer, was_cut, ended) = std::thread::scope(|scope| {
            scope.spawn(|| collect(errors, &lines));
            let watch = scope.spawn(|| self.watch(&mut child, &lines, &is_unwanted));
            let mut output = BufReader::with_capacity(64 << 10, output);
            let answer = read(&mut output);
            // If the output has ended too early, restic knows the reason.
            let was_cut = answer.is_err() && output.fill_buf().is_ok_and(<[u8]>::is_empty);
            is_unwanted.store(answer.is_err() && !was_cut, Ordering::Relaxed);
            let _ = io::copy(&mut output, &mut io::sink());
            (answer, was_cut, watch.join().unwrap_or(Err(BackupError::Stopped)))
        });
        if answer.is_err() && !was_cut {
            return answer;
        }
        let words = self.settings.redact(&lines.lock().text());
        match ended {
            Ok(status) if status.success() => answer,
            Ok(status) if words.is_empty() => Err(BackupError::Restic(format!("it ended with {status}"))),
            Ok(_) => Err(BackupError::Restic(words)),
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
    ) -> Result<ExitStatus, BackupError> {
        let BackupSettings {
            memory_bytes_max,
            timeout_s,
            ..
        } = self.settings;
        let (mut moved_bytes, mut moved_at) = (0, SystemClock.monotonic());
        let error = loop {
            if let Some(status) = child.try_wait().map_err(BackupError::Process)? {
                return Ok(status);
            }
            let now = SystemClock.monotonic();
            match process_counters(child, "io", &["rchar:", "wchar:"]) {
                Some(bytes) if bytes < moved_bytes + PROGRESS_BYTES_MIN => {}
                // A kernel without these counters gives no reason to end restic.
                bytes => (moved_bytes, moved_at) = (bytes.unwrap_or(0), now),
            }
            let memory_kib = process_counters(child, "status", &["RssAnon:", "VmSwap:"]).unwrap_or(0);
            if self.stop.load(Ordering::Relaxed) || is_unwanted.load(Ordering::Relaxed) {
                break BackupError::Stopped;
            } else if memory_kib.saturating_mul(1024) > memory_bytes_max {
                break BackupError::Memory(memory_bytes_max);
            } else if now.saturating_sub(moved_at).as_secs() >= timeout_s {
                let words = String::new();
                break BackupError::Stalled { timeout_s, words };
            } else if lines.lock().is_full {
                break BackupError::Restic(self.settings.redact(&lines.lock().text()));
            }
            std::thread::sleep(WATCH_INTERVAL);
        };
        end(child);
        Err(error)
    }
}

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

fn collect(errors: impl Read, lines: &Mutex<ErrorLines>) {
    let (mut errors, mut line) = (BufReader::new(errors), Vec::new());
    while let Ok(1..) = errors.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line) {
        if line.last() != Some(&b'\n') {
            let _ = errors.skip_until(b'\n');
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
