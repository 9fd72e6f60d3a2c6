//! Computes the space and the safety of a cluster, before a command changes its nodes.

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

#[derive(Debug, Clone)]
pub(crate) struct PlannedNode {
    pub(crate) name: String,
    pub(crate) keeps_data: bool,
    pub(crate) is_live: bool,
    /// The chunks that its device has, and those that still fit. `None` if it has not reported to this leader.
    pub(crate) free_bytes: Option<u64>,
}

/// The nodes of a cluster as they are, or as they will be.
#[derive(Debug, Clone)]
pub(crate) struct ClusterPlan {
    nodes: Vec<PlannedNode>,
    replicas: usize,
    /// One copy of all chunks.
    data_bytes: u64,
    /// The same on the node that stores them in the least space. A new node compresses, so it needs no more.
    compressed_bytes: u64,
    reserved_bytes: u64,
}

/// Of exactly three devices with data: the one that is less than half as large as each other. Every chunk belongs on it,
/// so the cluster protects more data if its node is a witness.
pub fn small_third<T: Copy>(devices: impl IntoIterator<Item = (T, u64)>) -> Option<T> {
    let mut devices = Vec::from_iter(devices);
    devices.sort_by_key(|(_, bytes)| *bytes);
    match devices[..] {
        [(node, smallest), (_, second), _] if smallest < second / 2 => Some(node),
        _ => None,
    }
}

impl ClusterPlan {
    /// Leaves out the nodes that are leaving, except `subject`.
    pub(crate) fn present(reader: &Reader, liveness: &Liveness, subject: &str) -> Result<Self, KvError> {
        let (table, without_data) = (reader.placement_table()?, roles::names_without_data(reader)?);
        let mut reports = Vec::new();
        // By the nodes that may lack chunks, and by those that have all. The largest figure counts, because a node
        // without compression stores the data in that size.
        let (mut group_bytes, mut least_group_bytes) = ([None; 2], u64::MAX);
        for node in reader.nodes()?.into_iter().filter(|node| !node.is_temporary()) {
            let stats = liveness
                .last_keep_alive(node.id)
                .map(|last| last.stats)
                .filter(|stats| stats.capacity_bytes > 0);
            let groups = table
                .iter()
                .filter(|replicas| replicas.contains(&node.id))
                .count() as u64;
            if let Some(stats) = stats.filter(|_| groups > 0 && liveness.may_be_live(node.id))
                && let Some(pack_bytes) = stats.pack_bytes
            {
                let largest = &mut group_bytes[usize::from(stats.chunks_complete)];
                let reusable_bytes = stats.garbage_bytes.saturating_add(stats.expiring_bytes);
                let bytes = pack_bytes.saturating_sub(reusable_bytes) / groups;
                *largest = Some(bytes).max(*largest);
                if stats.chunks_complete {
                    least_group_bytes = least_group_bytes.min(bytes);
                }
            }
            reports.push((node, stats, groups));
        }
        // The sum of the files lacks snapshots, and counts clones twice. But a starting node does not report its packs.
        let all_groups = u64::from(PLACEMENT_GROUPS);
        let data_bytes = match group_bytes[1].or(group_bytes[0]) {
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
            free_bytes: stats.map(|stats| {
                let pack_bytes = stats.pack_bytes.unwrap_or(data_bytes / all_groups * groups);
                let space = Space {
                    capacity_bytes: stats.capacity_bytes,
                    available_bytes: stats.available_bytes,
                };
                options.free_space(space, pack_bytes, false).free_bytes()
            }),
            name: node.name,
        });
        Ok(Self {
            nodes: nodes.collect(),
            replicas: reader.cluster()?.map_or(1, |cluster| cluster.replicas as usize),
            data_bytes,
            compressed_bytes: least_group_bytes.saturating_mul(all_groups).min(data_bytes),
            reserved_bytes: reader.claimed_bytes()?,
        })
    }

    pub(crate) fn node(&self, name: &str) -> Option<&PlannedNode> {
        self.nodes.iter().find(|node| node.name == name)
    }

    pub(crate) fn without(&self, name: &str) -> Self {
        let mut plan = self.clone();
        plan.nodes.retain(|node| node.name != name);
        plan
    }

    pub(crate) fn with(&self, node: PlannedNode) -> Self {
        let mut plan = self.without(&node.name);
        plan.nodes.push(node);
        plan
    }

    pub(crate) fn data_nodes(&self) -> impl Iterator<Item = &PlannedNode> {
        self.nodes.iter().filter(|node| node.keeps_data)
    }

    /// Whether a witness would have to keep the second copy of everything.
    pub(crate) fn lacks_data_nodes(&self) -> bool {
        self.data_nodes().count() < DATA_NODES_MIN.min(self.nodes.len())
    }

    fn copies(&self) -> usize {
        self.replicas.min(self.data_nodes().count())
    }

    /// The data that fits with all its copies.
    fn space_bytes(&self) -> Option<u64> {
        let free_spaces: Option<Vec<u64>> = self.data_nodes().map(|node| node.free_bytes).collect();
        Some(fitting_bytes(free_spaces?, &(self.copies()..=self.copies())))
    }

    /// How much of the data finds no free space with all its copies.
    pub(crate) fn missing_bytes(&self) -> u64 {
        self.space_bytes().map_or(0, |space| {
            self.data_bytes
                .saturating_add(self.reserved_bytes)
                .saturating_sub(space)
        })
    }

    /// How much more space a joining node needs for its share. A shortage of the other devices does not count.
    pub(crate) fn lacking_bytes(mut self, newcomer: PlannedNode) -> u64 {
        self.data_bytes = self.compressed_bytes;
        if self.node(&newcomer.name).is_some() {
            // Bytes that nobody has written must not keep a dead node from being replaced.
            self.reserved_bytes = 0;
        }
        let ample = self.with(PlannedNode {
            free_bytes: Some(u64::MAX),
            ..newcomer.clone()
        });
        let unavoidable_bytes = ample
            .missing_bytes()
            .max(self.without(&newcomer.name).missing_bytes());
        self.with(newcomer)
            .missing_bytes()
            .saturating_sub(unavoidable_bytes)
    }

    fn failures_max(&self) -> usize {
        let voters = voters_wanted(self.nodes.len(), self.data_nodes().count());
        (voters.saturating_sub(1) / 2).min(self.copies().saturating_sub(1))
    }

    pub(crate) fn small_third(&self) -> Option<&PlannedNode> {
        let free_spaces: Option<Vec<_>> = self
            .data_nodes()
            .map(|node| Some((node, node.free_bytes?)))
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
            free_bytes: Some(gib << 30),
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
            plan.clone().lacking_bytes(plan.nodes[0].clone()) >> 30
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
