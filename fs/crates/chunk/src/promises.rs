//! Copies that this node has promised to keep.
//!
//! A node drops a copy that it should not store once all nodes that should store the chunk have it. The
//! leader can change which nodes those are, and nodes learn that at different times. So two nodes could each
//! drop their copy because the other one has the chunk. To prevent that, a node keeps a copy for a while
//! after it has told another node about it. The asking node relies on that answer for only half as long,
//! counted from its question, so it drops its own copy while the promise still holds. If two nodes ask each
//! other, each has made a promise, and both keep their copies for now.
//!
//! Both nodes measure only durations, each on its own monotonic clock. A promise is kept only in memory, so
//! it ends with the daemon. It does not protect a chunk that no file uses any more.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::meta::ChunkId;
use tokio::time::Instant;

/// Copies that can be promised at a time. Other nodes are not told about further copies, so they cannot rely
/// on them.
const PROMISES_MAX: usize = 65_536;

pub(super) struct Promises {
    /// How long each promise holds.
    time: Duration,
    /// When each promise ends. Promising and dropping both happen under this lock, so a copy cannot be
    /// dropped between the check that it is here and its promise.
    until: Mutex<BTreeMap<ChunkId, Instant>>,
}

impl Promises {
    pub(super) fn new(time: Duration) -> Self {
        Self {
            time,
            until: Mutex::default(),
        }
    }

    /// Promises to keep a copy if `is_here` says that there is one. Returns whether it did.
    pub(super) fn make(&self, id: ChunkId, is_here: impl FnOnce() -> bool) -> bool {
        let mut until = self.until.lock();
        let now = Instant::now();
        if until.len() >= PROMISES_MAX {
            until.retain(|_, until| *until > now);
        }

        let promised = until.len() < PROMISES_MAX && is_here();
        if promised {
            until.insert(id, now + self.time);
        }
        promised
    }

    /// Runs `drop_copy` unless the copy is promised. Returns whether it ran.
    pub(super) fn drop_unless_made(&self, id: ChunkId, drop_copy: impl FnOnce()) -> bool {
        let mut until = self.until.lock();
        let is_free = until.get(&id).is_none_or(|until| *until <= Instant::now());
        if is_free {
            until.remove(&id);
            drop_copy();
        }
        is_free
    }

    /// How long after asking another node this node may rely on the promise in the answer. It is only half
    /// the time for which the other node keeps that promise.
    pub(super) fn reliable_for(&self) -> Duration {
        self.time / 2
    }
}
