//! Counts the copies of file data on the reachable nodes, so that `outlook.rs` can say how many nodes may
//! fail.
//!
//! A quorum keeps the metadata available, but not every node has every chunk. Each chunk belongs to a
//! placement group, whose *replicas* are the nodes that should store it. An fsync returns as soon as
//! `CopiesStatus::synced` devices have a new chunk, and the other replicas get it later. Nothing here lists
//! chunks. The counts are lower bounds that follow from the placement table and from each node's
//! `CopiesReport`.

use bramble_chunk::CopiesReport;
use raftstore::meta::NodeId;

use super::document::{ClusterStatus, CopiesStatus, MemberStatus};

impl MemberStatus {
    fn copies_report(&self) -> Option<CopiesReport> {
        self.report.as_ref()?.copies
    }

    /// Whether the device is too full for metadata or for new chunks. Without a node report, the older figure
    /// of the node's keep-alive decides.
    pub(super) fn lacks_free_space(&self) -> bool {
        self.lacks_space
            || self
                .copies_report()
                .map_or(self.full, |report| report.lacks_free_space)
    }

    /// Whether this is a witness or a worker with a full device. `full` is never set for such a node: that
    /// flag means no space for missing chunks, and the node is a replica of none.
    pub(super) fn is_full_without_data(&self) -> bool {
        self.without_data && self.lacks_free_space()
    }
}

/// Corrects the figures from the keep-alives, which are seconds old, with what the nodes have answered just
/// now.
pub(super) fn apply_reports(nodes: &mut [MemberStatus]) {
    let reports = nodes.iter().filter_map(MemberStatus::copies_report);
    let last_chunk_index = reports.map(|report| report.last_chunk_index).max().unwrap_or(0);

    for node in nodes {
        if let Some(report) = node.copies_report() {
            node.chunks_complete &= !report.lacks_chunks;

            // A node that has not applied the newest chunk's log entry does not know yet that it awaits that
            // chunk.
            node.awaits_chunks =
                report.awaits_chunks || (!node.without_data && report.applied_index < last_chunk_index);
        }
    }
}

impl CopiesStatus {
    /// `table` has the replicas of each placement group. `None` if no group has a replica yet.
    pub(super) fn count(table: &[Vec<NodeId>], nodes: &[MemberStatus], synced: usize) -> Option<Self> {
        let reachable = |replicas: &Vec<NodeId>| {
            nodes
                .iter()
                .filter(|node| node.reachable && replicas.contains(&node.id))
                .count()
        };
        let placed = table.iter().filter(|replicas| !replicas.is_empty());

        Some(Self {
            synced,
            reachable_replicas_min: placed.map(reachable).min()?,
        })
    }
}

impl ClusterStatus {
    fn count_nodes(&self, is_counted: impl Fn(&MemberStatus) -> bool) -> usize {
        self.nodes.iter().filter(|node| is_counted(node)).count()
    }

    /// The fewest reachable copies of any synced chunk, if no reachable node lacks older chunks.
    pub(super) fn reachable_copies_min(&self) -> Option<usize> {
        let copies = self.copies.as_ref()?;

        // While a reachable node may still await a new chunk, only `synced` copies of that chunk are certain,
        // and each absent node may have one of them.
        let may_await =
            |node: &MemberStatus| node.reachable && (node.awaits_chunks || node.copies_report().is_none());
        let absent = if self.nodes.iter().any(may_await) {
            self.count_nodes(|node| !node.reachable)
        } else {
            0
        };

        Some(
            copies
                .reachable_replicas_min
                .min(copies.synced.saturating_sub(absent)),
        )
    }

    /// The number of reachable nodes beyond those that an fsync needs. Leaving and full nodes do not count,
    /// because they take no chunks.
    pub(super) fn spare_nodes(&self) -> Option<usize> {
        let staying = self.count_nodes(|node| node.reachable && !node.leaving && !node.lacks_free_space());
        Some(staying.saturating_sub(self.copies.as_ref()?.synced))
    }

