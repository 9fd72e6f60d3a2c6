//! Stops a large copy before it costs snapshots or fills the cluster, because the sites that still work need both.
//!
//! The size of files does not tell how much room they take. So a copy begins in any case, and watches the free space.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use raftstore::compression::{DecodedSize, StoredSize};
use raftstore::disk::Space;
use raftstore::meta::SNAPSHOTS_DIRECTORY;

use super::OpenTree;
use crate::human::human_bytes;
use crate::space::{is_scheduled_name, short_bytes};

/// Without scheduled snapshots, a copy that may not fit leaves one part in this many of the cluster free.
const LEFT_PARTS: u64 = 20;
const LEFT_BYTES_MAX: u64 = 256 << 20;
/// The schedules judge each device, and `df` sums up as many of them: twelve nodes with three copies.
const SUMMED_DEVICES_MAX: u64 = 4;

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

    /// Whether the cluster whose root is this tree has snapshots that its schedules can give up.
    #[must_use]
    pub fn has_scheduled_snapshots(&self) -> bool {
        let top = Path::new(OsStr::from_bytes(SNAPSHOTS_DIRECTORY));
        let volumes = self.names(top).unwrap_or_default();
        let mut names = volumes
            .iter()
            .flat_map(|volume| self.names(&top.join(volume)).unwrap_or_default());
        names.any(|name| name.to_str().is_some_and(is_scheduled_name))
    }
}

/// The rest of a copy fits only if it shrinks.
#[derive(Debug, Clone, Copy)]
pub struct RoomShortage {
    rest: DecodedSize,
    free: StoredSize,
    is_nearly_full: bool,
}

impl fmt::Display for RoomShortage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (rest, free) = (human_bytes(self.rest.0), human_bytes(self.free.0));
        write!(
            out,
            "{rest} of files remain to be copied, and the cluster has room for {free}"
        )
    }
}

/// Asks the daemon to remove snapshots that nobody has asked for. Returns whether more room may follow, after a short pause.
pub type RoomRequest = Box<dyn Fn() -> bool + Send + Sync>;

/// Watches the cluster whose root is `tree`. `rest` is what the copy has not written yet.
#[derive(Clone, Copy)]
pub struct RoomGuard<'a> {
    pub tree: &'a OpenTree,
    /// From before the command began. The snapshots of volumes that it has just restored are no reason to stop.
    pub has_scheduled_snapshots: bool,
    pub make_room: &'a RoomRequest,
}

impl RoomGuard<'_> {
    /// What a copy that may not fit leaves free.
    fn left_bytes(self, capacity_bytes: u64) -> u64 {
        if !self.has_scheduled_snapshots {
            return (capacity_bytes / LEFT_PARTS).min(LEFT_BYTES_MAX);
        }
        let short_bytes = SUMMED_DEVICES_MAX * short_bytes(capacity_bytes / SUMMED_DEVICES_MAX);
        // The copy goes on between two checks, and so do the sites.
        short_bytes + short_bytes / 2
    }

    fn shortage(self, rest: DecodedSize) -> Option<RoomShortage> {
        let space = self.tree.space()?;
        let free = StoredSize(space.available_bytes);
        let is_nearly_full = space.available_bytes <= self.left_bytes(space.capacity_bytes);
        (rest.if_raw() > free).then_some(RoomShortage {
            rest,
            free,
            is_nearly_full,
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
    pub fn check<P>(self, rest: DecodedSize, pause: impl FnOnce() -> P) -> Result<(), RoomShortage> {
        let urgent = || self.shortage(rest).filter(|shortage| shortage.is_nearly_full);
        let Some(shortage) = urgent() else { return Ok(()) };
        let _paused = pause();
        // Unsynced bytes count as raw. If they are lost, no later sync says so again.
        self.tree.sync().map_err(|_| shortage)?;
        while urgent().is_some() && (self.make_room)() {}
        urgent().map_or(Ok(()), Err)
    }
}
