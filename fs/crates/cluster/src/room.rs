//! What the room of all devices means for the cleaner and for writers.

use std::cmp::Reverse;

use bramble_chunk::CleaningNeed;
use bramble_chunk::store::{DeviceRoom, Shortage};
use raftstore::meta::NodeId;

/// A device that writes can do without urges the cleaner only if one part in this many is garbage. Otherwise one small,
/// full device would wear out all others.
const URGING_GARBAGE_PARTS: u64 = 16;

/// The room of the nodes that store chunks.
pub struct ClusterRoom {
    /// The devices of the nodes that answer, roomiest first.
    devices: Vec<DeviceRoom>,
    has_silent_node: bool,
    /// A new chunk needs this many devices.
    needed_copies: usize,
}

impl ClusterRoom {
    /// `devices` has `None` for a node that is silent.
    pub(super) fn new(devices: &[Option<DeviceRoom>], needed_copies: usize) -> Self {
        let has_silent_node = devices.contains(&None);
        let mut devices: Vec<_> = devices.iter().copied().flatten().collect();
        devices.sort_by_key(|device| Reverse((device.spare_bytes, device.garbage_bytes)));
        Self {
            devices,
            has_silent_node,
            needed_copies,
        }
    }

    /// For the time in which a witness stands in. The cleaner would fill its small device with old data.
    pub(super) fn without_cleaner() -> Self {
        Self::new(&[None], 1)
    }

    /// The fullest device that a new chunk cannot do without.
    pub(super) fn deciding(&self) -> Option<DeviceRoom> {
        self.devices.iter().take(self.needed_copies).next_back().copied()
    }

    /// `None` while the cleaner must not work.
    #[must_use]
    pub fn cleaning_need(&self, leader: NodeId, is_resting: bool) -> Option<CleaningNeed> {
        let mut need = CleaningNeed {
            leader,
            shortage: Shortage::None,
            urgency: 0.0,
            is_resting,
        };
        for (rank, device) in self.devices.iter().enumerate() {
            if rank < self.needed_copies
                || device.garbage_bytes >= device.capacity_bytes / URGING_GARBAGE_PARTS
            {
                need.shortage = need.shortage.max(device.shortage());
                need.urgency = need.urgency.max(device.urgency());
            }
        }
        // A silent or full node has the old chunks, but would not get the new ones.
        let loses_copies = self.has_silent_node || self.devices.iter().any(|device| device.spare_bytes == 0);
        (need.shortage > Shortage::None || !loses_copies).then_some(need)
    }
}

#[cfg(test)]
mod tests {
    use bramble_chunk::store::StoreOptions;
    use raftstore::disk::Space;

    use super::*;

    fn device(spare_mib: u64, garbage_mib: u64) -> Option<DeviceRoom> {
        let options = StoreOptions::default();
        let space = Space {
            capacity_bytes: 2 << 30,
            available_bytes: options.reserve_bytes + (spare_mib << 20),
        };
        Some(options.room(space, garbage_mib << 20))
    }

    /// The shortage for which the cleaner works, and whether writers slow down.
    fn judge(devices: [Option<DeviceRoom>; 3]) -> (Option<Shortage>, bool) {
        let room = ClusterRoom::new(&devices, 2);
        let rate = room.deciding().and_then(|device| device.write_bytes_per_s_max());
        (
            room.cleaning_need(1, false).map(|need| need.shortage),
            rate.is_some(),
        )
    }

    #[test]
    fn one_short_device_starts_the_cleaner_and_two_slow_the_writers() {
        let (roomy, short) = (device(900, 500), device(100, 500));
        assert_eq!(judge([roomy; 3]), (Some(Shortage::None), false));
        assert_eq!(judge([short, roomy, roomy]), (Some(Shortage::Short), false));
        assert_eq!(judge([short, roomy, short]), (Some(Shortage::Short), true));
    }

    #[test]
    fn without_a_third_copy_only_a_shortage_starts_the_cleaner() {
        let (roomy, short) = (device(900, 500), device(100, 500));
        for third in [None, device(0, 10)] {
            assert_eq!(judge([third, roomy, roomy]), (None, false));
            assert_eq!(judge([third, roomy, short]), (Some(Shortage::Short), true));
        }
    }
}
