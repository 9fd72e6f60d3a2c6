//! The parent process of a daemon that systemd has not started.
//!
//! A FUSE mount exists as long as some process has its connection to the kernel open. If that descriptor
//! outlives a daemon, the kernel queues the applications' calls, and the next daemon continues the same
//! mount. Under systemd, the service's file descriptor store keeps it. Without systemd, `bramble run` becomes
//! this small process, which does the same job and starts the daemon as its child.
//!
//! The parent speaks systemd's protocol. The daemon sends datagrams with `FDSTORE`, `FDSTOREREMOVE` and
//! `FDNAME` to the socket in `NOTIFY_SOCKET`, with the descriptors attached. The parent keeps them by name.
//! The next daemon inherits them, and finds their numbers in a variable of its environment.
//!
//! When a daemon has ended, the parent decides:
//!
//! - If the parent was told to stop, it ends the mount and exits.
//! - If a restart was requested, by SIGUSR1 or by the daemon's exit status, it starts the next daemon.
//! - If it still has the connection, the daemon has ended without unmounting, as in a crash. The parent
//!   starts the next one. But if no daemon has worked for a minute, it ends the mount and exits, so that
//!   applications get errors and do not hang for ever.
//! - Otherwise there is no mount to keep, and the parent exits with the daemon's status.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::Result;
use bramble_daemon::end::RESTART_STATUS;
use bramble_daemon::process::{failed_starts, fd_store, instance_locks};
use bramble_data_dir::memory_dir::MemoryDir;
use rustix::io::FdFlags;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use rustix::process::Signal;
use tokio::io::Interest;
use tokio::net::UnixDatagram;
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::Instant;

use crate::command::Explain as _;
use crate::command::runtime::Runtime;

/// The size of the buffer for one datagram. The daemon's messages are shorter.
const MESSAGE_BYTES_MAX: usize = 4096;
/// The limit for the descriptors in one message, and for all that the parent keeps.
const DESCRIPTORS_MAX: usize = 8;
/// If a daemon fails sooner than this after its start, the parent waits for [`RESTART_DELAY`] before the next
/// start, so that it does not spin.
const SOON: Duration = Duration::from_secs(2);
const RESTART_DELAY: Duration = Duration::from_secs(2);

const DIE_WITH_PARENT: &str = "--die-with-parent";

/// Runs the daemon of `store` with the arguments of this process. Returns the exit status.
pub(super) fn run(store: &Path, die_with_parent: bool) -> Result<i32> {
    if die_with_parent {
        rustix::process::set_parent_process_death_signal(Some(Signal::TERM))?;
    }
    let runtime = Runtime::new()?;
    runtime.block_on(async {
        let mut parent = Parent::new(store).cannot("prepare a daemon for", store)?;
        parent.run().await.cannot("run a daemon for", store)
    })
}

struct Parent {
    /// Receives the daemon's messages.
    socket: UnixDatagram,
    /// The path of `socket`.
    address: PathBuf,
    /// The descriptors that the daemon has stored, by name.
    kept: BTreeMap<String, OwnedFd>,
    /// The node's directory in the machine's memory, which works even if the store's device has failed.
    memory: MemoryDir,
}

/// The signals that the parent passes on to the daemon.
struct ParentSignals {
    stop: [unix::Signal; 3],
    restart: unix::Signal,
}

impl ParentSignals {
    fn new() -> io::Result<Self> {
        Ok(Self {
            stop: [
                signal(SignalKind::terminate())?,
                signal(SignalKind::interrupt())?,
                signal(SignalKind::hangup())?,
            ],
            restart: signal(SignalKind::user_defined1())?,
        })
    }

