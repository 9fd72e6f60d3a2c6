//! Tells one boot of the machine from the next. A daemon saves the boot id beside state that holds only until
//! a reboot, such as the kernel's counters of a device.

use std::path::Path;

/// The random id that the kernel has chosen for this boot. Empty if it cannot be read. `root` is `/` except
/// in tests.
#[must_use]
pub fn boot_id(root: impl AsRef<Path>) -> String {
    let id = std::fs::read_to_string(root.as_ref().join("proc/sys/kernel/random/boot_id"));
    id.unwrap_or_default().trim().to_owned()
}
