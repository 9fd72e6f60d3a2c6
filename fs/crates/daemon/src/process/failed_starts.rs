//! Limits how long applications wait if no daemon can start.
//!
//! The mount outlives a daemon, and the kernel queues its requests for the next one. If every start fails,
//! applications would hang forever. So the mount is ended by force once no daemon has worked for a minute. A
//! daemon *works* if it serves the mount, or has started and only waits for a majority.
//!
//! A shell script keeps that time, `scripts/systemd/daemon-ended`, because the binary itself may be unable to
//! run. A working daemon regularly replaces a small file in the store's directory in `/run/bramble`
//! (`note_working`). The script runs after each end of a daemon, and starts the minute again if that file is
//! a new one. systemd runs the installed script, and the functions here run a copy that is compiled in.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use bramble_data_dir::memory_dir::MemoryDir;

const SCRIPT: &str = include_str!("../../../../../scripts/systemd/daemon-ended");
/// The script's exit status when it has ended the mount.
const GAVE_UP_STATUS: i32 = 3;
/// A daemon that has started and waited this long for a majority does not count as a failed start.
const WAITING_INTERVAL: Duration = Duration::from_secs(5);

/// Notes that a daemon has ended, and ends its mount if none has worked for a minute. Returns whether it did that.
#[must_use]
pub fn give_up_if_hopeless(memory: &MemoryDir) -> bool {
    run_script(memory.copies().root(), None)
}

/// Ends a mount that no daemon serves, without waiting for the minute.
pub fn give_up(memory: &MemoryDir) {
    run_script(memory.copies().root(), Some("0"));
}

/// Notes that this daemon works, so that the minute begins again when it ends.
pub(crate) fn note_working(memory: &MemoryDir) {
    // `create` also replaces the file that the script watches.
    if let Err(error) = memory.create() {
        tracing::debug!(%error, "cannot note that this daemon works");
    }
}

/// Notes regularly that this daemon works, while it waits for a majority. Runs until it is dropped.
pub(crate) async fn note_waiting(memory: MemoryDir) {
    loop {
        tokio::time::sleep(WAITING_INTERVAL).await;
        note_working(&memory);
    }
}

/// Runs the script for the directory `dir`. `limit_s` replaces the minute. Returns whether it ended the
/// mount.
fn run_script(dir: &Path, limit_s: Option<&str>) -> bool {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", SCRIPT, "daemon-ended"]).arg(dir).args(limit_s);
    let status = shell.stdin(Stdio::null()).status();
    status.is_ok_and(|status| status.code() == Some(GAVE_UP_STATUS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bramble_data_dir::files::replace_file;

    #[test]
    fn the_minute_begins_at_the_end_of_the_last_daemon_that_worked() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let write = |name: &str, text: &str| {
            replace_file(
                &raftstore::disk::RealDisk,
                &dir.join(name),
                text.as_bytes(),
                0o600,
            )
            .unwrap();
        };
        let gives_up_after = |seconds: i64| {
            let since = std::fs::read_to_string(dir.join("failing-since")).unwrap();
            write(
                "failing-since",
                &format!("{}\n", since.trim().parse::<i64>().unwrap() - seconds),
            );
            run_script(dir, None)
        };
        write("identity", "a copy");
        assert!(!run_script(dir, Some("0")), "this is not a store's directory");
        write("path", "/store");
        assert!(!run_script(dir, None) && !gives_up_after(40));
        write("path", "/store");
        assert!(!gives_up_after(3600) && !gives_up_after(40));
        assert!(gives_up_after(20));
        assert_eq!(std::fs::read_dir(dir).unwrap().count(), 0);
    }
}
