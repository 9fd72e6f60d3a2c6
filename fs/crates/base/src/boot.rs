//! Tells one boot of the machine from the next.

use std::path::Path;

/// Empty if the kernel does not tell. `root` is `/` except in tests.
#[must_use]
pub fn boot_id(root: impl AsRef<Path>) -> String {
    let id = std::fs::read_to_string(root.as_ref().join("proc/sys/kernel/random/boot_id"));
    id.unwrap_or_default().trim().to_owned()
}
