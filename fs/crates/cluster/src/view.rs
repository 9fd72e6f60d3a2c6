//! What the leader reports about all nodes, and how much space follows from that.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use bramble_backend::ClusterSpace;
use bramble_proto::{NodeReport, NodeStats};
use raftstore::meta::{NodeId, PLACEMENT_GROUPS};

use super::leader::session_timer::SESSION_TIMEOUT;

/// Space that an unknown device is presumed to have: enough for the writes until its node reports.
const PRESUMED_BYTES: u64 = 256 << 20;

/// The leader's last reports about all nodes.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    /// One report for each member.
    pub nodes: Vec<NodeReport>,
    /// When they arrived, on this node's monotonic clock; `None` before the first answer.
    pub at: Option<Duration>,
    /// Since when the reports say that the leader has never heard from a node.
    unheard_since: BTreeMap<NodeId, Duration>,
}

impl ClusterView {
    /// The view after new reports.
    pub(super) fn updated(&self, mut nodes: Vec<NodeReport>, now: Duration) -> Self {
        let mut unheard_since = BTreeMap::new();
        // After an outage, the other nodes need their time to reach the leader again.
        let is_recent = self.at.is_some_and(|at| now < at + SESSION_TIMEOUT);
        for node in &mut nodes {
            // For a starting node, older leaders report nothing but zeros.
            node.stats.take_if(|stats| *stats == NodeStats::default());
            if node.silent_ms.is_none() {
                let since = self.unheard_since.get(&node.node_id).filter(|_| is_recent);
                unheard_since.insert(node.node_id, since.copied().unwrap_or(now));
            }
        }
        Self {
            nodes,
            at: Some(now),
            unheard_since,
        }
    }

    /// The statistics of a node that takes chunks.
    pub(super) fn stats_of(&self, node: NodeId) -> Option<&NodeStats> {
        let report = self.nodes.iter().find(|report| report.node_id == node)?;
        report.stats.as_ref().filter(|_| !self.is_silent(report))
    }

    /// How many of `nodes` take chunks.
    pub(super) fn answering(&self, nodes: &[NodeId]) -> usize {
        self.nodes
            .iter()
            .filter(|node| nodes.contains(&node.node_id) && !self.is_silent(node))
            .count()
    }

    /// Whether the node has been silent for so long that it counts as one that takes no chunks.
    fn is_silent(&self, node: &NodeReport) -> bool {
        self.silence(node) >= Some(SESSION_TIMEOUT)
    }

    /// For how long the leader had not heard from the node when it sent the report.
    pub(super) fn silence(&self, node: &NodeReport) -> Option<Duration> {
        let unheard = || self.at?.checked_sub(*self.unheard_since.get(&node.node_id)?);
        node.silent_ms.map(Duration::from_millis).or_else(unheard)
    }
}

