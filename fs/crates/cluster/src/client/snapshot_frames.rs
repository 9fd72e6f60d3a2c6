//! Carries Raft's snapshots over gRPC: both the sending and the receiving side.
//!
//! Such a snapshot is a copy of all metadata, and has nothing to do with the snapshots of volumes.
//! [`raftstore::snapshot`] cuts it into pieces, which this module calls frames. Each travels as one message
//! with a CRC-32. A snapshot moves in two cases:
//!
//! - The leader sends it to a node that lacks entries which the log no longer has: [`outgoing`] and
//!   [`receive`]. An extra first frame has the leader's vote, which Raft checks before it installs the
//!   snapshot.
//! - A node whose metadata is damaged fetches it from another node: [`serve`] and [`served`]. There is no
//!   vote.
//!
//! The receiver installs a snapshot only after all of it has arrived intact. A stream that ends early cannot
//! pass for a whole one, because [`raftstore::snapshot`] numbers its pieces, and demands a last one with the
//! totals. It writes them beside the node's own state, which a failed transfer or a crash thus leaves as it
//! was.

use std::sync::Arc;

use bramble_proto::SnapshotFrame;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, future, stream};
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use raftstore::TypeConfig;
use raftstore::kv::KvError;
use raftstore::meta::{MetaStore, NodeId};
use raftstore::raft::Vote;
use raftstore::snapshot::{self, LiveSnapshot, SnapshotData, SnapshotError};
use raftstore::state_machine::RaftSnapshot;
use tonic::{Status, Streaming};

use super::wire::{WireError, decode, encode};
use crate::raft::Raft;

/// The error that occurred while the sender read its snapshot. A gRPC request stream cannot carry an error,
/// so the stream just ends, and the sender finds the reason here.
#[derive(Clone, Default)]
pub struct SnapshotFailure(Arc<Mutex<Option<SnapshotError>>>);

impl SnapshotFailure {
    /// The error, if there was one.
    #[must_use]
    pub fn get(&self) -> Option<SnapshotError> {
        self.0.lock().clone()
    }

    fn set(&self, error: SnapshotError) {
        *self.0.lock() = Some(error);
    }
}

fn frame(target: NodeId, data: Bytes) -> SnapshotFrame {
    let crc = crc32fast::hash(&data);
    SnapshotFrame { target, data, crc }
}

/// Returns the data of a received frame, if its checksum is right.
fn checked(frame: SnapshotFrame) -> Result<Bytes, WireError> {
    if crc32fast::hash(&frame.data) == frame.crc {
        Ok(frame.data)
    } else {
        Err(WireError::NotNow(
            "a frame of the snapshot was damaged in transit".into(),
        ))
    }
}

/// Returns the frames of a snapshot that this node, the leader, sends to `target`.
///
/// # Errors
/// If the snapshot is not one of this node's own.
pub fn outgoing(
    target: NodeId,
    vote: &Vote,
    snapshot: RaftSnapshot,
) -> Result<
    (
        impl Stream<Item = SnapshotFrame> + Send + 'static,
        SnapshotFailure,
    ),
    WireError,
> {
    let SnapshotData::Live(live) = snapshot.snapshot else {
        return Err(WireError::Malformed(
            "a snapshot that was received is not passed on".into(),
        ));
    };

    let failure = SnapshotFailure::default();
    let noted = failure.clone();
    let first = frame(target, encode(vote)?);
    // The frames end at the first error.
    let frames = live.frames().scan(noted, move |noted, item| {
        let item = item.map_err(|error| noted.set(error)).ok();
        future::ready(item.map(|data| frame(target, data)))
    });
    Ok((stream::once(future::ready(first)).chain(frames), failure))
}

/// Checks the received frames.
fn incoming(
    frames: Streaming<SnapshotFrame>,
) -> impl Stream<Item = Result<Bytes, WireError>> + Send + 'static {
    frames.map(|frame| checked(frame.map_err(WireError::from)?))
}

/// Receives a snapshot from the leader, and installs it. `here` is the id of this node.
///
/// # Errors
/// If the snapshot is not for this node, incomplete or damaged. The current state then stays as it is.
pub async fn receive(
    here: NodeId,
    raft: &Raft,
    meta: &Arc<MetaStore>,
    mut frames: Streaming<SnapshotFrame>,
) -> Result<SnapshotResponse<TypeConfig>, WireError> {
    let first = frames
        .message()
        .await?
        .ok_or_else(|| WireError::Malformed("an empty snapshot".into()))?;
    if first.target != here {
        return Err(WireError::WrongTarget {
            wanted: first.target,
            here,
        });
    }
    let vote: Vote = decode(&checked(first)?)?;

    let store = Arc::clone(meta);
    let receiver = blocking(move || store.receiver()).await?;
    let received = snapshot::receive(receiver, incoming(frames)).await;
    let received = received.map_err(|error| WireError::NotNow(error.to_string()))?;

    let snapshot = RaftSnapshot {
        meta: received.meta().clone(),
        snapshot: SnapshotData::Received(received),
    };
    let installed = raft.install_full_snapshot(vote, snapshot).await;
    installed.map_err(|error| WireError::Stopped(error.to_string()))
}

/// Encodes this node's current state, for a node that asks for it.
///
/// # Errors
/// If the state cannot be read.
pub async fn serve(
    meta: &Arc<MetaStore>,
) -> Result<BoxStream<'static, Result<SnapshotFrame, Status>>, WireError> {
    let store = Arc::clone(meta);
    let live: LiveSnapshot = blocking(move || store.live_snapshot()).await?;
    let frames = live.frames().map(|item| match item {
        // The frames answer a call, so they need no target.
        Ok(data) => Ok(frame(0, data)),
        Err(error) => Err(Status::from(WireError::NotNow(error.to_string()))),
    });
    Ok(frames.boxed())
}

/// Checks the frames that this node fetches from another node's [`serve`], and returns their data.
pub fn served(frames: Streaming<SnapshotFrame>) -> BoxStream<'static, Result<Bytes, WireError>> {
    incoming(frames).boxed()
}

/// Runs work that may wait for the device on a thread of its own. Any failure means "try again".
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, KvError> + Send + 'static,
) -> Result<T, WireError> {
    let done = tokio::task::spawn_blocking(work).await;
    let done = done.map_err(|error| WireError::NotNow(error.to_string()))?;
    done.map_err(|error| WireError::NotNow(error.to_string()))
}
