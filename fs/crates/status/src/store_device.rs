//! Finds the device under a node's store in the table of mounts.
//!
//! `status --verbose` shows it. The advice for replacing a node also needs it: if the stores have disks of
//! their own, the new machine should get one too.

use std::fmt;
use std::path::Path;

use bramble_base::human::printable;
use bramble_base::mount::mount_table;
use serde::{Deserialize, Serialize};

use crate::document::ClusterStatus;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreDevice {
    /// As the table of mounts has it: `/dev/sda1`.
    pub name: String,
    /// Whether the root directory is in the same filesystem. On a Pi, that is mostly the SD card.
    pub has_system: bool,
}

impl StoreDevice {
    /// `None` if the table of mounts or the store's path cannot be read.
    #[must_use]
    pub fn under(store: &Path) -> Option<Self> {
        Self::in_table(&mount_table::read_own().ok()?, &store.canonicalize().ok()?)
    }

    fn in_table(table: &str, store: &Path) -> Option<Self> {
        let own = mount_table::containing(table, store)?;
        let root = mount_table::containing(table, Path::new("/"));
        Some(Self {
            name: own.source(),
            has_system: root.is_some_and(|root| root.device == own.device),
        })
    }

    /// The option of `bramble bootstrap` that gives a new machine a disk for its store, with a leading space.
    /// Empty if this store shares the system's device.
    #[must_use]
    pub fn disk_option(&self) -> &'static str {
        if self.has_system { "" } else { " --disk DISK" }
    }
}

impl fmt::Display for StoreDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let whose = if self.has_system {
            ", together with the system"
        } else {
            ""
        };
        write!(f, "{}{whose}", printable(&self.name))
    }
}

impl ClusterStatus {
    /// The option for replacing a dead node. That node cannot report its device, so this is not empty if any
    /// node that answers has a disk of its own.
    #[must_use]
    pub fn disk_option(&self) -> &'static str {
        let devices = self
            .nodes
            .iter()
            .filter_map(|node| node.report.as_ref()?.store_device.as_ref());
        devices.map(StoreDevice::disk_option).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{report_of, three};

    #[test]
    fn a_store_on_the_card_is_told_from_one_on_a_disk() {
        let table =
            "1 0 179:2 / / rw - ext4 /dev/mmcblk0p2 rw\n2 1 8:0 / /var/lib/bramble rw - ext4 /dev/sda rw\n";
        let mut status = three();
        for (index, store, text, option) in [
            (
                0,
                "/srv/store",
                "pi-1: on /dev/mmcblk0p2, together with the system\n",
                "",
            ),
            (1, "/var/lib/bramble/store", "pi-2: on /dev/sda\n", " --disk DISK"),
        ] {
            report_of(&mut status, index).store_device = StoreDevice::in_table(table, store.as_ref());
            assert!(status.to_text().contains(text), "{}", status.to_text());
            assert_eq!(status.cluster.disk_option(), option);
        }
        crate::testing::switch_off(&mut status, 2);
        assert!(
            status.findings()[0]
                .command
                .starts_with("bramble bootstrap --disk DISK --name pi-3")
        );
    }
}
