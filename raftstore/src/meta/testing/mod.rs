//! The metadata state machine without Raft, for tests of the code that uses it.
//!
//! [`LocalMeta`] gives each proposal the next log index and applies it at once, with the real `apply` and a
//! store in memory. [`broken_rules`] checks that a state is consistent.

mod check;
mod check_history;

use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use parking_lot::{Mutex, MutexGuard};

use super::*;
use crate::clock::Timestamp;
#[cfg(test)]
use crate::kv::Batch;
use crate::kv::KvError;
use crate::raft::{Entry, LogId};

pub use check::broken_rules;

/// A store in memory for a cluster of one node with one session. A counter replaces Raft's log.
pub struct LocalMeta {
    store: Arc<MetaStore>,
    node: NodeId,
    progress: Mutex<Progress>,
}

/// What Raft and a node's proposer would keep: the last log index, the session with its last proposal number,
/// and the clock.
struct Progress {
    log_index: u64,
    session: SessionId,
    seq: u64,
    time: Timestamp,
}

impl LocalMeta {
    /// Creates a cluster with a root directory, a node and its session.
    pub fn new() -> Result<Self, KvError> {
        Self::at_level(FEATURE_LEVEL)
    }

    /// As [`LocalMeta::new`], with the feature level of an older release.
    pub fn at_level(level: u32) -> Result<Self, KvError> {
        let progress = Progress {
            log_index: 0,
            session: SessionId::SYSTEM,
            seq: 0,
            time: Timestamp {
                sec: 1_000_000_000,
                nsec: 0,
            },
        };

        let store = Arc::new(MetaStore::in_memory()?);
        let mut local = Self {
            store,
            node: 0,
            progress: Mutex::new(progress),
        };
        let info = ClusterInfo {
            cluster_id: "local".into(),
            replicas: 1,
        };
        expect_done(&local.system(Op::InitCluster(info))?.1)?;
        expect_done(&local.system(Op::SetFeatureLevel { level })?.1)?;
        let add = Op::AddNode {
            name: "local".into(),
            listen: "127.0.0.1:1".into(),
            token_hash: None,
        };
        match local.system(add)?.1 {
            Ok(Reply::Node(node)) => local.node = node.id,
            other => return Err(unexpected(&other)),
        }
        local.open_session()?;
        Ok(local)
    }

    /// The store, for reading and observing.
    #[must_use]
    pub fn store(&self) -> Arc<MetaStore> {
        self.store.clone()
    }

    /// Reads the newest state.
    #[must_use]
    pub fn reader(&self) -> Reader {
        self.store.reader()
    }

    /// The session that [`LocalMeta::submit`] uses.
    #[must_use]
    pub fn session(&self) -> SessionId {
        self.progress().session
    }

    /// Opens a new session for the node. The previous one expires.
    pub fn open_session(&self) -> Result<SessionId, KvError> {
        match self.system(Op::OpenSession { node: self.node })?.1 {
            Ok(Reply::Session(session)) => {
                let mut progress = self.progress();
                progress.session = session;
                progress.seq = 0;
                Ok(session)
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Sets the clock for the next proposals. Each proposal advances it by a microsecond.
    pub fn set_time(&self, time: Timestamp) {
        self.progress().time = time;
    }

    /// Proposes an operation in the session. Returns the answer and the log index, from which
    /// [`ChunkId::payload`] makes the payload's ID.
    pub fn submit(&self, op: Op, payload: Bytes) -> Result<(u64, Result<Reply, MetaError>), KvError> {
        let mut progress = self.progress();
        progress.seq += 1;
        let proposal = Proposal {
            session: progress.session,
            seq: progress.seq,
            ack_low_watermark: progress.seq,
            chunk_low_watermark: 0,
            time: progress.time,
            op,
            payload,
        };
        self.apply_one(&mut progress, proposal)
    }

    /// Proposes an operation for the cluster itself.
    pub fn system(&self, op: Op) -> Result<(u64, Result<Reply, MetaError>), KvError> {
        let mut progress = self.progress();
        let proposal = Proposal {
            session: SessionId::SYSTEM,
            seq: 0,
            ack_low_watermark: 0,
            chunk_low_watermark: 0,
            time: progress.time,
            op,
            payload: Bytes::new(),
        };
        self.apply_one(&mut progress, proposal)
    }

    /// Applies a proposal as the next log entry.
    pub fn propose(&self, proposal: Proposal) -> Result<(u64, Result<Reply, MetaError>), KvError> {
        self.apply_one(&mut self.progress(), proposal)
    }

    /// Applies proposals as the next log entries, in one call.
    pub fn propose_all(
        &self,
        proposals: impl IntoIterator<Item = Proposal>,
    ) -> Result<Vec<Result<Reply, MetaError>>, KvError> {
        self.apply(&mut self.progress(), proposals)
    }

    /// Writes rows directly to the engine, for tests of limits that would take long to reach.
    #[cfg(test)]
    pub(crate) fn poke(&self, rows: impl IntoIterator<Item = (Vec<u8>, Bytes)>) -> Result<(), KvError> {
        let changes = rows.into_iter().map(|(key, value)| (key.into(), Some(value)));
        self.store.poke(Batch {
            changes: changes.collect(),
        })
    }

    fn apply_one(
        &self,
        progress: &mut Progress,
        proposal: Proposal,
    ) -> Result<(u64, Result<Reply, MetaError>), KvError> {
        let answer = self.apply(progress, [proposal])?.pop();
        let answer = answer.ok_or_else(|| KvError::Io("the store did not answer".into()))?;
        Ok((progress.log_index, answer))
    }

    fn apply(
        &self,
        progress: &mut Progress,
        proposals: impl IntoIterator<Item = Proposal>,
    ) -> Result<Vec<Result<Reply, MetaError>>, KvError> {
        let mut entries = Vec::new();
        for proposal in proposals {
            progress.log_index += 1;
            progress.time.nsec += 1000;
            if progress.time.nsec >= 1_000_000_000 {
                progress.time = Timestamp {
                    sec: progress.time.sec + 1,
                    nsec: 0,
                };
            }
            let log_id = LogId::new_term_index(1, progress.log_index);
            entries.push(Entry::new(log_id, EntryPayload::Normal(proposal)));
        }
        Ok(self.store.apply(&entries)?.into_iter().flatten().collect())
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock()
    }
}

fn expect_done(answer: &Result<Reply, MetaError>) -> Result<(), KvError> {
    if *answer == Ok(Reply::Done) {
        Ok(())
    } else {
        Err(unexpected(answer))
    }
}

fn unexpected(answer: &Result<Reply, MetaError>) -> KvError {
    KvError::Io(format!("the state machine answered {answer:?}"))
}
