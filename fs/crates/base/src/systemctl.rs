//! Runs `systemctl` for the daemon, which must not wait long for systemd. Each call runs under `timeout`, so
//! a systemd that hangs causes an error after 10 seconds.

use std::io;
use std::process::{Command, Output, Stdio};

const ANSWER_TIMEOUT: &str = "10s";

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new("timeout");
    command.args(["--foreground", ANSWER_TIMEOUT, "systemctl"]);
    command.args(arguments).stdin(Stdio::null());
    command
}

/// The standard output of a successful command. Otherwise an error with its exit status and its error output.
fn answer(output: &Output) -> io::Result<String> {
    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{}: {}", output.status, error.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs `systemctl` with these arguments, and returns its standard output.
pub async fn systemctl(arguments: &[&str]) -> io::Result<String> {
    answer(&tokio::process::Command::from(command(arguments)).output().await?)
}

/// As [`systemctl`], outside of a runtime.
pub fn systemctl_blocking(arguments: &[&str]) -> io::Result<String> {
    answer(&command(arguments).output()?)
}
