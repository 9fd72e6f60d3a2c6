//! The connection on which a follower proposes its batches. The flusher has only one batch in flight, so one
//! connection with [`frames`] is enough.

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use raftstore::meta::Proposal;
use tokio::io::WriteHalf;

use super::peers::{FrameConnection, Peers};
use super::wire::WireError;
use crate::frames::{self, FrameProtocol};
use crate::leader::leadership::Decided;

/// What the last call has left, with the leader's address.
#[derive(Default)]
pub(super) struct BatchConnection(Mutex<Option<(String, BatchRoute)>>);

struct BatchRoute {
    answers: BoxStream<'static, Result<Bytes, WireError>>,
    output: WriteHalf<FrameConnection>,
}

impl BatchRoute {
    async fn open(peers: &Peers, listen: &str) -> Result<Self, WireError> {
        let (input, output) = tokio::io::split(peers.open_frames(listen, FrameProtocol::Propose).await?);
        let answers = frames::receive(input).boxed();
        Ok(Self { answers, output })
    }

    /// Without a request, only the end of the connection can arrive.
    fn is_usable(&mut self) -> bool {
        self.answers.next().now_or_never().is_none()
    }
}

impl BatchConnection {
    /// Tries once to commit a proposal.
    pub(super) async fn propose(
        &self,
        peers: &Peers,
        listen: &str,
        proposal: &Proposal,
    ) -> Result<Decided, WireError> {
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
        frames::send(&mut route.output, proposal).await?;
        let closed = || WireError::Unknown("the leader has closed the connection".into());
        let decided = frames::answer(route.answers.next().await.ok_or_else(closed)?)?;
        *self.0.lock() = Some((to, route));
        Ok(decided)
    }

    /// Makes the next call open a new connection.
    pub(super) fn close(&self) {
        self.0.lock().take();
    }
}
