//! The rates of background work.

use std::time::Duration;

use bramble_base::device::DeviceSpeed;

use crate::{MaintenanceOptions, MergerOptions};

#[test]
fn work_in_the_background_gets_its_share() {
    let rates = |write_bytes_per_s| {
        let device = DeviceSpeed {
            write_bytes_per_s,
            sync_latency: Duration::from_micros(33_300),
        };
        let maintenance = MaintenanceOptions::for_device(&device);
        let merger = MergerOptions::for_device(&device);
        let rates = [
            merger.merge_bytes_per_s_max,
            maintenance.repair_bytes_per_s_max,
            maintenance.compact_bytes_per_s_max,
            maintenance.scrub_bytes_per_s_max,
        ];
        rates.map(|rate| rate >> 10)
    };
    assert_eq!(rates(10 << 20), [5 << 10, 5 << 10, 1280, 1 << 10]);
    assert_eq!(rates(1), [1 << 10, 1 << 10, 256, 1 << 10]);
    assert_eq!(rates(u64::MAX), [32 << 10, 32 << 10, 8 << 10, 8 << 10]);
}
