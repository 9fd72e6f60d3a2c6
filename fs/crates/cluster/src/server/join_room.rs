//! Checks that the device of a joining node can hold its share of the data.

use bramble_base::human::human_bytes;
use raftstore::kv::KvError;
use raftstore::meta::Reader;

use crate::leader::placement::{self, StorageNode};

/// Explains why a device of `capacity_bytes` with `room_bytes` free is too small for a new node beside
/// `others`. Returns `None` if it is large enough, or if the node did not report its size (0).
pub fn too_small(
    reader: &Reader,
    (room_bytes, capacity_bytes): (u64, u64),
    others: &[StorageNode],
) -> Result<Option<String>, KvError> {
    let replicas = reader.cluster()?.map_or(1, |cluster| cluster.replicas);
    let capacity_bytes = (capacity_bytes > 0).then_some(capacity_bytes);
    let share = placement::newcomer_share(others, capacity_bytes, replicas as usize);
    let needed_bytes = thousandths(reader.usage()?.allocated_bytes, share);
    Ok((room_bytes > 0 && room_bytes < needed_bytes).then(|| {
        format!(
            "its device has room for {}, and its share of the data would be {}: use a larger device, free space on this one, or \
             delete files first. Beside two nodes with data, it can join with --data none",
            human_bytes(room_bytes),
            human_bytes(needed_bytes)
        )
    }))
}

fn thousandths(bytes: u64, share: u64) -> u64 {
    u64::try_from(u128::from(bytes) * u128::from(share) / 1000).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_of_any_amount_can_be_told() {
        assert_eq!(thousandths(2000, 750), 1500);
        assert_eq!(thousandths(u64::MAX, 1000), u64::MAX);
    }
}
