//! Keeps a pass of `bramble import` from exceeding a quota, and from filling the cluster.
//!
//! A quota counts the sizes of files, so `check_quota` can refuse a pass before it copies anything. The
//! cluster's free space allows no such forecast, because data may shrink by compression. So `PassSpace` only
//! warns at the beginning. It then counts down the bytes that the pass still has to add, measures the free
//! space again after each MiB, and stops the pass when the cluster is nearly full and the rest may not fit.

use bramble_base::tree::{FreeSpaceGuard, SpaceShortage};
use parking_lot::{Mutex, MutexGuard};
use raftstore::compression::DecodedSize;

use super::error::{ImportError, ImportResult};
use super::output::say;
use super::target::ImportTarget;

/// A pass looks at the free space each time it has written this much.
const CHECKED_BYTES: u64 = 1 << 20;

/// Fails if the target has a quota with less than `needed_bytes` left.
pub(super) fn check_quota(target: &ImportTarget, DecodedSize(needed_bytes): DecodedSize) -> ImportResult<()> {
    // statfs of a directory with a quota shows that quota as the capacity. So the target has a quota if its
    // capacity differs from that of the whole filesystem. The filesystem's figures can change at any time, so
    // they are read before and after the target's.
    let trees = [&target.filesystem, &target.tree, &target.filesystem];
    let [Some(before), Some(own), Some(after)] = trees.map(|tree| tree.space()) else {
        return Ok(());
    };
    let has_quota = ![before.capacity_bytes, after.capacity_bytes].contains(&own.capacity_bytes);
    if !has_quota {
        return Ok(());
    }

    let free_bytes = if own.available_bytes < before.available_bytes.min(after.available_bytes) {
        own.available_bytes
    } else {
        // statfs shows the free space of the cluster, because the quota has more left. How much more is
        // unknown, so take the whole quota as the upper bound.
        own.capacity_bytes
    };
    if free_bytes < needed_bytes {
        return Err(ImportError::NoSpace {
            target: target.tree.name.clone(),
            needed_bytes,
            free_bytes,
        });
    }
    Ok(())
}

/// The check of free space that all threads of a pass share.
pub(super) struct PassSpace<'a> {
    guard: FreeSpaceGuard<'a>,
    /// How many bytes the pass still has to add, or the shortage that has stopped it.
    rest: Mutex<Result<DecodedSize, SpaceShortage>>,
}

impl<'a> PassSpace<'a> {
    /// Warns if `growth` may not fit.
    pub(super) fn begin(target: &'a ImportTarget, growth: DecodedSize) -> Self {
        let guard = FreeSpaceGuard {
            tree: &target.filesystem,
            snapshot_space: &target.snapshot_space,
        };
        if let Some(warning) = guard.warning(growth) {
            say(&warning);
        }
        Self {
            guard,
            rest: Mutex::new(Ok(growth)),
        }
    }

    /// Waits until no other thread extends a copy. Call this before a write that extends one. Fails if a
    /// shortage has stopped the pass.
    pub(super) fn turn(&self) -> Result<GrowthTurn<'_>, SpaceShortage> {
        let guard = self.guard;
        let rest = self.rest.lock();
        (*rest).map(|_| GrowthTurn { guard, rest })
    }
}

/// The right to extend a copy, which one thread has at a time. Otherwise a measurement of the free space
/// would miss the writes that other threads have begun.
pub(super) struct GrowthTurn<'a> {
    guard: FreeSpaceGuard<'a>,
    rest: MutexGuard<'a, Result<DecodedSize, SpaceShortage>>,
}

impl GrowthTurn<'_> {
    /// Counts `bytes` as written, and ends the turn. Fails if the pass must stop.
    pub(super) fn note_growth(mut self, bytes: u64) -> Result<(), SpaceShortage> {
        let before = (*self.rest)?;
        let after = DecodedSize(before.0.saturating_sub(bytes));
        *self.rest = Ok(after);

        if before.0 / CHECKED_BYTES != after.0 / CHECKED_BYTES {
            // The check needs no further way to pause the copy, because this turn holds the other threads up.
            *self.rest = self.guard.check(after, || ()).map(|()| after);
        }
        self.rest.map(drop)
    }
}
