//! Decides which nodes store which chunks. All functions are pure.
//!
//! A chunk is an immutable piece of file data. Its name selects one of a fixed number of *placement groups*,
//! and a table in the replicated state lists the nodes of each group, its *replicas*. `reconcile.rs` asks for
//! the [`changes`] of that table, and commits them. The nodes then copy the chunks. A plan itself deletes
//! nothing, even if it replaces all nodes of a group: a former replica keeps its copy until all new ones have
//! confirmed theirs.
//!
//! Each node should hold a *share* of the groups that matches the size of its device, so that all devices
//! fill up at about the same time. But each change moves data. So the plan begins with the present table, and
//! changes as little as it can:
//!
//! 1. It removes the nodes that may not hold chunks any more.
//! 2. It brings each group to the wanted number of replicas. It adds the nodes that are furthest below their
//!    shares, or removes those furthest above.
//! 3. It moves single replicas from nodes above their shares to nodes below, while that gains enough.
//! 4. A new chunk travels along its group's nodes as a chain. In the groups that change anyway, the plan
//!    spreads the first position of the chains evenly.
//!
//! No group has a node twice. With the same nodes and sizes, a second run changes nothing. A device's weight
//! changes with what other processes store on it. Small changes move nothing, because similar weights count
//! as equal, and a move must gain more than [`GAIN_MIN`].
//!
//! The parameter `replicas` is the number of nodes that the cluster asks for in each group. `wanted` and
//! `copies` are that number, limited to the nodes that can hold chunks.
//!
//! Each group's change is valid by itself. So the leader may commit only some of the changes, or be replaced
//! between two of them: the next run begins with the table as it is then.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use raftstore::meta::NodeId;

/// One whole group. Shares are counted in thousandths of a group.
const GROUP: i64 = 1000;
/// A replica moves only if its node's excess is this much above that of the receiving node. With a difference
/// of one group, the move would only swap their roles. The further tenth covers the rounding of shares.
const GAIN_MIN: i64 = GROUP + GROUP / 10;

/// A node that may hold chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StorageNode {
    pub node: NodeId,
    /// The size of its device, less what other processes use. `None` while the node has not reported that to
    /// this leader.
    pub weight_bytes: Option<u64>,
}

/// Returns the nodes that get chunks: all but those for which `leaving` is true. If too few would remain for
/// all replicas, the leaving nodes all stay.
#[must_use]
pub fn eligible(
    candidates: &[StorageNode],
    leaving: impl Fn(NodeId) -> bool,
    replicas: usize,
) -> Vec<StorageNode> {
    let staying: Vec<StorageNode> = candidates
        .iter()
        .copied()
        .filter(|candidate| !leaving(candidate.node))
        .collect();
    if staying.len() >= replicas {
        staying
    } else {
        candidates.to_vec()
    }
}

/// Whether some group has too few copies, and none of them on `node`. The plan may then still add the node to
/// that group. So callers do not yet trust the node's report that it has all its chunks.
#[must_use]
pub fn is_needed(table: &[Vec<NodeId>], node: NodeId, replicas: usize) -> bool {
    table
        .iter()
        .any(|nodes| nodes.len() < replicas && !nodes.contains(&node))
}

/// Returns the new nodes of each group whose nodes change. `table[group]` has the current nodes of a group,
/// and `candidates` are the nodes that may hold chunks.
#[must_use]
pub fn changes(
    table: &[Vec<NodeId>],
    candidates: &[StorageNode],
    replicas: usize,
) -> BTreeMap<u32, Vec<NodeId>> {
    let wanted = replicas.min(candidates.len());
    if wanted == 0 {
        return BTreeMap::new();
    }

    let stays = |node: &NodeId| candidates.iter().any(|candidate| candidate.node == *node);
    let groups = table
        .iter()
        .map(|nodes| nodes.iter().copied().filter(stays).collect());
    let mut plan = PlacementPlan::new(groups.collect(), candidates, wanted);

    for group in 0..plan.groups.len() {
        plan.fill(group, wanted);
    }
    plan.balance();
    let mut groups = plan.groups;
    balance_heads(&mut groups, table, candidates);

    let changed = groups
        .into_iter()
        .enumerate()
        .filter(|(group, nodes)| table[*group] != *nodes);
    changed
        .filter_map(|(group, nodes)| Some((u32::try_from(group).ok()?, nodes)))
        .collect()
}

/// The table while it is being changed.
struct PlacementPlan {
    /// The nodes of each group.
    groups: Vec<Vec<NodeId>>,
    /// How much more each node holds than its share; negative if it holds less.
    excess: BTreeMap<NodeId, i64>,
}

