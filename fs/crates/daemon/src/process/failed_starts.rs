//! Limits how long applications wait if no daemon can start. `scripts/systemd/daemon-ended` counts the time.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use bramble_data_dir::memory_dir::MemoryDir;

const SCRIPT: &str = include_str!("../../../../../scripts/systemd/daemon-ended");
/// The script has ended the mount.
const GAVE_UP_STATUS: i32 = 3;
/// A daemon that has started and waited this long for a majority does not count as a failed start.
const WAITING_INTERVAL: Duration = Duration::from_secs(5);

/// Notes that a daemon has ended, and ends its mount if none has worked for a minute. Returns whether it did that.
#[must_use]
pub fn give_up_if_hopeless(memory: &MemoryDir) -> bool {
    run_script(memory.copies().root(), None)
}

/// Ends a mount that no daemon serves.
pub fn give_up(memory: &MemoryDir) {
    run_script(memory.copies().root(), Some("0"));
}

/// Notes that this daemon works, so that the minute begins again at its end.
pub(crate) fn note_working(memory: &MemoryDir) {
    if let Err(error) = memory.create() {
        tracing::debug!(%error, "cannot note that this daemon works");
    }
}

pub(crate) async fn note_waiting(memory: MemoryDir) {
    loop {
        tokio::time::sleep(WAITING_INTERVAL).await;
        note_working(&memory);
    }
}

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