    /// Waits for a signal, and returns the one to pass on: SIGTERM to stop the daemon, or SIGUSR1 to restart
    /// it.
    async fn next(&mut self) -> Signal {
        let [terminate, interrupt, hang_up] = &mut self.stop;
        tokio::select! {
            _ = terminate.recv() => Signal::TERM,
            _ = interrupt.recv() => Signal::TERM,
            _ = hang_up.recv() => Signal::TERM,
            _ = self.restart.recv() => Signal::USR1,
        }
    }
}

/// Binds a socket at `address`, in place of one that an earlier parent has left.
fn bind(address: PathBuf) -> io::Result<(UnixDatagram, PathBuf)> {
    let _ = std::fs::remove_file(&address);
    Ok((UnixDatagram::bind(&address)?, address))
}

impl Drop for Parent {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.address);
        // This fails, and the directory stays, if a daemon has left something in it.
        let _ = self.memory.remove();
    }
}

impl Parent {
    fn new(store: &Path) -> io::Result<Self> {
        let memory = MemoryDir::of(store);
        let mut kept = BTreeMap::new();
        // The parent takes the lock that keeps a second `bramble run` away from the store, so that the lock
        // also holds between two daemons. Only root can open the lock file. For other users, the parent goes
        // on without it, because the daemon has the better error message.
        if let Ok(locks) = instance_locks::open(&memory) {
            instance_locks::lock_store(&locks, &memory).map_err(io::Error::other)?;
            // Clears close-on-exec, so that each daemon inherits the descriptor.
            rustix::io::fcntl_setfd(&locks, FdFlags::empty())?;
            kept.insert(fd_store::LOCKS.to_owned(), locks);
        }

        // The device of the store may fail, so the socket is in memory if possible.
        let in_memory = memory.create().and_then(|()| bind(memory.parent_socket()));
        let in_store = || bind(std::path::absolute(store)?.join("parent.sock"));
        let (socket, address) = in_memory.or_else(|_| in_store())?;
        Ok(Self {
            socket,
            address,
            kept,
            memory,
        })
    }

    /// Starts one daemon after the other, by the rules at the top of this file. Returns the parent's exit
    /// status.
    async fn run(&mut self) -> io::Result<i32> {
        let mut signals = ParentSignals::new()?;
        loop {
            let started = Instant::now();
            let (code, request) = match self.start() {
                Ok(child) => self.watch(child, &mut signals).await?,
                // The administrator may be replacing the binary. The mount must survive that, so this counts
                // as a daemon that has failed.
                Err(error) if self.has_mount() => {
                    eprintln!("bramble: cannot start the daemon: {error}");
                    (1, None)
                }
                Err(error) => return Err(error),
            };

            let wants_restart = code == RESTART_STATUS || request == Some(Signal::USR1);
            // A daemon that stops in order unmounts, and has the parent drop the connection. So a connection
            // that is still here means that applications wait for another daemon.
            if request == Some(Signal::TERM) || !(wants_restart || self.has_mount()) {
                self.end_mount();
                return Ok(code);
            }
            if self.has_mount() && failed_starts::give_up_if_hopeless(&self.memory) {
                return Ok(code.max(1));
            }

            eprintln!("bramble: the daemon has ended (exit status {code}); starting it again");
            if code != 0
                && !wants_restart
                && started.elapsed() < SOON
                && tokio::time::timeout(RESTART_DELAY, signals.next()).await == Ok(Signal::TERM)
            {
                self.end_mount();
                return Ok(code);
            }
        }
    }

    /// Waits for the end of a daemon. Meanwhile it keeps the daemon's descriptors, and passes signals on.
    /// Returns the exit status, and the signal that was passed on. If there were several, SIGTERM counts.
    async fn watch(
        &mut self,
        mut child: Child,
        signals: &mut ParentSignals,
    ) -> io::Result<(i32, Option<Signal>)> {
        let mut request = None;
        let status = loop {
            tokio::select! {
                status = child.wait() => break status?,
                message = self.socket.async_io(Interest::READABLE, || receive_message(&self.socket)) => {
                    self.handle(message?);
                }
                signal = signals.next() => {
                    pass_on(&child, signal);
                    if request != Some(Signal::TERM) {
                        request = Some(signal);
                    }
                }
            }
        };

        // The daemon's last messages may still be in the socket, and they decide whether a mount is left.
        while let Ok(message) = receive_message(&self.socket) {
            self.handle(message);
        }
        Ok((exit_code(status), request))
    }