impl PlacementPlan {
    fn new(groups: Vec<Vec<NodeId>>, candidates: &[StorageNode], wanted: usize) -> Self {
        let held = |node| GROUP * count(groups.iter().flatten().filter(|holder| **holder == node).count());
        let held: BTreeMap<NodeId, i64> = candidates
            .iter()
            .map(|candidate| (candidate.node, held(candidate.node)))
            .collect();
        let shares = shares(candidates, &held, count(groups.len()) * GROUP, count(wanted));
        let excess = held
            .into_iter()
            .map(|(node, held)| (node, held - shares.get(&node).copied().unwrap_or(0)))
            .collect();
        Self { groups, excess }
    }

    fn excess(&self, node: NodeId) -> i64 {
        self.excess.get(&node).copied().unwrap_or(0)
    }

    /// Counts that `node` has got this many groups, or lost them if the number is negative.
    fn add(&mut self, node: NodeId, groups: i64) {
        *self.excess.entry(node).or_default() += groups * GROUP;
    }

    /// Adds or removes nodes until the group has `wanted` nodes.
    fn fill(&mut self, group: usize, wanted: usize) {
        while self.groups[group].len() > wanted {
            let nodes = &self.groups[group];
            // Of nodes with equal excess, the last one of the chain is removed.
            let heaviest = (0..nodes.len()).max_by_key(|at| (self.excess(nodes[*at]), *at));
            let gone = self.groups[group].remove(heaviest.unwrap_or(0));
            self.add(gone, -1);
        }

        while self.groups[group].len() < wanted {
            let nodes = &self.groups[group];
            let outside = self.excess.iter().enumerate();
            let outside = outside.filter(|(_, (node, _))| !nodes.contains(node));
            // Ties between nodes with equal excess are broken in an order that rotates with the number of the
            // group, so that the same nodes do not always end up together.
            let turn = |position: usize| {
                (position + self.excess.len() - group % self.excess.len()) % self.excess.len()
            };
            let lightest = outside.min_by_key(|(position, (_, excess))| (**excess, turn(*position)));
            let Some((_, (node, _))) = lightest else { break };
            let node = *node;
            self.groups[group].push(node);
            self.add(node, 1);
        }
    }

    /// Moves single replicas until no move gains more than [`GAIN_MIN`]. This ends, because each move lowers
    /// the sum of the squares of all excesses.
    fn balance(&mut self) {
        while let Some((group, at, to)) = self.best_move() {
            let from = std::mem::replace(&mut self.groups[group][at], to);
            self.add(from, -1);
            self.add(to, 1);
        }
    }

    /// Returns the move that helps most: the group, the position in it, and the node that gets the replica.
    /// Of nodes with equal excess, the first one of the chain gives up its replica.
    fn best_move(&self) -> Option<(usize, usize, NodeId)> {
        let mut best = None;
        let mut gain = GAIN_MIN;
        for (group, nodes) in self.groups.iter().enumerate() {
            let outside = self.excess.iter().filter(|(node, _)| !nodes.contains(node));
            let lightest = outside.min_by_key(|(_, excess)| **excess);
            let heaviest = (0..nodes.len()).max_by_key(|at| (self.excess(nodes[*at]), Reverse(*at)));
            if let (Some((to, low)), Some(at)) = (lightest, heaviest)
                && self.excess(nodes[at]) - low > gain
            {
                gain = self.excess(nodes[at]) - low;
                best = Some((group, at, *to));
            }
        }
        best
    }
}

/// Returns each node's share, in thousandths of a group. `groups` is the number of all groups times
/// [`GROUP`], and each group has `copies` replicas. A node whose device size is unknown keeps what it has
/// `held`, as long as the others can take the rest.
fn shares(
    candidates: &[StorageNode],
    held: &BTreeMap<NodeId, i64>,
    groups: i64,
    copies: i64,
) -> BTreeMap<NodeId, i64> {
    let known = weights(candidates);
    let unknown = candidates
        .iter()
        .filter(|candidate| candidate.weight_bytes.is_none());
    let unknown: Vec<(NodeId, u64)> = unknown.map(|candidate| (candidate.node, 1)).collect();
    let kept = |node: &NodeId| held.get(node).copied().unwrap_or(0);
    let kept_by_all: i64 = unknown.iter().map(|(node, _)| kept(node)).sum();

    // A node can hold each group only once. If the known nodes cannot take the rest, they get all groups, and
    // the unknown nodes share what is left equally.
    let known_max = groups * count(known.len());
    let rest = groups * copies - kept_by_all;
    if rest > known_max {
        let mut shares = split(groups * copies - known_max, &unknown, groups);
        shares.extend(known.iter().map(|(node, _)| (*node, groups)));
        return shares;
    }

    let mut shares = split(rest, &known, groups);
    shares.extend(unknown.iter().map(|(node, _)| (*node, kept(node))));
    shares
}

