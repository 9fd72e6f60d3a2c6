//! Predicts the space and the fault tolerance of a cluster, before a command changes its nodes.
//!
//! `join`, `node rm` and `node set` can leave a cluster too small for its data. So the leader first builds a
//! [`ClusterPlan`] of the present nodes, from the statistics that each sends it every second. It derives a
//! second plan with the change, and asks both how much data fits and how many nodes may fail. It then refuses
//! the command, or shows the forecast to the administrator.
//!
//! The data *fits* if the devices can hold all copies of the live chunks and of the space that files have
//! reserved. Overwritten data (garbage) and snapshots that expire by themselves do not count, because their
//! space is freed when it is needed. If a device with data has not reported its size, the space is unknown,
//! and no bytes count as missing.
//!
//! Chunks, the immutable pieces of file data, are spread evenly over a fixed number of *placement groups*,
//! and each node stores whole groups. So the size of all data is estimated as one node's bytes per group,
//! times the number of groups. A *witness* is a node that votes, but keeps no data.
//!
//! A plan is an estimate, and reserves no space. It does not decide whether a removal is safe: for that, the
//! leader asks whether the remaining nodes have all their chunks (`server/removal.rs`).

use bramble_base::human::human_bytes;
use bramble_chunk::roles::{self, DATA_NODES_MIN};
use bramble_chunk::store::StoreOptions;
use bramble_data_dir::config::ResourceLimits;
use raftstore::disk::Space;
use raftstore::kv::KvError;
use raftstore::meta::{PLACEMENT_GROUPS, Reader};

use crate::leader::liveness::Liveness;
use crate::leader::membership::voters_wanted;
use crate::space::fitting_bytes;

/// One node of a [`ClusterPlan`].
#[derive(Debug, Clone)]
pub(crate) struct PlannedNode {
    pub(crate) name: String,
    pub(crate) keeps_data: bool,
    pub(crate) is_live: bool,
    /// The space that its device has for chunks, including the chunks that it stores now. `None` if the node
    /// has not reported to this leader.
    pub(crate) chunk_space_bytes: Option<u64>,
}

/// The nodes of a cluster as they are, or as they will be.
#[derive(Debug, Clone)]
pub(crate) struct ClusterPlan {
    nodes: Vec<PlannedNode>,
    /// How many copies a chunk should have.
    replicas: usize,
    /// The size of one copy of all live chunks.
    data_bytes: u64,
    /// The same on the node that stores them in the least space. A new node compresses, so it needs no more.
    compressed_bytes: u64,
    /// Space that files have reserved, but not written yet.
    reserved_bytes: u64,
}

/// Takes the devices with data and their sizes. If there are exactly three, returns the one that is less than
/// half as large as each other. With three devices, every chunk belongs on each of them. So the small one
/// limits how much data gets all its copies, and the cluster protects more data if that node is a witness.
pub fn small_third<T: Copy>(devices: impl IntoIterator<Item = (T, u64)>) -> Option<T> {
    let mut devices: Vec<(T, u64)> = devices.into_iter().collect();
    devices.sort_by_key(|(_, bytes)| *bytes);
    match devices[..] {
        [(node, smallest), (_, second), _] if smallest < second / 2 => Some(node),
        _ => None,
    }
}

