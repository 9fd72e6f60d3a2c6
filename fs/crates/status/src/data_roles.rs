//! Answers questions about the nodes that keep no file data: witnesses, which vote, and workers, which do
//! not.
//!
//! Such a node is in no replica set. But an fsync needs a fixed number of copies of each new chunk. While too
//! few nodes with data are reachable, a node without data keeps the missing copies as a *handoff node*, and
//! can fill up. The findings and the text of `status` use these methods to report that, and to propose a
//! witness.

use bramble_cluster::forecast::small_third;

use super::document::{ClusterStatus, MemberStatus};

impl MemberStatus {
    /// The word for the node's role. `None` for a node with data.
    pub(super) fn role_without_data(&self) -> Option<&'static str> {
        self.without_data
            .then(|| if self.votes() { "witness" } else { "worker" })
    }

    /// Seconds until its device takes no more chunks, at the present rate.
    pub(super) fn chunks_full_in_s(&self) -> Option<u64> {
        self.report.as_ref()?.chunks_full_in_s
    }

    /// The command that makes this node a witness.
    pub(super) fn witness_command(&self) -> String {
        format!("bramble node set {} --data none", self.name)
    }

    pub(super) fn witness_advice(&self) -> String {
        format!(
            "The small device of {} limits the cluster. `{}` makes that node a witness: the data then has two copies, \
             and any one node may fail.",
            self.name,
            self.witness_command()
        )
    }
}

impl ClusterStatus {
    /// The nodes that keep data, except for those that are leaving.
    pub(super) fn data_nodes(&self) -> impl Iterator<Item = &MemberStatus> {
        self.nodes
            .iter()
            .filter(|node| !node.without_data && !node.leaving)
    }

    /// How many of the copies that an fsync needs must go to nodes without data, because too few nodes with
    /// data are reachable.
    pub(super) fn copies_for_witnesses(&self) -> usize {
        let synced = self.copies.as_ref().map_or(0, |copies| copies.synced);
        synced.saturating_sub(self.data_nodes().filter(|node| node.reachable).count())
    }

    /// Whether `node` keeps no data of its own, but must take copies of new chunks now.
    pub(super) fn is_handoff_node(&self, node: &MemberStatus) -> bool {
        self.quorum && node.without_data && node.reachable && !node.leaving && self.copies_for_witnesses() > 0
    }

    /// The node that should become a witness. With exactly three nodes with data, each chunk belongs on all
    /// three. So a device that is less than half as large as the others limits how much data gets all its
    /// copies.
    pub(super) fn proposed_witness(&self) -> Option<&MemberStatus> {
        let small = small_third(self.data_nodes().map(|node| (node, node.capacity_bytes)))?;
        let has_more_space =
            |node: &MemberStatus| node.reachable && node.available_bytes > small.available_bytes;
        let mut others = self.data_nodes().filter(|node| node.id != small.id);

        // A capacity of 0 means that the node has not reported yet.
        (small.capacity_bytes > 0 && others.all(has_more_space)).then_some(small)
    }
}

#[cfg(test)]
mod tests {
    use bramble_chunk::CopiesReport;

    use super::*;
    use crate::copies::apply_reports;
    use crate::testing::{report_of, switch_off, three};
    use crate::{CopiesStatus, Status, Urgency};

    /// A letter for each node: `d` keeps data, `w` does not. A capital votes. All nodes with data are replicas.
    fn cluster(letters: &str, change: impl FnOnce(&mut Status)) -> Status {
        let mut status = three();
        report_of(&mut status, 1).copies = Some(CopiesReport::default());
        let node = |(letter, id): (char, u64)| MemberStatus {
            id,
            name: format!("pi-{id}"),
            role: if letter.is_uppercase() { "voter" } else { "learner" }.into(),
            without_data: letter.eq_ignore_ascii_case(&'w'),
            ..status.cluster.nodes[1].clone()
        };
        status.cluster.nodes = letters.chars().zip(1..).map(node).collect();
        change(&mut status);
        apply_reports(&mut status.cluster.nodes);
        let replicas: Vec<_> = status.cluster.data_nodes().map(|node| node.id).collect();
        status.cluster.copies = CopiesStatus::count(&[replicas], &status.cluster.nodes, 2);
        status
    }

