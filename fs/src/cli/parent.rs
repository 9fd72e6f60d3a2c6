//! The parent process of a daemon that systemd has not started. It does what systemd does for bramble.service: it
//! starts the daemon again if it ends by itself, and keeps the daemon's mount meanwhile.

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

/// The daemon's messages are shorter.
const MESSAGE_BYTES_MAX: usize = 4096;
/// Descriptors in one message, and in total.
const DESCRIPTORS_MAX: usize = 8;
/// A daemon that ends sooner than this waits before its next start.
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
    socket: UnixDatagram,
    address: PathBuf,
    /// The descriptors that the daemon has stored, by name.
    kept: BTreeMap<String, OwnedFd>,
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

    /// Returns the signal for the daemon.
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

fn bind(address: PathBuf) -> io::Result<(UnixDatagram, PathBuf)> {
    let _ = std::fs::remove_file(&address);
    Ok((UnixDatagram::bind(&address)?, address))
}

impl Drop for Parent {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.address);
        // Fails if a daemon has left something there.
        let _ = self.memory.remove();
    }
}

impl Parent {
    fn new(store: &Path) -> io::Result<Self> {
        let memory = MemoryDir::of(store);
        let mut kept = BTreeMap::new();
        // Only root can open the locks. The daemon gives other users a better error.
        if let Ok(locks) = instance_locks::open(&memory) {
            instance_locks::lock_store(&locks, &memory).map_err(io::Error::other)?;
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

    async fn run(&mut self) -> io::Result<i32> {
        let mut signals = ParentSignals::new()?;
        loop {
            let started = Instant::now();
            let (code, request) = match self.start() {
                Ok(child) => self.watch(child, &mut signals).await?,
                // The administrator may be replacing the binary.
                Err(error) if self.has_mount() => {
                    eprintln!("bramble: cannot start the daemon: {error}");
                    (1, None)
                }
                Err(error) => return Err(error),
            };
            let wants_restart = code == RESTART_STATUS || request == Some(Signal::USR1);
            // A daemon that stops removes its mount, and with it the descriptor.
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

    /// Waits for the end of a daemon. Returns its exit status, and the strongest signal that it got from this process.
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
        // The runtime may not have noticed the last messages yet.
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

    fn start(&self) -> io::Result<Child> {
        let kept = self
            .kept
            .iter()
            .map(|(name, kept)| format!("{name}:{}", kept.as_raw_fd()));
        Command::new(binary()?)
            // That is about the parent of this process.
            .args(
                std::env::args_os()
                    .skip(1)
                    .filter(|argument| argument != DIE_WITH_PARENT),
            )
            .env(fd_store::SOCKET_VARIABLE, &self.address)
            .env(fd_store::VARIABLE, kept.collect::<Vec<_>>().join(","))
            // Signals of a terminal reach only the parent, which passes them on.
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

/// Returns a message of the daemon, with its descriptors. The next daemon inherits these.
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

/// The path of this binary. After an upgrade, it leads to the new one.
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

/// As shells report it.
fn exit_code(status: ExitStatus) -> i32 {
    status
        .code()
        .or(status.signal().map(|signal| 128 + signal))
        .unwrap_or(1)
}