impl ClusterPlan {
    /// The cluster as it is now. Leaves out temporary nodes, whose stores are only in memory, and the nodes
    /// that are being removed. `subject`, the node that the command is about, stays even if it is being
    /// removed.
    pub(crate) fn present(reader: &Reader, liveness: &Liveness, subject: &str) -> Result<Self, KvError> {
        let table = reader.placement_table()?;
        let without_data = roles::names_without_data(reader)?;

        // Measures the live bytes of one placement group on each node. The largest figure counts, because a
        // node without compression stores the data in that size. Nodes that have all their chunks (complete)
        // are kept apart from those that may lack some (partial).
        let mut complete_group_bytes: Option<u64> = None;
        let mut partial_group_bytes: Option<u64> = None;
        let mut least_group_bytes = u64::MAX;
        let mut reports = Vec::new();
        for node in reader.nodes()?.into_iter().filter(|node| !node.is_temporary()) {
            let stats = liveness
                .last_keep_alive(node.id)
                .map(|last| last.stats)
                .filter(|stats| stats.capacity_bytes > 0);
            let groups = table
                .iter()
                .filter(|replicas| replicas.contains(&node.id))
                .count() as u64;
            if let Some(stats) = stats
                && groups > 0
                && liveness.may_be_live(node.id)
                && let Some(pack_bytes) = stats.pack_bytes
            {
                let reusable_bytes = stats.garbage_bytes.saturating_add(stats.expiring_bytes);
                let bytes = pack_bytes.saturating_sub(reusable_bytes) / groups;
                if stats.chunks_complete {
                    complete_group_bytes = complete_group_bytes.max(Some(bytes));
                    least_group_bytes = least_group_bytes.min(bytes);
                } else {
                    partial_group_bytes = partial_group_bytes.max(Some(bytes));
                }
            }
            reports.push((node, stats, groups));
        }

        // A starting node does not report its packs (the files that hold its chunks). If no node has, the sum
        // of the files stands in, although it lacks snapshots and counts clones twice.
        let all_groups = u64::from(PLACEMENT_GROUPS);
        let data_bytes = match complete_group_bytes.or(partial_group_bytes) {
            Some(bytes) => bytes.saturating_mul(all_groups),
            None => reader.usage()?.allocated_bytes,
        };

        let options = StoreOptions {
            reserve_percent: ResourceLimits::default().reserve_percent,
            ..StoreOptions::default()
        };
        reports.retain(|(node, ..)| !node.leaving || node.name == subject);
        let nodes = reports.into_iter().map(|(node, stats, groups)| PlannedNode {
            keeps_data: !without_data.contains(&node.name),
            is_live: liveness.may_be_live(node.id),
            chunk_space_bytes: stats.map(|stats| {
                let pack_bytes = stats.pack_bytes.unwrap_or(data_bytes / all_groups * groups);
                let space = Space {
                    capacity_bytes: stats.capacity_bytes,
                    available_bytes: stats.available_bytes,
                };
                // Passing all packs as garbage makes the present chunks count as free.
                options.free_space(space, pack_bytes, false).free_bytes()
            }),
            name: node.name,
        });

        Ok(Self {
            nodes: nodes.collect(),
            replicas: reader.cluster()?.map_or(1, |cluster| cluster.replicas as usize),
            data_bytes,
            // If no node is complete, `least_group_bytes` is still `u64::MAX`, and `data_bytes` stands in.
            compressed_bytes: least_group_bytes.saturating_mul(all_groups).min(data_bytes),
            reserved_bytes: reader.claimed_bytes()?,
        })
    }

    pub(crate) fn node(&self, name: &str) -> Option<&PlannedNode> {
        self.nodes.iter().find(|node| node.name == name)
    }

    /// This plan without the node `name`.
    pub(crate) fn without(&self, name: &str) -> Self {
        let mut plan = self.clone();
        plan.nodes.retain(|node| node.name != name);
        plan
    }

    /// This plan with `node`, which replaces any node of the same name.
    pub(crate) fn with(&self, node: PlannedNode) -> Self {
        let mut plan = self.without(&node.name);
        plan.nodes.push(node);
        plan
    }

    pub(crate) fn data_nodes(&self) -> impl Iterator<Item = &PlannedNode> {
        self.nodes.iter().filter(|node| node.keeps_data)
    }

    /// Whether so few nodes keep data that a witness would have to keep the second copy of everything.
    pub(crate) fn lacks_data_nodes(&self) -> bool {
        self.data_nodes().count() < DATA_NODES_MIN.min(self.nodes.len())
    }

    /// The copies that each chunk gets. No node keeps more than one.
    fn copies(&self) -> usize {
        self.replicas.min(self.data_nodes().count())
    }

    /// How much data fits with all its copies. `None` if the size of a device is unknown.
    fn space_bytes(&self) -> Option<u64> {
        let free_spaces: Option<Vec<u64>> = self.data_nodes().map(|node| node.chunk_space_bytes).collect();
        Some(fitting_bytes(free_spaces?, &(self.copies()..=self.copies())))
    }

    /// How much of the data and the reservations does not fit with all its copies. 0 if the space is unknown.
    pub(crate) fn missing_bytes(&self) -> u64 {
        self.space_bytes().map_or(0, |space| {
            self.data_bytes
                .saturating_add(self.reserved_bytes)
                .saturating_sub(space)
        })
    }

    /// How much more space a joining node needs for its share of the data. The newcomer is not blamed for
    /// bytes that would be missing even if its device were unlimited, or if it did not join.
    pub(crate) fn newcomer_shortfall_bytes(mut self, newcomer: PlannedNode) -> u64 {
        self.data_bytes = self.compressed_bytes;
        if self.node(&newcomer.name).is_some() {
            // The newcomer replaces a dead node of its name. Reservations must not prevent that, because the
            // real data needs its copies first.
            self.reserved_bytes = 0;
        }

        // The same join with an unlimited device shows what is missing for other reasons.
        let ample = self.with(PlannedNode {
            chunk_space_bytes: Some(u64::MAX),
            ..newcomer.clone()
        });
        let unavoidable_bytes = ample
            .missing_bytes()
            .max(self.without(&newcomer.name).missing_bytes());
        self.with(newcomer)
            .missing_bytes()
            .saturating_sub(unavoidable_bytes)
    }

