//! Holds the data of writes until it is their turn. Load delays a write, and never shortens it.
//!
//! Each writing thread can bring up to 1 MiB, so many writers could use much memory. But the threads that
//! read requests must never wait for memory. Without a majority, none becomes free, and nobody could read the
//! interrupts of applications that are killed.
//!
//! So [`WriteQueue::accept`] takes each write whole and at once, and puts it into the first place that is
//! free:
//! 1. It is *active*: it has its turn, and the filesystem works on it. Small writes and the pages of a
//!    mapping always are.
//! 2. It waits for its turn in memory.
//! 3. It waits in a temporary file without a name (it is *spilled*). The kernel writes such a file to its
//!    device only if memory is short or the wait is long. If the file cannot be written, the data stays in
//!    memory beyond the limit.
//!
//! The request's task then waits for its turn in [`QueuedWrite::start`]. Each share of memory is a permit of
//! a semaphore, so an interrupted write frees it by being dropped.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bramble_posix::FsError;
use bytes::Bytes;
use rustix::fs::{Mode, OFlags};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Data of large writes that the filesystem works on.
pub(super) const ACTIVE_BYTES_MAX: usize = 4 << 20;
/// Data of large writes that wait for their turn in memory.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// A write of at most this size needs no turn, so a database does not wait behind uploads.
const SMALL_WRITE_BYTES_MAX: usize = 64 << 10;
/// The directory of spilled writes. It is not /tmp, which can be in memory.
const SPILL_DIRECTORY: &str = "/var/tmp";

pub(super) struct WriteQueue {
    active: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
}

impl Default for WriteQueue {
    fn default() -> Self {
        Self {
            active: Arc::new(Semaphore::new(ACTIVE_BYTES_MAX)),
            waiting: Arc::new(Semaphore::new(WAITING_BYTES_MAX)),
        }
    }
}

/// The data of a write, and its share of [`ACTIVE_BYTES_MAX`].
type StartedWrite = (Bytes, Option<OwnedSemaphorePermit>);

/// A write that has been accepted.
pub(super) enum QueuedWrite {
    Started(StartedWrite),
    /// The write must first get its share of this semaphore, which is that of the active writes.
    Waiting(Arc<Semaphore>, WaitingData),
}

pub(super) enum WaitingData {
    /// The data, with its share of [`WAITING_BYTES_MAX`]. It has none if spilling has failed.
    Memory(Bytes, Option<OwnedSemaphorePermit>),
    /// The temporary file, and the length of the data.
    Spilled(File, usize),
}

impl WriteQueue {
    /// Copies the data of a request. Pages of a mapping need no turn: the kernel sends few at a time, and
    /// another node that wants the file may be waiting for them.
    pub(super) fn accept(&self, data: &[u8], from_mapping: bool) -> QueuedWrite {
        let copy = || Bytes::copy_from_slice(data);
        if from_mapping || data.len() <= SMALL_WRITE_BYTES_MAX {
            return QueuedWrite::Started((copy(), None));
        }

        let share = |limit: &Arc<Semaphore>| limit.clone().try_acquire_many_owned(permits(data.len())).ok();
        if let Some(turn) = share(&self.active) {
            return QueuedWrite::Started((copy(), Some(turn)));
        }

        let waiting = match share(&self.waiting) {
            Some(permit) => WaitingData::Memory(copy(), Some(permit)),
            None => spill(data).unwrap_or_else(|error| {
                tracing::debug!(%error, "a waiting write stays in memory, because {SPILL_DIRECTORY} refuses it");
                WaitingData::Memory(copy(), None)
            }),
        };
        QueuedWrite::Waiting(self.active.clone(), waiting)
    }

    #[cfg(test)]
    pub(super) fn waiting_bytes(&self) -> usize {
        WAITING_BYTES_MAX - self.waiting.available_permits()
    }
}

impl QueuedWrite {
    /// Waits for the turn of this write. The turn ends when the permit is dropped.
    pub(super) async fn start(self) -> Result<StartedWrite, FsError> {
        let (active, waiting) = match self {
            Self::Started(started) => return Ok(started),
            Self::Waiting(active, waiting) => (active, waiting),
        };

        match waiting {
            WaitingData::Memory(data, _permit) => {
                let turn = active.acquire_many_owned(permits(data.len())).await.ok();
                Ok((data, turn))
            }
            WaitingData::Spilled(file, len) => {
                let turn = active.acquire_many_owned(permits(len)).await.ok();
                let read = tokio::task::spawn_blocking(move || {
                    let mut data = vec![0; len];
                    file.read_exact_at(&mut data, 0).map(|()| data)
                });
                let data = read.await.unwrap_or_else(|error| Err(error.into()));
                Ok((data.map_err(|error| FsError::Spill(error.kind()))?.into(), turn))
            }
        }
    }
}

/// The share of a write. It is at most the whole of [`ACTIVE_BYTES_MAX`], or its turn would never come.
fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes.min(ACTIVE_BYTES_MAX)).unwrap_or(u32::MAX)
}

fn spill(data: &[u8]) -> io::Result<WaitingData> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(SPILL_DIRECTORY, flags, Mode::RUSR | Mode::WUSR)?);
    file.write_all(data)?;
    Ok(WaitingData::Spilled(file, data.len()))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn each_write_keeps_all_its_bytes_and_small_ones_pass() {
        let queue = WriteQueue::default();
        let writes = Vec::from_iter((0..30).map(|byte| queue.accept(&vec![byte; 1 << 20], false)));
        assert_eq!(queue.waiting_bytes(), WAITING_BYTES_MAX);
        for (len, from_mapping) in [(4096, false), (1 << 20, true)] {
            let started = queue.accept(&vec![0; len], from_mapping).start().now_or_never();
            assert_eq!(started.expect("it needs no turn").unwrap().0.len(), len);
        }
        for (write, byte) in writes.into_iter().zip(0..) {
            assert!(write.start().await.unwrap().0 == vec![byte; 1 << 20]);
        }
        assert_eq!(queue.waiting_bytes(), 0);
    }
}
