//! The speed of the device under a node's store: measured at the first start, and saved in the store.
//!
//! SD cards and USB sticks differ too much for fixed sizes. So the daemon derives the sizes of its batches
//! and the rates of its background work from this speed. A missing or damaged file only causes a new
//! measurement.

use bramble_base::device::{DeviceSpeed, measure};
use raftstore::clock::Clock;

use super::files;
use super::layout::Layout;

/// Returns the saved speed of the store's device, or else measures and saves it. `None` if that fails; the
/// next start then tries again. Blocks. Must be called before anything else uses the device.
#[must_use]
pub fn speed_of(layout: &Layout, clock: &dyn Clock) -> Option<DeviceSpeed> {
    let disk = &**layout.disk();
    let path = layout.device_speed();
    if let Some(known) = files::read(disk, &path)
        .ok()
        .and_then(|bytes| DeviceSpeed::decode(&bytes))
    {
        return Some(known);
    }

    let device = match measure(disk, clock, &layout.device_trial()) {
        Ok(device) => device,
        Err(error) => {
            tracing::warn!(%error, "cannot measure the device; using default batch sizes");
            return None;
        }
    };
    tracing::info!(
        sync_ms = device.sync_latency.as_secs_f64() * 1000.0,
        write_bytes_per_s = device.write_bytes_per_s,
        "measured the device"
    );

    save(layout, &device);
    Some(device)
}

/// Saves a higher rate if the daemon has written over 1.5 times as fast as `device` says. The measurement can
/// be too low, because another process may have used the device during it. Blocks.
pub fn correct(layout: &Layout, device: &mut DeviceSpeed, written_bytes_per_s: u64) {
    if written_bytes_per_s / 3 > device.write_bytes_per_s / 2 {
        device.write_bytes_per_s = written_bytes_per_s;
        tracing::info!(written_bytes_per_s, "the device is faster than measured");
        save(layout, device);
    }
}

fn save(layout: &Layout, device: &DeviceSpeed) {
    if let Err(error) = files::replace_file(
        &**layout.disk(),
        &layout.device_speed(),
        device.encode().as_bytes(),
        0o600,
    ) {
        tracing::warn!(%error, "cannot save the device's measurements");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    use raftstore::disk::Disk;

    use bramble_base::device::testing::slow_disk;

    #[test]
    fn it_is_measured_once_and_again_if_that_was_lost() {
        let disk = Arc::new(slow_disk(Duration::from_millis(20), 8 << 20));
        let root = Path::new("/store");
        disk.create_dir_all(root).unwrap();
        let layout = Layout::new(Arc::clone(&disk) as Arc<dyn Disk>, root);
        let measured = || speed_of(&layout, &*disk.hook.clock);
        let syncs = || disk.sim.counters().syncs;

        disk.sim.fail_sync_at(3);
        assert_eq!(measured(), None);
        assert!(disk.list(root).unwrap().is_empty());

        let first = measured().unwrap();
        assert!(first.sync_latency >= Duration::from_millis(20) && first.write_bytes_per_s > 7 << 20);
        assert_eq!(disk.list(root).unwrap(), ["medium"]);
        let so_far = syncs();
        assert_eq!(measured(), Some(first));
        assert_eq!(syncs(), so_far, "it was known");
        let after_power_cut = disk.sim.crash(1);
        let kept = after_power_cut.contents(&layout.device_speed()).unwrap();
        assert_eq!(DeviceSpeed::decode(&kept), Some(first));

        for (factor_percent, is_saved) in [(140, false), (400, true)] {
            let (mut speed, written) = (first, first.write_bytes_per_s * factor_percent / 100);
            correct(&layout, &mut speed, written);
            assert_eq!(
                (measured(), speed.write_bytes_per_s == written),
                (Some(speed), is_saved)
            );
        }
        let so_far = syncs();
        disk.sim.flip_bits(&layout.device_speed(), 30, 1).unwrap();
        assert!(measured().is_some());
        assert!(syncs() > so_far, "it was damaged");
        let so_far = syncs();
        disk.remove(&layout.device_speed()).unwrap();
        assert!(measured().is_some());
        assert!(syncs() > so_far, "it was gone");
    }
}
