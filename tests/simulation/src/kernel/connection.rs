//! The queue of `/dev/fuse`. It outlives the daemons that read it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;

use super::protocol::{Opcode, Request};
use crate::os::{self, Errno, ThreadId};

/// Marks the number of a request that an earlier daemon has read.
const REPEATED: u64 = 1 << 63;

/// For a lookup, these have the inode and both times to live.
const REPLY_BYTES_SHOWN: usize = 40;

const SIGNAL_INTERVAL: Duration = Duration::from_millis(500);

type Reply = Result<Vec<u8>, Errno>;

struct OpenRequest {
    request: Request,
    /// `None` if nobody waits for the reply.
    caller: Option<ThreadId>,
    /// The number under which the daemon has read it.
    read_as: Option<u64>,
}

#[derive(Default)]
struct Queue {
    last_unique: u64,
    open: BTreeMap<u64, OpenRequest>,
    unread: VecDeque<u64>,
    replies: BTreeMap<u64, Reply>,
    readers: Vec<ThreadId>,
    served_since: Option<Duration>,
    is_aborted: bool,
    /// See [`super::Kernel::kill_before_write_replies`].
    fatal_writes: VecDeque<u32>,
}

#[derive(Default)]
pub struct Connection(Mutex<Queue>);

impl Connection {
    /// Sends a request, and waits for its reply.
    pub fn call(&self, request: Request) -> Reply {
        self.call_until(request, None)
    }

    /// As [`Connection::call`]. From `signal_at` on, the caller gets signals that it handles.
    pub fn call_until(&self, request: Request, mut signal_at: Option<Duration>) -> Reply {
        let unique = self.push(request, Some(os::current_thread()));
        loop {
            let read_as = {
                let mut queue = self.0.lock();
                if let Some(reply) = queue.replies.remove(&unique) {
                    return reply;
                }
                if queue.is_aborted {
                    return Err(libc::ENOTCONN);
                }
                queue.open.get(&unique).and_then(|open| open.read_as)
            };
            if signal_at.is_some_and(|at| at <= os::now()) {
                signal_at = Some(os::now() + SIGNAL_INTERVAL);
                if let Some(read_as) = read_as {
                    self.send(Request::new(Opcode::Interrupt, 0).u64(read_as));
                }
            }
            os::wait(signal_at);
        }
    }

    /// Sends a request in the background.
    pub fn send(&self, request: Request) {
        self.push(request, None);
    }

    fn push(&self, request: Request, caller: Option<ThreadId>) -> u64 {
        let mut queue = self.0.lock();
        queue.last_unique += 2;
        let (unique, read_as) = (queue.last_unique, None);
        queue.open.insert(
            unique,
            OpenRequest {
                request,
                caller,
                read_as,
            },
        );
        queue.unread.push_back(unique);
        while queue.readers.pop().is_some_and(|reader| !os::wake(reader)) {}
        unique
    }

    pub fn check_open(&self) -> Result<(), Errno> {
        if self.0.lock().is_aborted {
            Err(libc::ENOTCONN)
        } else {
            Ok(())
        }
    }

    pub fn is_readable(&self) -> bool {
        let queue = self.0.lock();
        queue.is_aborted || !queue.unread.is_empty()
    }

    pub fn has_ended(&self) -> bool {
        self.0.lock().is_aborted
    }

    pub fn next_request(&self, buffer: &mut [u8]) -> Result<usize, Errno> {
        loop {
            {
                let mut queue = self.0.lock();
                if queue.is_aborted {
                    return Err(libc::ENODEV);
                }
                if let Some(unique) = queue.unread.pop_front() {
                    let open = queue
                        .open
                        .get_mut(&(unique & !REPEATED))
                        .expect("it has no reply yet");
                    open.read_as = Some(unique);
                    tracing::debug!(unique, request = %open.request, "the kernel asks");
                    let bytes = open.request.encode(unique, open.caller.unwrap_or(0) as u32);
                    buffer[..bytes.len()].copy_from_slice(&bytes);
                    if matches!(open.request.opcode, Opcode::Interrupt | Opcode::Forget) {
                        queue.open.remove(&unique);
                    }
                    return Ok(bytes.len());
                }
                queue.readers.push(os::current_thread());
            }
            os::wait(None);
        }
    }

    pub fn reply(&self, unique: u64, reply: Reply) -> Result<(), Errno> {
        let unique = unique & !REPEATED;
        let mut queue = self.0.lock();
        let open = queue
            .open
            .get(&unique)
            .filter(|open| open.read_as.is_some())
            .ok_or(libc::ENOENT)?;
        if open.request.opcode == Opcode::Write {
            match queue.fatal_writes.pop_front() {
                Some(0) => {
                    drop(queue);
                    os::exit()
                }
                Some(left) => queue.fatal_writes.push_front(left - 1),
                None => {}
            }
        }
        let start = reply
            .as_ref()
            .map(|bytes| &bytes[..bytes.len().min(REPLY_BYTES_SHOWN)]);
        tracing::debug!(unique, reply = format_args!("{start:x?}"), "the daemon answers");
        if let Some(caller) = queue.open.remove(&unique).and_then(|open| open.caller) {
            queue.replies.insert(unique, reply);
            os::wake(caller);
        }
        Ok(())
    }

    /// A new daemon asks for all requests that the last one has not answered.
    pub fn resend(&self) {
        let queue = &mut *self.0.lock();
        for (unique, open) in queue
            .open
            .iter_mut()
            .rev()
            .filter(|(_, open)| open.read_as.is_some())
        {
            open.read_as = None;
            queue.unread.push_front(unique | REPEATED);
        }
        queue.served_since = Some(os::now());
    }

    pub fn served_since(&self) -> Option<Duration> {
        self.0.lock().served_since
    }

    pub fn kill_before_write_replies(&self, counts: Vec<u32>) {
        self.0.lock().fatal_writes = counts.into();
    }

    pub fn abort(&self) {
        let queue = &mut *self.0.lock();
        queue.is_aborted = true;
        let callers = queue.open.values().filter_map(|open| open.caller);
        for thread in callers.chain(queue.readers.drain(..)) {
            os::wake(thread);
        }
    }
}
