//! `bramble health --vip`: checks whether this node may have the virtual address, at which visitors reach the
//! cluster's websites. keepalived runs the check every two seconds, and moves the address away if it fails
//! twice in a row.
//!
//! The node passes if its daemon reports it as healthy, Docker answers, and a synced write through the mount
//! succeeds. A broken node often hangs instead of failing, so each part has a time limit. The write needs
//! more care:
//!
//! - A call that hangs in a filesystem may be impossible to end. So a child process writes (`probe_write`),
//!   and the check itself can always end in time.
//! - The child holds the lock of a state file in /run until it ends. While it hangs, later checks fail, and
//!   start no further child.
//! - Each synced write wears the devices of all nodes. So the state file has the time of the last successful
//!   write, and a check writes only if that is `WRITE_EVERY` ago.

use std::io::{Read as _, Seek as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bramble_data_dir::config::Config;
use bramble_data_dir::layout::Layout;
use bramble_data_dir::memory_dir::{RUN_DIR, create_run_dir};
use bramble_status::host::runs_keepalived;
use bramble_swarm::{DEFAULT_SOCKET, DockerError, DockerSocket, is_service_stopped};
use clap::Args;
use raftstore::clock::{Clock, Moment, SystemClock};
use raftstore::disk::RealDisk;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::io::AsyncReadExt as _;
use tokio::time::Instant;

use super::paths::keepalived_path;
use crate::command::runtime::Runtime;
use crate::command::{CommandResult, Explain as _, admin, tree};

/// Limit for the daemon and Docker, which are asked at the same time.
const ASK_LIMIT: Duration = Duration::from_secs(3);
/// Limit for the whole check, with the write that follows.
const LIMIT: Duration = Duration::from_secs(4);
/// How long to wait for the write of another check. After that, the write counts as hung.
const LOCK_LIMIT: Duration = Duration::from_millis(500);
/// Between two attempts to lock the state file.
const LOCK_INTERVAL: Duration = Duration::from_millis(20);
/// Between two writes. Not every check writes, because each synced write wears the SD cards of all nodes.
const WRITE_EVERY: Duration = Duration::from_secs(20);
/// Docker is installed if one of these files exists.
const DOCKER_DAEMONS: [&str; 3] = ["/usr/bin/dockerd", "/usr/sbin/dockerd", "/usr/local/bin/dockerd"];

/// Options for the check of Docker.
#[derive(Debug, Clone, Default, Args, Serialize, Deserialize)]
pub(crate) struct DockerArgs {
    /// Docker socket that must answer [default: /run/docker.sock, if Docker is installed].
    #[arg(long)]
    docker_socket: Option<PathBuf>,
    /// Do not check Docker: the node can then have the virtual address while Docker is down.
    #[arg(long, conflicts_with = "docker_socket")]
    no_docker: bool,
}

impl DockerArgs {
    /// Docker must answer on `socket`. With `None`, Docker is not checked.
    pub(crate) fn at(socket: Option<PathBuf>) -> Self {
        Self {
            no_docker: socket.is_none(),
            docker_socket: socket,
        }
    }

    pub(super) fn is_given(&self) -> bool {
        self.no_docker || self.docker_socket.is_some()
    }

    /// The same options for a command line, with a leading space.
    pub(crate) fn to_arguments(&self) -> Result<String> {
        Ok(match &self.docker_socket {
            _ if self.no_docker => " --no-docker".into(),
            Some(socket) => format!(" --docker-socket {}", keepalived_path(socket)?),
            None => String::new(),
        })
    }

    /// The socket that must answer, or `None` if Docker is not checked.
    fn socket(&self) -> Option<PathBuf> {
        let installed = || DOCKER_DAEMONS.iter().any(|path| Path::new(path).exists());
        match &self.docker_socket {
            _ if self.no_docker => None,
            Some(socket) => Some(socket.clone()),
            None if installed() || Path::new(DEFAULT_SOCKET).exists() => Some(DEFAULT_SOCKET.into()),
            None => None,
        }
    }
}

/// Checks whether the node of `store` may have the virtual address.
pub(crate) fn check(store: &Path, docker: &DockerArgs) -> CommandResult {
    let runtime = Runtime::new()?;
    let daemon = async {
        let refusal = admin::explained_health(store).await?;
        refusal.map_or(Ok(()), |why| bail!(why))
    };

    runtime.block_on(async {
        let begun = Instant::now();
        tokio::try_join!(
            within("the daemon", begun + ASK_LIMIT, daemon),
            within("Docker", begun + ASK_LIMIT, ask_docker(docker.socket())),
        )?;
        // Last, and only if the others succeeded: an unhealthy filesystem would leave a hung process behind.
        within("a write to the filesystem", begun + LIMIT, write(store)).await
    })?;

    println!("healthy");
    // A missing keepalived is only a warning, because scripts also run the check before they start it.
    if !runs_keepalived() {
        eprintln!(
            "WARNING: keepalived does not run on this machine, so it cannot take the virtual address. `bramble status` says \
             what to do"
        );
    }
    Ok(())
}

/// Fails if `check` has not ended at `end`. `what` names it in that error.
async fn within(what: &str, end: Instant, check: impl Future<Output = CommandResult>) -> CommandResult {
    let limit = end.saturating_duration_since(Instant::now());
    match tokio::time::timeout_at(end, check).await {
        Ok(outcome) => outcome,
        Err(_) => Err(anyhow!("{what} did not answer within {} ms", limit.as_millis())),
    }
}

/// Sends Docker's own health request to `socket`. With `None`, Docker is not checked.
async fn ask_docker(socket: Option<PathBuf>) -> CommandResult {
    let Some(socket) = socket else { return Ok(()) };
    let docker = DockerSocket::new(&socket);
    if !docker.is_running() && is_service_stopped().await {
        // Do not connect: systemd listens on the socket of a stopped Docker, and would start it again.
        bail!("Docker is stopped");
    }
    // Give the address up before Docker stops, so that visitors reach another node when it ends their
    // connections.
    if docker.is_stop_announced() {
        bail!("Docker is stopping");
    }

    docker.ping().await.map_err(|error| match error {
        DockerError::Refused(answer) => anyhow!("Docker is not healthy: it answers {answer:?}"),
        error => error.into(),
    })
}

/// Writes and syncs through the mount, unless a recent check did. Another process does it, so that this one
/// can end if the write hangs. The lock prevents a second write meanwhile.
async fn write(store: &Path) -> CommandResult {
    let config = Config::load(&Layout::new(Arc::new(RealDisk), store))?;
    let store = std::path::absolute(store).cannot("resolve", store)?;
    let state = tokio::time::timeout(LOCK_LIMIT, StateFile::locked(&store)).await;
    let state = state.map_err(|_| anyhow!("an earlier write to the filesystem still hangs"))??;
    if state.is_fresh() {
        return Ok(());
    }

    // The child inherits the locked file as its standard input, and keeps the lock until it ends.
    let mut child = tokio::process::Command::new(std::env::current_exe()?)
        .args(["probe-write", "--name", &config.name, "--mount"])
        .arg(&config.mount)
        .stdin(Stdio::from(state.0))
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;

    let mut why = String::new();
    if let Some(mut stderr) = child.stderr.take() {
        // Ends when the child does.
        let _ = stderr.read_to_string(&mut why).await;
    }
    let status = child.wait().await?;
    if status.success() {
        Ok(())
    } else {
        Err(anyhow!("cannot write to the filesystem: {}", why.trim()))
    }
}

/// A file with the time of the last successful write, by this machine's monotonic clock. It is locked during
/// a write.
struct StateFile(std::fs::File);

impl StateFile {
    /// Waits until no other process has locked the file for `store`, and locks it.
    async fn locked(store: &Path) -> Result<Self> {
        loop {
            if let Some(state) = Self::open(store)? {
                return Ok(state);
            }
            tokio::time::sleep(LOCK_INTERVAL).await;
        }
    }

    /// Locks the file for `store`. Returns `None` if another process has locked it.
    fn open(store: &Path) -> Result<Option<Self>> {
        let hash = Sha256::digest(store.as_os_str().as_encoded_bytes());
        let name = format!("vip-{:02x}{:02x}{:02x}{:02x}", hash[0], hash[1], hash[2], hash[3]);
        let path = Path::new(RUN_DIR).join(name);
        create_run_dir(Path::new(RUN_DIR)).cannot("use", &path)?;
        #[expect(clippy::disallowed_methods, reason = "a hint in /run, gone at the next boot")]
        let file = std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .cannot("use", &path)?;
        rustix::fs::fchmod(&file, Mode::RUSR | Mode::WUSR).cannot("use", &path)?;

        match file.try_lock() {
            Ok(()) => Ok(Some(Self(file))),
            Err(std::fs::TryLockError::WouldBlock) => Ok(None),
            Err(std::fs::TryLockError::Error(error)) => Err(error).cannot("use", &path),
        }
    }

    /// Whether a write has succeeded within `WRITE_EVERY`. The file has whole seconds, and is empty before
    /// the first write.
    fn is_fresh(&self) -> bool {
        let mut text = String::new();
        let read = (&self.0).take(32).read_to_string(&mut text);
        let written = read
            .ok()
            .and_then(|_| text.trim().parse().ok())
            .map(|written_s| Moment::START + Duration::from_secs(written_s));

        let now = SystemClock.monotonic();
        written.is_some_and(|written| written <= now && now.since(written) < WRITE_EVERY)
    }
}

/// The child process, `bramble probe-write`: writes to the filesystem, syncs, and saves the time in the state
/// file, which is its standard input. `name` is this node's.
pub(crate) fn probe_write(mount: &Path, name: &str) -> CommandResult {
    write_to(mount, name).map_err(|error| anyhow!("{}: {error}", mount.display()))?;

    let state = std::io::stdin().as_fd().try_clone_to_owned();
    let mut state = std::fs::File::from(state?);
    // The fixed width overwrites all of the earlier time.
    let now = format!("{:<20}\n", SystemClock.monotonic().since_start().as_secs());
    state.rewind()?;
    Ok(state.write_all(now.as_bytes())?)
}

fn write_to(mount: &Path, name: &str) -> Result<()> {
    let root = tree::open_root(mount)?;
    Ok(accept_full(write_time(&root, name))?)
}

/// A full filesystem counts as healthy. Otherwise no node would have the address, and websites that only read
/// would fail, too.
fn accept_full(written: rustix::io::Result<()>) -> rustix::io::Result<()> {
    match written {
        Err(Errno::NOSPC | Errno::DQUOT) => Ok(()),
        written => written,
    }
}

/// Overwrites this node's file in `.bramble` with the present time, and syncs it.
fn write_time(root: &OwnedFd, name: &str) -> rustix::io::Result<()> {
    tree::make_dir(root)?;
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let path = format!("{}/vip-{name}", tree::DIR);
    let file = rustix::fs::openat(root, path, flags, Mode::from_raw_mode(0o600))?;
    let now = format!("{:<20}\n", SystemClock.monotonic().since_start().as_secs());
    rustix::io::pwrite(&file, now.as_bytes(), 0)?;
    rustix::fs::fdatasync(&file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;

    #[test]
    fn a_directory_that_is_not_the_tree_is_never_written_to() {
        let dir = tempfile::tempdir().unwrap();
        assert!(
            write_to(dir.path(), "a")
                .unwrap_err()
                .to_string()
                .contains("not mounted")
        );
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_full_tree_is_healthy_and_a_broken_one_is_not() {
        for (written, healthy) in [
            (Ok(()), true),
            (Err(Errno::NOSPC), true),
            (Err(Errno::DQUOT), true),
            (Err(Errno::IO), false),
            (Err(Errno::ROFS), false),
        ] {
            assert_eq!(accept_full(written).is_ok(), healthy, "{written:?}");
        }
    }

    #[tokio::test]
    async fn docker_is_believed_only_if_it_answers_well() {
        let dir = tempfile::tempdir().unwrap();
        for (answer, well) in [
            ("HTTP/1.0 200 OK\r\n\r\nOK", true),
            ("HTTP/1.1 500 no\r\n\r\n", false),
            ("nonsense", false),
            ("", false),
        ] {
            let path = dir.path().join(format!("{}.sock", answer.len()));
            let listener = tokio::net::UnixListener::bind(&path).unwrap();
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert!(stream.read(&mut [0; 512]).await.unwrap() > 0);
                stream.write_all(answer.as_bytes()).await.unwrap();
            };
            let (outcome, ()) = tokio::join!(ask_docker(Some(path)), serve);
            assert_eq!(outcome.is_ok(), well, "{answer:?}: {outcome:?}");
        }
        assert!(ask_docker(Some(dir.path().join("none"))).await.is_err());
        assert!(ask_docker(None).await.is_ok());
        let stopping = DockerSocket::new(&dir.path().join("none"));
        let pid_file = bramble_swarm::pid_file(stopping.path());
        tokio::fs::write(pid_file, "1").await.unwrap();
        stopping.announce_stop().unwrap();
        let refusal = ask_docker(Some(stopping.path().into())).await.unwrap_err();
        assert_eq!(refusal.to_string(), "Docker is stopping");
    }

    #[test]
    fn the_check_repeats_what_it_was_told_of_docker() {
        let socket = DockerArgs {
            docker_socket: Some("/run/x.sock".into()),
            no_docker: false,
        };
        assert_eq!(socket.to_arguments().unwrap(), " --docker-socket /run/x.sock");
        let none = DockerArgs {
            docker_socket: None,
            no_docker: true,
        };
        assert_eq!(none.to_arguments().unwrap(), " --no-docker");
        assert_eq!(none.socket(), None);
    }
}
