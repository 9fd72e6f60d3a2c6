//! The limits and timeouts of writing chunks to other nodes, and of reading them from there.
//!
//! A chunk's *replicas* are the nodes that should store it. Each fetches a missing copy by itself later,
//! which is *repair*. To *hedge* a request is to send it to a further node while the first one is still
//! pending.

use std::time::Duration;

/// Limits and timeouts of a [`ChunkReplicator`](super::ChunkReplicator).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicatorOptions {
    /// Memory for chunks that are being written. Further writes wait.
    pub inflight_bytes_max: usize,
    /// Memory for copies that finish in the background: those of the slower replicas after a chunk is
    /// durable, and the local copy that a read restores. Beyond this limit such copies are given up, and
    /// repair makes them later.
    pub laggard_bytes_max: usize,
    /// Reads of this node's device that run at the same time.
    pub local_reads_max: usize,
    /// How long one request to another node may take, to store a chunk or to fetch one.
    pub put_timeout: Duration,
    /// A new chunk first travels along a chain, in which each node passes it to the next. If it is not
    /// durable after this time, the nodes that have not answered get it directly.
    pub put_hedge_after: Duration,
    /// If a replica takes this much longer than the other copies took, a node that is no replica is asked to
    /// keep a copy in its place.
    pub handoff_after: Duration,
    /// First wait before a write or read is tried again; doubles up to `backoff_max`.
    pub backoff_min: Duration,
    /// Longest wait before a write or read is tried again.
    pub backoff_max: Duration,
    /// After this time without an answer, a read asks the next node too. It asks earlier if the node is usually fast.
    pub read_hedge_after: Duration,
    /// A read that went to another node only to be faster returns to the nearest copy after this time.
    pub balanced_read_timeout: Duration,
    /// How long this node keeps a copy after it has told another node that it has one. The other node may
    /// drop its own copy because of that answer.
    pub promise_time: Duration,
    /// How long a read retries while nodes that may have the chunk cannot be reached.
    pub read_patience: Duration,
}

impl Default for ReplicatorOptions {
    fn default() -> Self {
        Self {
            inflight_bytes_max: 4 << 20,
            laggard_bytes_max: 4 << 20,
            local_reads_max: 16,
            put_timeout: Duration::from_secs(30),
            put_hedge_after: Duration::from_secs(3),
            handoff_after: Duration::from_millis(250),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(2),
            read_hedge_after: Duration::from_secs(1),
            balanced_read_timeout: Duration::from_millis(300),
            promise_time: Duration::from_mins(1),
            read_patience: Duration::from_secs(30),
        }
    }
}
