//! Restarts a cluster from one store, after it has lost its majority for good.
//!
//! Raft cannot change its membership without a majority. So the remaining node forces the change, in three
//! steps:
//!
//! 1. `bramble recover` checks that no other member answers ([`running_members`]). It then only marks the
//!    store, in one atomic write ([`take_over`]).
//! 2. At its next start, before Raft runs, the node appends a log entry that makes it the only voter, and
//!    declares it committed ([`append_takeover`]). After a crash, it simply appends another one.
//! 3. It leads alone, removes the other nodes from the replicated state, and clears the mark
//!    (`node/founding.rs`).
//!
//! This deliberately breaks Raft's rules: what only the other nodes had is lost, and their logs now have
//! another history. So the mark also has the first node id that was unused at the time. The node refuses all
//! other nodes below that id from its first moment on, and forever.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bramble_cluster::client::peers::Peers;
use bramble_cluster::client::wire::WireError;
use bramble_data_dir::address_overrides;
use bramble_data_dir::layout::{Store, Takeover};
use bramble_data_dir::tls::{Credentials, TlsError};
use bramble_proto::MembersRequest;
use openraft::Membership;
use openraft::alias::CommittedLeaderIdOf;
use openraft::entry::RaftEntry;
use raftstore::TypeConfig;
use raftstore::journal::{Journal, JournalError};
use raftstore::meta::{NodeId, NodeInfo};
use raftstore::raft::{Entry, LogId, Member, Vote};

use super::{ClosedStore, RecoveryError};

/// A member that does not answer within this time counts as dead.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a node cannot take over.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error("its log is empty")]
    Blank,
    /// Raft has refused a membership of one node. This would be a defect.
    #[error("the membership is malformed: {0}")]
    Membership(String),
}

/// Those of `members` whose daemons answer now, as "NAME at IP:PORT". Even a refusal shows that a daemon
/// runs.
pub async fn running_members(
    store: &Store,
    mut members: Vec<(NodeId, Member)>,
) -> Result<Vec<String>, TlsError> {
    let peers = Peers::new(Credentials::load(&store.layout)?.client_config());
    members.retain(|(id, _)| *id != store.identity.node_id);
    let listens = members.iter().map(|(_, member)| &*member.listen).collect();
    let answers = peers.call_all(listens, ANSWER_TIMEOUT, MembersRequest {}).await;

    let running = members.iter().zip(answers).filter_map(|((_, member), answer)| {
        let note = match answer.map_err(WireError::from) {
            Err(error) if error.is_other_authority() => {
                " (with another authority: see `bramble rekey --help`)"
            }
            Err(WireError::Unreachable(_) | WireError::Unknown(_)) => return None,
            _ => "",
        };
        Some(format!("{} at {}{note}", member.name, member.listen))
    });
    Ok(running.collect())
}

/// The members according to the metadata, at the addresses that the administrator has set.
pub fn registered_members(closed: &ClosedStore) -> Result<Vec<(NodeId, Member)>, RecoveryError> {
    let nodes = closed.reader().nodes()?.into_iter();
    let members = nodes
        .map(|NodeInfo { id, name, listen, .. }| (id, Member { name, listen }))
        .collect();
    let set = address_overrides::load(&closed.store.layout);
    Ok(address_overrides::apply(&set, &members).into_iter().collect())
}

/// Marks the store, so that its node continues alone from its next start on.
pub fn take_over(closed: ClosedStore) -> Result<(), RecoveryError> {
    let refused_below = closed.reader().next_node_id()?;
    let mut identity = closed.store().identity.clone();
    identity.takeover = Some(Takeover {
        refused_below,
        pending: true,
    });
    identity.save(&closed.store().layout)?;
    Ok(())
}

/// If this node takes the cluster over, appends a log entry that makes it the only voter. This commits all
/// earlier entries of its log, too.
pub async fn append_takeover(store: &Store, journal: &Journal) -> Result<(), TakeoverError> {
    if !store
        .identity
        .takeover
        .as_ref()
        .is_some_and(|takeover| takeover.pending)
    {
        return Ok(());
    }

    let id = store.identity.node_id;
    let (_, last) = journal.ends();
    let last = last.ok_or(TakeoverError::Blank)?;
    // The entry needs a term after all that this node has seen, as if it had won an election.
    let voted = journal.vote().map_or(0, |vote| vote.leader_id.term);
    let term = voted.max(last.leader_id.term) + 1;

    let member = Member {
        name: store.config.name.clone(),
        listen: store.config.listen.to_string(),
    };
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, member)]));
    let membership = membership.map_err(|error| TakeoverError::Membership(error.to_string()))?;

    let log_id = LogId::new(CommittedLeaderIdOf::<TypeConfig>::new(term), last.index + 1);
    journal.save_vote(Vote::new(term, id)).await?;
    let entry = Entry::new_membership(log_id, membership);
    journal.append([entry], Box::new(|_| {})).await?;
    journal.sync().await?;
    journal.note_committed(log_id);

    tracing::warn!(
        term,
        index = log_id.index,
        "this node continues alone from its own log"
    );
    Ok(())
}
