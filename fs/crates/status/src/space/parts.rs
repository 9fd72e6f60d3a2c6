//! What uses the bytes of one device. `meter.rs` measures the parts, and the node report carries them.
//!
//! Snapshots that no person has named *expire*, also early when a write needs their space. So their data,
//! like garbage, is *reusable*, and counts as available.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceParts {
    pub capacity_bytes: u64,
    /// Data that several files share counts once.
    pub files_bytes: u64,
    /// Data that only snapshots use, at least one of which does not expire. Until the node has counted it, it
    /// is `null` and a part of `files_bytes`.
    pub snapshots_bytes: Option<u64>,
    /// The rest of the store: journal, metadata, caches and reserves.
    pub internal_bytes: u64,
    /// Deleted and overwritten data that the cleaner can free.
    pub garbage_bytes: u64,
    /// Data that only expiring snapshots use.
    pub expiring_bytes: u64,
    /// Everything on the device outside of the store.
    #[serde(rename = "other_programs_bytes")]
    pub other_processes_bytes: u64,
    /// Free blocks that the device's filesystem keeps for root or for itself.
    pub reserved_bytes: u64,
    pub free_bytes: u64,
    /// Files and snapshots would take this much more without compression. It is no part of the capacity.
    pub saved_bytes: u64,
}

impl DeviceParts {
    /// What the store uses, without the reusable bytes.
    #[must_use]
    pub fn bramble_bytes(&self) -> u64 {
        self.data_bytes().saturating_add(self.internal_bytes)
    }

    pub(crate) fn data_bytes(&self) -> u64 {
        self.files_bytes.saturating_add(self.snapshots_bytes.unwrap_or(0))
    }

    pub(crate) fn reusable_bytes(&self) -> u64 {
        self.garbage_bytes.saturating_add(self.expiring_bytes)
    }

    pub(super) fn available_bytes(&self) -> u64 {
        self.free_bytes.saturating_add(self.reusable_bytes())
    }

    pub(crate) fn is_mostly_other_processes(&self) -> bool {
        self.other_processes_bytes > self.bramble_bytes()
    }

    /// The parts with their names. They add up to the capacity.
    #[must_use]
    pub fn columns(&self) -> [(&'static str, u64); 7] {
        [
            ("files", self.files_bytes),
            ("snapshots", self.snapshots_bytes.unwrap_or(0)),
            ("internal", self.internal_bytes),
            ("reusable", self.reusable_bytes()),
            ("other programs", self.other_processes_bytes),
            ("for root", self.reserved_bytes),
            ("free", self.free_bytes),
        ]
    }
}
