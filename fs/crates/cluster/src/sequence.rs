//! Numbers the proposals and the chunks of one session.
//!
//! A *session* is a node's registration in the cluster, a *proposal* is a change that it asks Raft to commit,
//! and a *chunk* is a piece of file data that it stores before a proposal refers to it.
//!
//! The state machine remembers its answer to each numbered proposal, so that it can recognise a repeat. The
//! nodes keep each stored chunk, because a proposal may yet refer to it. Neither can go on for ever. So each
//! proposal carries two *low watermarks*, each the lowest number that the session still uses:
//!
//! - Below the acknowledgement low watermark, this node has all answers. The state machine forgets them, and
//!   refuses repeats.
//! - Below the chunk low watermark, no further proposal will refer to a new chunk. The nodes may drop those
//!   that no file uses.
//!
//! Proposals can reach the log out of order, so the state machine only ever raises the two watermarks. A
//! number is in use from when it is taken until its answer has arrived, or, for a chunk, the answer to the
//! proposal that refers to it. So no proposal can raise a watermark above a number that another one still
//! needs.
//!
//! A session can outlive its daemon. Each daemon then counts in a range of its own, above those of the
//! earlier ones, so no number is used twice. Its first proposal thus raises the acknowledgement low watermark
//! above all their numbers. So the daemon must first ask for the answers that its predecessor has not got
//! (`session.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;

use bramble_chunk::ChunkNamer;
use raftstore::meta::SessionId;

/// The low bits of a number count within one daemon, which never uses them up. The bits above count the
/// earlier daemons of the session.
const RUN_BITS: u32 = 40;

/// The sequence numbers of one session.
#[derive(Debug)]
pub struct SequenceNumbers {
    session: SessionId,
    proposals: Counter,
    chunks: Arc<ChunkNamer>,
}

/// Counts up, and knows the lowest number that is still in use.
#[derive(Debug)]
struct Counter {
    next: u64,
    in_use: BTreeSet<u64>,
}

impl Counter {
    fn starting_at(next: u64) -> Self {
        Self {
            next,
            in_use: BTreeSet::new(),
        }
    }

    fn take(&mut self) -> u64 {
        let number = self.next;
        self.next += 1;
        self.in_use.insert(number);
        number
    }

    /// No number below this one is in use any more.
    fn low_watermark(&self) -> u64 {
        self.in_use.first().copied().unwrap_or(self.next)
    }
}

impl SequenceNumbers {
    /// For a session that has proposed nothing yet.
    #[must_use]
    pub fn new(session: SessionId) -> Self {
        Self::starting_at(session, 1)
    }

    /// For a session that `runs` earlier daemons have used. Their numbers are lower.
    #[must_use]
    pub fn after_runs(session: SessionId, runs: u64) -> Self {
        Self::starting_at(session, (runs << RUN_BITS) + 1)
    }

    fn starting_at(session: SessionId, next: u64) -> Self {
        Self {
            session,
            proposals: Counter::starting_at(next),
            chunks: ChunkNamer::new(session, next),
        }
    }

    #[must_use]
    pub fn session(&self) -> SessionId {
        self.session
    }

    /// Returns the next proposal's number, its acknowledgement low watermark and its chunk low watermark.
    pub fn next_proposal(&mut self) -> (u64, u64, u64) {
        // Taken first, so that the number is in use, and the low watermark does not pass it.
        let seq = self.proposals.take();
        (seq, self.proposals.low_watermark(), self.chunks.low_watermark())
    }

    /// Called when the answer to a proposal has arrived. Proposals of earlier sessions are ignored.
    pub fn proposal_done(&mut self, session: SessionId, seq: u64) {
        if session == self.session {
            self.proposals.in_use.remove(&seq);
        }
    }

    /// Names the session's chunks.
    #[must_use]
    pub fn namer(&self) -> Arc<ChunkNamer> {
        Arc::clone(&self.chunks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_watermarks_follow_the_oldest_that_is_open() {
        let mut numbers = SequenceNumbers::new(SessionId(9));
        assert_eq!(numbers.next_proposal(), (1, 1, 1));
        assert_eq!(numbers.next_proposal(), (2, 1, 1));
        let chunk = numbers.namer().name();
        numbers.proposal_done(SessionId(9), 2);
        assert_eq!(numbers.next_proposal(), (3, 1, 1));
        numbers.proposal_done(SessionId(9), 1);
        drop(chunk);
        assert_eq!(numbers.next_proposal(), (4, 3, 2));
    }

    #[test]
    fn another_sessions_numbers_do_not_count() {
        let mut numbers = SequenceNumbers::new(SessionId(9));
        numbers.next_proposal();
        numbers.proposal_done(SessionId(8), 1);
        assert_eq!(numbers.next_proposal(), (2, 1, 1));
    }
}
