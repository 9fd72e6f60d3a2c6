//! The two starts at which a node is the only voter, and changes the cluster alone.
//!
//! `bramble init` and `bramble recover` run without a daemon, so they cannot commit log entries. They only
//! put a mark into the store's identity file. The next start finds the mark, elects itself, and commits the
//! rest:
//!
//! - After `init`, [`found_cluster`] creates the replicated state of a new cluster.
//! - After `recover`, which continues a cluster from its last store, [`remove_others`] removes the lost
//!   nodes.
//!
//! Both clear the mark as their last step, and each step is harmless if it was done before. So after a crash,
//! the next start simply runs them again.

use std::collections::BTreeMap;
use std::time::Duration;

use bramble_cluster::client::wire::WireError;
use bramble_cluster::former_members::FormerMembers;
use bramble_data_dir::layout::{Store, Takeover};
use openraft::errors::{InitializeError, RaftError};
use raftstore::meta::{ClusterInfo, Op, REPLICAS_DEFAULT, Reply};
use raftstore::raft::Member;

use super::parts::NodeParts;
use super::start_error::StartError;
use crate::offline::create::FIRST_NODE;

/// The founder is the only voter, so only its own device can delay the election.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(60);

/// Why the only voter does not lead.
#[derive(Debug, thiserror::Error)]
enum ElectionError {
    #[error("this node did not become the leader in time")]
    TimedOut,
    #[error(transparent)]
    CatchUp(WireError),
}

/// Founds the cluster at the feature `level`, if this is the first node's first start.
pub(crate) async fn found_cluster(
    store: &mut Store,
    shared: &NodeParts,
    level: u32,
) -> Result<(), StartError> {
    if !store.identity.founder {
        return Ok(());
    }

    let failed = |error: &dyn std::fmt::Display| StartError::Founding(error.to_string());
    let config = &store.config;
    let member = Member {
        name: config.name.clone(),
        listen: config.listen.to_string(),
    };
    match shared
        .raft
        .initialize(BTreeMap::from([(FIRST_NODE, member.clone())]))
        .await
    {
        // `NotAllowed` means that an earlier start has initialized Raft.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
        Err(error) => return Err(failed(&error)),
    }
    wait_until_leader(shared).await.map_err(|error| failed(&error))?;

    let reader = shared.meta.reader();
    if reader.cluster().map_err(|error| failed(&error))?.is_none() {
        let info = ClusterInfo {
            cluster_id: store.identity.cluster_id.clone(),
            replicas: REPLICAS_DEFAULT,
        };
        shared
            .leadership
            .propose_system(Op::InitCluster(info))
            .await
            .map_err(|error| failed(&error))?;
    }

    if reader.nodes().map_err(|error| failed(&error))?.is_empty() {
        let op = Op::AddNode {
            name: member.name,
            listen: member.listen,
            token_hash: None,
        };
        match shared
            .leadership
            .propose_system(op)
            .await
            .map_err(|error| failed(&error))?
        {
            Reply::Node(node) if node.id == FIRST_NODE => {}
            other => return Err(failed(&format!("the first node was registered as {other:?}"))),
        }
    }
    shared
        .leadership
        .propose_system(Op::SetFeatureLevel { level })
        .await
        .map_err(|error| failed(&error))?;

    // Shared records are small settings in the replicated state. Version 0 means that one was never written.
    for (name, value) in bramble_volumes::initial_records() {
        let record = reader.shared_record(name).map_err(|error| failed(&error))?;
        if record.version == 0 {
            shared
                .leadership
                .propose_system(record.successor(value).into_op(name))
                .await
                .map_err(|error| failed(&error))?;
        }
    }

    // `bramble init` has already printed this join token.
    if let Some(token) = &store.identity.first_token {
        let op = Op::AddToken {
            hash: token.hash,
            valid_s: token.valid_s,
        };
        shared
            .leadership
            .propose_system(op)
            .await
            .map_err(|error| failed(&error))?;
    }

    store.identity.founder = false;
    store.identity.first_token = None;
    store.identity.save(&store.layout)?;
    tracing::info!(cluster = store.identity.cluster_id, "created the cluster");
    Ok(())
}

/// Waits until this node, the only voter, leads and has applied its whole log.
async fn wait_until_leader(shared: &NodeParts) -> Result<(), ElectionError> {
    let elected = bramble_cluster::raft::until(&shared.raft, || shared.leadership.leads());
    tokio::time::timeout(FOUNDING_TIMEOUT, elected)
        .await
        .map_err(|_| ElectionError::TimedOut)?;

    let caught_up = shared.leadership.catch_up().await;
    caught_up.map(drop).map_err(ElectionError::CatchUp)
}

/// Removes all other nodes if `bramble recover` has marked this node to continue the cluster alone.
pub(crate) async fn remove_others(store: &mut Store, shared: &NodeParts) -> Result<(), StartError> {
    let Some(takeover) = store.identity.takeover.filter(|takeover| takeover.pending) else {
        return Ok(());
    };

    let failed = |error: &dyn std::fmt::Display| StartError::Takeover(error.to_string());
    wait_until_leader(shared).await.map_err(|error| failed(&error))?;

    // Remember the others before they are removed, so that `status` can warn if they go on as a second
    // cluster.
    let mut others = shared.meta.reader().nodes().map_err(|error| failed(&error))?;
    others.retain(|node| node.id != shared.id);
    FormerMembers::add(&store.layout, &others, &shared.directory)?;
    for node in others {
        let op = Op::RemoveNode { node: node.id };
        let removed = shared.leadership.propose_system(op).await;
        removed.map_err(|error| failed(&error))?;
        tracing::warn!(
            node = node.id,
            name = node.name,
            "removed a node of the old cluster"
        );
    }

    // The recovery has committed the whole log, also entries that were uncommitted. One of them can have made
    // this node a witness, which keeps no data. But the only node must keep it.
    let keep_data = bramble_chunk::roles::set_keeps_data(&shared.meta.reader(), &store.config.name, true);
    if let Some(op) = keep_data.map_err(|error| failed(&error))? {
        let kept = shared.leadership.propose_system(op).await;
        kept.map_err(|error| failed(&error))?;
    }

    store.identity.takeover = Some(Takeover {
        pending: false,
        ..takeover
    });
    Ok(store.identity.save(&store.layout)?)
}
