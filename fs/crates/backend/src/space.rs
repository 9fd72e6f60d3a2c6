//! The cluster's free space, as the layers above a backend see it. They use it for `df`, and to refuse a
//! write with ENOSPC before they acknowledge it.
//!
//! There are two measures of free space, because nodes can be away. File data is stored in *chunks*, each on
//! several nodes, its *replicas*. *Available* space is on the devices that take chunks now. This can include
//! a *handoff node*, which keeps chunks only until an absent replica is back. *Lasting* space is on the
//! replicas themselves, where all data must fit in the end. A write must fit into both.
//!
//! Two more amounts enter the sums. *Reserved* bytes are promised to files or volumes, and not written yet.
//! *Expiring* snapshots are those that may be removed early, so `df` offers their space as free.
//!
//! A device's *reserve* is something else than reserved bytes: it is the part of the device that `df` never
//! shows as free, so that removals and small writes go on in a full cluster. The figures come from the
//! devices' last reports, so they are estimates.

/// Space for file data in the cluster. A byte counts once, whatever its number of replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ClusterSpace {
    /// Bytes of file data that fit in total.
    pub capacity_bytes: u64,
    /// Bytes of file data that fit on the nodes that answer.
    pub available_bytes: u64,
    /// The most file data that fits when all replicas are back. An absent replica counts as unlimited, so an
    /// absence never reduces this.
    pub lasting_bytes: u64,
    /// What `available_bytes` gains when the expiring snapshots are gone.
    pub expiring_bytes: u64,
    /// What `lasting_bytes` gains when the expiring snapshots are gone.
    pub lasting_expiring_bytes: u64,
    /// Bytes that this node has accepted but not stored, so that the figures above still count them as free.
    /// They count with their full size, because it is not yet known how well they compress.
    pub uncommitted_bytes: u64,
    /// Too few devices have reported, so the figures may be far too high.
    pub is_presumed: bool,
    /// Chunks have been written or partly freed since the devices have last reported. So the figures are an
    /// estimate, and may be too low.
    pub is_estimated: bool,
    /// Whether small files may still grow when no space is free, by using the reserve that devices keep.
    pub takes_small_files: bool,
    /// Whether overwrites of larger files may use that reserve, too.
    pub takes_overwrites: bool,
    /// Whether the nodes' journals (their write-ahead logs) have space for changes that free nothing. If not,
    /// their last space is kept for removals and truncations.
    pub takes_changes: bool,
    /// Whether the journals have space for exclusive locks. These are refused later than other changes,
    /// because applications take them in order to remove files.
    pub takes_locks: bool,
    /// The rate to which each node slows its overwrites, until the *cleaner*, a background task, has freed
    /// the space of overwritten data.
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

    /// What applications can write while all snapshots stay. Reservations outlast the absence of a node, so
    /// `reserved_bytes` count only against the lasting space.
    #[must_use]
    pub fn free_bytes(&self, reserved_bytes: u64) -> u64 {
        self.available_bytes
            .min(self.lasting_bytes.saturating_sub(reserved_bytes))
            .saturating_sub(self.uncommitted_bytes)
    }

    /// What `df` offers: the free bytes if all expiring snapshots were gone. Those snapshots are removed when
    /// a write needs their space.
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
