//! One `bramble` daemon.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::run::try_run;
use crate::status::Status;
use crate::{HANG_TIME, assert_success, wait_for, wait_for_progress, wait_for_value};

/// A node of a [`Cluster`](crate::Cluster): its store, its mount, and its daemon while that runs.
#[derive(Debug)]
pub struct Node {
    /// Its name in the cluster.
    pub name: String,
    /// IP:PORT.
    pub listen: String,
    pub store: PathBuf,
    /// Where it mounts the filesystem.
    pub mount: PathBuf,
    /// The output of its daemon, over all its runs.
    pub log: PathBuf,
    /// The program that it runs.
    pub program: PathBuf,
    /// The network namespace it runs in, if it has one.
    pub netns: Option<String>,
    /// Log filter of its daemon, if not the default.
    pub filter: Option<&'static str>,
    /// Whether the daemon runs as a user starts it by hand: with a parent process that continues its mount.
    pub has_parent: bool,
    /// See [`Options::schedule_speed`](crate::Options::schedule_speed).
    pub schedule_speed: u16,
    /// The socket of Docker's volume plugin, if the node serves it.
    pub docker_plugin: Option<PathBuf>,
    pub(crate) daemon: Mutex<Option<Child>>,
}

/// Counters from `/proc/PID/io`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Io {
    /// Bytes that were read from a device for this process.
    pub read_bytes: u64,
    /// Bytes that were written to a device for this process.
    pub write_bytes: u64,
    /// Calls of read(2). The daemon needs one for each request of the kernel.
    pub read_calls: u64,
}

impl Node {
    /// Returns the path of `rel` on this node's mount.
    #[must_use]
    pub fn path(&self, rel: impl AsRef<Path>) -> PathBuf {
        self.mount.join(rel)
    }