/// Returns the nodes with a known device size, weighted by that size, the smallest first. Sizes that differ
/// by less than a tenth count as equal: two SD cards of the same type rarely have exactly the same size, and
/// no chunk should move because of that.
fn weights(candidates: &[StorageNode]) -> Vec<(NodeId, u64)> {
    let known = candidates
        .iter()
        .filter_map(|candidate| Some((candidate.node, candidate.weight_bytes?.max(1))));
    let mut known: Vec<(NodeId, u64)> = known.collect();
    known.sort_by_key(|(node, bytes)| (*bytes, *node));

    let mut alike = 0;
    // Each size within a tenth of the last distinct size, `alike`, is rounded down to that.
    for (_, bytes) in &mut known {
        if *bytes - alike >= alike / 10 {
            alike = *bytes;
        }
        *bytes = alike;
    }
    known
}

/// Splits `total` by weight. `weights` must be in ascending order, and no node gets more than `max`.
fn split(total: i64, weights: &[(NodeId, u64)], max: i64) -> BTreeMap<NodeId, i64> {
    let mut shares = BTreeMap::new();
    let mut left = total;
    let mut weight_left: u128 = weights.iter().map(|(_, weight)| u128::from(*weight)).sum();

    // The largest comes first: what exceeds its maximum goes to the others.
    for (node, weight) in weights.iter().rev() {
        let weight = u128::from(*weight);
        let part = u128::try_from(left).unwrap_or(0) * weight / weight_left.max(1);
        let share = i64::try_from(part).unwrap_or(max).min(max);
        shares.insert(*node, share);
        left -= share;
        weight_left -= weight;
    }
    shares
}

/// Converts a number to the signed type of shares.
fn count(n: usize) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}

