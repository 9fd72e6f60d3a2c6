//! Raises the chunk low watermark of a session that proposes nothing.
//!
//! Each proposal carries the low watermark, and no node drops a chunk above it. So the last chunks of an idle node would stay
//! after another node has removed their file.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bramble_backend::BackendError;
use bytes::Bytes;
use raftstore::meta::Op;

use super::merger::{Merger, blocking};

/// Long, because each raise is a commit.
const UNWATCHED_INTERVAL: Duration = Duration::from_secs(120);

impl Merger {
    /// Raises this node's low watermark whenever reclaiming may wait for it. Runs until it is dropped.
    pub async fn run_low_watermark(&self) {
        let mut is_raised = false;
        loop {
            let needed = tokio::time::timeout(
                UNWATCHED_INTERVAL,
                self.replicator.low_watermark_needed.notified(),
            )
            .await;
            // An earlier daemon of this session may have written such chunks, too.
            let has_unwatched_chunks = self.replicator.has_unwatched_chunks.load(Ordering::Relaxed)
                || (!is_raised && (self.namer)().is_successor);
            if needed.is_err() && !has_unwatched_chunks {
                continue;
            }
            match self.raise_low_watermark().await {
                Ok(()) => is_raised = true,
                Err(error) => tracing::debug!(%error, "cannot raise the chunk low watermark"),
            }
        }
    }

    async fn raise_low_watermark(&self) -> Result<(), BackendError> {
        let (namer, view) = ((self.namer)(), Arc::clone(&self.replicator.view));
        let session = namer.session();
        let committed = blocking(move || view.chunk_low_watermark(session)).await?;
        if committed.is_some_and(|committed| committed < namer.low_watermark()) {
            // Nodes of all versions know this op, and it changes no file.
            let op = Op::ReserveInodes { count: 1 };
            self.propose.submit(op, Bytes::new()).await?;
        }
        Ok(())
    }
}