    /// Returns a command that runs `bramble` in this node's network namespace.
    #[must_use]
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = match &self.netns {
            // `ip netns exec` would create a mount namespace, which would hide the node's mount.
            Some(netns) => {
                let mut command = Command::new("nsenter");
                command
                    .arg(format!("--net=/run/netns/{netns}"))
                    .arg(&self.program);
                command
            }
            None => Command::new(&self.program),
        };
        command.args(args).stdin(Stdio::null());
        // /tmp can be a tmpfs.
        command.env("BRAMBLE_DISPOSABLE_STORE", "yes");
        // The test itself holds files on mounts that end, and may run in a service of the real machine.
        command.env("BRAMBLE_END_PROGRAMS", "no");
        if self.schedule_speed > 1 {
            command.env("BRAMBLE_SCHEDULE_SPEED", self.schedule_speed.to_string());
        }
        if self.machine_root().exists() {
            command.env("BRAMBLE_MACHINE_ROOT", self.machine_root());
        }
        command
    }

    fn machine_root(&self) -> PathBuf {
        self.log.with_extension("machine")
    }

    /// Shows the next daemon a new boot id.
    ///
    /// # Panics
    /// If the id cannot be written.
    pub fn imitate_boot(&self) {
        let dir = self.machine_root().join("proc/sys/kernel/random");
        std::fs::create_dir_all(&dir).unwrap();
        crate::sh(&dir, "cat /proc/sys/kernel/random/uuid >boot_id");
    }

    /// Runs `bramble` with `args` and this node's `--store`, and waits until it ends.
    ///
    /// # Panics
    /// If it cannot be started.
    #[must_use]
    pub fn cli(&self, args: &[&str]) -> Output {
        let mut command = self.command(args);
        command
            .arg("--store")
            .arg(&self.store)
            .output()
            .expect("cannot run bramble")
    }

    /// Like [`Node::cli`], for a command that must succeed. Returns its output.
    ///
    /// # Panics
    /// If it fails.
    #[must_use]
    pub fn cli_ok(&self, args: &[&str]) -> String {
        let output = self.cli(args);
        assert_success(&output, || format!("bramble {args:?} on {}", self.name));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs `bramble init` for this node, the first one of a cluster.
    ///
    /// # Panics
    /// If it cannot be started.
    #[must_use]
    pub fn init(&self) -> Output {
        let mount = self.mount.to_str().unwrap();
        self.cli(&[
            "init",
            "--listen",
            &self.listen,
            "--mount",
            mount,
            "--name",
            &self.name,
        ])
    }

    /// Runs `bramble join` for this node. `peer` is the address of a node of the cluster.
    ///
    /// # Panics
    /// If it cannot be started.
    #[must_use]
    pub fn join(&self, peer: &str, token: &str) -> Output {
        let mount = self.mount.to_str().unwrap();
        let place = ["--listen", &self.listen, "--mount", mount, "--name", &self.name];
        self.cli(&[&["join", "--peer", peer, "--token", token], &place[..]].concat())
    }

    /// Spares the node the measurement of its device at its first start.
    pub fn save_device_speed(&self, sync_time: Duration, write_bytes_per_s: u64) {
        let sync_ns = sync_time.as_nanos();
        let text = format!("bramble-medium 1\nsync_ns {sync_ns}\nwrite_bytes_per_s {write_bytes_per_s}\n");
        let crc = crc32fast::hash(text.as_bytes());
        fs::write(self.store.join("medium"), format!("{text}crc32 {crc:08x}\n")).unwrap();
    }

    /// Sets limits in this node's configuration.
    ///
    /// # Panics
    /// If there is no configuration.
    pub fn set_limits(&self, limits: &[(&str, u64)]) {
        if limits.is_empty() {
            return;
        }
        self.edit_json("config.json", |config| {
            for (name, value) in limits {
                config["limits"][*name] = (*value).into();
            }
        });
    }

    /// Changes a JSON file in the node's store.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn edit_json(&self, file: &str, change: impl FnOnce(&mut serde_json::Value)) {
        let path = self.store.join(file);
        let mut json = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        change(&mut json);
        fs::write(&path, serde_json::to_vec_pretty(&json).unwrap()).unwrap();
    }

    /// Creates a join token. `options` are additional options of `bramble token`.
    ///
    /// # Panics
    /// If there is none.
    #[must_use]
    pub fn token(&self, options: &[&str]) -> String {
        let text = self.cli_ok(&[&["token"], options].concat());
        text.split_whitespace().last().expect("a token").to_owned()
    }

    /// The socket on which the daemon reports its state to systemd, or to a
    /// [`Listener`](crate::notify::Listener).
    #[must_use]
    pub fn notify_socket(&self) -> PathBuf {
        self.log.with_file_name("notify")
    }

    /// True from the start of the daemon until a test kills or stops it.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.lock().is_some()
    }

    /// Opens the log for the output of another daemon.
    ///
    /// # Panics
    /// If that does not work.
    #[must_use]
    pub fn open_log(&self) -> File {
        OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log)
            .unwrap()
    }

    /// Starts the daemon, and does not wait. The caller lists its process id with the janitor.
    pub(crate) fn spawn(&self) -> u32 {
        let log = self.open_log();
        let mut command = self.command(&["run", "--docker-plugin"]);
        command
            .arg(self.docker_plugin.as_deref().unwrap_or(Path::new("off")))
            .arg("--store")
            .arg(&self.store)
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        if let Some(filter) = self.filter {
            command.env("BRAMBLE_LOG", filter);
        }
        if !self.has_parent {
            // As systemd does. Only some tests listen on this socket.
            command
                .env("NOTIFY_SOCKET", self.notify_socket())
                .env("WATCHDOG_USEC", crate::notify::WATCHDOG.as_micros().to_string());
        }
        let child = command.spawn().expect("cannot start bramble");
        let pid = child.id();
        let previous = self.lock().replace(child);
        assert!(previous.is_none(), "{} runs already", self.name);
        pid
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Option<Child>> {
        self.daemon.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The daemon's process id.
    ///
    /// # Panics
    /// If it was not started.
    #[must_use]
    pub fn pid(&self) -> u32 {
        let started = self.started_pid();
        if !self.has_parent {
            return started;
        }
        wait_for(
            "the parent process to start a daemon",
            Duration::from_secs(10),
            || child_of(started),
        )
    }

    /// The process that the test has started: the daemon, or its parent. Without it, there is no daemon.
    ///
    /// # Panics
    /// If it was not started.
    #[must_use]
    pub fn started_pid(&self) -> u32 {
        let started = self.lock().as_ref().map(Child::id);
        started.unwrap_or_else(|| panic!("{} does not run", self.name))
    }

    /// Kills the daemon with SIGKILL, and waits until its parent has started another one. Returns its process id.
    ///
    /// # Panics
    /// If the node has no parent process, or it does nothing.
    pub fn crash(&self) -> u32 {
        assert!(self.has_parent);
        let daemon = self.pid();
        signal_process(daemon, "KILL");
        self.wait_for_successor(daemon)
    }

    /// Makes the parent process restart the daemon, and waits until it has started another one. Returns its process id.
    ///
    /// # Panics
    /// If the node has no parent process, or it does nothing.
    pub fn restart(&self) -> u32 {
        assert!(self.has_parent);
        let daemon = self.pid();
        signal_process(self.started_pid(), "USR1");
        self.wait_for_successor(daemon)
    }

    fn wait_for_successor(&self, daemon: u32) -> u32 {
        wait_for_progress("another daemon", Duration::from_secs(30), || {
            Some(self.pid()).filter(|pid| *pid != daemon)
        })
    }

    /// The daemon's exit status, if it has ended by itself.
    #[must_use]
    pub fn exited(&self) -> Option<ExitStatus> {
        self.lock().as_mut().and_then(|child| child.try_wait().unwrap())
    }

    /// Allows a restart after the daemon has ended by itself.
    ///
    /// # Panics
    /// If it has not ended.
    pub fn clear_exited(&self) {
        assert!(self.exited().is_some(), "{} has not ended", self.name);
        self.lock().take();
    }

    /// Kills the daemon with SIGKILL, and checks that it had not ended before.
    ///
    /// # Panics
    /// If it had ended before.
    pub fn kill9(&self) {
        let mut child = self
            .lock()
            .take()
            .unwrap_or_else(|| panic!("{} does not run", self.name));
        let daemon = self.has_parent.then(|| child_of(child.id())).flatten();
        child.kill().unwrap();
        let status = child.wait().unwrap();
        if let Some(daemon) = daemon {
            wait_for(
                "the daemon to end with its parent",
                Duration::from_secs(10),
                || {
                    // It can stay as a zombie, which has no program.
                    fs::read_link(format!("/proc/{daemon}/exe")).err().map(drop)
                },
            );
        }
        assert_eq!(
            status.signal(),
            Some(libc::SIGKILL),
            "{} ended before: {status}{}",
            self.name,
            self.log_tail()
        );
    }

    /// Sends the daemon a signal, as in `kill -SIGNAL`. For STOP, waits until the daemon has stopped.
    ///
    /// # Panics
    /// If it does not run.
    pub fn signal(&self, signal: &str) {
        signal_process(self.pid(), signal);
    }

    /// Stops the daemon as an administrator does, and waits until it has ended.
    ///
    /// # Panics
    /// If it does not end cleanly within 30 s.
    pub fn stop(&self) {
        let mut child = self
            .lock()
            .take()
            .unwrap_or_else(|| panic!("{} does not run", self.name));
        let _ = try_run("kill", ["-TERM", &child.id().to_string()]);
        let what = format!("{} to end after SIGTERM", self.name);
        let status = wait_for_progress(&what, Duration::from_secs(30), || child.try_wait().unwrap());
        assert!(
            status.success(),
            "{} ended with {status}{}",
            self.name,
            self.log_tail()
        );
        assert!(!self.is_mounted(), "{} left its mount behind", self.name);
    }

    /// Waits for `time`, and then until this node has no uncommitted change. Causes no commit. Returns whether `time`
    /// was enough.
    ///
    /// # Panics
    /// If the commit hangs.
    #[must_use]
    pub fn commits_within(&self, time: Duration) -> bool {
        let has_committed = || self.status().0.pointer("/pending/oldest_ms").unwrap().is_null();

        std::thread::sleep(time);
        if has_committed() {
            return true;
        }

        wait_for_value("the commit", HANG_TIME, true, has_committed);
        false
    }

    /// True while something is mounted at the mount point.
    #[must_use]
    pub fn is_mounted(&self) -> bool {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        mounts
            .lines()
            .any(|line| line.split(' ').nth(1) == self.mount.to_str())
    }

    /// True once the daemon runs, its filesystem is mounted, and `bramble health` succeeds.
    ///
    /// # Panics
    /// If the daemon has ended.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        if let Some(status) = self.exited() {
            panic!("{} ended: {status}{}", self.name, self.log_tail());
        }
        self.is_mounted() && self.cli(&["health"]).status.success()
    }

    /// Waits for [`Node::is_healthy`].
    ///
    /// # Panics
    /// If that takes more than a minute.
    pub fn wait_healthy(&self) {
        wait_for_progress(
            &format!("{} to be healthy", self.name),
            Duration::from_secs(60),
            || self.is_healthy().then_some(()),
        );
    }

    /// Returns the output of `bramble status --verbose`, whatever its exit status.
    #[must_use]
    pub fn status_text(&self) -> String {
        String::from_utf8(self.cli(&["status", "--verbose"]).stdout).unwrap()
    }

    /// Returns `bramble status --json`, or `None` if the daemon does not answer.
    #[must_use]
    pub fn try_status(&self) -> Option<Status> {
        let output = self.cli(&["status", "--json"]);
        let json = output
            .status
            .success()
            .then(|| serde_json::from_slice(&output.stdout).ok())??;
        Some(Status(json))
    }

    /// Returns `bramble status --json`.
    ///
    /// # Panics
    /// If the daemon does not answer.
    #[must_use]
    pub fn status(&self) -> Status {
        let text = self.cli_ok(&["status", "--json"]);
        Status(serde_json::from_str(&text).unwrap_or_else(|e| panic!("status is not JSON: {e}\n{text}")))
    }

    /// Resident memory, bytes.
    ///
    /// # Panics
    /// If the daemon does not run.
    #[must_use]
    pub fn rss_bytes(&self) -> u64 {
        proc_field(&format!("/proc/{}/status", self.pid()), "VmRSS:") * 1024
    }

    /// Largest resident memory so far, bytes.
    ///
    /// # Panics
    /// If the daemon does not run.
    #[must_use]
    pub fn rss_peak_bytes(&self) -> u64 {
        proc_field(&format!("/proc/{}/status", self.pid()), "VmHWM:") * 1024
    }

    /// The daemon's heap and stacks, and its mount log. Most pages of that file are in no mapping.
    ///
    /// # Panics
    /// If the daemon does not run, or has no mount log.
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        let pid = self.pid();
        let files = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
        let mount_log = files.map(|file| file.path()).find(|file| {
            fs::read_link(file).is_ok_and(|name| name.to_string_lossy().starts_with("/memfd:bramble-mount"))
        });
        let mount_log = fs::metadata(mount_log.expect("the daemon has no mount log")).unwrap();
        proc_field(&format!("/proc/{pid}/status"), "RssAnon:") * 1024 + mount_log.blocks() * 512
    }

    /// Makes [`Self::rss_peak_bytes`] count from now on.
    ///
    /// # Panics
    /// If the daemon does not run.
    pub fn reset_rss_peak(&self) {
        fs::write(format!("/proc/{}/clear_refs", self.pid()), "5").unwrap();
    }

    /// Counts what the daemon has read and written.
    ///
    /// # Panics
    /// If the daemon does not run.
    #[must_use]
    pub fn io(&self) -> Io {
        let file = format!("/proc/{}/io", self.pid());
        Io {
            read_bytes: proc_field(&file, "read_bytes:"),
            write_bytes: proc_field(&file, "write_bytes:"),
            read_calls: proc_field(&file, "syscr:"),
        }
    }

    /// Processor time that the daemon has used.
    ///
    /// # Panics
    /// If the daemon does not run.
    #[must_use]
    pub fn cpu(&self) -> Duration {
        let pid = nix::unistd::Pid::from_raw(self.pid().try_into().unwrap());
        nix::time::clock_getcpuclockid(pid).unwrap().now().unwrap().into()
    }

    /// The end of the daemon's log, for error messages.
    #[must_use]
    pub fn log_tail(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = text.lines().collect();
        format!(
            "\n--- log of {} ---\n{}",
            self.name,
            lines[lines.len().saturating_sub(30)..].join("\n")
        )
    }

    /// True if the daemon's log has a line that contains `text`.
    #[must_use]
    pub fn log_contains(&self, text: &str) -> bool {
        fs::read_to_string(&self.log).unwrap_or_default().contains(text)
    }

    /// Opens a file of this node's mount for reading and writing, creating it if it is missing.
    ///
    /// # Panics
    /// If that does not work.
    #[must_use]
    pub fn open(&self, rel: &str) -> File {
        let path = self.path(rel);
        OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .unwrap_or_else(|e| panic!("{}: {e}", path.display()))
    }
}

