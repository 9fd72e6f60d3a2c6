//! Derives from the status how many nodes may fail now, and says in a sentence whether the files can be used.
//!
//! Counting voters is not enough. After the failures, the cluster must still have all of these:
//!
//! - A majority of voters that keep up and reach each other, to commit.
//! - A copy of each chunk, to read.
//! - As many nodes with free space as an fsync needs, to write.
//!
//! [`ClusterStatus::fault_tolerance`] takes the smallest of these margins, and `copies.rs` counts the last
//! two. `host/outlook.rs` asks the same question for Docker, Swarm and the virtual address.

use bramble_base::human::{human_bytes, human_list};

use super::document::{ClusterStatus, MemberStatus, Status, VolumeUse};

impl MemberStatus {
    /// Whether its vote counts for a majority.
    #[must_use]
    pub fn votes(&self) -> bool {
        matches!(self.role.as_str(), "leader" | "voter")
    }
}

/// How many nodes may fail now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultTolerance {
    /// Any nodes up to this number may fail, and the rest still serves all data.
    MayFail(usize),
    /// None may fail, for this reason.
    None(String),
}

impl ClusterStatus {
    /// Says that the nodes slow writers down, while they do.
    pub(crate) fn rate_limit_text(&self) -> Option<String> {
        let rate = human_bytes(self.overwrite_limit_bytes_per_s?);
        Some(format!(
            "Until garbage is freed, each node slows overwrites to {rate}/s."
        ))
    }

    /// The fault tolerance as a number. 0 without a quorum.
    #[must_use]
    pub fn nodes_may_fail(&self) -> usize {
        match self.fault_tolerance() {
            FaultTolerance::MayFail(nodes) if self.quorum => nodes,
            _ => 0,
        }
    }

    /// Checks the conditions of the module's header in turn, and reports the first that leaves no margin.
    #[must_use]
    pub fn fault_tolerance(&self) -> FaultTolerance {
        let voters = self.nodes.iter().filter(|node| node.votes());
        let (reachable, away): (Vec<_>, Vec<_>) = voters.partition(|node| node.reachable);
        let names = |nodes: &[&MemberStatus]| -> String {
            let names: Vec<_> = nodes.iter().map(|node| node.name.as_str()).collect();
            names.join(", ")
        };

        let majority = (reachable.len() + away.len()) / 2 + 1;
        let may_fail = reachable.len().saturating_sub(majority);
        if may_fail == 0 {
            return FaultTolerance::None(if away.is_empty() {
                "at least three voters are needed for that".to_owned()
            } else {
                format!("{} cannot be reached", names(&away))
            });
        }

        // A commit needs a majority that keeps up, and whose nodes reach each other. So a fail-slow node
        // counts as failed. Of two nodes without a link, only one does: that with the later name.
        let is_slow_or_cut =
            |node: &&MemberStatus| node.is_slow || node.cut_from.iter().any(|other| *other < node.name);
        let slow_or_cut: Vec<_> = reachable.iter().copied().filter(is_slow_or_cut).collect();
        let may_fail = may_fail.saturating_sub(slow_or_cut.len());
        if may_fail == 0 {
            return FaultTolerance::None(format!("{} is slow, or has a bad link", names(&slow_or_cut)));
        }

        // The node that fails may have the only copy of a chunk that another node has yet to copy.
        let copying: Vec<_> = self
            .nodes
            .iter()
            .filter(|node| node.reachable && !node.chunks_complete)
            .collect();
        if !copying.is_empty() {
            return FaultTolerance::None(format!("{} has not got all chunks yet", names(&copying)));
        }

        let full: Vec<_> = self
            .nodes
            .iter()
            .filter(|node| node.reachable && node.lacks_free_space())
            .collect();
        match (self.reachable_copies_min(), self.spare_nodes()) {
            (Some(0 | 1), _) => {
                FaultTolerance::None("some data has no second copy on the reachable nodes".into())
            }
            (_, Some(0)) if self.nodes.iter().any(MemberStatus::is_full_without_data) => {
                FaultTolerance::None("the witness has no space for handoff copies".into())
            }
            (_, Some(0)) if !full.is_empty() => {
                FaultTolerance::None(format!("{} has no space for new data", names(&full)))
            }
            (_, Some(0)) => FaultTolerance::None("writes need all nodes that are not leaving".into()),
            (Some(copies), Some(spare)) => FaultTolerance::MayFail(may_fail.min(copies - 1).min(spare)),
            _ => FaultTolerance::MayFail(may_fail),
        }
    }
}

/// The size of a large write. A write is refused as a whole, so up to this much stays free in a full volume.
pub(crate) const WRITE_BYTES_MAX: u64 = 1 << 20;

impl VolumeUse {
    /// Whether the volume refuses more data or more files.
    #[must_use]
    pub fn is_full(&self) -> bool {
        // The eighth keeps a tiny volume from counting as full while it is empty.
        let lacks_bytes =
            |limit: u64| limit.saturating_sub(self.used_bytes) <= WRITE_BYTES_MAX.min(limit / 8);
        self.limit_bytes.is_some_and(lacks_bytes) || self.inodes_max.is_some_and(|limit| self.inodes >= limit)
    }
}

impl Status {
    #[must_use]
    pub fn own_member(&self) -> Option<&MemberStatus> {
        self.cluster.nodes.iter().find(|node| node.id == self.node.id)
    }

