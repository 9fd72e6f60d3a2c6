//! The model of space: what the free space of all devices means for `df`, writers and the cleaner.
//!
//! All functions are pure. docs/design/space.md gives the reasons.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use bramble_backend::ClusterSpace;
use bramble_chunk::CleaningNeed;
use bramble_chunk::store::{DeviceFreeSpace, Shortage};
use raftstore::meta::NodeId;

/// Space that an unknown device is presumed to have: enough for the writes until its node reports.
const PRESUMED_BYTES: u64 = 256 << 20;
/// A device that writes can do without urges the cleaner only if one part in this many is garbage. Otherwise one small,
/// full device would wear out all others.
const URGING_GARBAGE_PARTS: u64 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeviceReport {
    Known(DeviceFreeSpace),
    /// The node or its leader has just started.
    Unknown,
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

#[derive(Debug, Clone)]
pub struct SpaceModel {
    /// The nodes with data.
    pub(super) replicas: Vec<(NodeId, DeviceReport)>,
    pub(super) without_data: Vec<(NodeId, DeviceReport)>,
    /// From the copies that fsync needs to those that a chunk should have.
    pub(super) copies: RangeInclusive<usize>,
    /// See [`ClusterSpace::is_estimated`].
    pub(super) is_estimated: bool,
}

impl SpaceModel {
    /// The devices that take new chunks. A node without data takes handoff copies for a needed replica that is away. It does not for a
    /// full one, which could never take its chunks back.
    fn takers(&self) -> Vec<(NodeId, DeviceReport)> {
        let [mut takers, mut others] = [&self.replicas, &self.without_data].map(|nodes| {
            Vec::from_iter(
                nodes
                    .iter()
                    .copied()
                    .filter(|(_, device)| *device != DeviceReport::Absent),
            )
        });
        others.sort_by_key(|(_, device)| {
            Reverse(
                device
                    .free_space()
                    .map_or(u64::MAX, |free_space| free_space.free_bytes()),
            )
        });
        others.truncate(self.copies.start().saturating_sub(takers.len()));
        takers.extend(others);
        takers
    }

    #[must_use]
    pub fn space(&self) -> ClusterSpace {
        let fitting = |nodes: &[(NodeId, DeviceReport)], bytes_of: fn(&DeviceFreeSpace) -> u64| {
            let known = nodes.iter().filter_map(|(_, device)| device.free_space());
            let most_bytes = known
                .map(|free_space| bytes_of(&free_space))
                .fold(PRESUMED_BYTES, u64::max);
            let sizes = nodes.iter().map(|(_, device)| match device {
                DeviceReport::Known(free_space) => bytes_of(free_space),
                DeviceReport::Unknown => most_bytes,
                DeviceReport::Absent => u64::MAX,
            });
            fitting_bytes(sizes.collect(), &self.copies)
        };
        let takers = self.takers();
        // The size in `df` is that of the replicas, however small a handoff node is.
        let replicas = takers
            .iter()
            .filter(|taker| self.replicas.contains(taker))
            .count();
        let sized = if replicas == 0 {
            &takers
        } else {
            &takers[..replicas]
        };
        let needed = takers.len().min(*self.copies.start());
        let do_enough = |takes: fn(DeviceFreeSpace) -> bool| {
            let taking = takers
                .iter()
                .filter(|(_, device)| device.free_space().is_none_or(takes));
            taking.count() >= needed
        };
        let available_bytes = fitting(&takers, DeviceFreeSpace::free_bytes);
        let lasting_bytes = fitting(&self.replicas, DeviceFreeSpace::free_bytes);
        ClusterSpace {
            capacity_bytes: fitting(sized, |free_space| free_space.capacity_bytes),
            available_bytes,
            lasting_bytes,
            expiring_bytes: fitting(&takers, DeviceFreeSpace::offered_bytes) - available_bytes,
            lasting_expiring_bytes: fitting(&self.replicas, DeviceFreeSpace::offered_bytes) - lasting_bytes,
            uncommitted_bytes: 0,
            is_presumed: self.ranked().len() < needed,
            is_estimated: self.is_estimated,
            takes_small_files: do_enough(|free_space| free_space.takes_small_files),
            takes_overwrites: do_enough(|free_space| free_space.takes_overwrites),
            takes_changes: do_enough(|free_space| free_space.takes_changes),
            takes_locks: do_enough(|free_space| free_space.takes_locks),
            overwrite_limit_bytes_per_s: self
                .deciding()
                .and_then(|free_space| free_space.overwrite_bytes_per_s_max()),
        }
    }

    /// The known takers, emptiest first.
    fn ranked(&self) -> Vec<(NodeId, DeviceFreeSpace)> {
        let mut ranked = Vec::from_iter(
            self.takers()
                .into_iter()
                .filter_map(|(node, device)| Some((node, device.free_space()?))),
        );
        ranked.sort_by_key(|(_, free_space)| Reverse((free_space.spare_bytes, free_space.garbage_bytes)));
        ranked
    }

    /// The fullest device that a new chunk cannot do without.
    pub(super) fn deciding(&self) -> Option<DeviceFreeSpace> {
        Some(self.ranked().iter().take(*self.copies.start()).next_back()?.1)
    }

    /// `None` while the cleaner of `node` must not work.
    #[must_use]
    pub fn cleaning_need(&self, node: NodeId, leader: NodeId, is_resting: bool) -> Option<CleaningNeed> {
        let mut cleaners = self.ranked();
        let has_handoff_node = cleaners
            .iter()
            .any(|(node, _)| !self.replicas.iter().any(|(replica, _)| replica == node));
        if has_handoff_node {
            // A replica that cleans moves old data to the handoff node. That gains space only while the replica is the fuller one.
            cleaners.drain(..cleaners.len() - 1);
        }
        let urges = |rank: usize, free_space: &DeviceFreeSpace| {
            free_space.shortage() > Shortage::None
                && (rank < *self.copies.start()
                    || free_space.garbage_bytes >= free_space.capacity_bytes / URGING_GARBAGE_PARTS)
        };
        let short = cleaners
            .iter()
            .enumerate()
            .filter(|(rank, (_, free_space))| urges(*rank, free_space));
        let short = Vec::from_iter(short.map(|(_, (_, free_space))| *free_space));
        // A silent or full replica has the old chunks, but would not get the new ones.
        let loses_copies = has_handoff_node
            || self.replicas.iter().any(|(_, device)| {
                device
                    .free_space()
                    .is_none_or(|free_space| free_space.spare_bytes == 0)
            });
        if short.is_empty() && loses_copies {
            return None;
        }
        // A node knows only its own garbage. The order must seldom change, or two nodes would move the same bytes.
        let wanted_bytes = short
            .iter()
            .map(|free_space| free_space.garbage_bytes / 2)
            .max()
            .unwrap_or(0);
        cleaners.sort_by_key(|(node, free_space)| {
            let is_desperate = short.contains(free_space)
                && free_space.shortage() == Shortage::Exhausted
                && free_space.is_worth_waiting();
            (
                !is_desperate,
                free_space.garbage_bytes < wanted_bytes,
                *node != leader,
                *node,
            )
        });
        cleaners.truncate(cleaners.iter().position(|(cleaner, _)| *cleaner == node)?);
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

/// How much data fits on devices of these sizes.
pub(super) fn fitting_bytes(mut sizes: Vec<u64>, copies: &RangeInclusive<usize>) -> u64 {
    sizes.sort_unstable_by_key(|bytes| std::cmp::Reverse(*bytes));
    // The largest devices take one copy each. The other copies must fit on the rest.
    let without_largest = |largest: usize| {
        let rest = sizes.iter().skip(largest).copied().fold(0, u64::saturating_add);
        rest / (copies.end() - largest) as u64
    };
    let with_all_copies = (0..*copies.end()).map(without_largest).min();
    // With fewer devices than fsync needs, applications wait. They do not lack space.
    let with_needed_copies = sizes.iter().take(*copies.start()).min().copied();
    with_all_copies.max(with_needed_copies).unwrap_or(0)
}

#[cfg(test)]
mod tests;
