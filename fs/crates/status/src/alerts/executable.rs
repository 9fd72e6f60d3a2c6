//! Runs an executable that delivers a message: curl, or the administrator's own.
//!
//! The daemon runs as root and serves files, so the executable must be unable to take it over or to hang it:
//!
//! - `check` accepts the administrator's executable only if no other user can replace it, and if it is not on
//!   the cluster filesystem, which may hang just when the alert is due.
//! - The executable gets only a few variables of the environment.
//! - It runs in a process group of its own, which is killed after `RUN_TIMEOUT`.
//! - Only the beginning of its output is kept.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;

pub(super) const RUN_TIMEOUT: Duration = Duration::from_secs(20);
/// The kept part of the standard error, which becomes the text of a failure.
const OUTPUT_BYTES_MAX: usize = 400;
/// The kept part of the standard output. It is enough for all answers of a mail server.
const ANSWER_BYTES_MAX: usize = 8192;
/// The write bits of the group and of all others.
const WRITABLE_BY_OTHERS: u32 = 0o022;
/// The variables that an executable inherits. Others, such as `NOTIFY_SOCKET`, would let it speak to systemd
/// in the daemon's name.
const PASSED_VARIABLES: [&str; 6] = [
    "PATH",
    "LANG",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "CURL_CA_BUNDLE",
];

#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error("cannot run {0}: {1}")]
    Start(PathBuf, io::Error),
    #[error("another user than root can change {0}: keep the program in a place such as /usr/local/bin")]
    Untrusted(PathBuf),
    #[error("a program on the cluster filesystem cannot report its failure: copy it to each node's own disk")]
    OnMount,
    #[error("the program did not end within {} seconds", RUN_TIMEOUT.as_secs())]
    Timeout,
    #[error("the server answered with HTTP status {0}")]
    Http(String),
    #[error(
        "the service answered \"{0}\" and ignored the request: look at the check there, and compare its address"
    )]
    Ignored(String),
    /// The executable's own words.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    System(#[from] io::Error),
}

/// Checks that root can safely run the administrator's executable. Blocks.
pub(super) fn check(executable: &Path, mount: &Path) -> Result<(), SendError> {
    let missing = |error| SendError::Start(executable.to_owned(), error);

    // Test the path as given first, because resolving a path on the mount would wait for the quorum.
    if executable.starts_with(mount) {
        return Err(SendError::OnMount);
    }
    let resolved = executable.canonicalize().map_err(missing)?;
    if resolved.starts_with(mount) {
        return Err(SendError::OnMount);
    }

    // Whoever can change the file, or any directory on either path, can replace the executable.
    for path in resolved.ancestors().chain(executable.ancestors()) {
        let found = path.symlink_metadata().map_err(missing)?;

        // The mode of a symlink means nothing. In a sticky directory such as /tmp, only an entry's owner can
        // replace it.
        let is_protected = found.is_symlink() || (found.is_dir() && found.mode() & libc::S_ISVTX != 0);
        let is_open = found.mode() & WRITABLE_BY_OTHERS != 0 && !is_protected;
        if is_open || ![0, geteuid().as_raw()].contains(&found.uid()) {
            return Err(SendError::Untrusted(path.to_owned()));
        }
    }
    Ok(())
}

/// A command with a clean environment, whose standard output is discarded.
pub(super) fn command(executable: impl AsRef<Path>) -> Command {
    let mut command = Command::new(executable.as_ref());
    let passed = PASSED_VARIABLES
        .iter()
        .filter_map(|name| Some((name, std::env::var_os(name)?)));
    command
        .env_clear()
        .envs(passed)
        .current_dir("/")
        .stdout(Stdio::null());
    command
}

/// A file with this text that lies in memory, so it works while the device is full or hangs.
pub(super) fn in_memory(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("alert", MemfdFlags::CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}

/// Keeps the first `bytes_max` bytes of the pipe. Reads the rest too, so that the executable does not block
/// on a full pipe.
async fn keep_beginning(mut pipe: Option<impl AsyncRead + Unpin>, kept: &mut Vec<u8>, bytes_max: usize) {
    let mut buffer = [0; 1024];
    while let Some(pipe) = &mut pipe
        && let Ok(len @ 1..) = pipe.read(&mut buffer).await
    {
        kept.extend(&buffer[..len.min(bytes_max.saturating_sub(kept.len()))]);
    }
}

/// Runs the command with this standard input. Returns the beginning of its error output, as one line.
/// `answer` gets the beginning of its standard output, if that is a pipe.
pub(super) async fn run(
    mut command: Command,
    input: &str,
    answer: &mut Vec<u8>,
) -> Result<String, SendError> {
    let executable = PathBuf::from(command.as_std().get_program());
    command.stdin(in_memory(input)?).stderr(Stdio::piped());
    command.process_group(0).kill_on_drop(true);

    // Starting an executable waits for the device that holds it.
    let started = tokio::task::spawn_blocking(move || command.spawn())
        .await
        .map_err(io::Error::other)?;
    let mut child = started.map_err(|error| SendError::Start(executable, error))?;

    let mut output = Vec::new();
    let read = futures::future::join(
        keep_beginning(child.stderr.take(), &mut output, OUTPUT_BYTES_MAX),
        keep_beginning(child.stdout.take(), answer, ANSWER_BYTES_MAX),
    );
    let ended = tokio::time::timeout(RUN_TIMEOUT, async {
        let mut read = std::pin::pin!(read);
        tokio::select! {
            _ = &mut read => {}
            // A process that the executable has left in the background keeps the pipes open. So read for only
            // one more second.
            _ = child.wait() => drop(tokio::time::timeout(Duration::from_secs(1), read).await),
        }
        child.wait().await
    });
    let Ok(status) = ended.await else {
        if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        return Err(SendError::Timeout);
    };

    let output = String::from_utf8_lossy(&output)
        .replace(char::is_control, " ")
        .trim()
        .to_owned();
    match status? {
        status if status.success() => Ok(output),
        status if output.is_empty() => Err(SendError::Failed(format!("the program ended with {status}"))),
        _ => Err(SendError::Failed(output)),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    async fn shell(script: &str) -> Result<String, String> {
        let mut shell = command("sh");
        shell.args(["-c", script]);
        run(shell, "two\nlines", &mut Vec::new())
            .await
            .map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn the_error_of_a_program_is_one_short_line() {
        assert_eq!(shell("cat >&2; exit 1").await, Err("two lines".into()));
        assert_eq!(
            shell("exit 3").await,
            Err("the program ended with exit status: 3".into())
        );
        assert!(shell("seq 100000 >&2").await.unwrap().len() <= OUTPUT_BYTES_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_program_that_hangs_is_ended() {
        assert_eq!(shell("sleep 600").await, Err(SendError::Timeout.to_string()));
    }

    #[test]
    fn a_program_must_be_local_and_protected() {
        let executable = tempfile::NamedTempFile::new().unwrap();
        let (executable, mount) = (executable.path(), Path::new("/mnt/cluster"));
        check(executable, mount).unwrap();
        assert!(matches!(
            check(executable, executable.parent().unwrap()),
            Err(SendError::OnMount)
        ));
        std::fs::set_permissions(executable, std::fs::Permissions::from_mode(0o777)).unwrap();
        assert!(matches!(check(executable, mount), Err(SendError::Untrusted(_))));
    }
}
