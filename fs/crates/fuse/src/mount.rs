//! Mounts the filesystem, continues the mount of an earlier daemon, and unmounts.
//!
//! A FUSE mount lives as long as any process has its connection to the kernel open. The daemon's supervisor,
//! such as systemd, keeps a copy of it, so the mount can outlive the daemon. [`mount`] makes a new
//! connection, and writes what it has negotiated with the kernel into the *mount log*, which is memory that
//! also outlives the daemon. [`continue_mount`] takes both over, and makes the kernel repeat all unanswered
//! requests.
//!
//! Both then start the same threads: those that invalidate the kernel's cache, the announcer that turns
//! changes of other nodes into inotify events, and last those that read requests. Dropping the resulting
//! [`MountHandle`] unmounts.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use bramble_backend::mount_log::{Connection, MountLog};
use bramble_base::mount::mount_point::{self, MountPointError, UnmountAttempt};
use bramble_posix::watches::RemoteWriters;
use bramble_posix::{Announcer, RemoteChanges, Vfs};
use fuser::{BackgroundSession, Config, InitFlags, MountOption, Negotiated, Session, SessionACL, Version};
use tokio::runtime::Handle;

use super::filesystem::BrambleFilesystem;
use super::notifier::{self, FuseNotifier, InodeProbe};
use super::replay::{ReplayCallers, ThisMachine};

/// The name that `mount` and `df` show.
const NAME: &str = "bramble";
/// The kernel's FUSE device.
const DEVICE: &str = "/dev/fuse";

/// How far the kernel reads ahead: as much as one request can return.
const READ_AHEAD_BYTES: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MountOptions {
    /// Threads that read requests.
    pub threads: usize,
    /// The kernel ignores set-user-id bits and file capabilities.
    pub nosuid: bool,
    /// The kernel opens no device files.
    pub nodev: bool,
}

impl Default for MountOptions {
    fn default() -> Self {
        Self {
            threads: 3,
            nosuid: false,
            nodev: false,
        }
    }
}

/// The parts of a node that serve its mount.
pub struct MountParts {
    pub vfs: Arc<Vfs>,
    /// Requests run as its tasks. It must not be single-threaded.
    pub runtime: Handle,
    /// What the next daemon needs to continue this mount.
    pub log: Arc<MountLog>,
    /// The changes of other nodes that wait to become inotify events.
    pub changes: Arc<RemoteChanges>,
    /// Asks other nodes about the files that they write. With `None`, inotify gets no events from other
    /// nodes.
    pub writers: Option<Arc<dyn RemoteWriters>>,
}

impl MountParts {
    fn filesystem(&self, path: &Path, replayers: &Arc<ReplayCallers>) -> BrambleFilesystem {
        BrambleFilesystem::new(
            self.vfs.clone(),
            path,
            self.runtime.clone(),
            self.log.clone(),
            replayers.clone(),
        )
    }
}

/// Why the filesystem could not be mounted or unmounted.
#[derive(Debug, thiserror::Error)]
pub enum MountError {
    #[error(
        "there is no usable {DEVICE} ({0}): load the kernel's fuse module (modprobe fuse); in a container, pass the \
         device in and allow mounting (--device /dev/fuse --cap-add SYS_ADMIN)"
    )]
    NoFuse(String),
    #[error(transparent)]
    MountPoint(#[from] MountPointError),
    #[error("not allowed to mount on {path} ({reason}): run as root, or install fusermount3 (Debian package fuse3) and set user_allow_other in /etc/fuse.conf", path = .0.display(), reason = .1)]
    NotAllowed(PathBuf, String),
    #[error("cannot mount on {path}: {reason}", path = .0.display(), reason = .1)]
    Refused(PathBuf, String),
    #[error("cannot unmount {path}: {reason}", path = .0.display(), reason = .1)]
    Unmount(PathBuf, String),
}

/// The result of an unmount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unmounted {
    /// No application used it any more.
    Clean,
    /// Applications still use it. The mount point is free, and their requests fail once this process ends.
    StillInUse,
}

/// A mounted filesystem. Dropping it unmounts it.
pub struct MountHandle {
    path: PathBuf,
    vfs: Arc<Vfs>,
    connection: Arc<OwnedFd>,
    /// The threads that read requests. `None` after the unmount.
    session: Option<BackgroundSession>,
    notifiers: Vec<JoinHandle<()>>,
    changes: Arc<RemoteChanges>,
    replayers: Arc<ReplayCallers>,
}