    /// Whether some data is only on nodes that are away.
    pub(super) fn has_unreachable_data(&self) -> bool {
        let Some(copies) = &self.copies else { return false };

        // After an hour, the placement groups of absent nodes get other replicas, and look healthy in the
        // table. But such a new replica reports that it finds no copy to fetch.
        let lacks_source = self
            .nodes
            .iter()
            .filter_map(MemberStatus::copies_report)
            .any(|report| report.lacks_source);
        let absent = self.count_nodes(|node| !node.reachable);

        // Some group has no reachable replica. While a node lacks a source, a single one is not enough
        // either: in a cluster with a witness, it can be that new and empty replica.
        let lacks_replica = copies.reachable_replicas_min <= usize::from(lacks_source);

        // In the second case, so many nodes are away that they can have all synced copies of a chunk.
        (lacks_replica && absent > 0) || (lacks_source && absent >= copies.synced)
    }

    /// Whether applications can write: a majority of the voters has space for the log, and the mount has free
    /// space for data.
    pub(super) fn has_free_space(&self) -> bool {
        let majority = self.count_nodes(MemberStatus::votes) / 2 + 1;

        self.count_nodes(|node| node.votes() && node.reachable && !node.lacks_space) >= majority
            && self.free_bytes != Some(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{report_of, switch_off, three};
    use crate::{Status, Urgency};

    /// Five voters and three learners. The learners are the replicas of one group.
    fn eight(away: &[usize], report_of_second: CopiesReport) -> Status {
        let mut status = three();
        report_of(&mut status, 1).copies = Some(CopiesReport::default());
        let node = |id| MemberStatus {
            id,
            name: format!("pi-{id}"),
            role: if id <= 5 { "voter" } else { "learner" }.into(),
            ..status.cluster.nodes[1].clone()
        };
        status.cluster.nodes = (1..=8).map(node).collect();
        report_of(&mut status, 1).copies = Some(report_of_second);
        away.iter().for_each(|id| switch_off(&mut status, id - 1));
        apply_reports(&mut status.cluster.nodes);
        let table = [vec![1, 2, 3], vec![3, 4, 5], vec![6, 7, 8]];
        status.cluster.copies = CopiesStatus::count(&table, &status.cluster.nodes, 3);
        status
    }

    #[test]
    fn the_group_with_the_fewest_copies_limits_the_margin() {
        for (away, may_fail, urgency) in [
            (&[][..], 2, Urgency::Ok),
            (&[6], 1, Urgency::Look),
            (&[5, 6], 1, Urgency::Look),
            (&[6, 7], 0, Urgency::Look),
            (&[6, 7, 8], 0, Urgency::Act),
        ] {
            let status = eight(away, CopiesReport::default());
            assert_eq!(
                (status.cluster.nodes_may_fail(), status.urgency()),
                (may_fail, urgency),
                "{away:?}"
            );
            assert_eq!(
                status.headline().contains("All files are available"),
                urgency != Urgency::Act
            );
        }
    }

    #[test]
    fn a_new_chunk_has_only_the_copies_that_fsync_has_counted() {
        let none = CopiesReport::default();
        for report in [
            CopiesReport {
                awaits_chunks: true,
                ..none
            },
            CopiesReport {
                last_chunk_index: 9,
                ..none
            },
        ] {
            let status = eight(&[], report);
            assert_eq!(
                (status.cluster.nodes_may_fail(), status.urgency()),
                (2, Urgency::Ok)
            );
            assert!(status.summary().contains("copying"));
            assert_eq!(eight(&[5, 6], report).cluster.nodes_may_fail(), 0);
        }
        let mut with_older_writers = eight(&[], none);
        with_older_writers.cluster.copies.as_mut().unwrap().synced = 2;
        assert_eq!(with_older_writers.cluster.nodes_may_fail(), 1);
    }

    #[test]
    fn new_replicas_do_not_hide_unreachable_data() {
        let report = CopiesReport {
            lacks_chunks: true,
            lacks_source: true,
            ..CopiesReport::default()
        };
        assert_eq!(eight(&[5, 6, 7], report).urgency(), Urgency::Act);
        assert_eq!(eight(&[5], report).urgency(), Urgency::Look);
    }

    #[test]
    fn the_filesystem_is_writable_while_df_offers_room() {
        let mut status = three();
        (status.cluster.free_bytes, status.cluster.reserved_bytes) = (Some(1), 40 << 30);
        assert!(status.headline().contains("writable") && status.urgency() == Urgency::Ok);
        status.cluster.free_bytes = Some(0);
        assert!(!status.headline().contains("writable") && status.urgency() == Urgency::Act);
        assert!(status.headline().contains("reserved 40 GiB"));
    }
}
