//! The helper process that sends notifications to the kernel, and the daemon's end of it.
//!
//! The kernel makes the sender of a notification wait while an application has locked the directory or page
//! in question, and this application may itself wait for the daemon. The kernel cannot kill a thread that
//! waits for such a lock, and it fails the application's call only when the daemon has ended. So if a thread
//! of the daemon waited there, a killed daemon would never end.
//!
//! Therefore the daemon starts its own binary again, with a copy of the FUSE connection. [`NotifyProcess`]
//! sends each notification over a socket, and blocks until the answer. A kill ends that wait. The process, in
//! [`serve`], writes it to the kernel. Answers can come in any order, so each message has a number:
//! - request: the number (8 bytes), the length (4 bytes), and the notification;
//! - answer: the number, and one byte that is 1 if the kernel has processed the notification.
//!
//! Numbers and lengths are little-endian. If the process ends, all waiting and later notifications fail.

use std::collections::HashMap;
use std::io::{self, BufReader, Read as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;

use bramble_base::mount::probe::THIS_BINARY;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The name of the command that calls [`serve`].
pub const COMMAND: &str = "notify-kernel";
/// Largest notification: a name of 255 bytes and some numbers.
const MESSAGE_BYTES_MAX: usize = 1024;
/// Notifications that may wait in the kernel at the same time. Others fail at once. The caller of each one
/// occupies a blocking thread of the daemon, which also needs such threads to apply log entries. So this must
/// stay below their number (`BLOCKING_THREADS_MAX` in `fs/crates/base/src/task.rs`).
const WAITING_MAX: usize = 32;
const STACK_BYTES: usize = 64 << 10;

/// The callers that wait for an answer, by the number of their notification.
#[derive(Default)]
struct Callers {
    has_process: bool,
    /// The number of the last notification.
    last: u64,
    waiting: HashMap<u64, oneshot::Sender<bool>>,
}

/// The daemon's end of the process. The process ends when this is dropped.
pub(super) struct NotifyProcess {
    socket: Mutex<UnixStream>,
    callers: Arc<Mutex<Callers>>,
    child: Mutex<Child>,
}

impl NotifyProcess {
    /// Starts the process for the FUSE connection `device`.
    pub(super) fn start(device: BorrowedFd<'_>) -> io::Result<Self> {
        if cfg!(test) {
            // This binary is the test harness, which does not know the command.
            return Err(io::ErrorKind::Unsupported.into());
        }

        let (socket, theirs) = UnixStream::pair()?;
        let child = Command::new(THIS_BINARY)
            .arg(COMMAND)
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .stdout(Stdio::from(device.try_clone_to_owned()?))
            .spawn()?;

        let callers = Arc::new(Mutex::new(Callers {
            has_process: true,
            ..Callers::default()
        }));
        let answers = socket.try_clone()?;
        let answered = Arc::clone(&callers);
        thread::Builder::new()
            .name("fuse-notified".into())
            .spawn(move || receive_answers(answers, &answered))?;

        Ok(Self {
            socket: Mutex::new(socket),
            callers,
            child: Mutex::new(child),
        })
    }

    pub(super) fn is_running(&self) -> bool {
        self.callers.lock().has_process
    }

    /// Sends a notification, and blocks until the kernel has processed it. Returns whether it has.
    pub(super) fn notify(&self, message: &[u8]) -> bool {
        let (caller, answer) = oneshot::channel();
        let number = {
            let mut callers = self.callers.lock();
            if !callers.has_process {
                return false;
            }
            callers.last += 1;
            let number = callers.last;
            callers.waiting.insert(number, caller);
            number
        };

        let mut frame = number.to_le_bytes().to_vec();
        frame.extend(u32::try_from(message.len()).unwrap_or(u32::MAX).to_le_bytes());
        frame.extend(message);
        if self.socket.lock().write_all(&frame).is_err() {
            self.callers.lock().waiting.remove(&number);
            return false;
        }
        answer.blocking_recv().unwrap_or(false)
    }
}

impl Drop for NotifyProcess {
    fn drop(&mut self) {
        let _ = self.socket.lock().shutdown(std::net::Shutdown::Both);
        let _ = self.child.lock().try_wait();
    }
}

/// Gives each answer of the process to its caller. Runs on a thread of the daemon until the process ends.
fn receive_answers(mut answers: UnixStream, callers: &Mutex<Callers>) {
    let mut answer = [0; 9];
    while answers.read_exact(&mut answer).is_ok() {
        let [number @ .., done] = answer;
        if let Some(caller) = callers.lock().waiting.remove(&u64::from_le_bytes(number)) {
            let _ = caller.send(done == 1);
        }
    }
    // The process has ended, so nobody will answer the others.
    *callers.lock() = Callers::default();
}

/// Runs the process: standard input is the socket to the daemon, and standard output the FUSE connection.
///
/// # Errors
/// If the daemon sends garbage. The end of the daemon is no error.
pub fn serve() -> io::Result<()> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    serve_socket(socket, io::stdout().as_fd().try_clone_to_owned()?)
}

