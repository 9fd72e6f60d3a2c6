//! Decides how much space a device needs of the expiring snapshots before any write has asked. Pure functions.

use bramble_backend::ClusterSpace;
use bramble_base::space::short_bytes;

use super::DeviceSpace;
use super::choice::{Demand, Need};

/// `df` sums up as many devices: twelve nodes with three copies.
const SUMMED_DEVICES_MAX: u64 = 4;

/// What the device needs of the expiring snapshots while applications write. `reserved_bytes` are those of the cluster.
pub(super) fn device_demand(
    device: &DeviceSpace,
    cluster: &ClusterSpace,
    reserved_bytes: u64,
    is_cleaning_after_removal: bool,
) -> Option<Demand> {
    let share = (device.capacity_bytes as f64 / cluster.capacity_bytes.max(1) as f64).min(1.0);
    let own_reserved_bytes = (reserved_bytes as f64 * share) as u64;
    let free_bytes = device.free_bytes.saturating_sub(own_reserved_bytes);
    let cluster_free_bytes = cluster.free_bytes(reserved_bytes);

    let short_bytes = short_bytes(device.capacity_bytes);
    // The processes that share the device cannot wait for a removal.
    let kept_bytes = if device.is_shared {
        short_bytes
    } else {
        short_bytes / 4
    };
    let kept_bytes = kept_bytes.max(device.working_bytes);
    let lacking_bytes = (kept_bytes + own_reserved_bytes).saturating_sub(device.free_bytes);

    let (need, wanted_bytes, needed_bytes) = if free_bytes == 0 && cluster_free_bytes == 0 {
        // Small writes go on in the reserve of the devices, and so do not ask for free space themselves.
        let overdrawn_bytes = own_reserved_bytes.saturating_sub(device.free_bytes);
        (Need::Write, overdrawn_bytes + 1, overdrawn_bytes + 1)
    } else if lacking_bytes > 0 && cluster_free_bytes < kept_bytes {
        (Need::Cleaner, lacking_bytes, 1)
    } else if lacking_bytes > 0 {
        // Writes can do without this device. If it stays full without the snapshots, too, it must not cost them.
        (Need::Cleaner, lacking_bytes, lacking_bytes)
    } else if device.is_cleaner_short && free_bytes < short_bytes && !is_cleaning_after_removal {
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

/// While a cluster of `capacity_bytes` has so much free beside its snapshots, no device demands their space.
pub(super) fn undisturbed_bytes(capacity_bytes: u64, working_bytes: u64) -> u64 {
    let short_bytes = SUMMED_DEVICES_MAX * short_bytes(capacity_bytes / SUMMED_DEVICES_MAX);

    // A copy goes on between two of its checks, and so do the sites.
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
