//! The leader's rule for which nodes a spare card may replace.
//!
//! A spare card is a prepared SD card. A machine that boots from it joins under the name of a dead node,
//! without an administrator. Its join token never expires, because the card must work whenever it is needed.
//! In return, the token cannot add a node: it can only replace one that the leader has found silent.
//!
//! The card first asks for the silent nodes, and waits until one has been silent for the card's own limit,
//! which is usually much longer than [`SILENCE_MIN`]. That node may return meanwhile, so the leader checks
//! the name again when the card joins (`cluster/join.rs`). Silence counts only while this leader has been
//! listening, so each node gets the full time after an election.
//!
//! Silence does not prove that a node is dead: it may only be cut off. So the join also makes the checks of
//! any replacement. The other voters must have a majority, the other nodes must have all their chunks, and
//! the old node's leases, its permissions to use files, must have run out. The card then gets a new node id,
//! and the same log entry retires the old one.

use std::time::Duration;

use bramble_proto::SilentNode;
use raftstore::meta::NodeInfo;

use crate::client::wire::WireError;
use crate::leader::liveness::Liveness;

/// No card replaces a node after a shorter silence, whatever the card's own setting says.
pub const SILENCE_MIN: Duration = Duration::from_secs(15);

/// The nodes that a card could replace.
pub(super) fn silent_nodes(liveness: &Liveness, nodes: &[NodeInfo]) -> Vec<SilentNode> {
    let silent = |node: &NodeInfo| {
        // A machine whose device has failed still runs applications, as a temporary node with an id of its
        // own. So the machine is silent only for as long as both ids are.
        let on_machine = nodes
            .iter()
            .filter(|other| other.original().unwrap_or(&other.name) == node.name);
        let silence = on_machine.map(|other| liveness.silence(other.id)).min()?;
        (silence >= SILENCE_MIN).then(|| SilentNode {
            name: node.name.clone(),
            listen: node.listen.clone(),
            silent_s: silence.as_secs(),
        })
    };

    nodes
        .iter()
        .filter(|node| !node.is_temporary())
        .filter_map(silent)
        .collect()
}

/// Checks that a card may join under `name`.
pub(super) fn check_name(liveness: &Liveness, nodes: &[NodeInfo], name: &str) -> Result<(), WireError> {
    if silent_nodes(liveness, nodes).iter().any(|node| node.name == name) {
        return Ok(());
    }
    Err(WireError::Refused(format!(
        "the token of a spare card can only replace a dead node, and no dead node is named {name}"
    )))
}

#[cfg(test)]
mod tests {
    use bramble_proto::KeepAliveRequest;

    use super::*;
    use raftstore::testing::ManualClock;

    #[test]
    fn only_the_observed_silence_of_a_whole_machine_counts() {
        let clock = ManualClock::at(100_000);
        let liveness = Liveness::new(clock.clone());
        let nodes = [(1, "a".into()), (2, "b".into()), (3, String::new())];
        let mut nodes = nodes.map(|(id, name)| NodeInfo {
            id,
            name,
            listen: String::new(),
            leaving: false,
        });
        nodes[2].name = nodes[1].temporary_name();
        let silent_after = |seconds: u64, heard: &[u64]| -> Vec<(String, u64)> {
            clock.advance(seconds * 1000);
            for &node_id in heard {
                liveness.record_keep_alive(&KeepAliveRequest {
                    node_id,
                    ..Default::default()
                });
            }
            let silent = silent_nodes(&liveness, &nodes).into_iter();
            silent.map(|node| (node.name, node.silent_s)).collect()
        };
        assert_eq!(silent_after(900, &[1, 3]), [], "b works without its device");
        assert_eq!(silent_after(700, &[1]), [("b".into(), 700)]);
        let allowed = ["a", "b", "c"].map(|name| check_name(&liveness, &nodes, name).is_ok());
        assert_eq!(allowed, [false, true, false]);
        for count_again in [
            Liveness::become_leader,
            Liveness::restart_timeouts,
            Liveness::note_join,
        ] {
            count_again(&liveness);
            assert_eq!(silent_after(14, &[1]), []);
            assert_eq!(silent_after(1, &[1]), [("b".into(), 15)]);
        }
    }
}