/// Passes the daemon's notifications from `socket` to the FUSE connection `device`.
///
/// # Errors
/// As for [`serve`].
pub fn serve_socket(socket: UnixStream, device: OwnedFd) -> io::Result<()> {
    let (ends, end) = mpsc::sync_channel(1);
    let threads = NotifyThreads {
        device,
        answers: Mutex::new(socket.try_clone()?),
        requests: Mutex::new((BufReader::new(socket), 1)),
        waiting: AtomicUsize::new(0),
        ends,
    };

    Arc::new(threads).add()?;
    match end.recv() {
        Ok(error) if error.kind() == io::ErrorKind::InvalidData => Err(error),
        _ => Ok(()),
    }
}

/// The threads of the process. They take turns at reading a request, and each then sends its own
/// notification. Each write to a mapped database waits for a notification, so the usual case neither starts a
/// thread nor switches to another one. A thread is added only when all others wait in the kernel.
struct NotifyThreads {
    device: OwnedFd,
    /// The socket from the daemon, and the number of threads. Whoever has the lock reads the next request.
    requests: Mutex<(BufReader<UnixStream>, usize)>,
    answers: Mutex<UnixStream>,
    /// The threads that have read a request, and are not done with it.
    waiting: AtomicUsize,
    /// Gets the first error of a thread, which ends the process.
    ends: mpsc::SyncSender<io::Error>,
}

impl NotifyThreads {
    /// Starts one more thread.
    fn add(self: Arc<Self>) -> io::Result<()> {
        let serve = move || {
            loop {
                if let Err(error) = self.serve_next() {
                    return self.ends.try_send(error);
                }
            }
        };
        thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(serve)
            .map(drop)
    }

    /// Reads one request, passes it to the kernel, and answers it.
    fn serve_next(self: &Arc<Self>) -> io::Result<()> {
        let mut turn = self.requests.lock();
        let (requests, threads) = &mut *turn;

        let mut head = [0; 12];
        let mut message = [0; MESSAGE_BYTES_MAX];
        requests.read_exact(&mut head)?;
        let [number @ .., a, b, c, d] = head;
        let len = usize::try_from(u32::from_le_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        let message = message.get_mut(..len).ok_or(io::ErrorKind::InvalidData)?;
        requests.read_exact(message)?;

        let waiting = self.waiting.fetch_add(1, Ordering::Relaxed) + 1;
        if waiting == *threads && waiting <= WAITING_MAX && Arc::clone(self).add().is_ok() {
            *threads += 1;
        }
        // One thread must stay free for the next request. If this is the last one, its notification fails.
        let may_wait = waiting < *threads;
        drop(turn);

        let done = may_wait && is_done(nix::unistd::write(&self.device, message));
        self.waiting.fetch_sub(1, Ordering::Relaxed);

        let [a, b, c, d, e, f, g, h] = number;
        self.answers
            .lock()
            .write_all(&[a, b, c, d, e, f, g, h, u8::from(done)])
    }
}

/// ENOENT counts as success: the kernel has not cached what it should forget.
fn is_done(written: nix::Result<usize>) -> bool {
    matches!(written, Ok(_) | Err(nix::errno::Errno::ENOENT))
}
