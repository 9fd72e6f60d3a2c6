//! Decides which machine to promote or demote in Swarm, after a node has got or lost its vote in Bramble's
//! Raft group.
//!
//! Swarm's managers form a Raft group of their own. They should run on the machines of Bramble's voters, so
//! that the Swarm and the filesystem survive the same failures. The daemon of each manager notes the changed
//! votes in [`MovedVotes`], and asks it for one change of role at a time. This file does no I/O.
//!
//! Invariants:
//!
//! - Only a machine whose vote has moved changes its role. So the roles that an administrator has chosen
//!   stay.
//! - A dead manager is demoted only if a majority of the others is reachable.
//! - A running manager is demoted only if all managers are reachable, and `MANAGERS_MIN` remain.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::docker::SwarmNode;
use crate::enrolment::rules;

/// Fewer managers survive no failure.
pub(crate) const MANAGERS_MIN: usize = 3;
/// A voter that joins a Swarm with so many managers becomes a worker.
pub(crate) const MANAGERS_MAX: usize = 5;

/// The address of each voter, by its name.
pub type VoterAddresses = BTreeMap<String, String>;

/// The nodes that have got or lost a vote, by name. An entry stays until its machine has the matching role.
#[derive(Debug, Default)]
pub struct MovedVotes(BTreeMap<String, MovedVote>);

#[derive(Debug)]
struct MovedVote {
    ip: Option<String>,
    /// Whether the node votes now, so that its machine should be a manager.
    votes: bool,
}

impl MovedVote {
    /// Finds the machine of the node `name` in Swarm's list, by its host name or else by its address. A dead
    /// machine and its replacement can both be listed, and the living one wins.
    fn machine<'a>(&self, name: &str, nodes: &'a [SwarmNode]) -> Option<&'a SwarmNode> {
        let matches = |node: &&SwarmNode| node.hostname == name || self.ip.as_ref() == Some(&node.address);
        nodes
            .iter()
            .filter(matches)
            .min_by_key(|node| (node.hostname != name, node.is_down))
    }
}

impl MovedVotes {
    /// Notes each node that is among the voters only `before` or only `after` a change.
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
        // Forget the votes whose machines run with the matching role.
        self.0.retain(|name, vote| {
            vote.machine(name, nodes)
                .is_none_or(|node| node.is_down || node.is_manager != vote.votes)
        });

        let managers = || nodes.iter().filter(|node| node.is_manager);
        if managers().any(|node| node.is_reachable == node.is_down) {
            // Swarm's two signs of life disagree about a manager, so it is just starting or failing.
            return None;
        }
        let all = managers().count();
        let reachable = managers().filter(|node| node.is_reachable).count();
        let wrong = self.0.iter().filter_map(|(name, vote)| {
            vote.machine(name, nodes)
                .filter(|node| node.is_manager != vote.votes)
        });
        let (leaving, coming): (Vec<_>, Vec<_>) = wrong.partition(|node| node.is_manager);
        let coming = coming.into_iter().find(|node| !node.is_down);

        // First demote a dead manager, because it only makes the needed majority larger. That waits until a
        // successor is there, unless enough managers run without one.
        let dead = leaving
            .iter()
            .copied()
            .find(|node| rules::may_remove(nodes, node).is_ok());
        if dead.is_some() && (coming.is_some() || reachable >= MANAGERS_MIN) {
            return dead;
        }

        // Then promote. While a manager is missing, the reachable ones must be a majority of the larger group
        // without the new one.
        let survives_failed_promotion = reachable * 2 > all + 1;
        if coming.is_some() && (reachable == all || survives_failed_promotion) {
            return coming;
        }

        // A running manager goes last.
        if reachable == all && all > MANAGERS_MIN {
            return leaving.first().copied();
        }
        None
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
