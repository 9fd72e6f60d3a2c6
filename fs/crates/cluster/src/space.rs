//! The model of space: what the room of all devices means for `df`, writers and the cleaner.
//!
//! All functions are pure. docs/design/space.md gives the reasons.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use bramble_backend::ClusterSpace;
use bramble_chunk::CleaningNeed;
use bramble_chunk::store::{DeviceRoom, Shortage};
use raftstore::meta::NodeId;

/// Space that an unknown device is presumed to have: enough for the writes until its node reports.
const PRESUMED_BYTES: u64 = 256 << 20;
/// A device that writes can do without urges the cleaner only if one part in this many is garbage. Otherwise one small,
/// full device would wear out all others.
const URGING_GARBAGE_PARTS: u64 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeviceReport {
    Known(DeviceRoom),
    /// The node or its leader has just started.
    Unknown,
    Absent,
}

impl DeviceReport {
    fn room(self) -> Option<DeviceRoom> {
        match self {
            Self::Known(room) => Some(room),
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
        others.sort_by_key(|(_, device)| Reverse(device.room().map_or(u64::MAX, |room| room.free_bytes())));
        others.truncate(self.copies.start().saturating_sub(takers.len()));
        takers.extend(others);
        takers
    }

    #[must_use]
    pub fn space(&self) -> ClusterSpace {
        let fitting = |nodes: &[(NodeId, DeviceReport)], bytes_of: fn(&DeviceRoom) -> u64| {
            let known = nodes.iter().filter_map(|(_, device)| device.room());
            let roomiest = known.map(|room| bytes_of(&room)).fold(PRESUMED_BYTES, u64::max);
            let sizes = nodes.iter().map(|(_, device)| match device {
                DeviceReport::Known(room) => bytes_of(room),
                DeviceReport::Unknown => roomiest,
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
        let do_enough = |takes: fn(DeviceRoom) -> bool| {
            let taking = takers
                .iter()
                .filter(|(_, device)| device.room().is_none_or(takes));
            taking.count() >= needed
        };
        let available_bytes = fitting(&takers, DeviceRoom::free_bytes);
        let lasting_bytes = fitting(&self.replicas, DeviceRoom::free_bytes);
        ClusterSpace {
            capacity_bytes: fitting(sized, |room| room.capacity_bytes),
            available_bytes,
            lasting_bytes,
            expiring_bytes: fitting(&takers, DeviceRoom::offered_bytes) - available_bytes,
            lasting_expiring_bytes: fitting(&self.replicas, DeviceRoom::offered_bytes) - lasting_bytes,
            uncommitted_bytes: 0,
            is_presumed: self.ranked().len() < needed,
            is_estimated: self.is_estimated,
            takes_small_files: do_enough(|room| room.takes_small_files),
            takes_overwrites: do_enough(|room| room.takes_overwrites),
            takes_changes: do_enough(|room| room.takes_changes),
            takes_locks: do_enough(|room| room.takes_locks),
            overwrite_limit_bytes_per_s: self.deciding().and_then(|room| room.overwrite_bytes_per_s_max()),
        }
    }

    /// The known takers, roomiest first.
    fn ranked(&self) -> Vec<(NodeId, DeviceRoom)> {
        let mut ranked = Vec::from_iter(
            self.takers()
                .into_iter()
                .filter_map(|(node, device)| Some((node, device.room()?))),
        );
        ranked.sort_by_key(|(_, room)| Reverse((room.spare_bytes, room.garbage_bytes)));
        ranked
    }

    /// The fullest device that a new chunk cannot do without.
    pub(super) fn deciding(&self) -> Option<DeviceRoom> {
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
            // A replica that cleans moves old data to the handoff node. That gains room only while the replica is the fuller one.
            cleaners.drain(..cleaners.len() - 1);
        }
        let urges = |rank: usize, room: &DeviceRoom| {
            room.shortage() > Shortage::None
                && (rank < *self.copies.start()
                    || room.garbage_bytes >= room.capacity_bytes / URGING_GARBAGE_PARTS)
        };
        let short = cleaners
            .iter()
            .enumerate()
            .filter(|(rank, (_, room))| urges(*rank, room));
        let short = Vec::from_iter(short.map(|(_, (_, room))| *room));
        // A silent or full replica has the old chunks, but would not get the new ones.
        let loses_copies = has_handoff_node
            || self
                .replicas
                .iter()
                .any(|(_, device)| device.room().is_none_or(|room| room.spare_bytes == 0));
        if short.is_empty() && loses_copies {
            return None;
        }
        // A node knows only its own garbage. The order must seldom change, or two nodes would move the same bytes.
        let wanted_bytes = short.iter().map(|room| room.garbage_bytes / 2).max().unwrap_or(0);
        cleaners.sort_by_key(|(node, room)| {
            let is_desperate =
                short.contains(room) && room.shortage() == Shortage::Exhausted && room.is_worth_waiting();
            (
                !is_desperate,
                room.garbage_bytes < wanted_bytes,
                *node != leader,
                *node,
            )
        });
        cleaners.truncate(cleaners.iter().position(|(cleaner, _)| *cleaner == node)?);
        Some(CleaningNeed {
            earlier_cleaners: cleaners.into_iter().map(|(node, _)| node).collect(),
            shortage: short
                .iter()
                .map(DeviceRoom::shortage)
                .max()
                .unwrap_or(Shortage::None),
            urgency: short.iter().map(DeviceRoom::urgency).fold(0.0, f64::max),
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
