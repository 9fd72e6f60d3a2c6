//! Finds the snapshots whose removal would free most space, for the advice about a full device.
//!
//! Only *lasting* snapshots count: those that a person has named. The others expire early when a write needs
//! their space, so that space already counts as free.

use std::cmp::Reverse;

use raftstore::kv::KvError;
use raftstore::meta::Reader;

use super::document::SnapshotUse;

const NAMED_SNAPSHOTS_MAX: usize = 3;
/// Removing a smaller snapshot does not help a full device.
const NAMED_BYTES_MIN: u64 = 1 << 20;

/// The few lasting snapshots that hold most, the largest first.
pub(super) fn largest(reader: &Reader) -> Result<Vec<SnapshotUse>, KvError> {
    let mut found = Vec::new();
    let expiring = bramble_volumes::expiring_snapshots(reader)?;
    let mut lasting = reader.snapshots(None)?;
    lasting.retain(|snapshot| !expiring.contains(&snapshot.project));

    for snapshot in lasting {
        if let Some(saved_bytes @ NAMED_BYTES_MIN..) = reader.snapshot_saved_bytes(&snapshot)? {
            let name = format!("{}@{}", snapshot.volume, snapshot.name);
            found.push(SnapshotUse { name, saved_bytes });
        }
    }

    found.sort_by_key(|snapshot| Reverse(snapshot.saved_bytes));
    found.truncate(NAMED_SNAPSHOTS_MAX);
    Ok(found)
}
