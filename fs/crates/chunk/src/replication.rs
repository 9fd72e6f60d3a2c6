//! Sends one new chunk to nodes until it is durable.
//!
//! The writer stores its own copy. At the same time it sends the data along a chain of the other nodes, so that each
//! network link carries it once. For each node that is full, silent or late, it asks the next one directly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bramble_backend::BackendError;
use bramble_base::task::SpawnBoxed as _;
use bytes::Bytes;
use raftstore::meta::{ChunkId, NodeId};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::replicator::ChunkReplicator;
use super::store::{ChunkCaching, ChunkOrigin, ChunkStoreError};
use super::targets::CopyTargets;
use super::transport::TransportError;

/// Beside a full device, a chunk waits this long for a silent replica, which may only restart.
const SILENT_REPLICA_WAIT: Duration = Duration::from_secs(20);

/// Result of one request: the node that was asked, and the nodes that now have the chunk.
type Copied = (NodeId, Result<Vec<NodeId>, CopyError>);

/// Why a copy failed.
#[derive(Debug)]
enum CopyError {
    Full,
    /// This node's own store has failed.
    Stopped(String),
    Other(String),
}

/// A request that is neither answered nor late.
struct ExpectedCopies {
    since: Instant,
    /// The node that was asked, and the needed part of its chain.
    nodes: Vec<NodeId>,
}

pub(super) struct Replication<'a> {
    replicator: &'a ChunkReplicator,
    id: ChunkId,
    data: Bytes,
    origin: ChunkOrigin,
    begun: Instant,
    attempts: u32,
    durable: BTreeSet<NodeId>,
    /// Nodes that cannot store the chunk: their device is full, or this node's own store has failed.
    unable: BTreeSet<NodeId>,
    /// Why this node's own store has failed. Other nodes may still store the chunk.
    stopped: Option<String>,
    /// Nodes that have not answered yet.
    asked: BTreeSet<NodeId>,
    /// Nodes that this attempt does not ask again.
    tried: BTreeSet<NodeId>,
    /// Nodes that a chain has given up on. They are the last choice.
    skipped: BTreeSet<NodeId>,
    expected: BTreeMap<NodeId, ExpectedCopies>,
    /// The time of the first copy on another node. Only slower ones are late: under load all copies take long, and
    /// handoff nodes would add to that load.
    copy_time: Option<Duration>,
    /// The time of this node's own copy.
    own_time: Option<Duration>,
    /// Dropping this cancels the copies.
    copies: JoinSet<Copied>,
}

impl<'a> Replication<'a> {
    pub(super) fn new(
        replicator: &'a ChunkReplicator,
        id: ChunkId,
        data: Bytes,
        origin: ChunkOrigin,
    ) -> Self {
        Self {
            replicator,
            id,
            data,
            origin,
            begun: Instant::now(),
            attempts: 0,
            durable: BTreeSet::new(),
            unable: BTreeSet::new(),
            stopped: None,
            asked: BTreeSet::new(),
            tried: BTreeSet::new(),
            skipped: BTreeSet::new(),
            expected: BTreeMap::new(),
            copy_time: None,
            own_time: None,
            copies: JoinSet::new(),
        }
    }

    /// Whether each node has got a request of its own. A chain does not show which of its nodes is silent.
    fn has_asked_directly(&self) -> bool {
        // The cleaner needs the answer of each replica.
        self.attempts > 1 || self.origin == ChunkOrigin::Cleaner
    }

    pub(super) fn is_idle(&self) -> bool {
        self.copies.is_empty()
    }

    /// Asks each node at most once, for at most `put_hedge_after`. Returns whether the chunk is durable.
    pub(super) async fn attempt(&mut self, targets: &CopyTargets) -> Result<bool, BackendError> {
        let end = Instant::now() + self.replicator.options.put_hedge_after;
        self.begin(targets);
        while self.missing(targets) > 0 {
            self.check_free_space(targets)?;
            self.ask_more(targets);
            let late = self.next_late().filter(|(at, _)| *at < end);
            tokio::select! {
                biased;
                copied = self.copies.join_next() => match copied {
                    Some(Ok(copied)) => self.note(copied),
                    Some(Err(_)) => {}
                    None => return Ok(false),
                },
                () = sleep_until(late.map_or(end, |(at, _)| at)) => {
                    let Some((_, node)) = late else {
                        self.note_silence();
                        return Ok(false);
                    };
                    self.expected.remove(&node);
                }
            }
        }
        assert!(
            self.durable.len() > targets.replicas.len() / 2,
            "chunk {} has too few copies",
            self.id
        );
        if self.origin == ChunkOrigin::Cleaner {
            self.await_answering(targets).await;
        }
        self.replicator
            .finish_in_background(std::mem::take(&mut self.copies), self.data.len());
        Ok(true)
    }

