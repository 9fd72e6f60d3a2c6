//! Sends a stream of append requests as frames.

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
    // A sender that waits for a silent peer must end with the answers.
    let answers = frames::receive(input).inspect(move |_| _ = &sender);
    answers.map(frames::answer).boxed()
}