/// Mounts the filesystem on the directory `path`, and blocks until the kernel can use the mount point. Calls
/// wait while `prepare` runs.
///
/// # Errors
/// After an error, nothing is left mounted.
pub fn mount(
    parts: MountParts,
    path: &Path,
    options: MountOptions,
    prepare: impl FnOnce(),
) -> Result<MountHandle, MountError> {
    if let Err(error) = std::fs::metadata(DEVICE) {
        return Err(MountError::NoFuse(error.to_string()));
    }

    let path = mount_point::prepare(path)?;
    let replayers = Arc::default();
    let filesystem = parts.filesystem(&path, &replayers);
    let session =
        Session::new(filesystem, &path, &config(options)).map_err(|error| explain(&path, &error))?;

    if let Some(negotiated) = session.negotiated() {
        parts.log.connection(Connection {
            version: (negotiated.version.0, negotiated.version.1),
            flags: negotiated.flags.bits(),
            kernel_capabilities: negotiated.kernel_capabilities.bits(),
        });
    }

    prepare();
    serve(parts, replayers, path, session)
}

/// Whether this kernel repeats unanswered requests. Only then can another daemon continue the mount of this
/// one.
#[must_use]
pub fn can_be_continued() -> bool {
    bramble_base::kernel::version() >= Some((6, 9))
}

/// Serves the mount of an earlier daemon. Applications that use it notice a pause at most. `device` is its
/// FUSE connection, and `connection` what that daemon has negotiated.
///
/// # Errors
/// If the kernel does not repeat its requests.
pub fn continue_mount(
    parts: MountParts,
    path: &Path,
    options: MountOptions,
    (device, connection): (OwnedFd, Connection),
) -> Result<MountHandle, MountError> {
    if let Err(error) = mount_point::set_restrictions(path, options.nosuid, options.nodev) {
        tracing::error!(%error, "cannot apply mount_options to the mount: stop the node and start it again");
    }

    let negotiated = Negotiated {
        version: Version(connection.version.0, connection.version.1),
        flags: InitFlags::from_bits_retain(connection.flags),
        kernel_capabilities: InitFlags::from_bits_retain(connection.kernel_capabilities),
    };
    parts.vfs.invalidations().attach();
    // The earlier daemon's helper process may still be in a call that only serves an inotify event. It must
    // be known before its request is read, or that would really change a file.
    let replayers = Arc::new(ReplayCallers::with_earlier());
    let filesystem = parts.filesystem(path, &replayers);

    // This must happen before any request is read. Otherwise the kernel would also repeat requests that this
    // daemon is working on.
    nix::unistd::write(&device, &notifier::repeat_requests())
        .map_err(|error| explain(path, &error.into()))?;
    let session = Session::resume(filesystem, device, negotiated, &config(options));
    serve(parts, replayers, path.to_owned(), session)
}

/// Starts the threads of a mount.
fn serve(
    MountParts {
        vfs,
        runtime,
        log,
        changes,
        writers,
    }: MountParts,
    replayers: Arc<ReplayCallers>,
    path: PathBuf,
    session: Session<BrambleFilesystem>,
) -> Result<MountHandle, MountError> {
    let connection = session.as_fd().try_clone_to_owned();
    let connection = connection.map_err(|error| explain(&path, &error))?;

    let kernel = Arc::new(FuseNotifier::new(session.notifier(), session.as_fd()));
    let notifiers = notifier::spawn(&kernel, vfs.invalidations()).map_err(|error| explain(&path, &error))?;
    vfs.set_notifier(kernel);
    let probe = InodeProbe(connection.try_clone().map_err(|error| explain(&path, &error))?);
    vfs.set_kernel_inodes(Arc::new(probe), changes.clone());

    let device = mount_point::device(&path).ok().flatten().unwrap_or_default();
    let machine = Box::new(ThisMachine::new(path.clone(), device, replayers.clone()));
    let announcer = Announcer::new(vfs.clone(), changes.clone(), writers, machine, log, runtime);
    let thread = std::thread::Builder::new().name("fuse-announce".into());
    thread
        .spawn(|| announcer.run())
        .map_err(|error| explain(&path, &error))?;

    let session = session.spawn().map_err(|error| explain(&path, &error))?;
    if let Err(error) = mount_point::set_read_ahead(&path, READ_AHEAD_BYTES) {
        tracing::debug!(%error, "cannot change the kernel's read-ahead");
    }

    Ok(MountHandle {
        path,
        vfs,
        connection: Arc::new(connection),
        session: Some(session),
        notifiers,
        changes,
        replayers,
    })
}

