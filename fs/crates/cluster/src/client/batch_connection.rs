//! The connection on which a follower proposes its batches. The flusher has only one batch in flight, so one
//! connection with [`frames`] is enough.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use raftstore::meta::Proposal;
use tokio::io::WriteHalf;
use tokio::time::Instant;

use super::peers::{FrameConnection, Peers};
use super::wire::WireError;
use crate::frames::{self, FrameProtocol};
use crate::leader::leadership::Decided;

/// After this time, a leader that was too old for frames may have been upgraded.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);

/// What the last call has left, with the leader's address.
#[derive(Default)]
pub(super) struct BatchConnection(Mutex<Option<(String, BatchRoute)>>);

enum BatchRoute {
    Frames(
        BoxStream<'static, Result<Bytes, WireError>>,
        WriteHalf<FrameConnection>,
    ),
    GrpcUntil(Instant),
}

impl BatchRoute {
    async fn open(peers: &Peers, listen: &str) -> Result<Self, WireError> {
        let connection = peers.open_frames(listen, FrameProtocol::Propose).await?;
        Ok(match connection.map(tokio::io::split) {
            Some((input, output)) => Self::Frames(frames::receive(input).boxed(), output),
            None => Self::GrpcUntil(Instant::now() + RECHECK_INTERVAL),
        })
    }

    fn is_usable(&mut self) -> bool {
        match self {
            // Without a request, only the end of the connection can arrive.
            Self::Frames(answers, _) => answers.next().now_or_never().is_none(),
            Self::GrpcUntil(until) => Instant::now() < *until,
        }
    }
}

impl BatchConnection {
    /// Tries once to commit a proposal. `None` if the leader needs it over gRPC.
    pub(super) async fn propose(
        &self,
        peers: &Peers,
        listen: &str,
        proposal: &Proposal,
    ) -> Result<Option<Decided>, WireError> {
        // A call that fails or is dropped closes the connection. So no later call can get its answer.
        let kept = self
            .0
            .lock()
            .take_if(|(to, route)| to == listen && route.is_usable());
        let (to, mut route) = match kept {
            Some(kept) => kept,
            None => (
                listen.to_owned(),
                Box::pin(BatchRoute::open(peers, listen)).await?,
            ),
        };
        let mut decided = None;
        if let BatchRoute::Frames(answers, output) = &mut route {
            frames::send(output, proposal).await?;
            let closed = || WireError::Unknown("the leader has closed the connection".into());
            decided = Some(frames::answer(answers.next().await.ok_or_else(closed)?)?);
        }
        *self.0.lock() = Some((to, route));
        Ok(decided)
    }

    /// Makes the next call open a new connection.
    pub(super) fn close(&self) {
        self.0.lock().take();
    }
}
