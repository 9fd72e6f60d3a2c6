//! Turns the free space of all devices into the figures of the cluster. All functions are pure.
//!
//! Each chunk of file data has copies on several devices, and the devices differ in size, can be full, or can
//! be away. So the cluster's free space is no simple sum. The backend builds a [`SpaceModel`] from the nodes'
//! reports whenever it needs one of three answers:
//!
//! - How much can applications write? [`SpaceModel::space`] answers for `df` and for each write.
//! - Must writers slow down? That depends on one device, the `bottleneck`.
//! - Which node should run the *cleaner*, which frees the garbage that overwrites leave in old chunks? See
//!   [`SpaceModel::cleaning_need`].
//!
//! # Terms
//!
//! A device's *spare* bytes can be written at once, without touching the reserve that it keeps for a full
//! cluster. Its *free* bytes also include its garbage. Its *offered* bytes also include what only expiring
//! snapshots hold. Those snapshots would be removed automatically later, and go early when a write needs the
//! space.
//!
//! A *replica* is a node that is meant to keep chunks. A *node without data*, such as a witness that only
//! votes, normally keeps none. But while too few replicas answer, it serves as a *handoff node*: it keeps new
//! chunks until the absent replica is back. The *receivers* are all devices that get new chunks now.
//!
//! # Rules
//!
//! - A write needs only as many copies as an fsync does, such as two of three. So one small or full device
//!   does not cause ENOSPC.
//! - An absent replica has no free space now, but unlimited free space in the *lasting* figures, which tell
//!   what fits once all replicas are back. So an absence never reduces those figures, against which
//!   reservations of space (`fallocate`) are checked.
//! - In the figures of space, a device that has not reported counts as the emptiest, with at least 256 MiB.
//!   The start of a node or of a leader must not cause ENOSPC. The bottleneck and the cleaners are chosen
//!   only among the devices that have reported.
//! - The reports are seconds old, so all figures are estimates. The devices' reserve has a margin for the
//!   writes that nodes have accepted meanwhile.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use bramble_backend::ClusterSpace;
use bramble_chunk::CleaningNeed;
use bramble_chunk::store::{DeviceFreeSpace, Shortage};
use raftstore::meta::NodeId;

/// The least space that an unknown device is presumed to have: enough for the writes until its node reports.
const PRESUMED_BYTES: u64 = 256 << 20;
/// If new chunks do not need a device, its lack of space speeds the cleaner up only while at least one part
/// in this many of it is garbage. Otherwise one small, full device would keep the cleaner busy, and wear out
/// all others.
const URGING_GARBAGE_PARTS: u64 = 16;

/// What this node knows about the device of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeviceReport {
    Known(DeviceFreeSpace),
    /// There is no report yet, because the node or the leader has just started.
    Unknown,
    /// The node is silent.
    Absent,
}

impl DeviceReport {
    fn free_space(self) -> Option<DeviceFreeSpace> {
        match self {
            Self::Known(free_space) => Some(free_space),
            Self::Unknown | Self::Absent => None,
        }
    }
}

/// The devices of the cluster at one moment.
#[derive(Debug, Clone)]
pub struct SpaceModel {
    /// The nodes that are meant to keep chunks.
    pub(super) replicas: Vec<(NodeId, DeviceReport)>,
    /// The nodes that keep chunks only as handoff nodes.
    pub(super) without_data: Vec<(NodeId, DeviceReport)>,
    /// The start is the number of copies that an fsync needs. The end is the number that a chunk should have.
    pub(super) copies: RangeInclusive<usize>,
    /// The reports were corrected by an estimate, so the figures may be too low.
    pub(super) is_estimated: bool,
}

impl SpaceModel {
    /// The number of copies that an fsync needs.
    fn copies_min(&self) -> usize {
        *self.copies.start()
    }

    /// The devices that get new chunks: first the replicas that answer, then any handoff nodes.
    ///
    /// If too few replicas answer for an fsync, the emptiest nodes without data make up the number. They
    /// never stand in for a replica that is merely full, because that one could never take its chunks back.
    fn receivers(&self) -> Vec<(NodeId, DeviceReport)> {
        let present = |nodes: &[(NodeId, DeviceReport)]| -> Vec<(NodeId, DeviceReport)> {
            nodes
                .iter()
                .copied()
                .filter(|(_, device)| *device != DeviceReport::Absent)
                .collect()
        };
        let mut receivers = present(&self.replicas);

        let mut handoff_nodes = present(&self.without_data);
        handoff_nodes.sort_by_key(|(_, device)| {
            Reverse(
                device
                    .free_space()
                    .map_or(u64::MAX, |free_space| free_space.free_bytes()),
            )
        });
        handoff_nodes.truncate(self.copies_min().saturating_sub(receivers.len()));

        receivers.extend(handoff_nodes);
        receivers
    }

