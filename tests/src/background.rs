//! Shell scripts that run beside a test, and that may hang on a mount.

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::Cluster;

/// A shell script in the background. Dropping this kills all its processes.
pub struct BackgroundScript {
    shell: Child,
    /// Its standard output and its standard error.
    printed: [File; 2],
}

impl BackgroundScript {
    /// # Panics
    /// If there is no shell.
    #[must_use]
    pub fn start(cluster: &Cluster, dir: &Path, script: &str) -> Self {
        let printed = [(); 2].map(|()| tempfile::tempfile().unwrap());
        let mut command = Command::new("sh");
        // With `current_dir`, the test itself would wait for the mount.
        command.args(["-ec", &format!("cd \"$0\"\n{script}")]).arg(dir);
        command.stdin(Stdio::null()).process_group(0);
        command.stdout(printed[0].try_clone().unwrap());
        command.stderr(printed[1].try_clone().unwrap());
        let shell = command.spawn().unwrap();
        cluster.janitor().add_pid(shell.id());
        Self { shell, printed }
    }

    /// Waits for the script's end. Returns `None` if it still runs after `limit`.
    ///
    /// # Panics
    /// If its output cannot be read.
    pub fn output_within(&mut self, limit: Duration) -> Option<Output> {
        let start = Instant::now();
        let status = loop {
            let is_last = start.elapsed() >= limit;
            match self.shell.try_wait().unwrap() {
                Some(status) => break status,
                None if is_last => return None,
                None => std::thread::sleep(Duration::from_millis(5)),
            }
        };
        let [stdout, stderr] = self.printed.each_mut().map(|file| {
            let mut bytes = Vec::new();
            file.rewind().and_then(|()| file.read_to_end(&mut bytes)).unwrap();
            bytes
        });
        Some(Output {
            status,
            stdout,
            stderr,
        })
    }
}

impl Drop for BackgroundScript {
    fn drop(&mut self) {
        if let Ok(None) = self.shell.try_wait() {
            let _ = killpg(Pid::from_raw(self.shell.id().cast_signed()), Signal::SIGKILL);
            // After a failure, the shell may wait for a daemon that hangs. It then ends only with the cluster.
            if !std::thread::panicking() {
                let _ = self.shell.wait();
            }
        }
    }
}