    fn report(status: &mut Status, index: usize) -> &mut CopiesReport {
        report_of(status, index).copies.as_mut().unwrap()
    }

    #[track_caller]
    fn assert_shows(status: &Status, urgency: Urgency, may_fail: usize, words: &str) {
        let text = status.summary();
        assert_eq!(
            (status.urgency(), status.cluster.nodes_may_fail()),
            (urgency, may_fail),
            "{text}"
        );
        assert!(text.contains(words), "{text}");
    }

    #[test]
    fn the_margin_counts_votes_and_copies() {
        for (letters, away, urgency, may_fail, words) in [
            ("DDW", &[][..], Urgency::Ok, 1, "up, witness"),
            ("DDDw", &[], Urgency::Ok, 1, "up, worker"),
            ("DDW", &[1], Urgency::Look, 0, "pi-3 is a handoff node"),
            ("DDW", &[2], Urgency::Look, 0, "available and writable"),
            ("DDDw", &[3], Urgency::Look, 1, "One more node"),
            ("DDdW", &[2], Urgency::Look, 1, "One more node"),
            ("DdWW", &[1], Urgency::Look, 0, "NO other node"),
            ("WWDd", &[2, 3], Urgency::Act, 0, "may be unreadable"),
            ("DWW", &[], Urgency::Look, 0, "Only pi-1 keeps data"),
        ] {
            let status = cluster(letters, |status| {
                away.iter().for_each(|index| switch_off(status, *index))
            });
            assert_shows(&status, urgency, may_fail, words);
        }
    }

    #[test]
    fn a_node_that_still_copies_does_not_replace_the_other() {
        let copying = cluster("DDW", |status| report(status, 0).lacks_chunks = true);
        assert_shows(&copying, Urgency::Look, 0, "pi-1 is copying");
        let alone = cluster("DDW", |status| {
            report(status, 0).lacks_source = true;
            switch_off(status, 1);
        });
        assert_shows(&alone, Urgency::Act, 0, "Start pi-2 again");
    }

    #[test]
    fn a_witness_replaces_an_absent_device_while_it_has_room() {
        let full_replica = cluster("DDW", |status| status.cluster.free_bytes = Some(0));
        assert!(full_replica.headline().contains("no space for new data"));
        let full_witness = cluster("DDW", |status| report(status, 2).lacks_free_space = true);
        assert_shows(&full_witness, Urgency::Act, 0, "pi-3 keeps no data");
        for (left_s, words, has_alert) in [(10_800, "about 3 hours", true), (864_000, "about 10 days", false)]
        {
            let status = cluster("DDW", |status| {
                switch_off(status, 1);
                report_of(status, 2).chunks_full_in_s = Some(left_s);
            });
            assert_shows(&status, Urgency::Look, 0, words);
            assert_eq!(status.headline().contains("The device of pi-3"), has_alert);
        }
    }

    #[test]
    fn a_small_third_device_is_proposed_as_a_witness() {
        for (available_gib, urgency) in [(9, Urgency::Ok), (1, Urgency::Look), (0, Urgency::Act)] {
            let small = |status: &mut Status| {
                let node = &mut status.cluster.nodes[2];
                (node.capacity_bytes, node.available_bytes) = (10 << 30, available_gib << 30);
            };
            let status = cluster("DDD", small);
            assert_eq!(status.urgency(), urgency);
            assert_eq!(status.summary().matches("node set pi-3 --data none").count(), 1);
            for letters in ["DDW", "DDDd"] {
                assert!(!cluster(letters, small).summary().contains("--data none"));
            }
        }
    }
}