    /// The figures for `df`, and for the check before each write.
    #[must_use]
    pub fn space(&self) -> ClusterSpace {
        // How much file data fits on `nodes`, if each device has `bytes_of` for it.
        let fitting = |nodes: &[(NodeId, DeviceReport)], bytes_of: fn(&DeviceFreeSpace) -> u64| {
            let known = nodes.iter().filter_map(|(_, device)| device.free_space());
            let most_bytes = known
                .map(|free_space| bytes_of(&free_space))
                .fold(PRESUMED_BYTES, u64::max);
            let sizes = nodes.iter().map(|(_, device)| match device {
                DeviceReport::Known(free_space) => bytes_of(free_space),
                DeviceReport::Unknown => most_bytes,
                // Only in the lasting figures, because no receiver is absent.
                DeviceReport::Absent => u64::MAX,
            });
            fitting_bytes(sizes.collect(), &self.copies)
        };

        let receivers = self.receivers();

        // The total size in `df` is that of the replicas, however small a handoff node is. The replicas come
        // first among the receivers.
        let replicas = receivers
            .iter()
            .filter(|receiver| self.replicas.contains(receiver))
            .count();
        let for_capacity = if replicas == 0 {
            &receivers
        } else {
            &receivers[..replicas]
        };

        // Nearly full devices refuse one kind of change after the other. The cluster takes a kind while
        // enough devices for an fsync do. An unknown device counts as taking it.
        let needed = receivers.len().min(self.copies_min());
        let enough_receivers = |takes: fn(DeviceFreeSpace) -> bool| {
            let taking = receivers
                .iter()
                .filter(|(_, device)| device.free_space().is_none_or(takes));
            taking.count() >= needed
        };

        let available_bytes = fitting(&receivers, DeviceFreeSpace::free_bytes);
        let lasting_bytes = fitting(&self.replicas, DeviceFreeSpace::free_bytes);

        ClusterSpace {
            capacity_bytes: fitting(for_capacity, |free_space| free_space.capacity_bytes),
            available_bytes,
            lasting_bytes,
            // What each of the two figures above gains once the expiring snapshots are gone.
            expiring_bytes: fitting(&receivers, DeviceFreeSpace::offered_bytes) - available_bytes,
            lasting_expiring_bytes: fitting(&self.replicas, DeviceFreeSpace::offered_bytes) - lasting_bytes,
            // This layer holds no changes in memory.
            uncommitted_bytes: 0,
            // Too few devices have reported, so the figures are a guess.
            is_presumed: self.emptiest_first().len() < needed,
            is_estimated: self.is_estimated,
            takes_small_files: enough_receivers(|free_space| free_space.takes_small_files),
            takes_overwrites: enough_receivers(|free_space| free_space.takes_overwrites),
            takes_changes: enough_receivers(|free_space| free_space.takes_changes),
            takes_locks: enough_receivers(|free_space| free_space.takes_locks),
            overwrite_limit_bytes_per_s: self
                .bottleneck()
                .and_then(|free_space| free_space.overwrite_bytes_per_s_max()),
        }
    }

    /// The receivers that have reported, those with the most spare bytes first.
    fn emptiest_first(&self) -> Vec<(NodeId, DeviceFreeSpace)> {
        let mut ranked: Vec<(NodeId, DeviceFreeSpace)> = self
            .receivers()
            .into_iter()
            .filter_map(|(node, device)| Some((node, device.free_space()?)))
            .collect();
        ranked.sort_by_key(|(_, free_space)| Reverse((free_space.spare_bytes, free_space.garbage_bytes)));
        ranked
    }

    /// The device that decides whether writers must slow down: the fullest one that a new chunk needs. If an
    /// fsync needs two copies, that is the second emptiest receiver.
    pub(super) fn bottleneck(&self) -> Option<DeviceFreeSpace> {
        let receivers = self.emptiest_first();
        let (_, free_space) = receivers.iter().take(self.copies_min()).next_back()?;
        Some(*free_space)
    }

