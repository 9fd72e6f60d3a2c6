//! Raises the chunk low watermark of a node that proposes nothing.
//!
//! A *session*, a node's connection to the cluster, numbers its chunks in order. It stores a chunk first, and
//! then *proposes* the *op* (a change of the metadata) that refers to it. Its *low watermark* promises that
//! no later op will be the first to refer to a chunk with a lower number (`ids.rs`). While the session lasts,
//! the nodes drop a chunk without references only once it is below that mark. But the mark reaches the
//! replicated state only as a part of the session's proposals. So the last chunks of an idle node would stay
//! on the devices after another node has removed their file.
//!
//! This task then proposes a harmless op, only to carry the mark. Each such op costs a commit, so it is sent
//! only if the committed mark is lower, and one of these holds:
//!
//! - This node's background work has met a chunk without references that waits for a mark.
//! - Two minutes have passed, and the session may have *unwatched* chunks: those of which this node has no
//!   copy, so that its background work would never meet them.
//!
//! A raise is safe at any time: the mark never passes a chunk whose writer still holds the guard of its name,
//! which it does until its op is answered. A missed or failed raise only keeps garbage for longer.
//!
//! The task is a method of [`Merger`] only because it needs the same session and the same way to propose.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bramble_backend::BackendError;
use bytes::Bytes;
use raftstore::meta::Op;

use super::merger::{Merger, blocking};

/// The time between two checks while the session may have unwatched chunks. It is long, because each raise is
/// a commit.
const UNWATCHED_INTERVAL: Duration = Duration::from_mins(2);

impl Merger {
    /// Raises this node's low watermark whenever the dropping of chunks may wait for it. Runs until it is
    /// dropped.
    pub async fn run_low_watermark(&self) {
        let mut has_raised_once = false;
        loop {
            let woken = tokio::time::timeout(
                UNWATCHED_INTERVAL,
                self.replicator.low_watermark_needed.notified(),
            )
            .await;

            // An earlier daemon of this session may have written unwatched chunks too. One raise covers them.
            let has_unwatched_chunks = self.replicator.has_unwatched_chunks.load(Ordering::Relaxed)
                || (!has_raised_once && (self.namer)().is_successor);
            // An error means that the interval has passed, and nobody has asked.
            if woken.is_err() && !has_unwatched_chunks {
                continue;
            }

            match self.raise_low_watermark().await {
                Ok(()) => has_raised_once = true,
                Err(error) => tracing::debug!(%error, "cannot raise the chunk low watermark"),
            }
        }
    }

    async fn raise_low_watermark(&self) -> Result<(), BackendError> {
        let namer = (self.namer)();
        let view = Arc::clone(&self.replicator.view);
        let session = namer.session();
        let committed = blocking(move || view.chunk_low_watermark(session)).await?;

        // `None` means that the replicated state does not have the session, so there is no mark to raise.
        if committed.is_some_and(|committed| committed < namer.low_watermark()) {
            // Any op carries the mark. Nodes of all versions know this one, and it changes no file.
            let op = Op::ReserveInodes { count: 1 };
            self.propose.submit(op, Bytes::new()).await?;
        }
        Ok(())
    }
}
