//! The privileged process that sends signals and changes mounts for the daemon, and the daemon's end of the
//! connection to it.
//!
//! The daemon's sandbox forbids signals to other users' processes, and entering other mount namespaces. So
//! systemd starts this helper for each connection to `bramble-repair.socket`, with those rights and without a
//! network (`scripts/systemd/bramble-repair@.service`). A daemon without that socket starts it as its own
//! child.
//!
//! The daemon sends one `HelperRequest` at a time, as a line of JSON, and waits for a line with the answer.
//! `replace.rs` and `restrict.rs` carry out the requests that change mounts.

mod replace;
mod restrict;

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::time::Duration;

use bramble_base::mount::probe::THIS_BINARY;
use rustix::io::Errno;
use rustix::process::{Signal, pidfd_send_signal};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use self::replace::Replacement;
pub(crate) use self::restrict::{MountLimit, Restriction};
use crate::processes::ProcessKey;

/// The name of the command that calls [`serve`].
const COMMAND: &str = "repair-mounts";
const SOCKET: &str = "/run/bramble-repair.socket";
/// Enough for 100,000 processes.
const MESSAGE_BYTES_MAX: u64 = 8 << 20;
/// The helper looks up directories in the new mount, which waits while the node has no quorum.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HelperRequest {
    /// Sends SIGKILL to these processes.
    End(Vec<ProcessKey>),
    /// Sends SIGTERM.
    Terminate(ProcessKey),
    /// Restricts or hides mounts in a sandbox.
    Restrict(Restriction),
    /// Puts the new mount in the place of the dead ones in a mount table.
    Replace(Replacement),
}

/// The helper's reason for a refusal. It travels as plain text.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
struct RefusalReason(String);

type HelperAnswer = Result<(), RefusalReason>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum HelperError {
    /// The request cannot be carried out.
    #[error("{0}")]
    Refused(String),
    /// The request has got no answer, and may succeed later.
    #[error("the helper for dead mounts does not answer: {0}")]
    Silent(#[from] io::Error),
}

/// Runs the helper. Standard input is the socket to the daemon.
///
/// # Errors
/// If the daemon sends garbage. The end of the connection is no error.
pub fn serve() -> io::Result<()> {
    let mut socket = BufReader::new(UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?));
    while let Some(request) = receive(&mut socket)? {
        let answer = match request {
            HelperRequest::End(processes) => signal_all(&processes, Signal::KILL).map_err(Into::into),
            HelperRequest::Terminate(process) => signal_all(&[process], Signal::TERM).map_err(Into::into),
            HelperRequest::Restrict(restriction) => restriction.run(),
            HelperRequest::Replace(replacement) => replacement.run(),
        };
        let answer: HelperAnswer = answer.map_err(|error| RefusalReason(error.to_string()));
        send(socket.get_ref(), &answer)?;
    }
    Ok(())
}

/// Signals each process that still lives. Goes on after an error, and returns the first one.
fn signal_all(processes: &[ProcessKey], signal: Signal) -> Result<(), Errno> {
    let living = processes.iter().filter_map(|process| process.open());
    let errors = living.filter_map(|process| pidfd_send_signal(process, signal).err());
    let errors: Vec<Errno> = errors.filter(|error| *error != Errno::SRCH).collect();
    errors.first().map_or(Ok(()), |error| Err(*error))
}

fn send(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    socket.write_all(&line)
}

/// Reads one message. `None` at the end of the connection.
fn receive<T: DeserializeOwned>(socket: &mut BufReader<UnixStream>) -> io::Result<Option<T>> {
    let mut line = Vec::new();
    socket.take(MESSAGE_BYTES_MAX).read_until(b'\n', &mut line)?;
    Ok((!line.is_empty())
        .then(|| serde_json::from_slice(&line))
        .transpose()?)
}

/// The daemon's end of the connection. The helper starts with the first request, and ends when this is
/// dropped.
#[derive(Default)]
pub(crate) struct Helper {
    socket: Option<BufReader<UnixStream>>,
    child: Option<Child>,
}

impl Helper {
    pub(crate) fn comes_from_systemd() -> bool {
        std::path::Path::new(SOCKET).exists()
    }

    /// Sends a request, and blocks until its answer comes.
    pub(crate) fn ask(&mut self, request: &HelperRequest) -> Result<(), HelperError> {
        // The socket is put back only after an answer. An error closes it, so no late answer can pass for
        // that of the next request.
        let mut socket = match self.socket.take() {
            Some(socket) => socket,
            None => self.connect()?,
        };

        send(socket.get_ref(), request)?;
        let answer: HelperAnswer =
            receive(&mut socket)?.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        self.socket = Some(socket);
        answer.map_err(|RefusalReason(reason)| HelperError::Refused(reason))
    }

    fn connect(&mut self) -> io::Result<BufReader<UnixStream>> {
        self.end_child();
        let socket = UnixStream::connect(SOCKET).or_else(|_| {
            let (own, theirs) = UnixStream::pair()?;
            let mut command = Command::new(THIS_BINARY);
            self.child = Some(command.arg(COMMAND).stdin(OwnedFd::from(theirs)).spawn()?);
            io::Result::Ok(own)
        })?;

        socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
        socket.set_write_timeout(Some(ANSWER_TIMEOUT))?;
        Ok(BufReader::new(socket))
    }

    /// Reaps the child in the background. It ends by itself when it finds its socket closed. A signal could
    /// end it between the two steps of a replacement.
    fn end_child(&mut self) {
        if let Some(mut child) = self.child.take() {
            drop(std::thread::Builder::new().spawn(move || child.wait()));
        }
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        self.end_child();
    }
}
