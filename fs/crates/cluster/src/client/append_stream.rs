//! Sends Raft's append requests to one follower, over a connection with [`frames`]: messages with only a
//! length before them, which cost less than gRPC.
//!
//! The leader does not wait for one answer before it sends the next request. So a task writes the requests,
//! while the caller (`raft_network.rs`) reads the answers, which come in the same order.
//!
//! Each request names its target, so another node that has taken over the address refuses it. A failed send
//! needs no error of its own. The task then closes its side, the answers end, and Raft sends the
//! unacknowledged entries again on a new connection. A follower accepts an entry that it has already, so that
//! repeat is safe.

use bramble_base::task;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use raftstore::TypeConfig;
use raftstore::meta::NodeId;
use tokio::io::AsyncWriteExt as _;
use tokio_util::task::AbortOnDropHandle;

use super::peers::FrameConnection;
use super::wire::WireError;
use crate::frames;

pub(super) type AppendInput = BoxStream<'static, AppendEntriesRequest<TypeConfig>>;
pub(super) type AppendAnswers = BoxStream<'static, Result<StreamAppendResult<TypeConfig>, WireError>>;

/// Starts to send `requests` to the node `target`, and returns its answers. Dropping the answers ends the
/// sending task, and closes the connection.
pub(super) fn as_frames(
    connection: FrameConnection,
    target: NodeId,
    mut requests: AppendInput,
) -> AppendAnswers {
    let (input, mut output) = tokio::io::split(connection);
    let sender = AbortOnDropHandle::new(task::spawn(async move {
        while let Some(request) = requests.next().await {
            if let Err(error) = frames::send(&mut output, &(target, request)).await {
                tracing::debug!(%error, "cannot send an append request");
                break;
            }
        }
        // The peer answers the remaining requests, and then closes the connection.
        let _ = output.shutdown().await;
    }));

    // This closure only makes the stream of answers own `sender`. Otherwise a task that is blocked in a write
    // to a silent peer would outlive the answers.
    let answers = frames::receive(input).inspect(move |_| _ = &sender);
    answers.map(frames::answer).boxed()
}