/// Rotates the nodes of each group that differs from `table`, so that all nodes are first in about as many
/// chains. The unchanged groups are not rotated, but their first nodes count in that balance.
fn balance_heads(plan: &mut [Vec<NodeId>], table: &[Vec<NodeId>], candidates: &[StorageNode]) {
    let mut heads: BTreeMap<NodeId, usize> = candidates.iter().map(|candidate| (candidate.node, 0)).collect();
    let unchanged = |group: usize, nodes: &Vec<NodeId>| table[group] == *nodes;

    for (group, nodes) in plan.iter().enumerate() {
        if unchanged(group, nodes)
            && let Some(count) = nodes.first().and_then(|head| heads.get_mut(head))
        {
            *count += 1;
        }
    }

    for (group, nodes) in plan.iter_mut().enumerate() {
        if unchanged(group, nodes) {
            continue;
        }
        if let Some(least) = (0..nodes.len()).min_by_key(|i| heads.get(&nodes[*i]).copied().unwrap_or(0)) {
            nodes.rotate_left(least);
        }
        if let Some(count) = nodes.first().and_then(|head| heads.get_mut(head)) {
            *count += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUPS: usize = 64;

    /// Nodes 1, 2 and so on, with devices of these capacities in GB.
    fn candidates(capacities: &[u64]) -> Vec<StorageNode> {
        let candidate = |(node, gb): (NodeId, &u64)| StorageNode {
            node,
            weight_bytes: Some(gb * 1_000_000_000),
        };
        (1..).zip(capacities).map(candidate).collect()
    }

    /// Applies the changes, and returns how many replicas moved.
    fn settle(table: &mut [Vec<NodeId>], candidates: &[StorageNode]) -> usize {
        let mut moved = 0;
        for (group, nodes) in changes(table, candidates, 3) {
            let old = &table[group as usize];
            moved += nodes.iter().filter(|node| !old.contains(node)).count();
            table[group as usize] = nodes;
        }
        for nodes in &*table {
            let distinct: std::collections::BTreeSet<_> = nodes.iter().collect();
            assert_eq!(
                (distinct.len(), nodes.len()),
                (3.min(candidates.len()), distinct.len())
            );
            assert!(
                distinct
                    .into_iter()
                    .all(|node| candidates.iter().any(|candidate| candidate.node == *node))
            );
        }
        assert!(
            changes(table, candidates, 3).is_empty(),
            "a settled table stays as it is"
        );
        moved
    }

    fn held(table: &[Vec<NodeId>], candidates: &[StorageNode]) -> Vec<usize> {
        let held = |candidate: &StorageNode| {
            table
                .iter()
                .filter(|nodes| nodes.contains(&candidate.node))
                .count()
        };
        candidates.iter().map(held).collect()
    }

    fn assert_balanced(table: &[Vec<NodeId>], candidates: &[StorageNode]) {
        let held = held(table, candidates);
        assert!(
            held.iter().max().unwrap() - held.iter().min().unwrap() <= 1,
            "{held:?}"
        );
    }

    #[test]
    fn grows_and_shrinks_balanced_with_few_moves() {
        let mut table = vec![Vec::new(); GROUPS];
        for nodes in 1..=7 {
            let candidates = candidates(&vec![64; nodes]);
            let moved = settle(&mut table, &candidates);
            assert_balanced(&table, &candidates);
            let share = GROUPS * 3.min(nodes) / nodes + 1;
            assert!(moved <= share, "{nodes} nodes: {moved} moves, a share is {share}");
        }
        let mut rest = candidates(&[64; 7]);
        rest.retain(|candidate| [1, 2, 4, 6].contains(&candidate.node));
        let moved = settle(&mut table, &rest);
        assert_balanced(&table, &rest);
        assert!(moved <= GROUPS * 3 * 3 / 7 + 8, "{moved}");
    }

    #[test]
    fn a_small_device_gets_its_share_of_the_data() {
        let unequal = candidates(&[16, 64, 64, 64]);
        let mut table = vec![Vec::new(); GROUPS];
        settle(&mut table, &unequal);
        assert_eq!(held(&table, &unequal), [15, 59, 59, 59]);
        // The table was made before shares were weighted: only what exceeds the small device's share moves.
        let mut table = vec![Vec::new(); GROUPS];
        settle(&mut table, &candidates(&[64; 4]));
        assert_eq!(held(&table, &unequal), [48; 4]);
        assert_eq!(settle(&mut table, &unequal), 33);
        assert_eq!(held(&table, &unequal), [15, 59, 59, 59]);
        // No device holds more than one copy of everything.
        let unequal = candidates(&[16, 16, 32, 512]);
        settle(&mut table, &unequal);
        assert_eq!(held(&table, &unequal), [32, 32, 64, 64]);
    }

    #[test]
    fn cards_of_about_the_same_size_count_as_equal() {
        let mut table = vec![Vec::new(); GROUPS];
        settle(&mut table, &candidates(&[64; 4]));
        assert_eq!(settle(&mut table, &candidates(&[61, 64, 59, 62])), 0);
    }

    #[test]
    fn a_node_that_the_leader_has_not_heard_keeps_what_it_has() {
        let mut table = vec![Vec::new(); GROUPS];
        let mut all = candidates(&[16, 64, 64, 64]);
        settle(&mut table, &all);
        for unheard in [vec![0], vec![1, 2], vec![0, 1, 2, 3]] {
            let mut candidates = all.clone();
            unheard.iter().for_each(|at| candidates[*at].weight_bytes = None);
            assert_eq!(settle(&mut table, &candidates), 0, "{unheard:?}");
        }
        // A new node gets its share all the same.
        all[1].weight_bytes = None;
        all.extend([StorageNode { node: 5, ..all[3] }]);
        settle(&mut table, &all);
        assert_eq!(held(&table, &all), [10, 59, 41, 41, 41]);
    }

    #[test]
    fn chains_start_everywhere() {
        let mut table = vec![Vec::new(); GROUPS];
        settle(&mut table, &candidates(&[64; 3]));
        for node in 1..=3 {
            let heads = table.iter().filter(|nodes| nodes[0] == node).count();
            assert!((20..=23).contains(&heads), "node {node} heads {heads}");
        }
    }

    #[test]
    fn a_lost_node_gets_no_chunks_if_there_are_enough_others() {
        let eligible = |nodes| -> Vec<NodeId> {
            let eligible = eligible(&candidates(&vec![64; nodes]), |node| node == 2, 3);
            eligible.into_iter().map(|candidate| candidate.node).collect()
        };
        assert_eq!((eligible(4), eligible(3)), (vec![1, 3, 4], vec![1, 2, 3]));
    }

    #[test]
    fn a_node_is_needed_where_copies_are_lacking() {
        let mut table = vec![vec![1]; GROUPS];
        assert!(!is_needed(&table, 1, 3) && is_needed(&table, 2, 3));
        settle(&mut table, &candidates(&[64; 4]));
        assert!((1..=5).all(|node| !is_needed(&table, node, 3)));
        table[9] = vec![1, 3];
        assert!(!is_needed(&table, 3, 3) && is_needed(&table, 2, 3));
    }

    #[test]
    fn no_nodes_no_changes() {
        assert!(changes(&vec![vec![1]; GROUPS], &[], 3).is_empty());
    }
}
