//! The cluster's space, as the layers above a backend see it.

use bramble_base::space::short_bytes;

/// Space for file data in the cluster. A byte counts once, whatever its number of replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClusterSpace {
    /// Bytes of file data that fit in total.
    pub capacity_bytes: u64,
    /// Bytes of file data that fit on the nodes that answer.
    pub available_bytes: u64,
    /// The most that fits when all nodes are back. An absence never reduces it.
    pub lasting_bytes: u64,
    /// Bytes that this node has accepted, and that the two figures above lack. They count as raw until they are stored.
    pub uncommitted_bytes: u64,
    /// Too few devices have reported, so the figures may be far too high.
    pub is_presumed: bool,
    /// Chunks have arrived or lost bytes since the devices have reported. So the figures may be too low.
    pub is_estimated: bool,
    /// Whether the reserve of the devices has room for small files.
    pub takes_small_files: bool,
    /// The same for overwrites of other files.
    pub takes_overwrites: bool,
    /// If not, the last room of the journals is for removals and truncations.
    pub takes_changes: bool,
    /// Exclusive locks stop last, because programs take them in order to remove files.
    pub takes_locks: bool,
    /// An absence never raises it.
    pub pressure: SpacePressure,
    /// The same without the nodes that still count their garbage. Only this justifies a deletion.
    pub proven_pressure: SpacePressure,
    /// The rate to which each node slows its overwrites, until the cleaner has made room.
    pub paced_bytes_per_s: Option<u64>,
}

impl ClusterSpace {
    /// The space of a cluster with one node.
    #[must_use]
    pub fn of_device(capacity_bytes: u64, available_bytes: u64) -> Self {
        Self {
            capacity_bytes,
            available_bytes,
            lasting_bytes: available_bytes,
            uncommitted_bytes: 0,
            is_presumed: false,
            is_estimated: false,
            takes_small_files: false,
            takes_overwrites: false,
            takes_changes: true,
            takes_locks: true,
            pressure: SpacePressure::of_device(capacity_bytes, available_bytes),
            proven_pressure: SpacePressure::of_device(capacity_bytes, available_bytes),
            paced_bytes_per_s: None,
        }
    }

    /// What `df` offers. Reservations outlast an absence, so they do not count against the room of a stand-in.
    #[must_use]
    pub fn free_bytes(&self, reserved_bytes: u64) -> u64 {
        self.available_bytes
            .min(self.lasting_bytes.saturating_sub(reserved_bytes))
            .saturating_sub(self.uncommitted_bytes)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpacePressure {
    #[default]
    Low,
    /// The schedules give up their snapshots that hold space, except the newest of each volume.
    Short,
    /// The schedules give up the newest ones too, and take none.
    Critical,
}

impl SpacePressure {
    #[must_use]
    pub fn of_device(capacity_bytes: u64, free_bytes: u64) -> Self {
        let short_bytes = short_bytes(capacity_bytes);
        match free_bytes {
            bytes if bytes < short_bytes / 4 => Self::Critical,
            bytes if bytes < short_bytes => Self::Short,
            _ => Self::Low,
        }
    }
}