    /// Waits for the copies on all nodes that are not silent, so that cleaning does not turn three copies into two.
    async fn await_answering(&mut self, targets: &CopyTargets) {
        let end = Instant::now() + self.replicator.options.put_hedge_after;
        while self.asked.iter().any(|node| !targets.silent.contains(node)) {
            match tokio::time::timeout_at(end, self.copies.join_next()).await {
                Ok(Some(Ok(copied))) => self.note(copied),
                _ => return self.note_silence(),
            }
        }
    }

    pub(super) fn is_on_all(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().all(|node| self.durable.contains(node))
    }

    fn begin(&mut self, targets: &CopyTargets) {
        if !targets.replicas.contains(&self.replicator.node) {
            self.replicator
                .has_unwatched_chunks
                .store(true, Ordering::Relaxed);
        }
        self.attempts += 1;
        self.expected.clear();
        self.tried.clone_from(&self.asked);
        let (mut chain, mut enough) = (Vec::new(), targets.needed);
        for node in targets.first_choice() {
            if node != self.replicator.node && !self.has_asked_directly() {
                chain.push(node);
            } else if self.may_ask(node) {
                self.ask(targets, &[node], 1);
                enough = enough.saturating_sub(1);
            }
        }
        self.ask(targets, &chain, enough.max(1));
    }

    fn missing(&self, targets: &CopyTargets) -> usize {
        let durable = targets.nodes.iter().filter(|node| self.durable.contains(node));
        targets.needed.saturating_sub(durable.count())
    }

    fn check_free_space(&mut self, targets: &CopyTargets) -> Result<(), BackendError> {
        let waits_for_silent = self.begun.elapsed() < SILENT_REPLICA_WAIT;
        let may_store =
            |node| !self.unable.contains(&node) && (waits_for_silent || !targets.silent.contains(&node));
        let is_able = |node: &&NodeId| self.durable.contains(node) || may_store(**node);
        // Too few nodes alone are no lack of space: the leader is about to reduce the voters.
        if !self.unable.is_empty() && targets.nodes.iter().filter(is_able).count() < targets.needed {
            return Err(self
                .stopped
                .take()
                .map_or(BackendError::NoSpace, BackendError::stopped));
        }
        Ok(())
    }

    fn expected_nodes(&self) -> impl Iterator<Item = &NodeId> {
        let nodes = self.expected.values().flat_map(|expected| &expected.nodes);
        nodes.filter(|node| !self.durable.contains(node))
    }

    fn may_ask(&self, node: NodeId) -> bool {
        !self.durable.contains(&node)
            && !self.tried.contains(&node)
            && !self.expected_nodes().any(|other| *other == node)
    }

    /// Asks further nodes until the expected copies are enough.
    fn ask_more(&mut self, targets: &CopyTargets) {
        while self.expected_nodes().count() < self.missing(targets) {
            let untried = targets.nodes.iter().copied().filter(|node| self.may_ask(*node));
            let Some(node) = untried.min_by_key(|node| self.skipped.contains(node)) else {
                return;
            };
            self.ask(targets, &[node], 1);
        }
    }

    /// Sends the chunk to the first node of `chain`, which answers once `enough` of them have it.
    fn ask(&mut self, targets: &CopyTargets, chain: &[NodeId], enough: usize) {
        let Some((&to, rest)) = chain.split_first() else {
            return;
        };
        self.asked.insert(to);
        self.tried.insert(to);
        self.unable.remove(&to);
        if !targets.silent.contains(&to) {
            let (since, nodes) = (Instant::now(), chain.iter().copied().take(enough).collect());
            self.expected.insert(to, ExpectedCopies { since, nodes });
        }
        if to == self.replicator.node {
            self.start_local(targets.replicas.contains(&to));
        } else {
            self.start_remote(to, rest.to_vec(), enough as u32);
        }
    }