    /// Sentences that say what works, and how many nodes may fail. `None` if there is no quorum, this node
    /// has no mount, or a node's changes are stuck: the first finding then says enough.
    #[must_use]
    pub fn state(&self) -> Option<String> {
        let cluster = &self.cluster;
        let mut reports = cluster.nodes.iter().filter_map(|node| node.report.as_ref());
        let is_stuck = reports.clone().any(|report| report.stuck_s.is_some());
        if cluster.waiting_for.is_some() || !self.node.mounted || is_stuck {
            return None;
        }

        let has_damage = self.chunks.damaged > 0
            || reports.any(|report| report.files_damaged > 0 || report.chunks_damaged > 0);
        let has_warning = !self.warnings.is_empty() || !self.volume_warnings.is_empty();
        let files = if cluster.has_unreachable_data() {
            "The other files are"
        } else if !has_damage && !has_warning && !self.volumes.iter().any(VolumeUse::is_full) {
            "All files are"
        } else {
            "The filesystem is"
        };
        let usable = if cluster.has_free_space() && !self.snapshot_shortage.is_refusing {
            "available and writable"
        } else {
            "available, but there is no space for new data"
        };

        let away = cluster.nodes.iter().any(|node| !node.reachable);
        let unprotected = human_list(cluster.unprotected_parts());
        let tolerance = match cluster.fault_tolerance() {
            FaultTolerance::MayFail(nodes) if !unprotected.is_empty() => {
                let nodes = if nodes == 1 {
                    "one node".into()
                } else {
                    format!("{nodes} nodes")
                };
                format!("For the files, {nodes} may fail, but NOT for {unprotected}.")
            }
            FaultTolerance::MayFail(1) if away => "One more node may fail.".to_owned(),
            FaultTolerance::MayFail(1) => "Any one node may fail.".to_owned(),
            FaultTolerance::MayFail(nodes) => format!("Any {nodes} nodes may fail."),
            FaultTolerance::None(_) if away => "NO other node may fail now.".to_owned(),
            FaultTolerance::None(_) => "NO node may fail now.".to_owned(),
        };

        let rate_limit = cluster
            .rate_limit_text()
            .map(|text| format!(" {text}"))
            .unwrap_or_default();
        Some(format!("{files} {usable}. {tolerance}{rate_limit}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(nodes: usize) -> ClusterStatus {
        let member = |id: usize| MemberStatus {
            name: format!("pi-{id}"),
            role: if id == 1 { "leader" } else { "voter" }.into(),
            reachable: true,
            chunks_complete: true,
            ..MemberStatus::default()
        };
        ClusterStatus {
            leader: Some("pi-1".into()),
            quorum: true,
            nodes: (1..=nodes).map(member).collect(),
            ..ClusterStatus::default()
        }
    }

    #[test]
    fn a_volume_is_full_when_one_write_may_not_fit() {
        let is_full = |limit_bytes: u64, free_bytes| {
            let volume = VolumeUse {
                limit_bytes: Some(limit_bytes),
                used_bytes: limit_bytes - free_bytes,
                ..VolumeUse::default()
            };
            volume.is_full()
        };
        assert!(is_full(1 << 30, WRITE_BYTES_MAX) && !is_full(1 << 30, WRITE_BYTES_MAX + 1));
        assert!(is_full(800, 100) && !is_full(800, 101));
    }

    #[test]
    fn says_how_many_nodes_may_fail_now() {
        for (nodes, may_fail) in [(3, 1), (5, 2)] {
            assert_eq!(
                cluster(nodes).fault_tolerance(),
                FaultTolerance::MayFail(may_fail)
            );
        }
        assert!(matches!(cluster(2).fault_tolerance(), FaultTolerance::None(why) if why.contains("three")));
        let mut five = cluster(5);
        five.nodes[4].reachable = false;
        assert_eq!(five.fault_tolerance(), FaultTolerance::MayFail(1));

        let mut status = Status {
            cluster: cluster(3),
            ..Status::default()
        };
        assert!(status.to_text().contains("1 of them may fail"));
        status.cluster.nodes[1].chunks_complete = false;
        let text = status.to_text();
        assert!(
            text.contains("NONE may fail now: pi-2 has not got all chunks yet"),
            "{text}"
        );
        assert!(!text.contains("WARNING"), "{text}");
        status.cluster.nodes[2].reachable = false;
        let text = status.to_text();
        assert!(
            text.contains("NONE may fail now: pi-3 cannot be reached") && !text.contains("of them may fail"),
            "{text}"
        );
    }

    #[test]
    fn names_the_rate_limit() {
        let mut status = Status {
            cluster: cluster(3),
            ..Status::default()
        };
        (status.node.mounted, status.cluster.overwrite_limit_bytes_per_s) = (true, Some(256 << 10));
        let state = status.state().unwrap();
        assert!(state.ends_with("slows overwrites to 256 KiB/s."), "{state}");
    }

    #[test]
    fn warns_of_what_is_wrong_on_any_node() {
        let mut status = Status {
            version: "1.2".into(),
            cluster: cluster(3),
            ..Status::default()
        };
        assert_eq!(status.problems(), Vec::<String>::new());
        let [first, _, third] = &mut status.cluster.nodes[..] else {
            panic!("three nodes")
        };
        first.version = "1.1".into();
        third.reachable = false;
        status.chunks.damaged = 2;
        let text = status.to_text();
        for warning in ["pi-1 runs version 1.1", "pi-3 () cannot", "2 chunks"] {
            assert!(text.contains(warning), "{warning}: {text}");
        }
    }
}