/// The daemon of a parent process. Between two daemons, the parent runs a script.
pub(crate) fn child_of(pid: u32) -> Option<u32> {
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?;
    let child = children.split_whitespace().next()?;
    let read = |file: &str| {
        String::from_utf8_lossy(&fs::read(format!("/proc/{child}/{file}")).unwrap_or_default()).into_owned()
    };
    // A zombie has no environment.
    let is_daemon = read("environ").contains("BRAMBLE_KEPT_FDS=")
        || (read("stat").contains(") Z ") && read("comm").starts_with("bramble"));
    child.parse().ok().filter(|_| is_daemon)
}

fn proc_field(file: &str, name: &str) -> u64 {
    let text = fs::read_to_string(file).unwrap_or_else(|e| panic!("{file}: {e}"));
    let line = text
        .lines()
        .find(|line| line.starts_with(name))
        .unwrap_or_else(|| panic!("no {name} in {file}"));
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// As [`Node::signal`], for any process.
///
/// # Panics
/// If the process does not exist.
pub fn signal_process(pid: u32, signal: &str) {
    // The program `kill` would first close the test's files, and that waits for a stopped daemon.
    let number: Signal = format!("SIG{signal}").parse().unwrap();
    kill(Pid::from_raw(pid.cast_signed()), number).unwrap();
    if signal == "STOP" {
        // One thread takes the signal and stops the others. They go on working until it gets the processor.
        wait_for(&format!("process {pid} to stop"), Duration::from_secs(30), || {
            let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
            threads
                .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok())
                .find(|status| status.contains("State:\tT"))
        });
    }
}