    /// How many nodes may fail at once, so that a majority of the voters and one copy of each chunk remain.
    fn failures_max(&self) -> usize {
        let voters = voters_wanted(self.nodes.len(), self.data_nodes().count());
        (voters.saturating_sub(1) / 2).min(self.copies().saturating_sub(1))
    }

    /// The node that had better be a witness, by the rule of the function `small_third` above.
    pub(crate) fn small_third(&self) -> Option<&PlannedNode> {
        let free_spaces: Option<Vec<_>> = self
            .data_nodes()
            .map(|node| Some((node, node.chunk_space_bytes?)))
            .collect();
        small_third(free_spaces?)
    }

    fn describe(&self) -> String {
        let space = self.space_bytes().map_or_else(
            || "unknown space".into(),
            |bytes| format!("space for {}", human_bytes(bytes)),
        );
        let copies = match self.copies() {
            1 => "one copy".into(),
            copies => format!("{copies} copies"),
        };

        let away = self.nodes.iter().filter(|node| !node.is_live).count();
        let failures = match self.failures_max().saturating_sub(away) {
            0 => "No node may fail".into(),
            1 => "Any one node may fail".into(),
            failures => format!("Any {failures} nodes may fail"),
        };
        format!("{space} in {copies}. {failures}.")
    }

    /// Tells the administrator what changes from this plan to `after`.
    pub(crate) fn forecast(&self, after: &Self) -> String {
        let mut text = format!(
            "The data takes {}.\nNow:        {}\nAfterwards: {}",
            human_bytes(self.data_bytes),
            self.describe(),
            after.describe()
        );

        if let Some(small) = after.small_third() {
            let witness = after.with(PlannedNode {
                keeps_data: false,
                ..small.clone()
            });
            text += &format!(
                "\nWith `bramble node set {} --data none`: {}",
                small.name,
                witness.describe()
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A size of 0 is a node without data.
    fn plan(sizes_gib: &[u64]) -> ClusterPlan {
        let node = |(number, gib): (usize, &u64)| PlannedNode {
            name: format!("pi{number}"),
            keeps_data: *gib > 0,
            is_live: true,
            chunk_space_bytes: Some(gib << 30),
        };
        ClusterPlan {
            nodes: sizes_gib.iter().enumerate().map(node).collect(),
            replicas: 3,
            data_bytes: 70 << 30,
            compressed_bytes: 70 << 30,
            reserved_bytes: 0,
        }
    }

    #[test]
    fn the_table_in_the_manual_is_true() {
        let manual = include_str!("../../../../docs/CLUSTER-SIZES.md");
        for nodes in 1..=12 {
            let (alone, witnessed) = (
                plan(&vec![120; nodes]),
                plan(&[vec![120; nodes], vec![0]].concat()),
            );
            let with_witness = if witnessed.lacks_data_nodes() {
                "refused".into()
            } else {
                witnessed.failures_max().to_string()
            };
            let space_gib = alone.space_bytes().unwrap() >> 30;
            let row = format!(
                "| {nodes} | {space_gib} GB | {} | {} | {with_witness} |",
                alone.copies(),
                alone.failures_max()
            );
            assert!(manual.contains(&row), "{row}");
        }
    }

    #[test]
    fn a_newcomer_needs_room_only_for_data_that_the_others_cannot_take() {
        let lacking_gib = |sizes: &[u64]| {
            let plan = plan(sizes);
            plan.clone().newcomer_shortfall_bytes(plan.nodes[0].clone()) >> 30
        };
        assert_eq!(lacking_gib(&[60, 100, 100]), 10);
        for sizes in [
            &[70, 100, 100][..],
            &[1, 100, 100, 100],
            &[100, 60, 100],
            &[1, 60, 60, 60],
            &[0, 100, 100],
        ] {
            assert_eq!(lacking_gib(sizes), 0, "{sizes:?}");
        }
    }

    #[test]
    fn a_forecast_names_missing_space_and_a_small_third_device() {
        let four = plan(&[60, 60, 60, 60]);
        assert_eq!(
            (four.missing_bytes(), four.without("pi0").missing_bytes()),
            (0, 10 << 30)
        );
        assert!(!four.forecast(&four.without("pi0")).contains("--data none"));
        assert!(
            four.forecast(&plan(&[500, 30, 500]))
                .contains("node set pi1 --data none`: space for 500")
        );
    }
}
