//! Decides how Swarm's managers follow the votes of the cluster. Only a machine whose vote has moved changes its role, so
//! the roles that an administrator has chosen stay.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::docker::SwarmNode;
use crate::enrolment::rules;

/// Fewer managers survive no failure.
pub(crate) const MANAGERS_MIN: usize = 3;
pub(crate) const MANAGERS_MAX: usize = 5;

/// The address of each voter, by its name.
pub type VoterAddresses = BTreeMap<String, String>;

/// The nodes that have got or lost a vote, until their machines have the matching role.
#[derive(Debug, Default)]
pub struct MovedVotes(BTreeMap<String, MovedVote>);

#[derive(Debug)]
struct MovedVote {
    ip: Option<String>,
    votes: bool,
}

impl MovedVote {
    /// A dead machine and its replacement can both be listed.
    fn machine<'a>(&self, name: &str, nodes: &'a [SwarmNode]) -> Option<&'a SwarmNode> {
        let matches = |node: &&SwarmNode| node.hostname == name || self.ip.as_ref() == Some(&node.address);
        nodes
            .iter()
            .filter(matches)
            .min_by_key(|node| (node.hostname != name, node.is_down))
    }
}

impl MovedVotes {
    pub fn note(&mut self, before: &VoterAddresses, after: &VoterAddresses) {
        for (name, listen) in before.iter().chain(after) {
            let votes = after.contains_key(name);
            if votes != before.contains_key(name) {
                let ip = listen
                    .parse::<SocketAddr>()
                    .ok()
                    .map(|address| address.ip().to_string());
                self.0.insert(name.clone(), MovedVote { ip, votes });
            }
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the machine that can safely take the other role next.
    pub fn next_to_change<'a>(&mut self, nodes: &'a [SwarmNode]) -> Option<&'a SwarmNode> {
        self.0.retain(|name, vote| {
            vote.machine(name, nodes)
                .is_none_or(|node| node.is_down || node.is_manager != vote.votes)
        });
        let managers = || nodes.iter().filter(|node| node.is_manager);
        if managers().any(|node| node.is_reachable == node.is_down) {
            // A manager is just starting or failing.
            return None;
        }
        let (all, reachable) = (
            managers().count(),
            managers().filter(|node| node.is_reachable).count(),
        );
        let wrong = self.0.iter().filter_map(|(name, vote)| {
            vote.machine(name, nodes)
                .filter(|node| node.is_manager != vote.votes)
        });
        let (leaving, coming): (Vec<_>, Vec<_>) = wrong.partition(|node| node.is_manager);
        let coming = coming.into_iter().find(|node| !node.is_down);
        // A dead manager goes first, because it makes the quorum larger.
        let dead = leaving
            .iter()
            .copied()
            .find(|node| rules::may_remove(nodes, node).is_ok());
        let survives_failed_promotion = reachable * 2 > all + 1;
        dead.filter(|_| coming.is_some() || reachable >= MANAGERS_MIN)
            .or(coming.filter(|_| reachable == all || survives_failed_promotion))
            .or(leaving
                .first()
                .copied()
                .filter(|_| reachable == all && all > MANAGERS_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a machine. Returns those that change their role, in order.
    fn changes(managers: &str, down: &str, before: &str, after: &str) -> String {
        let machine = |name: char| SwarmNode {
            id: name.into(),
            hostname: name.into(),
            is_manager: managers.contains(name),
            is_reachable: managers.contains(name) && !down.contains(name),
            is_down: down.contains(name),
            ..SwarmNode::default()
        };
        let voters = |names: &str| -> VoterAddresses {
            names.chars().map(|name| (name.into(), String::new())).collect()
        };
        let mut nodes: Vec<SwarmNode> = ('a'..='f').map(machine).collect();
        let (mut moved, mut changed) = (MovedVotes::default(), String::new());
        moved.note(&voters(before), &voters(after));
        while let Some(id) = moved.next_to_change(&nodes).map(|node| node.id.clone()) {
            let node = nodes.iter_mut().find(|node| node.id == id).unwrap();
            node.is_manager = !node.is_manager;
            node.is_reachable = node.is_manager;
            changed += &id;
        }
        changed
    }

    #[test]
    fn roles_follow_votes_in_a_safe_order() {
        assert_eq!(changes("abc", "", "abc", "abd"), "dc");
        assert_eq!(changes("abc", "c", "abc", "abd"), "cd");
        assert_eq!(changes("abc", "", "abc", "abcde"), "de");
        assert_eq!(changes("abcde", "e", "abcde", "abc"), "ed");
        assert_eq!(changes("acf", "", "abc", "abd"), "dc", "b and f keep their roles");
    }

    #[test]
    fn roles_stay_if_a_change_would_weaken_the_swarm() {
        assert_eq!(changes("abc", "b", "abc", "abd"), "");
        assert_eq!(changes("abc", "d", "abc", "abd"), "");
        assert_eq!(changes("abc", "bc", "abc", "abd"), "");
        assert_eq!(changes("abc", "c", "abc", "abz"), "", "z has no Docker");
    }
}