    fn start_local(&mut self, is_replica: bool) {
        let node = self.replicator.node;
        // The cleaner moves old bytes, which no application has asked for.
        let caching = if self.origin == ChunkOrigin::Cleaner {
            ChunkCaching::WithinBudget
        } else {
            ChunkCaching::Keep
        };
        let stored = self
            .replicator
            .store_new(self.id, self.data.clone(), is_replica, self.origin, caching);
        self.copies.spawn_boxed(async move {
            let result = match stored.await {
                Ok(()) => Ok(vec![node]),
                Err(ChunkStoreError::NoSpace) => Err(CopyError::Full),
                Err(error) => Err(CopyError::Stopped(error.to_string())),
            };
            (node, result)
        });
    }

    fn start_remote(&mut self, to: NodeId, chain: Vec<NodeId>, enough: u32) {
        let (transport, id, data) = (Arc::clone(&self.replicator.transport), self.id, self.data.clone());
        let (timeout, origin) = (self.replicator.options.put_timeout, self.origin);
        self.copies.spawn_boxed(async move {
            let put = transport.put(to, id, data, chain, enough, origin);
            let result = match tokio::time::timeout(timeout, put).await {
                Ok(Ok(nodes)) => Ok(nodes),
                Ok(Err(TransportError::NoSpace(_))) => Err(CopyError::Full),
                Ok(Err(error)) => Err(CopyError::Other(error.to_string())),
                Err(_) => Err(CopyError::Other(format!("no answer within {timeout:?}"))),
            };
            (to, result)
        });
    }

    /// When the oldest request will be late, and its node.
    fn next_late(&self) -> Option<(Instant, NodeId)> {
        // The first node of the chain may be the late one. The own copy alone is no measure, because it crosses no link.
        let usual = || Some(self.own_time?.max(*self.replicator.copy_time.lock()));
        let patience = self.copy_time.or_else(usual)? + self.replicator.options.handoff_after;
        self.expected
            .iter()
            .map(|(node, expected)| (expected.since + patience, *node))
            .min()
    }

    fn note(&mut self, (node, result): Copied) {
        let silent = &self.replicator.silent;
        self.asked.remove(&node);
        let expected = self.expected.remove(&node);
        match result {
            Ok(nodes) => {
                if node == self.replicator.node {
                    self.own_time = Some(self.begun.elapsed());
                } else if self.copy_time.is_none() {
                    self.set_copy_time(
                        expected
                            .as_ref()
                            .map_or(self.begun, |expected| expected.since)
                            .elapsed(),
                    );
                }
                if let Some(expected) = expected {
                    // The nodes behind the first missing one may not have got the data.
                    self.skipped
                        .extend(expected.nodes.iter().find(|node| !nodes.contains(node)));
                }
                if !nodes.contains(&node) {
                    // A node further down the chain was faster. The writer may still need this one's copy.
                    self.tried.remove(&node);
                }
                nodes.iter().for_each(|node| silent.remove(*node));
                self.durable.extend(nodes);
            }
            Err(CopyError::Full) => {
                self.replicator
                    .has_unwatched_chunks
                    .fetch_or(node == self.replicator.node, Ordering::Relaxed);
                self.unable.insert(node);
            }
            Err(CopyError::Stopped(reason)) => {
                self.unable.insert(node);
                self.stopped = Some(reason);
            }
            Err(CopyError::Other(reason)) => {
                tracing::debug!(chunk = %self.id, node, reason, "a copy failed");
                silent.add(node);
            }
        }
    }

    fn set_copy_time(&mut self, time: Duration) {
        self.copy_time = Some(time);
        let mut usual = self.replicator.copy_time.lock();
        *usual = time
            .max(*usual * 7 / 8)
            .min(self.replicator.options.put_hedge_after);
    }

    fn note_silence(&mut self) {
        let own = self.replicator.node;
        let others = self.asked.iter().filter(|node| **node != own);
        others.for_each(|node| self.replicator.silent.add(*node));
        if !self.has_asked_directly() {
            // The first node of the chain may still wait for those behind it. Ask it again for its own copy only.
            self.asked.retain(|node| *node == own);
        }
    }
}
