//! Decides how much space a device needs from the expiring snapshots before any write has asked. Pure
//! functions.
//!
//! `df` offers the space of expiring snapshots (those that no person has named) as free. A write that finds
//! the devices full must wait until such snapshots are removed. To spare most writes that wait, each node
//! checks its device every second while applications write, and keeps a margin free.

use bramble_backend::ClusterSpace;
use bramble_base::space::short_bytes;

use super::DeviceSpace;
use super::choice::{Demand, Need};

/// The capacity of a cluster is the sum of at most this many devices: twelve nodes, with three copies of all
/// data.
const SUMMED_DEVICES_MAX: u64 = 4;

/// What the device needs from the expiring snapshots now. `None` if it has enough free space.
///
/// `reserved_bytes` is what files in the whole cluster have reserved with `fallocate`.
/// `is_cleaning_after_removal` says that a snapshot has gone recently, so that the cleaner (which frees the
/// garbage in packs) may still be working on its bytes.
pub(super) fn device_demand(
    device: &DeviceSpace,
    cluster: &ClusterSpace,
    reserved_bytes: u64,
    is_cleaning_after_removal: bool,
) -> Option<Demand> {
    // The device bears a share of the reservations, in proportion to its size.
    let share = (device.capacity_bytes as f64 / cluster.capacity_bytes.max(1) as f64).min(1.0);
    let own_reserved_bytes = (reserved_bytes as f64 * share) as u64;
    let free_bytes = device.free_bytes.saturating_sub(own_reserved_bytes);
    let cluster_free_bytes = cluster.free_bytes(reserved_bytes);

    let short_bytes = short_bytes(device.capacity_bytes);
    // `kept_bytes` is the margin to keep free. It is larger on a device that other processes share, because
    // their writes cannot wait for the removal of a snapshot.
    let kept_bytes = if device.is_shared {
        short_bytes
    } else {
        short_bytes / 4
    };
    let kept_bytes = kept_bytes.max(device.working_bytes);
    let lacking_bytes = (kept_bytes + own_reserved_bytes).saturating_sub(device.free_bytes);

    let (need, wanted_bytes, needed_bytes) = if free_bytes == 0 && cluster_free_bytes == 0 {
        // All is full. Small writes still go on in the reserve of the devices, and so do not ask for free
        // space themselves. Ask in their name, for enough to get above zero.
        let overdrawn_bytes = own_reserved_bytes.saturating_sub(device.free_bytes);
        (Need::Write, overdrawn_bytes + 1, overdrawn_bytes + 1)
    } else if lacking_bytes > 0 && cluster_free_bytes < kept_bytes {
        // The whole cluster is below the margin, so any gain is worth a removal.
        (Need::Cleaner, lacking_bytes, 1)
    } else if lacking_bytes > 0 {
        // Only this device is below the margin, and writes can use the others. So snapshots go only if that
        // restores the whole margin.
        (Need::Cleaner, lacking_bytes, lacking_bytes)
    } else if device.is_cleaner_short && free_bytes < short_bytes && !is_cleaning_after_removal {
        // The margin is there, but the cleaner is short of space. Ask for a single removal, and then give the
        // cleaner time.
        (Need::Cleaner, 1, 1)
    } else {
        return None;
    };

    Some(Demand {
        need,
        wanted_bytes,
        needed_bytes,
        history_bytes: device.history_bytes,
    })
}

/// While a cluster of `capacity_bytes` has this much free without counting its snapshots, [`device_demand`]
/// asks for nothing on any device. A restore or an import leaves that much, so that it costs no snapshot.
pub(super) fn undisturbed_bytes(capacity_bytes: u64, working_bytes: u64) -> u64 {
    // The threshold has an upper limit for each device. So its sum is largest if the capacity is spread over
    // the most devices.
    let short_bytes = SUMMED_DEVICES_MAX * short_bytes(capacity_bytes / SUMMED_DEVICES_MAX);

    // Add half, because the copy and the applications go on writing between two checks of the free space.
    short_bytes.max(working_bytes) / 2 * 3
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_copy_that_leaves_the_undisturbed_bytes_causes_no_demand() {
        for device_bytes in [GIB, 64 * GIB, 4096 * GIB] {
            for devices in 1..=SUMMED_DEVICES_MAX + 1 {
                let capacity_bytes = devices * device_bytes;
                let left_bytes = undisturbed_bytes(capacity_bytes, 0);
                let cluster = ClusterSpace::of_device(capacity_bytes, left_bytes);
                let demand_with = |free_bytes| {
                    let device = DeviceSpace {
                        capacity_bytes: device_bytes,
                        free_bytes,
                        is_shared: true,
                        ..DeviceSpace::default()
                    };
                    device_demand(&device, &cluster, 0, false)
                };

                assert!(demand_with(left_bytes / devices).is_none());
                assert!(demand_with(short_bytes(device_bytes) - 1).is_some());
            }
        }
    }
}
