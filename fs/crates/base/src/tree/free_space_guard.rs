//! Stops a large copy into the cluster, such as an import or a restore, before it fills the cluster or costs
//! it snapshots. (Scheduled snapshots of the files expire by themselves. `df` offers their space as free, and
//! Bramble removes them early if a write needs it.) The applications that are running need both the space and
//! their snapshots.
//!
//! The size of the files does not tell whether they fit, because Bramble compresses them. So a copy begins in
//! any case, perhaps after a [warning](FreeSpaceGuard::warning), and calls [`FreeSpaceGuard::check`] as it
//! goes. It must stop only if both of these hold:
//!
//! - The rest of the files would not fit uncompressed.
//! - The cluster is nearly full: `df` offers no more than must stay free for the snapshots, or than a small
//!   margin.
//!
//! If the filesystem does not report its space, the copy goes on.

use std::fmt;

use raftstore::compression::{DecodedSize, StoredSize};
use raftstore::disk::Space;

use super::OpenTree;
use crate::human::human_bytes;

/// The margin that such a copy leaves free: one part in this many of the cluster, but at most
/// [`LEFT_BYTES_MAX`].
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

/// The rest of a copy fits only if it compresses.
#[derive(Debug, Clone, Copy)]
pub struct SpaceShortage {
    rest: DecodedSize,
    /// What the copy can use without costing snapshots.
    free: StoredSize,
    is_nearly_full: bool,
    /// `df` offers more, but that would cost snapshots.
    has_snapshots: bool,
}

impl fmt::Display for SpaceShortage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rest = human_bytes(self.rest.0);
        let free = human_bytes(self.free.0);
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

/// Asks the daemon how many of the bytes that `df` offers a copy must leave, so that no snapshot is removed
/// early. `df` counts the space of expiring snapshots as free.
pub type SnapshotSpaceRequest = Box<dyn Fn() -> u64 + Send + Sync>;

/// Watches the space of the cluster whose root is `tree`. In each method, `rest` is the size of the files
/// that the copy has not written yet.
#[derive(Clone, Copy)]
pub struct FreeSpaceGuard<'a> {
    pub tree: &'a OpenTree,
    pub snapshot_space: &'a SnapshotSpaceRequest,
}

impl FreeSpaceGuard<'_> {
    /// `None` if the rest fits even uncompressed.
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

    /// Fails if the copy must stop. Before that verdict, it syncs and measures again. `pause` must hold the
    /// copy up meanwhile, until its result is dropped.
    pub fn check<P>(self, rest: DecodedSize, pause: impl FnOnce() -> P) -> Result<(), SpaceShortage> {
        let urgent = || self.shortage(rest).filter(|shortage| shortage.is_nearly_full);
        let Some(shortage) = urgent() else { return Ok(()) };

        // Unsynced bytes count with their full size, so a sync can show more free space. If the sync fails,
        // the copy must stop, too: written bytes may be lost, and no later sync would report that again.
        let _paused = pause();
        self.tree.sync().map_err(|_| shortage)?;
        urgent().map_or(Ok(()), Err)
    }
}
