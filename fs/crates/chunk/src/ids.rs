//! Names for new chunks.

use std::collections::BTreeSet;
use std::sync::Arc;

use bramble_backend::ChunkGuard;
use parking_lot::Mutex;
use raftstore::meta::{ChunkId, SessionId};

/// Names the new chunks of one session, and tracks the names that no op refers to yet.
#[derive(Debug)]
pub struct ChunkNamer {
    session: SessionId,
    /// Another namer may have used lower names.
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
