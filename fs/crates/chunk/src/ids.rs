//! Names new chunks, and protects them until a file refers to them.
//!
//! A writer stores a chunk first, and then *proposes* the *op* that refers to it: it sends that change of the
//! metadata to the Raft log. In between, the chunk has no reference, just like one whose writer has given up.
//! The nodes must keep the first kind, and drop the second.
//!
//! A chunk's name is the writer's *session* (its node's connection to the cluster) and a number that counts
//! up. Each name comes with a guard, which the writer holds until its op has been answered. The *low
//! watermark* is the lowest number that still has a guard, or else the next number. Each proposal carries it
//! into the replicated state.
//!
//! - A session never uses a number twice. A daemon that continues the session of a crashed one begins above
//!   all numbers that the earlier one can have used.
//! - The low watermark never falls, because each new name is above all earlier ones.
//! - No later op is the first to refer to a chunk below the low watermark, or to one of an ended session. The
//!   state machine refuses such an op, even if the network has only delayed it. So the nodes may drop such a
//!   chunk if it has no reference (`StateView::fate` in `view.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;

use bramble_backend::ChunkGuard;
use parking_lot::Mutex;
use raftstore::meta::{ChunkId, SessionId};

/// Names the new chunks of one session, and tracks the names that no op refers to yet.
#[derive(Debug)]
pub struct ChunkNamer {
    session: SessionId,
    /// This namer continues a session in which an earlier daemon may have used lower names. The names of a
    /// new session begin with 1.
    pub(super) is_successor: bool,
    state: Mutex<NamerState>,
}

#[derive(Debug)]
struct NamerState {
    next: u64,
    /// Names whose guard was not dropped yet.
    held: BTreeSet<u64>,
}

impl ChunkNamer {
    /// Begins with the name `next`. No other namer may use that one or a later one in this session.
    #[must_use]
    pub fn new(session: SessionId, next: u64) -> Arc<Self> {
        Arc::new(Self {
            session,
            is_successor: next > 1,
            state: Mutex::new(NamerState {
                next,
                held: BTreeSet::new(),
            }),
        })
    }

    #[must_use]
    pub fn session(&self) -> SessionId {
        self.session
    }

    /// Names a chunk. While the guard lives, [`ChunkNamer::low_watermark`] stays at or below the name.
    #[must_use]
    pub fn name(self: &Arc<Self>) -> ChunkGuard {
        let seq = {
            let mut names = self.state.lock();
            let seq = names.next;
            names.next += 1;
            names.held.insert(seq);
            seq
        };
        let namer = Arc::clone(self);
        let release = move || {
            namer.state.lock().held.remove(&seq);
        };
        ChunkGuard::new(
            ChunkId {
                session: self.session.0,
                seq,
            },
            Box::new(release),
        )
    }

    /// The `chunk_low_watermark` of the next proposal: it promises that no later op will be the first to refer to a
    /// chunk of this session with a lower `seq`.
    #[must_use]
    pub fn low_watermark(&self) -> u64 {
        let names = self.state.lock();
        names.held.first().copied().unwrap_or(names.next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_low_watermark_waits_for_the_oldest_guard() {
        let namer = ChunkNamer::new(SessionId(9), 1);
        assert_eq!(namer.low_watermark(), 1);
        let (first, second) = (namer.name(), namer.name());
        assert_eq!((first.id, second.id.seq), (ChunkId { session: 9, seq: 1 }, 2));
        drop(second);
        assert_eq!(namer.low_watermark(), 1);
        drop(first);
        assert_eq!(namer.low_watermark(), 3);
    }
}
