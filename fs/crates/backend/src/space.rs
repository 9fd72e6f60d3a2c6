//! The cluster's space, as the layers above a backend see it.

/// Space for file data in the cluster. A byte counts once, whatever its number of replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClusterSpace {
    /// Bytes of file data that fit in total.
    pub capacity_bytes: u64,
    /// Bytes of file data that fit on the nodes that answer.
    pub available_bytes: u64,
    /// The most that fits when all nodes are back. An absence never reduces it.
    pub lasting_bytes: u64,
    /// What `available_bytes` gains when the expiring snapshots are gone.
    pub expiring_bytes: u64,
    /// The same for `lasting_bytes`.
    pub lasting_expiring_bytes: u64,
    /// Bytes that this node has accepted, and that the figures above lack. They count as raw until they are stored.
    pub uncommitted_bytes: u64,
    /// Too few devices have reported, so the figures may be far too high.
    pub is_presumed: bool,
    /// Chunks have arrived or lost bytes since the devices have reported. So the figures may be too low.
    pub is_estimated: bool,
    /// Whether the reserve of the devices has free space for small files.
    pub takes_small_files: bool,
    /// The same for overwrites of other files.
    pub takes_overwrites: bool,
    /// If not, the last space of the journals is for removals and truncations.
    pub takes_changes: bool,
    /// Exclusive locks stop last, because applications take them in order to remove files.
    pub takes_locks: bool,
    /// The rate to which each node slows its overwrites, until the cleaner has freed up space.
    pub overwrite_limit_bytes_per_s: Option<u64>,
}

impl ClusterSpace {
    /// The space of a cluster with one node.
    #[must_use]
    pub fn of_device(capacity_bytes: u64, available_bytes: u64) -> Self {
        Self {
            capacity_bytes,
            available_bytes,
            lasting_bytes: available_bytes,
            expiring_bytes: 0,
            lasting_expiring_bytes: 0,
            uncommitted_bytes: 0,
            is_presumed: false,
            is_estimated: false,
            takes_small_files: false,
            takes_overwrites: false,
            takes_changes: true,
            takes_locks: true,
            overwrite_limit_bytes_per_s: None,
        }
    }

    /// What applications can write while all snapshots stay. Reservations outlast an absence, so they do not count against the space of a handoff node.
    #[must_use]
    pub fn free_bytes(&self, reserved_bytes: u64) -> u64 {
        self.available_bytes
            .min(self.lasting_bytes.saturating_sub(reserved_bytes))
            .saturating_sub(self.uncommitted_bytes)
    }

    /// What `df` offers: the expiring snapshots give way to a write that needs their space.
    #[must_use]
    pub fn offered_bytes(&self, reserved_bytes: u64) -> u64 {
        let without_snapshots = Self {
            available_bytes: self.available_bytes.saturating_add(self.expiring_bytes),
            lasting_bytes: self.lasting_bytes.saturating_add(self.lasting_expiring_bytes),
            ..*self
        };
        without_snapshots.free_bytes(reserved_bytes)
    }

    /// The bytes that must become free before [`ClusterSpace::free_bytes`] reaches `needed_bytes`.
    #[must_use]
    pub fn lacking_bytes(&self, reserved_bytes: u64, needed_bytes: u64) -> u64 {
        let needed_bytes = needed_bytes.saturating_add(self.uncommitted_bytes);
        let lacking_now = needed_bytes.saturating_sub(self.available_bytes);
        let lacking_later = needed_bytes
            .saturating_add(reserved_bytes)
            .saturating_sub(self.lasting_bytes);
        lacking_now.max(lacking_later)
    }
}
