//! The connection on which a follower sends its batches to the leader. A batch is a proposal with many
//! changes of files, and each fsync needs one.
//!
//! The connection carries [`frames`]: messages with only a length before them, which cost less than gRPC. A
//! node has only one batch in flight, so it keeps one connection.
//!
//! Frames have no request ids, so a late answer must never reach the next call. Each call therefore takes the
//! idle connection for itself, and puts it back only after it has read its own answer. A concurrent call
//! would find none, and open its own. A call that fails or is cancelled drops the connection, and the next
//! call opens a new one.
//!
//! If the connection breaks once the batch may have left, the error is [`WireError::Unknown`], because the
//! leader may still commit it. This file never repeats a batch. The proposer does, with the same sequence
//! number, by which the state machine applies it only once.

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

/// The idle connection that the last call has left, with the address to which it leads.
#[derive(Default)]
pub(super) struct BatchConnection(Mutex<Option<(String, LeaderConnection)>>);

struct LeaderConnection {
    answers: BoxStream<'static, Result<Bytes, WireError>>,
    output: WriteHalf<FrameConnection>,
}

impl LeaderConnection {
    async fn open(peers: &Peers, listen: &str) -> Result<Self, WireError> {
        let (input, output) = tokio::io::split(peers.open_frames(listen, FrameProtocol::Propose).await?);
        let answers = frames::receive(input).boxed();
        Ok(Self { answers, output })
    }

    /// Whether the idle connection is still open. No request is outstanding, so anything that can be read now
    /// is its end or an error.
    fn is_usable(&mut self) -> bool {
        self.answers.next().now_or_never().is_none()
    }
}

impl BatchConnection {
    /// Tries once to commit a proposal through the leader at the address `listen`. The caller limits the
    /// time.
    pub(super) async fn propose(
        &self,
        peers: &Peers,
        listen: &str,
        proposal: &Proposal,
    ) -> Result<Decided, WireError> {
        let kept = self
            .0
            .lock()
            .take_if(|(to, connection)| to == listen && connection.is_usable());
        let (to, mut connection) = match kept {
            Some(kept) => kept,
            None => (
                listen.to_owned(),
                Box::pin(LeaderConnection::open(peers, listen)).await?,
            ),
        };

        frames::send(&mut connection.output, proposal).await?;
        let closed = || WireError::Unknown("the leader has closed the connection".into());
        let decided = frames::answer(connection.answers.next().await.ok_or_else(closed)?)?;

        *self.0.lock() = Some((to, connection));
        Ok(decided)
    }

    /// Makes the next call open a new connection.
    pub(super) fn close(&self) {
        self.0.lock().take();
    }
}