    /// How urgently the cleaner of `node` must work, and which nodes come before it. `None` while it must not
    /// work. `is_resting` says that no application has written for a while.
    ///
    /// The cleaner copies the live bytes of old chunks into new chunks, so one node's work frees space on all
    /// replicas of those chunks. Nodes that have the same reports compute the same order of cleaners. Each
    /// then cleans only the placement groups (sets of chunks with the same replicas) that no earlier one
    /// stores.
    #[must_use]
    pub fn cleaning_need(&self, node: NodeId, leader: NodeId, is_resting: bool) -> Option<CleaningNeed> {
        let mut cleaners = self.emptiest_first();
        let has_handoff_node = cleaners
            .iter()
            .any(|(node, _)| !self.replicas.iter().any(|(replica, _)| replica == node));
        if has_handoff_node {
            // Cleaning now moves old data from the replica to the handoff node, which gets the new chunks.
            // That gains space only while the replica is the fuller of the two. So only the fullest device
            // stays in the list. That list is not empty, because it has the handoff node.
            cleaners.drain(..cleaners.len() - 1);
        }

        // Finds the devices whose lack of space the cleaner must relieve: those that a new chunk needs, and
        // others only if they have much garbage.
        let urges = |rank: usize, free_space: &DeviceFreeSpace| {
            free_space.shortage() > Shortage::None
                && (rank < self.copies_min()
                    || free_space.garbage_bytes >= free_space.capacity_bytes / URGING_GARBAGE_PARTS)
        };
        let short: Vec<DeviceFreeSpace> = cleaners
            .iter()
            .enumerate()
            .filter(|(rank, (_, free_space))| urges(*rank, free_space))
            .map(|(_, (_, free_space))| *free_space)
            .collect();

        // A silent or full replica has the old chunks, but would not get the new ones. Cleaning would then
        // leave the data with fewer copies, which only a lack of space justifies.
        let loses_copies = has_handoff_node
            || self.replicas.iter().any(|(_, device)| {
                device
                    .free_space()
                    .is_none_or(|free_space| free_space.spare_bytes == 0)
            });
        if short.is_empty() && loses_copies {
            return None;
        }

        // Orders the cleaners. A node knows only the garbage on its own device, so a useful cleaner has at
        // least half as much as each device that is short of space. The criteria are coarse on purpose: if
        // the order changed often, two nodes would move the same bytes.
        let enough_garbage_bytes = short
            .iter()
            .map(|free_space| free_space.garbage_bytes / 2)
            .max()
            .unwrap_or(0);
        cleaners.sort_by_key(|(node, free_space)| {
            let is_exhausted = short.contains(free_space)
                && free_space.shortage() == Shortage::Exhausted
                && free_space.is_worth_waiting();
            let has_enough_garbage = free_space.garbage_bytes >= enough_garbage_bytes;
            let is_leader = *node == leader;
            // First comes a device that has run out of space and has garbage to free, then one with enough
            // garbage, then the leader, then the lowest id.
            (
                Reverse(is_exhausted),
                Reverse(has_enough_garbage),
                Reverse(is_leader),
                *node,
            )
        });

        // A node that is not in the list does not clean.
        let position = cleaners.iter().position(|(cleaner, _)| *cleaner == node)?;
        cleaners.truncate(position);
        Some(CleaningNeed {
            earlier_cleaners: cleaners.into_iter().map(|(node, _)| node).collect(),
            shortage: short
                .iter()
                .map(DeviceFreeSpace::shortage)
                .max()
                .unwrap_or(Shortage::None),
            urgency: short.iter().map(DeviceFreeSpace::urgency).fold(0.0, f64::max),
            is_resting,
        })
    }
}

/// How much data fits on devices of these sizes, if the copies of a chunk must be on different devices.
/// `copies` goes from the number that an fsync needs to the number that a chunk should have.
///
/// For example, devices of 500, 500 and 30 GB hold 30 GB in three copies. But writes succeed while two copies
/// fit, so the result for `2..=3` is 500 GB.
pub(super) fn fitting_bytes(mut sizes: Vec<u64>, copies: &RangeInclusive<usize>) -> u64 {
    sizes.sort_unstable_by_key(|bytes| Reverse(*bytes));

    // However large a device is, it holds only one copy of the data. So for each number of largest devices,
    // the remaining copies must fit on the rest. The tightest of these bounds counts.
    let without_largest = |largest: usize| {
        let rest = sizes.iter().skip(largest).copied().fold(0, u64::saturating_add);
        rest / (copies.end() - largest) as u64
    };
    let with_all_copies = (0..*copies.end()).map(without_largest).min();

    // The largest devices alone can take the copies that an fsync needs, until the smallest of them is full.
    // If there are fewer devices than that, this counts those that exist: applications then wait for more
    // nodes, and must not get ENOSPC.
    let with_needed_copies = sizes.iter().take(*copies.start()).min().copied();

    with_all_copies.max(with_needed_copies).unwrap_or(0)
}

#[cfg(test)]
mod tests;