fn config(options: MountOptions) -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(NAME.into()),
        MountOption::CUSTOM(format!("subtype={NAME}")),
        MountOption::DefaultPermissions,
        if options.nodev {
            MountOption::NoDev
        } else {
            MountOption::Dev
        },
        if options.nosuid {
            MountOption::NoSuid
        } else {
            MountOption::Suid
        },
        // Reads do not change atime, so the kernel need not update it.
        MountOption::NoAtime,
    ];
    config.acl = SessionACL::All;
    config.n_threads = Some(options.threads.max(1));
    config
}

/// Turns an error of mounting into one that tells the administrator what to do.
fn explain(path: &Path, error: &io::Error) -> MountError {
    let text = error.to_string();
    match std::fs::metadata(DEVICE) {
        Err(missing) => MountError::NoFuse(missing.to_string()),
        // The device is there but does not work: the module is not loaded, or a container forbids it.
        Ok(_)
            if matches!(
                error.raw_os_error(),
                Some(libc::ENODEV | libc::ENXIO | libc::EPERM)
            ) =>
        {
            MountError::NoFuse(text)
        }
        Ok(_)
            if error.kind() == io::ErrorKind::PermissionDenied || error.kind() == io::ErrorKind::NotFound =>
        {
            MountError::NotAllowed(path.to_owned(), text)
        }
        Ok(_) => MountError::Refused(path.to_owned(), text),
    }
}

impl MountHandle {
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The connection to the kernel. While anyone has it open, the mount exists.
    pub fn connection(&self) -> BorrowedFd<'_> {
        self.connection.as_fd()
    }

    /// Returns a function that tells whether the connection has ended. It does not keep the connection open.
    pub fn end_check(&self) -> impl Fn() -> bool + use<> {
        let connection = Arc::downgrade(&self.connection);
        move || connection.upgrade().is_none_or(mount_point::has_ended)
    }

    /// Unmounts. If applications still use the filesystem, frees the mount point at once, and they can
    /// continue. Blocks until the kernel has sent its remaining requests.
    pub fn unmount(mut self) -> Result<Unmounted, MountError> {
        self.take_down()
    }

    fn take_down(&mut self) -> Result<Unmounted, MountError> {
        let Some(session) = self.session.take() else {
            return Ok(Unmounted::Clean);
        };

        self.changes.close();
        self.replayers.end();

        let failed = |reason: String| MountError::Unmount(self.path.clone(), reason);
        // Only in the first arm has the connection ended, so that the session's threads can be joined. In the
        // others they continue until this process ends, and the session must not be dropped: its unmount
        // would wait for applications for seconds, or unmount another filesystem.
        let outcome = match mount_point::unmount_unused(&self.path) {
            UnmountAttempt::Unmounted if mount_point::has_ended(&self.connection) => {
                let joined = session.umount_and_join().map(|()| Unmounted::Clean);
                joined.map_err(|error| failed(error.to_string()))
            }
            UnmountAttempt::InUse => {
                tracing::info!("the mount is still in use");
                std::mem::forget(session);
                let detached = mount_point::detach(&self.path).map(|()| Unmounted::StillInUse);
                detached.map_err(|error| failed(error.to_string()))
            }
            // Another mount namespace, for example a container, may still have a copy of the mount.
            UnmountAttempt::Unmounted | UnmountAttempt::NotMounted => {
                std::mem::forget(session);
                Ok(Unmounted::StillInUse)
            }
        };

        self.vfs.invalidations().detach();
        if let Ok(Unmounted::Clean) = outcome {
            for notifier in self.notifiers.drain(..) {
                let _ = notifier.join();
            }
        }
        outcome
    }
}

impl Drop for MountHandle {
    fn drop(&mut self) {
        if let Err(error) = self.take_down() {
            tracing::warn!(%error, "cannot unmount the filesystem");
        }
    }
}
