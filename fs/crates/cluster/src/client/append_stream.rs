//! Sends a stream of append requests: as frames, or over gRPC to an older node.

use bramble_base::task;
use bramble_proto::RaftRequest;
use bramble_proto::raft_client::RaftClient;
use futures::stream::BoxStream;
use futures::{StreamExt as _, future};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use raftstore::TypeConfig;
use raftstore::meta::NodeId;
use tokio::io::AsyncWriteExt as _;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

use super::peers::FrameConnection;
use super::wire::{WireError, decode, encode};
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

pub(super) async fn over_grpc(
    mut client: RaftClient<Channel>,
    target: NodeId,
    requests: AppendInput,
) -> Result<AppendAnswers, WireError> {
    let answers = client
        .append_stream(encoded(target, requests))
        .await?
        .into_inner();
    Ok(answers.map(|answer| decode(&answer?.data)).boxed())
}

fn encoded(target: NodeId, requests: AppendInput) -> impl futures::Stream<Item = RaftRequest> + Send {
    requests.filter_map(move |request| {
        let data =
            encode(&request).inspect_err(|error| tracing::error!(%error, "cannot encode an append request"));
        future::ready(data.ok().map(|data| RaftRequest { target, data }))
    })
}
