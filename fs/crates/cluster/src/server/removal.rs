//! The leader's checks that the removal of a node loses no data and no majority, with refusals that tell the
//! administrator what to do. `bramble node rm` uses them (`cluster.rs`), and so does a join that replaces a
//! node. `--force` skips the checks for data, but not that for the majority.
//!
//! Chunks, the pieces of file data, belong to placement groups, and a replicated table lists the nodes of
//! each group. The leader does not know single chunks. But each node says in its keep-alives, which it sends
//! the leader every second, whether it has all chunks of its groups. So a node can go once the other live
//! nodes all say so. A node does not say so while it still searches for the chunks of a new group, or knows
//! of a damaged one. A new chunk counts as missing only once its copy is overdue.
//!
//! The checks hold no lock, and nodes can die during their waits. So the caller in `cluster.rs` checks the
//! majority again before it commits the removal.
//!
//! If the node runs, and enough others remain for all copies, it first *gives its chunks away*. The leader
//! marks it as leaving, the placement moves its groups to other nodes, and those copy the chunks. That can
//! take longer than one call. The mark is replicated, so the copying goes on, and the administrator repeats
//! the command.

use std::sync::Arc;
use std::time::Duration;

use bramble_chunk::roles;
use raftstore::kv::KvError;
use raftstore::meta::{MetaStore, NodeId, NodeInfo, Op};

use crate::client::wire::WireError;
use crate::leader::leadership::Leadership;
use crate::leader::membership::{self, MembershipView, NotRemovable};
use crate::leader::placement;

/// Time between the two checks of [`Removals::others_have_all`]. Within this time, a node that has just got
/// new placement groups reports that it is looking for their chunks.
const CHECK_INTERVAL: Duration = Duration::from_millis(2500);
/// A removal waits this long for the other nodes to copy the chunks. After that, the administrator has to
/// repeat the command.
const GIVE_AWAY_TIMEOUT: Duration = Duration::from_secs(7);
/// Time between two checks during that wait.
const GIVE_AWAY_INTERVAL: Duration = Duration::from_millis(200);

/// Makes sure, on the leader, that the removal of a node loses no data.
pub(super) struct Removals {
    leadership: Arc<Leadership>,
    meta: Arc<MetaStore>,
}

impl Removals {
    pub(super) fn new(leadership: Arc<Leadership>, meta: Arc<MetaStore>) -> Self {
        Self { leadership, meta }
    }

    /// Has the other nodes copy the chunks of `node`, if enough of them remain for all copies, and waits
    /// until they have them. Otherwise only checks that they have them.
    ///
    /// # Errors
    /// [`WireError::Refused`] while they are copying.
    pub(super) async fn give_away(&self, node: &NodeInfo) -> Result<(), WireError> {
        self.check_handoff_copies(node)?;
        if !self.can_give_away(node)? {
            return self.others_have_all(node).await;
        }

        if !node.leaving {
            let leaving = NodeInfo {
                leaving: true,
                ..node.clone()
            };
            self.leadership.propose_system(Op::UpdateNode(leaving)).await?;
        }

        let given_away = async {
            while self.holds_groups(node.id)? || self.others_have_all(node).await.is_err() {
                tokio::time::sleep(GIVE_AWAY_INTERVAL).await;
            }
            Ok::<(), WireError>(())
        };
        let done = tokio::time::timeout(GIVE_AWAY_TIMEOUT, given_away).await;
        done.unwrap_or_else(|_| Err(WireError::Refused(still_leaving(&node.name))))
    }

    /// Refuses while `node` may keep handoff copies for a replica that is away. A handoff copy is a chunk
    /// that a node keeps in place of a replica which could not take it. A live replica reports such chunks as
    /// missing, and the removal waits until that replica has them. An absent one reports nothing, so only
    /// this check protects its chunks.
    fn check_handoff_copies(&self, node: &NodeInfo) -> Result<(), WireError> {
        let liveness = self.leadership.liveness();
        let copies = liveness
            .last_keep_alive(node.id)
            .map_or(0, |last| last.stats.handoff_copies);
        // A leaving node has passed this check before. All its chunks have become handoff copies since,
        // because it has lost its groups.
        if copies == 0 || node.leaving || !liveness.is_live(node.id) {
            return Ok(());
        }

        for replica in self.meta.reader().nodes()? {
            if !liveness.is_live(replica.id) && self.holds_groups(replica.id)? {
                let node = &node.name;
                let replica = &replica.name;
                return Err(WireError::Refused(format!(
                    "node {node} was not removed: it keeps {copies} chunks for other nodes, and {replica} is away. Start \
                     {replica} again, or remove it first with `bramble node rm {replica}`"
                )));
            }
        }
        Ok(())
    }

    /// Whether the node is live, and enough other live nodes remain to hold all copies of all chunks.
    fn can_give_away(&self, node: &NodeInfo) -> Result<bool, KvError> {
        let reader = self.meta.reader();
        let replicas = reader.cluster()?.map_or(1, |cluster| cluster.replicas);
        let liveness = self.leadership.liveness();
        let nodes = reader.nodes()?;
        let without_data = roles::nodes_without_data(&reader)?;

        let stores =
            |other: &&NodeInfo| !without_data.contains(&other.id) && !other.leaving && !other.is_temporary();
        let stays = |other: &&NodeInfo| other.id != node.id && stores(other) && liveness.is_live(other.id);
        Ok(liveness.is_live(node.id) && nodes.iter().filter(stays).count() >= replicas as usize)
    }