/// Returns the space for file data: how much fits until so many nodes are full that a chunk finds no
/// majority. A full node lacks the chunks that do not fit, until it has space again. `held` says how many
/// placement groups each node holds. A node without any does not limit the space.
pub(super) fn space_of(
    view: &ClusterView,
    held: &BTreeMap<NodeId, u32>,
    replicas: u32,
    reserve_percent: u8,
) -> ClusterSpace {
    let is_silent = |node: &&NodeReport| view.is_silent(node);
    let has_data = |node: &&NodeReport| held.is_empty() || held.contains_key(&node.node_id);
    let holders = || view.nodes.iter().filter(has_data);
    let all = holders().count();
    let silent = holders().filter(is_silent).count();
    let copies = usize::try_from(replicas)
        .unwrap_or(usize::MAX)
        .clamp(1, all.max(1));
    let may_be_full = ((copies - 1) / 2).saturating_sub(silent);
    // Converts bytes on one node into bytes of all data, of which the node holds only a part.
    let to_all_data = |node: NodeId, bytes: u64| {
        let data = match held.get(&node) {
            Some(groups) => u128::from(bytes) * u128::from(PLACEMENT_GROUPS) / u128::from(*groups),
            None => u128::from(bytes) * all as u128 / copies as u128,
        };
        u64::try_from(data).unwrap_or(u64::MAX)
    };
    // Each entry has the capacity and the available space of the same node.
    let mut devices: Vec<ClusterSpace> = holders()
        .filter(|node| !is_silent(node))
        .filter_map(|node| Some((node.node_id, node.stats.as_ref()?)))
        .map(|(node, stats)| {
            let device = without_reserve(stats, reserve_percent);
            ClusterSpace {
                capacity_bytes: to_all_data(node, device.capacity_bytes),
                available_bytes: to_all_data(node, device.available_bytes),
            }
        })
        .collect();
    devices.sort_by_key(|device| device.available_bytes);
    // A new leader does not know all devices yet. An unknown one counts as the roomiest, and never as full.
    let unknown = all - silent - devices.len();
    let roomiest = devices.last().copied().unwrap_or_default();
    match devices.get(may_be_full) {
        Some(device) => *device,
        None if unknown > 0 => ClusterSpace {
            capacity_bytes: roomiest.capacity_bytes.max(PRESUMED_BYTES),
            available_bytes: roomiest.available_bytes.max(PRESUMED_BYTES),
        },
        None => ClusterSpace::default(),
    }
}

fn without_reserve(stats: &NodeStats, reserve_percent: u8) -> ClusterSpace {
    let reserve = stats.capacity_bytes / 100 * u64::from(reserve_percent);
    ClusterSpace {
        capacity_bytes: stats.capacity_bytes - reserve,
        available_bytes: stats
            .available_bytes
            .saturating_add(stats.garbage_bytes)
            .min(stats.capacity_bytes)
            .saturating_sub(reserve),
    }
}

/// Returns the space for file data if each of the `storing` nodes can take any chunk. `copies` reaches from those that
/// fsync needs to those that a chunk should have.
pub(super) fn space_with_stand_ins(
    view: &ClusterView,
    storing: &[NodeId],
    copies: RangeInclusive<usize>,
    reserve_percent: u8,
) -> ClusterSpace {
    let answering = view
        .nodes
        .iter()
        .filter(|node| storing.contains(&node.node_id) && !view.is_silent(node));
    let devices: Vec<_> = answering
        .map(|node| Some(without_reserve(node.stats.as_ref()?, reserve_percent)))
        .collect();
    let total = |bytes_of: fn(ClusterSpace) -> u64| {
        let bytes = || devices.iter().map(|device| device.map(bytes_of));
        // As in `space_of`, an unknown device counts as the roomiest.
        let presumed = bytes().flatten().fold(PRESUMED_BYTES, u64::max);
        fitting_bytes(bytes().map(|bytes| bytes.unwrap_or(presumed)).collect(), &copies)
    };
    ClusterSpace {
        capacity_bytes: total(|device| device.capacity_bytes),
        available_bytes: total(|device| device.available_bytes),
    }
}

/// Returns the space for file data on at most two `homes` beside nodes without data.
/// A witness counts only while a home is away. A full home cannot take its chunks back from the witness.
pub(super) fn space_with_witness(
    view: &ClusterView,
    homes: &[NodeId],
    witnesses: &[NodeId],
    reserve_percent: u8,
) -> ClusterSpace {
    let mut space = space_with_stand_ins(view, homes, 2..=2, reserve_percent);
    if view.answering(homes) < 2 && view.answering(witnesses) > 0 {
        let lent = space_with_stand_ins(view, witnesses, 1..=1, reserve_percent);
        // Without any home, programs wait. They do not lack space.
        if view.answering(homes) == 0 {
            return lent;
        }
        space.available_bytes = space.available_bytes.min(lent.available_bytes);
    }
    space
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
    // With fewer devices than fsync needs, programs wait. They do not lack space.
    let with_needed_copies = sizes.iter().take(*copies.start()).min().copied();
    with_all_copies.max(with_needed_copies).unwrap_or(0)
}

#[cfg(test)]
mod tests;
