//! Stops a large copy before it costs snapshots or fills the cluster, because the sites that still work need both.
//!
//! The size of files does not tell how much space they take. So a copy begins in any case, and watches the free space.

use std::fmt;

use raftstore::compression::{DecodedSize, StoredSize};
use raftstore::disk::Space;

use super::OpenTree;
use crate::human::human_bytes;

/// Where no snapshot needs more, a copy that may not fit leaves one part in this many of the cluster free.
const LEFT_PARTS: u64 = 20;
const LEFT_BYTES_MAX: u64 = 256 << 20;

impl OpenTree {
    /// What `df` shows for this tree. `None` if the filesystem does not say.
    #[must_use]
    pub fn space(&self) -> Option<Space> {
        let space = rustix::fs::fstatvfs(&self.root).ok()?;
        Some(Space {
            capacity_bytes: space.f_blocks.saturating_mul(space.f_frsize),
            available_bytes: space.f_bavail.saturating_mul(space.f_frsize),
        })
    }
}

/// The rest of a copy fits only if it shrinks.
#[derive(Debug, Clone, Copy)]
pub struct SpaceShortage {
    rest: DecodedSize,
    free: StoredSize,
    is_nearly_full: bool,
    /// `df` offers more, but that would cost snapshots.
    has_snapshots: bool,
}

impl fmt::Display for SpaceShortage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (rest, free) = (human_bytes(self.rest.0), human_bytes(self.free.0));
        write!(
            out,
            "{rest} of files remain to be copied, and the cluster has room for {free}"
        )?;
        if self.has_snapshots {
            write!(out, " beside its snapshots")?;
        }
        Ok(())
    }
}

/// Asks the daemon for the part of the free space that a copy must leave, so that no snapshot goes early.
pub type SnapshotSpaceRequest = Box<dyn Fn() -> u64 + Send + Sync>;

/// Watches the cluster whose root is `tree`. `rest` is what the copy has not written yet.
#[derive(Clone, Copy)]
pub struct FreeSpaceGuard<'a> {
    pub tree: &'a OpenTree,
    pub snapshot_space: &'a SnapshotSpaceRequest,
}

impl FreeSpaceGuard<'_> {
    fn shortage(self, rest: DecodedSize) -> Option<SpaceShortage> {
        let space = self.tree.space()?;
        let snapshot_bytes = (self.snapshot_space)();
        let free = StoredSize(space.available_bytes.saturating_sub(snapshot_bytes));
        let left_bytes = (space.capacity_bytes / LEFT_PARTS).min(LEFT_BYTES_MAX);
        (rest.if_raw() > free).then_some(SpaceShortage {
            rest,
            free,
            is_nearly_full: space.available_bytes <= snapshot_bytes.max(left_bytes),
            has_snapshots: snapshot_bytes > 0,
        })
    }

    /// The sentences that the administrator should read before the copy.
    #[must_use]
    pub fn warning(self, rest: DecodedSize) -> Option<String> {
        let shortage = self.shortage(rest)?;
        Some(format!(
            "WARNING: {shortage}. They fit only if they shrink. The copy stops before the cluster is full."
        ))
    }

    /// Fails if the copy must stop. `pause` must hold the copy up until its result is dropped.
    pub fn check<P>(self, rest: DecodedSize, pause: impl FnOnce() -> P) -> Result<(), SpaceShortage> {
        let urgent = || self.shortage(rest).filter(|shortage| shortage.is_nearly_full);
        let Some(shortage) = urgent() else { return Ok(()) };
        let _paused = pause();
        // Unsynced bytes count as raw. If they are lost, no later sync says so again.
        self.tree.sync().map_err(|_| shortage)?;
        urgent().map_or(Ok(()), Err)
    }
}
