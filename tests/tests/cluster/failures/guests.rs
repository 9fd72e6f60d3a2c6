//! One node runs in a virtual machine, for questions that need another kernel or its drivers.

use std::time::{Duration, Instant};

use bramble_tests::guest::{Guest, PATIENCE};
use bramble_tests::{sh, wait_for};

mod arm64;
mod faults;
mod twins;
mod watchers;

const DISK_MOUNTED: &str = "Mounted var-lib-bramble.mount";

/// Every node writes this to its journal.
fn write_elsewhere(guest: &Guest) {
    sh(
        &guest.cluster.node(0).mount,
        "echo more >>elsewhere; sync elsewhere",
    );
}

/// Plugs the disk in. Returns the time until the node stores data on it.
fn plug_and_wait(guest: &Guest, node_id: u64) -> Duration {
    let mounts = || guest.console().matches(DISK_MOUNTED).count();
    let (before, begun) = (mounts(), Instant::now());
    guest.plug_disk();
    // An earlier write would end the daemon, and so free the old filesystem before udev reports the disk.
    guest.wait_until("[ -e /dev/disk/by-label/bramble ]");
    write_elsewhere(guest);
    wait_for("the disk to be mounted", PATIENCE / 3, || {
        (mounts() > before).then_some(())
    });
    write_elsewhere(guest);
    let goal = guest.cluster.node(0).status().applied_index();
    wait_for("the node to store data", PATIENCE, || {
        std::thread::sleep(Duration::from_secs(1));
        let status = guest.try_status()?;
        let is_temporary = guest.run("cat /proc/mounts").contains(" /run/bramble/");
        (!is_temporary && status.node_id() == node_id && status.applied_index() >= goal).then_some(())
    });
    begun.elapsed()
}
