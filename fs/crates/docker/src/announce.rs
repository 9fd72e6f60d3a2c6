//! Makes each newly started Docker discover the plugin.
//!
//! Docker loads a volume plugin only when something asks for its volumes. Until then, Swarm starts no task
//! with Bramble's volumes on this machine. So the plugin calls [`Announcer::announce`] every few seconds,
//! which asks each run of Docker once for its volumes. It recognises a new run by Docker's socket and pid
//! file.
//!
//! It must not ask a Docker that the administrator has stopped: systemd may still listen on the socket, and a
//! connection would start Docker again.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bramble_swarm::{DockerSocket, is_service_stopped, pid_file};

use super::socket::docker_socket;

/// After this many failures, the node gives up on a Docker daemon.
const ATTEMPTS_MAX: u32 = 60;

/// Where systemd listens for Docker.
const SERVICE_SOCKET: &str = "/run/docker.sock";

/// The device, the inode and the ctime of a file, in seconds and nanoseconds.
type FileIdentity = (u64, u64, i64, i64);

/// Tells one run of Docker from the next, because one of these files changes at each start. The socket alone
/// would not do: it stays if systemd has created it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DockerIdentity {
    socket: FileIdentity,
    pid_file: Option<FileIdentity>,
}

/// Asks each Docker daemon that starts for its volumes, once.
#[derive(Debug)]
pub struct Announcer {
    socket: PathBuf,
    /// The Docker daemon that was asked last, and how many attempts have failed. 0 means that it has
    /// answered.
    asked: Option<(DockerIdentity, u32)>,
}

impl Announcer {
    /// For the Docker daemon that looks for its plugins in the directory of the socket `plugin`.
    #[must_use]
    pub fn new(plugin: &Path) -> Self {
        Self {
            socket: docker_socket(plugin),
            asked: None,
        }
    }

    /// Whether an administrator has stopped Docker before this daemon started.
    async fn is_stopped(&self) -> bool {
        self.asked.is_none() && self.socket == Path::new(SERVICE_SOCKET) && is_service_stopped().await
    }

    /// Asks the Docker daemon for its volumes, unless it has already answered. Returns true if it has
    /// answered, or has failed too often. Returns false if no Docker daemon runs.
    pub async fn announce(&mut self) -> bool {
        let Ok(socket) = identity(&self.socket) else {
            return false;
        };
        let found = DockerIdentity {
            socket,
            pid_file: identity(&pid_file(&self.socket)).ok(),
        };

        // Without a pid file, Docker may be stopped, and a connection to systemd's socket would start it
        // again. It is stopped if it had such a file earlier, or if systemd says so.
        let had_pid_file = self.asked.is_some_and(|(asked, _)| asked.pid_file.is_some());
        if found.pid_file.is_none() && (had_pid_file || self.is_stopped().await) {
            return false;
        }

        // The count of failures begins again for each run of Docker.
        let failed = match self.asked {
            Some((asked, 0)) if asked == found => return true,
            Some((asked, failed)) if asked == found => failed,
            _ => 0,
        };
        if failed >= ATTEMPTS_MAX {
            return true;
        }

        let failed = match DockerSocket::new(&self.socket).ask_plugins().await {
            Ok(()) => {
                tracing::info!(docker = %self.socket.display(), "Docker has discovered the volume plugin");
                0
            }
            Err(error) => {
                tracing::debug!(%error, "Docker does not answer yet");
                failed + 1
            }
        };
        if failed == ATTEMPTS_MAX {
            tracing::warn!(
                docker = %self.socket.display(),
                "Docker does not answer, so Swarm cannot use Bramble's volumes here: run `docker volume ls` \
                 on this node"
            );
        }

        self.asked = Some((found, failed));
        failed == 0
    }
}

fn identity(path: &Path) -> io::Result<FileIdentity> {
    let found = std::fs::metadata(path)?;
    Ok((found.dev(), found.ino(), found.ctime(), found.ctime_nsec()))
}
