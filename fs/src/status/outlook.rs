//! Derives from the status how many nodes may fail, and what is wrong.

use super::document::{ClusterStatus, MemberStatus, Status};

impl MemberStatus {
    /// Whether its vote counts for a majority.
    #[must_use]
    pub fn votes(&self) -> bool {
        matches!(self.role.as_str(), "leader" | "voter")
    }
}

/// How many voters may fail now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultTolerance {
    /// Any voters up to this number may fail, and the rest still serves all data.
    MayFail(usize),
    /// None may fail, for this reason.
    None(String),
}

impl ClusterStatus {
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
        // The node that fails may have the only copy of a chunk that another node has yet to copy.
        let copying: Vec<_> = self
            .nodes
            .iter()
            .filter(|node| node.reachable && !node.chunks_complete)
            .collect();
        if copying.is_empty() {
            FaultTolerance::MayFail(may_fail)
        } else {
            FaultTolerance::None(format!("{} has not got all chunks yet", names(&copying)))
        }
    }
}

impl Status {
    /// Problems on any node, derived from the rest of the document.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let away = self.cluster.nodes.iter().filter(|node| !node.reachable);
        let away = away.map(|node| match node.lacks_device {
            true => format!("the device of {} has failed", node.name),
            false => format!("{} ({}) cannot be reached", node.name, node.listen),
        });
        away.chain(self.defects()).collect()
    }

    /// Like [`Status::problems`], but without unreachable nodes.
    pub(super) fn defects(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for node in &self.cluster.nodes {
            let name = &node.name;
            if !node.version.is_empty() && node.version != self.version {
                let (there, here) = (&node.version, &self.version);
                problems.push(format!("{name} runs version {there}, this node {here}"));
            }
        }
        if self.chunks.damaged > 0 {
            let damaged = self.chunks.damaged;
            problems.push(format!(
                "{damaged} chunks are damaged on this node and not repaired yet"
            ));
        }
        problems.extend(self.scrub_problem());
        problems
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
