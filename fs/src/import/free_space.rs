//! Keeps a pass from exceeding a quota, and from filling the cluster.

use bramble_base::tree::{FreeSpaceGuard, SpaceShortage};
use parking_lot::{Mutex, MutexGuard};
use raftstore::compression::DecodedSize;

use super::error::{ImportError, ImportResult};
use super::output::say;
use super::target::ImportTarget;

/// A pass looks at the free space each time it has written this much.
const CHECKED_BYTES: u64 = 1 << 20;

/// A quota counts the size of files, so it can refuse in advance.
pub(super) fn check_quota(target: &ImportTarget, DecodedSize(needed_bytes): DecodedSize) -> ImportResult<()> {
    let trees = [&target.filesystem, &target.tree, &target.filesystem];
    let [Some(before), Some(own), Some(after)] = trees.map(|tree| tree.space()) else {
        return Ok(());
    };
    let free_bytes = if [before.capacity_bytes, after.capacity_bytes].contains(&own.capacity_bytes) {
        return Ok(());
    } else if own.available_bytes < before.available_bytes.min(after.available_bytes) {
        own.available_bytes
    } else {
        // statfs shows the free space of the cluster, because the quota has more left.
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

pub(super) struct PassSpace<'a> {
    guard: FreeSpaceGuard<'a>,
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

    /// Call this before a copy grows. Fails if the pass has stopped.
    pub(super) fn turn(&self) -> Result<GrowthTurn<'_>, SpaceShortage> {
        let (guard, rest) = (self.guard, self.rest.lock());
        (*rest).map(|_| GrowthTurn { guard, rest })
    }
}

/// One thread at a time lets a copy grow. A check would miss the writes that other threads have begun.
pub(super) struct GrowthTurn<'a> {
    guard: FreeSpaceGuard<'a>,
    rest: MutexGuard<'a, Result<DecodedSize, SpaceShortage>>,
}

impl GrowthTurn<'_> {
    /// Fails if the pass must stop.
    pub(super) fn note_growth(mut self, bytes: u64) -> Result<(), SpaceShortage> {
        let before = (*self.rest)?;
        let after = DecodedSize(before.0.saturating_sub(bytes));
        *self.rest = Ok(after);
        if before.0 / CHECKED_BYTES != after.0 / CHECKED_BYTES {
            *self.rest = self.guard.check(after, || ()).map(|()| after);
        }
        self.rest.map(drop)
    }
}
