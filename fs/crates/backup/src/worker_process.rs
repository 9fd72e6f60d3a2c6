//! Starts the *worker*: the process that does a backup run, with restic as its child.
//!
//! A backup reads the mount, and the daemon must never wait for its own mount. So the daemon starts its own
//! binary again, as `bramble backup-worker`. The worker reports its results through the daemon's socket. This
//! module only learns why it has ended.
//!
//! - The worker does not outlive its daemon. Its standard input is a pipe from the daemon, and it stops when
//!   that closes.
//! - It has its own process group, so that restic can be ended with it.
//! - Under systemd, it gets its own *scope* (a control group) with a memory limit, and at night the lowest
//!   weights for the processor and the devices.

use std::io;
use std::path::Path;
use std::process::Stdio;

use bramble_base::mount::probe::THIS_BINARY;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

use super::results::RunClaim;

/// What the scope may use beyond restic's limit: for the worker itself, ssh or rclone, the packs on their
/// way, and the page cache.
const EXTRA_BYTES: u64 = 150 << 20;

#[derive(Debug, Clone, Copy)]
pub(super) struct WorkerLimits {
    /// Nobody waits for the run, so it gets the lowest weights.
    pub(super) is_idle: bool,
    pub(super) restic_bytes_max: u64,
}

/// Runs the worker, and returns its error output. The worker ends when its standard input closes: when this
/// future is dropped, and when the daemon is killed.
pub(super) async fn run(store: &Path, claim: RunClaim, limits: WorkerLimits) -> io::Result<String> {
    let mut command = if can_make_scope(limits).await {
        let mut command = in_scope(limits);
        // For systemd-run, `/proc/self/exe` would be its own binary.
        command.arg(format!("/proc/{}/exe", std::process::id()));
        command
    } else {
        Command::new(THIS_BINARY)
    };
    command.arg("backup-worker").arg("--store").arg(store);
    command.args([
        "--run",
        &claim.run.to_string(),
        "--start",
        &claim.start.to_string(),
    ]);
    command.stdin(Stdio::piped()).stderr(Stdio::piped());

    let mut child = spawn(command).await?;
    // Keep the pipe open here. Waiting for the child would close it, and so stop the worker.
    let _lifeline = child.stdin.take();
    let group = child.id();
    let output = child.wait_with_output().await?;
    if output.status.code().is_none() {
        // A worker that was killed has left restic behind.
        if let Some(group) = group.and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        return Ok(format!("the worker ended with {}", output.status));
    }

    let words = String::from_utf8_lossy(&output.stderr);
    Ok(words.trim().trim_start_matches("bramble: ").to_owned())
}

/// In the daemon's control group, restic would have the daemon's high weights and use up its memory limit. A
/// scope has its own. The worker keeps the daemon's capabilities and its filter for system calls.
fn in_scope(limits: WorkerLimits) -> Command {
    let mut command = Command::new("systemd-run");
    command.args(["--scope", "--quiet", "--collect", "--description=Bramble backup"]);
    command.arg(format!(
        "--property=MemoryMax={}",
        limits.restic_bytes_max.saturating_add(EXTRA_BYTES)
    ));
    if limits.is_idle {
        command.args(["--property=CPUWeight=1", "--property=IOWeight=1"]);
    }
    command
}

/// Whether the daemon runs under systemd, and a test with `true` gets a scope.
async fn can_make_scope(limits: WorkerLimits) -> bool {
    // systemd gives this variable to each service.
    if std::env::var_os("INVOCATION_ID").is_none() {
        return false;
    }
    let mut command = in_scope(limits);
    command.arg("true").stdin(Stdio::null());
    let Ok(mut child) = spawn(command).await else {
        return false;
    };
    child.wait().await.is_ok_and(|status| status.success())
}

/// Starts a process in a new process group. Without `NOTIFY_SOCKET`, it cannot speak for the daemon to
/// systemd.
async fn spawn(mut command: Command) -> io::Result<Child> {
    command
        .stdout(Stdio::null())
        .process_group(0)
        .env_remove("NOTIFY_SOCKET");
    // Starting a binary waits for the device that holds it, which must not stall a thread of the runtime.
    tokio::task::spawn_blocking(move || command.spawn()).await?
}
