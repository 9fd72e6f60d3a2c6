//! The Unix socket on which Docker finds the plugin.
//!
//! [`PluginSocket`] is the daemon's setting `--docker-plugin`. It gives the socket's path, and with that the
//! Docker that uses it. [`SocketFile`] creates the socket and removes it again. It replaces a socket that a
//! killed daemon has left, but never one on which another process listens, and removes only its own.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use bramble_swarm::DockerSocket;
use tokio::net::{UnixListener, UnixStream};

/// Docker's directory for its sockets. It exists if Docker has run since the last boot.
const DOCKER_RUN: &str = "/run/docker";
/// Docker finds the plugin here. The name of the file is the name of the plugin.
const SOCKET: &str = "/run/docker/plugins/bramble.sock";
/// Docker is installed if one of these files exists.
const DOCKERD: [&str; 4] = [
    "/usr/bin/dockerd",
    "/usr/sbin/dockerd",
    "/usr/local/bin/dockerd",
    "/usr/local/sbin/dockerd",
];

/// Whether the plugin is served, and on which socket.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum PluginSocket {
    /// On Docker's default path, if Docker is installed or has run.
    #[default]
    Auto,
    /// Not at all.
    Off,
    /// On this path.
    At(PathBuf),
}

/// A text that is no [`PluginSocket`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("give auto, off, or the absolute path of a socket")]
pub struct BadPluginSocket;

impl FromStr for PluginSocket {
    type Err = BadPluginSocket;

    fn from_str(text: &str) -> Result<Self, BadPluginSocket> {
        match bramble_base::human::parse::keyword(text).as_str() {
            "auto" => Ok(Self::Auto),
            "off" => Ok(Self::Off),
            _ if text.starts_with('/') => Ok(Self::At(text.into())),
            _ => Err(BadPluginSocket),
        }
    }
}

impl PluginSocket {
    /// The Docker daemon that uses this plugin: for `RUN/docker/plugins/NAME.sock`, the one at
    /// `RUN/docker.sock`. `None` if the plugin is off.
    #[must_use]
    pub fn docker(&self) -> Option<DockerSocket> {
        match self {
            Self::Off => None,
            Self::At(path) => Some(DockerSocket::new(&docker_socket(path))),
            Self::Auto => {
                let is_installed = DOCKERD.iter().any(|path| Path::new(path).exists());
                let socket = docker_socket(Path::new(SOCKET));
                if is_installed {
                    Some(DockerSocket::new(&socket))
                } else {
                    Some(DockerSocket::optional(&socket))
                }
            }
        }
    }

    /// Where to serve the plugin now. The answer changes when Docker is installed later.
    #[must_use]
    pub fn current_path(&self) -> Option<&Path> {
        match self {
            Self::Off => None,
            Self::At(path) => Some(path),
            Self::Auto => {
                // Docker's directory is missing after a boot, and Docker needs its plugins as soon as it
                // starts. So an installed Docker is enough.
                let docker = [DOCKER_RUN]
                    .iter()
                    .chain(&DOCKERD)
                    .any(|path| Path::new(path).exists());
                docker.then_some(Path::new(SOCKET))
            }
        }
    }
}

/// The socket of the Docker daemon that uses the plugin at the path `plugin`.
pub(super) fn docker_socket(plugin: &Path) -> PathBuf {
    let run = plugin.ancestors().nth(3).unwrap_or(Path::new("/run"));
    run.join("docker.sock")
}

/// Why the plugin cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Another process serves it.
    #[error("another process serves {0}: is a second bramble daemon running on this machine?")]
    Busy(PathBuf),
    /// The file is not a socket.
    #[error("{0} is not a socket: remove it")]
    NotASocket(PathBuf),
    /// Anything else.
    #[error("{0}: {1}")]
    Io(PathBuf, io::Error),
}

/// The socket's file. It is removed when this is dropped.
#[derive(Debug)]
pub struct SocketFile {
    path: PathBuf,
    /// The device and the inode of the file, which tell it from a later one at the same path.
    identity: (u64, u64),
}

impl SocketFile {
    /// Listens on `path`, to which only root can connect. Replaces a socket that a killed daemon has left.
    pub async fn bind(path: &Path) -> Result<(UnixListener, Self), SocketError> {
        let failed = |error| SocketError::Io(path.to_owned(), error);
        make_directories(path).map_err(failed)?;
        clear(path).await?;

        let listener = UnixListener::bind(path).map_err(failed)?;
        fs::set_permissions(path, Permissions::from_mode(0o600)).map_err(failed)?;

        let identity = identity(path).map_err(failed)?;
        let path = path.to_owned();
        Ok((listener, Self { path, identity }))
    }

    /// Whether the path still leads to this socket.
    #[must_use]
    pub fn is_there(&self) -> bool {
        identity(&self.path).is_ok_and(|found| found == self.identity)
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        if self.is_there() {
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn identity(path: &Path) -> io::Result<(u64, u64)> {
    let found = fs::symlink_metadata(path)?;
    Ok((found.dev(), found.ino()))
}

/// Creates the socket's directories with the same permissions as Docker: all users may enter Docker's
/// directory, and only root may enter that of the plugins.
fn make_directories(path: &Path) -> io::Result<()> {
    let Some(plugins) = path.parent() else {
        return Ok(());
    };
    if let Some(docker) = plugins.parent() {
        DirBuilder::new().recursive(true).mode(0o711).create(docker)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(plugins)
}

/// Removes a socket on which no process listens any more.
async fn clear(path: &Path) -> Result<(), SocketError> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(SocketError::Io(path.to_owned(), error)),
        Ok(found) if !found.file_type().is_socket() => return Err(SocketError::NotASocket(path.to_owned())),
        Ok(_) => {}
    }

    // Only a refused connection proves that nobody listens.
    match UnixStream::connect(path).await {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(SocketError::Io(path.to_owned(), error)),
        Ok(_) => return Err(SocketError::Busy(path.to_owned())),
    }
    fs::remove_file(path).map_err(|error| SocketError::Io(path.to_owned(), error))
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "files of a test")]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_socket_belongs_to_one_and_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("docker/plugins/bramble.sock");
        let (listener, file) = SocketFile::bind(&path).await.unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(file.is_there());
        let second = SocketFile::bind(&path).await;
        assert!(matches!(second, Err(SocketError::Busy(_))), "{second:?}");
        assert!(file.is_there(), "the first one's is left alone");
        drop(listener);
        drop(file);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn what_a_killed_daemon_left_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bramble.sock");
        // The file stays when a listener is dropped.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        let (_listener, file) = SocketFile::bind(&path).await.unwrap();
        fs::remove_file(&path).unwrap();
        assert!(!file.is_there());
        fs::write(&path, "x").unwrap();
        drop(file);
        assert!(path.exists(), "what is not the socket stays");
        assert!(matches!(
            SocketFile::bind(&path).await,
            Err(SocketError::NotASocket(_))
        ));
    }

    #[test]
    fn settings_are_understood() {
        assert_eq!("auto".parse(), Ok(PluginSocket::Auto));
        assert_eq!("off".parse(), Ok(PluginSocket::Off));
        assert_eq!("/x/y.sock".parse(), Ok(PluginSocket::At("/x/y.sock".into())));
        assert!("on".parse::<PluginSocket>().is_err());
        assert_eq!(PluginSocket::Off.current_path(), None);
    }
}
