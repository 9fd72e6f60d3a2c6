//! Raft snapshots: the transfer of all metadata to another node. (The snapshots of volumes are something
//! else.) A node needs one if it lacks entries that the leader has purged from its log, or if its own
//! metadata is damaged.
//!
//! A snapshot is never a file. The sender takes a consistent view of its running key-value engine
//! ([`LiveSnapshot`]), and cuts the rows into numbered *frames* with checksums. The receiver writes them into
//! a new engine beside its current one ([`receive`]). So neither node needs the whole state in memory. The
//! log id in the header is read from the same view as the rows, so the receiver continues with exactly the
//! next log entry. A failed transfer is not resumed: the next one begins with the first frame.
//!
//! - The receiver's current state stays untouched until the new one is complete, verified and durable. Only
//!   then is there a [`ReceivedSnapshot`] to install.
//! - The frames do not depend on the kind of engine, and the same rows always give the same frames after the
//!   header. So nodes also use them to compare their states by a checksum.
//!
//! `docs/FORMAT.md` describes the bytes.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::kv::{KvError, Read};
use crate::raft::SnapshotMeta;

mod frame;
mod receiver;
mod sender;
#[cfg(test)]
mod tests;

pub use frame::FRAME_BYTES_MAX;
pub use receiver::{ReceivedSnapshot, SnapshotReceiver};
pub use sender::SnapshotSender;

/// Spreads each frame's checksum over 64 bits. The number is odd and has no pattern.
const SUM_FACTOR: u64 = 0x517c_c1b7_2722_0a95;

/// An error in sending or receiving a snapshot. It never affects the receiver's current state.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SnapshotError {
    /// A frame's checksum is wrong.
    #[error("frame {0} of the snapshot is corrupted")]
    Corrupted(u32),
    /// A frame is missing, repeated or out of order.
    #[error("expected frame {expected} of the snapshot, but received frame {found}")]
    OutOfOrder {
        /// The expected number.
        expected: u32,
        /// The received number.
        found: u32,
    },
    /// The stream ended before the snapshot was complete.
    #[error("the snapshot ended early, after {0} frames")]
    Truncated(u32),
    /// A frame has an impossible length, or its contents are invalid although its checksum is correct.
    #[error("the snapshot is malformed: {0}")]
    Malformed(&'static str),
    /// The sender uses another version of the format.
    #[error("the snapshot has format version {found}, but this node knows version {known}: update this node")]
    Unsupported {
        /// The received version.
        found: u16,
        /// The version that this node knows.
        known: u16,
    },
    /// An engine failed.
    #[error(transparent)]
    Kv(#[from] KvError),
    /// The other node or the connection to it failed.
    #[error("the snapshot's transfer failed: {0}")]
    Transfer(String),
}

/// A consistent view of the state, ready to be sent. *Live* means that it reads the running engine and is no
/// copy. Later writes do not change it. Until it is dropped, it keeps the engine from freeing the files and
/// the memory that it reads. A sender or a stream of frames keeps what it needs by itself, so drop this
/// before a long transfer.
#[derive(Clone)]
pub struct LiveSnapshot {
    meta: SnapshotMeta,
    read: Arc<dyn Read>,
}

impl LiveSnapshot {
    pub(crate) fn new(meta: SnapshotMeta, read: Arc<dyn Read>) -> Self {
        Self { meta, read }
    }

    /// The state's last log id and membership.
    #[must_use]
    pub fn meta(&self) -> &SnapshotMeta {
        &self.meta
    }

    /// Returns the snapshot's frames in order. The iterator blocks on the device.
    #[must_use]
    pub fn sender(&self) -> SnapshotSender {
        SnapshotSender::new(&self.meta, self.read.clone())
    }

    /// Returns the snapshot's frames in order, as a stream. A blocking thread reads them a few frames in
    /// advance. It ends when the stream is dropped. Needs a tokio runtime.
    pub fn frames(&self) -> impl Stream<Item = Result<Bytes, SnapshotError>> + Send + Unpin + use<> {
        const AHEAD_FRAMES_MAX: usize = 2;
        let (frames, queue) = mpsc::channel(AHEAD_FRAMES_MAX);
        let sender = self.sender();
        spawn_blocking(move || {
            for frame in sender {
                if frames.blocking_send(frame).is_err() {
                    return;
                }
            }
        });

        Box::pin(futures::stream::unfold(queue, |mut queue| async {
            Some((queue.recv().await?, queue))
        }))
    }
}

impl LiveSnapshot {
    /// Computes a checksum of the state, with a pause after each frame. Nodes with the same state get the
    /// same checksum, because one version cuts the state into the same frames everywhere.
    pub(crate) async fn checksum(self, pause: Duration) -> Result<u64, SnapshotError> {
        // Skip the header, which describes Raft's log and not the state.
        let mut frames = self.frames().skip(1);
        drop(self);

        let mut sum = 0_u64;
        while let Some(frame) = frames.next().await {
            let frame = frame?;

            // Each frame ends with the checksum of its contents. The sum depends on the order of the frames.
            let crc = frame.last_chunk::<4>().copied().map_or(0, u32::from_le_bytes);
            sum = (sum.rotate_left(5) ^ u64::from(crc)).wrapping_mul(SUM_FACTOR);
            tokio::time::sleep(pause).await;
        }
        Ok(sum)
    }
}

/// The data of a snapshot in openraft: live on the sending node, received on the other.
pub enum SnapshotData {
    /// Ready to be sent.
    Live(LiveSnapshot),
    /// Ready to be installed.
    Received(ReceivedSnapshot),
}

impl fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Live(live) => write!(f, "Live({})", live.meta),
            Self::Received(received) => write!(f, "Received({})", received.meta()),
        }
    }
}

/// Receives a snapshot as a stream of frames. Uses blocking threads, and needs a tokio runtime.
pub async fn receive<E: fmt::Display>(
    mut receiver: SnapshotReceiver,
    frames: impl Stream<Item = Result<Bytes, E>>,
) -> Result<ReceivedSnapshot, SnapshotError> {
    let joined = |error: tokio::task::JoinError| SnapshotError::Transfer(error.to_string());
    let mut frames = std::pin::pin!(frames);
    while let Some(frame) = frames.next().await {
        let frame = frame.map_err(|error| SnapshotError::Transfer(error.to_string()))?;
        receiver = spawn_blocking(move || receiver.feed(&frame).map(|()| receiver))
            .await
            .map_err(joined)??;
    }
    spawn_blocking(move || receiver.finish()).await.map_err(joined)?
}
