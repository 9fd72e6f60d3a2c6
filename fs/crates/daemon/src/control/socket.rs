//! The Unix socket in the store, on which the daemon listens for the command line. The socket's permissions
//! are the only access control.

use std::future::Future;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use bramble_proto::admin_server::AdminServer;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;

use super::admin::AdminService;

/// Returns a short path to a socket: the kernel accepts at most 107 bytes, and a store's path may be longer.
/// The short path leads through `/proc/self/fd`, so it is valid only while the returned directory is open.
pub fn short_socket_path(path: &Path) -> std::io::Result<(PathBuf, OwnedFd)> {
    let dir = path.parent().unwrap_or(Path::new("."));
    let name = path.file_name().unwrap_or_default();

    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let dir = nix::fcntl::open(dir, flags, Mode::empty())?;
    Ok((
        Path::new("/proc/self/fd")
            .join(dir.as_raw_fd().to_string())
            .join(name),
        dir,
    ))
}

/// Creates the socket for the command line. Only root may open it.
pub fn control_socket(path: &Path) -> std::io::Result<UnixListener> {
    // This process has locked the store, so the daemon that left this socket has ended.
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    let (short, _dir) = short_socket_path(path)?;
    let listener = UnixListener::bind(short)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves the command line until `stop` completes.
pub async fn serve_control(
    listener: UnixListener,
    admin: AdminService,
    stop: impl Future<Output = ()> + Send,
) -> Result<(), tonic::transport::Error> {
    Server::builder()
        .add_service(AdminServer::new(admin))
        .serve_with_incoming_shutdown(UnixListenerStream::new(listener), stop)
        .await
}
