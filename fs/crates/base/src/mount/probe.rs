//! Checks whether the mounted filesystem answers, through the kernel like any application. The daemon's
//! health check and its watchdog use this.
//!
//! A separate process does the check, never the daemon itself. If a thread of the daemon waited for the
//! daemon's own mount, a killed daemon would never end: the thread cannot end before it gets a reply, and the
//! kernel does not abort the mount before the last thread has ended.
//!
//! So [`MountProbe`], in the daemon, starts Bramble's own binary with the command [`COMMAND`]. That process
//! runs [`check_mount`], and reports a failure by its exit status and its error output. A caller whose time
//! is over leaves the process running, and later callers wait for the same one.

use crate::task;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::process::Command;
use tokio::sync::watch;

use super::ALIVE_XATTR;
use super::mount_point;

/// The result of a check. `None` while it runs.
type ProbeAnswer = Option<Result<(), ProbeError>>;

/// The name of the command that calls [`check_mount`].
pub const COMMAND: &str = "probe-mount";
/// This binary, even if its file was replaced.
pub const THIS_BINARY: &str = "/proc/self/exe";

/// Runs one check at a time. While the filesystem does not answer, all callers wait for the same check. So
/// `bramble health` costs one process, however often it is called while the mount waits for a majority of the
/// nodes (a *quorum*).
pub struct MountProbe {
    command: Vec<OsString>,
    under_way: Mutex<Option<watch::Receiver<ProbeAnswer>>>,
}

/// Why a check failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeError {
    /// There was no reply in time. Usually, there is no quorum.
    Late,
    /// The filesystem is not mounted, or returned an error.
    Broken(String),
}

/// What to check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeTarget {
    /// Whether the filesystem is mounted and answers. Without a quorum, this waits.
    Tree,
    /// Whether the threads that serve the mount answer, whatever state the layers below are in.
    Threads,
}

impl MountProbe {
    /// Checks the filesystem that is, or will be, mounted at `mount`.
    #[must_use]
    pub fn new(mount: &Path, target: ProbeTarget) -> Self {
        let mut command: Vec<OsString> =
            vec![THIS_BINARY.into(), COMMAND.into(), "--mount".into(), mount.into()];
        if target == ProbeTarget::Threads {
            command.push("--threads".into());
        }
        Self::with_command(command)
    }

    fn with_command(command: Vec<OsString>) -> Self {
        Self {
            command,
            under_way: Mutex::new(None),
        }
    }

    /// Waits for the result of a check, but at most for `limit`.
    pub async fn ask(&self, limit: Duration) -> Result<(), ProbeError> {
        let mut answer = self.join_or_start();
        match tokio::time::timeout(limit, answer.wait_for(Option::is_some)).await {
            Err(_) => Err(ProbeError::Late),
            Ok(Err(_)) => Err(ProbeError::Broken("the check of the mount was aborted".into())),
            Ok(Ok(answer)) => match &*answer {
                Some(Err(error)) => Err(error.clone()),
                _ => Ok(()),
            },
        }
    }

    /// Returns the receiver for the result of the check in progress, or of a new one.
    fn join_or_start(&self) -> watch::Receiver<ProbeAnswer> {
        let mut under_way = self.under_way.lock();
        // A check is in progress if it has no result yet, and its task still exists.
        if let Some(receiver) = under_way.as_ref()
            && receiver.borrow().is_none()
            && receiver.has_changed().is_ok()
        {
            return receiver.clone();
        }

        let (sender, receiver) = watch::channel(None);
        let command = self.command.clone();
        task::spawn(async move {
            sender.send_replace(Some(run(&command).await));
        });
        *under_way = Some(receiver.clone());
        receiver
    }
}

/// Runs the process of one check, and waits for its end without a time limit.
async fn run(command: &[OsString]) -> Result<(), ProbeError> {
    let Some((binary, arguments)) = command.split_first() else {
        return Err(ProbeError::Broken("the mount check has no command".into()));
    };
    let output = Command::new(binary)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .output()
        .await
        .map_err(|error| ProbeError::Broken(format!("cannot check the mount: {error}")))?;
    if output.status.success() {
        Ok(())
    } else {
        let why = String::from_utf8_lossy(&output.stderr);
        // The binary puts its name before each error.
        let why = why.trim().trim_start_matches("bramble: ");
        Err(ProbeError::Broken(why.to_owned()))
    }
}

/// What the separate process has found. It prints this text, and its parent passes that on.
#[derive(Debug, thiserror::Error)]
pub enum MountFault {
    #[error("{0}")]
    MountTable(mount_point::MountPointError),
    #[error("{} is not mounted", .0.display())]
    NotMounted(PathBuf),
    #[error("{}: {error}", mount.display())]
    Unreadable { mount: PathBuf, error: io::Error },
}

/// Runs one check, and may hang for as long as the mount does. Only the separate process calls this.
pub fn check_mount(mount: &Path, target: ProbeTarget) -> Result<(), MountFault> {
    if target == ProbeTarget::Threads {
        // Any reply will do, also an error. It comes from the threads that serve the mount, or from the
        // kernel if they are gone. In that case, the daemon is already ending.
        let _ = rustix::fs::getxattr(mount, ALIVE_XATTR, &mut [0_u8; 16][..]);
        return Ok(());
    }

    let kind = mount_point::mounted(mount).map_err(MountFault::MountTable)?;
    if kind.as_deref() != Some(mount_point::MOUNT_TYPE) {
        return Err(MountFault::NotMounted(mount.to_owned()));
    }

    // The listing shows whether a daemon answers: the kernel may still have the attributes from one that has
    // just died.
    std::fs::read_dir(mount)
        .and_then(|mut entries| entries.next().transpose())
        .map(drop)
        .map_err(|error| MountFault::Unreadable {
            mount: mount.to_owned(),
            error,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> MountProbe {
        MountProbe::with_command(["/bin/sh", "-c", script].map(OsString::from).to_vec())
    }

    #[test]
    fn says_what_is_not_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let why = check_mount(dir.path(), ProbeTarget::Tree)
            .unwrap_err()
            .to_string();
        assert!(why.contains("is not mounted"), "{why}");
        assert!(check_mount(dir.path(), ProbeTarget::Threads).is_ok());
    }

    #[tokio::test]
    async fn hands_the_answer_on() {
        let limit = Duration::from_secs(60);
        assert_eq!(shell("exit 0").ask(limit).await, Ok(()));
        let probe = shell("echo bramble: not now >&2; exit 1");
        for _ in 0..3 {
            assert_eq!(probe.ask(limit).await, Err(ProbeError::Broken("not now".into())));
        }
    }

    #[tokio::test]
    async fn one_question_is_under_way_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let (asked, go) = (dir.path().join("asked"), dir.path().join("go"));
        let script = format!(
            "echo >>{}; while [ ! -e {} ]; do sleep 0.01; done",
            asked.display(),
            go.display()
        );
        let probe = shell(&script);
        for _ in 0..3 {
            assert_eq!(probe.ask(Duration::from_millis(50)).await, Err(ProbeError::Late));
        }
        std::os::unix::fs::symlink("/", &go).unwrap();
        let limit = Duration::from_secs(60);
        assert_eq!(probe.ask(limit).await, Ok(()));
        assert_eq!(std::fs::read(&asked).unwrap().len(), 1);
        // That check is over, so the next call starts another one.
        assert_eq!(probe.ask(limit).await, Ok(()));
        assert_eq!(std::fs::read(&asked).unwrap().len(), 2);
    }
}