    /// Whether `node` is a replica of any placement group.
    fn holds_groups(&self, node: NodeId) -> Result<bool, KvError> {
        let table = self.meta.reader().placement_table()?;
        Ok(table.iter().any(|nodes| nodes.contains(&node)))
    }

    /// Checks that `node`, live or not, does not have the only good copy of anything. It checks twice: a node
    /// that has just got new placement groups reports itself as copying only at the second check.
    ///
    /// # Errors
    /// [`WireError::Refused`] if another node has not got all its chunks.
    pub(super) async fn others_have_all(&self, node: &NodeInfo) -> Result<(), WireError> {
        for check in 0..2 {
            if check > 0 {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            if let Some((copying, missing)) = self.find_copying(node.id)? {
                let is_live = self.leadership.liveness().is_live(node.id);
                let why = still_copying(&node.name, is_live, (&copying, missing));
                return Err(WireError::Refused(why));
            }
        }
        Ok(())
    }

    /// Returns the name of a live node other than `node` that lacks some of its chunks, and how many it is
    /// known to lack.
    fn find_copying(&self, node: NodeId) -> Result<Option<(String, u64)>, KvError> {
        let reader = self.meta.reader();
        let table = reader.placement_table()?;
        let nodes = reader.nodes()?;
        let replicas = reader.cluster()?.map_or(1, |cluster| cluster.replicas);
        let liveness = self.leadership.liveness();
        let others = nodes
            .into_iter()
            .filter(|other| other.id != node && !other.is_temporary() && liveness.is_live(other.id));
        let without_data = roles::nodes_without_data(&reader)?;

        for other in others {
            let stats = liveness
                .last_keep_alive(other.id)
                .map(|last| last.stats)
                .unwrap_or_default();
            // A group has too few replicas, and the placement has yet to add this node. Its report does not
            // cover that group's chunks.
            let awaits_groups = !without_data.contains(&other.id)
                && placement::is_needed(&table, other.id, replicas as usize);
            if !stats.chunks_complete || awaits_groups {
                return Ok(Some((other.name, stats.chunks_missing)));
            }
        }
        Ok(None)
    }
}

/// Why Raft cannot do without a node, and what the administrator can do about it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RemovalRefusal {
    /// The other voters would lack a majority, because those with these names do not answer.
    #[error(
        "{why}. Start {} again, or, if that is not possible, remove the dead nodes first: {}",
        .silent.join(" and "),
        removal_commands(.silent)
    )]
    SilentVoters { why: NotRemovable, silent: Vec<String> },
    #[error(transparent)]
    Other(NotRemovable),
}

fn removal_commands(names: &[String]) -> String {
    let commands: Vec<String> = names
        .iter()
        .map(|name| format!("`bramble node rm {name}`"))
        .collect();
    commands.join(", ")
}

/// Checks that the cluster can still commit without `node`, as [`membership::may_remove`] does. `nodes` gives
/// the names for the error.
pub(super) fn may_remove(
    view: &MembershipView,
    node: NodeId,
    nodes: &[NodeInfo],
) -> Result<(), RemovalRefusal> {
    let Err(why) = membership::may_remove(view, node) else {
        return Ok(());
    };
    let NotRemovable::NoMajority { silent, .. } = &why else {
        return Err(RemovalRefusal::Other(why));
    };

    let silent = nodes.iter().filter(|node| silent.contains(&node.id));
    let silent: Vec<String> = silent.map(|node| node.name.clone()).collect();
    Err(RemovalRefusal::SilentVoters { why, silent })
}

/// Explains why `node` is not removed while the node `copying` lacks some of its chunks.
fn still_copying(node: &str, is_live: bool, (copying, missing): (&str, u64)) -> String {
    let missing = if missing == 0 {
        String::new()
    } else {
        format!(" ({missing} are missing there)")
    };
    let wait = if is_live {
        String::new()
    } else {
        format!("Start {node} again. ")
    };
    format!(
        "node {node} was not removed: {copying} has not got all its chunks yet{missing}, and {node} may have the only good \
         copy of some. {wait}Try again once `bramble status` shows no node that is copying, or add --force to give up what only \
         {node} has"
    )
}

/// Explains why `node` is not removed yet while the other nodes copy its chunks.
fn still_leaving(node: &str) -> String {
    format!(
        "node {node} is leaving: the other nodes are copying its chunks. Repeat the command once `bramble status` shows no node that is \
         copying, or let it stay with `bramble node keep {node}`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_dead_nodes_that_are_to_be_removed_first() {
        let nodes = [1, 2, 3].map(|id| NodeInfo {
            id,
            name: format!("pi-{id}"),
            listen: String::new(),
            leaving: false,
        });
        let view = MembershipView {
            leader: 1,
            registered: [1, 2, 3].into(),
            following: [1, 2].into(),
            voters: [1, 2, 3].into(),
            ..MembershipView::default()
        };
        assert_eq!(may_remove(&view, 3, &nodes), Ok(()));
        let why = may_remove(&view, 2, &nodes).unwrap_err().to_string();
        assert!(
            why.contains("`bramble node rm pi-3`") && !why.contains("--force"),
            "{why}"
        );
    }

    #[test]
    fn says_what_would_be_lost_with_a_silent_node() {
        let why = still_copying("pi-1", false, ("pi-2", 12));
        assert!(
            why.contains("12 are missing there") && why.contains("Start pi-1 again"),
            "{why}"
        );
        assert!(!still_copying("pi-1", true, ("pi-2", 0)).contains("missing there"));
    }
}