    fn has_mount(&self) -> bool {
        self.kept.contains_key(fd_store::CONNECTION)
    }

    /// Removes a mount that the last daemon has left.
    fn end_mount(&self) {
        if self.has_mount() {
            failed_starts::give_up(&self.memory);
        }
    }

    /// Starts a daemon with the arguments of this process. The variables tell it that it has a parent, and
    /// which descriptors it inherits, as `NAME:NUMBER,...`.
    fn start(&self) -> io::Result<Child> {
        let kept = self
            .kept
            .iter()
            .map(|(name, kept)| format!("{name}:{}", kept.as_raw_fd()));
        Command::new(binary()?)
            // The option ties this process to its own parent, and is not meant for the daemon.
            .args(
                std::env::args_os()
                    .skip(1)
                    .filter(|argument| argument != DIE_WITH_PARENT),
            )
            .env(fd_store::SOCKET_VARIABLE, &self.address)
            .env(fd_store::VARIABLE, kept.collect::<Vec<_>>().join(","))
            // With the daemon in its own process group, Ctrl-C reaches only the parent, which passes it on.
            .process_group(0)
            .spawn()
    }

    /// Stores or removes the descriptors that a message of the daemon names.
    fn handle(&mut self, (text, descriptors): (String, Vec<OwnedFd>)) {
        let value = |key: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
        };
        let Some(name) = value("FDNAME") else { return };

        if value("FDSTOREREMOVE").is_some() {
            self.kept.remove(name);
        }
        if value("FDSTORE").is_some() && self.kept.len() < DESCRIPTORS_MAX {
            self.kept.extend(
                descriptors
                    .into_iter()
                    .map(|descriptor| (name.to_owned(), descriptor)),
            );
        }
    }
}

/// Returns a message of the daemon with its descriptors, or `WouldBlock`. The descriptors are not
/// close-on-exec, so the next daemon inherits them.
fn receive_message(socket: &UnixDatagram) -> io::Result<(String, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut message = [0; MESSAGE_BYTES_MAX];
    let parts = &mut [IoSliceMut::new(&mut message)];
    let received = rustix::net::recvmsg(socket.as_fd(), parts, &mut control, RecvFlags::DONTWAIT)?;

    let mut descriptors = Vec::new();
    for part in control.drain() {
        if let RecvAncillaryMessage::ScmRights(passed) = part {
            descriptors.extend(passed);
        }
    }
    for descriptor in &descriptors {
        rustix::io::fcntl_setfd(descriptor, FdFlags::empty())?;
    }

    let text = message.get(..received.bytes).unwrap_or_default();
    Ok((String::from_utf8_lossy(text).into_owned(), descriptors))
}

/// The path of this binary. After an upgrade has replaced the file, the kernel appends ` (deleted)` to the
/// path. Without that suffix, it leads to the new binary.
fn binary() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?.to_string_lossy().into_owned();
    Ok(path.strip_suffix(" (deleted)").unwrap_or(&path).into())
}

fn pass_on(child: &Child, signal: Signal) {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
    if let Some(pid) = pid.and_then(rustix::process::Pid::from_raw) {
        // Fails if the daemon has just ended.
        let _ = rustix::process::kill_process(pid, signal);
    }
}

/// The exit status as shells report it: 128 plus the signal's number for a process that a signal has ended.
fn exit_code(status: ExitStatus) -> i32 {
    status
        .code()
        .or(status.signal().map(|signal| 128 + signal))
        .unwrap_or(1)
}
