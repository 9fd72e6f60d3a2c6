//! Sends one new chunk to nodes until it is durable, although some of them may be slow, full or *silent*. A
//! node counts as silent if it has recently failed to answer, or is known to be unreachable or far too slow.
//!
//! `write.rs` repeats [`Replication::attempt`] until enough nodes have the chunk on their device.
//! `targets.rs` says how many that are: at least a majority of Raft's voters, so that the chunk survives as
//! many failures as the log. It also says in which order to ask them: first the chunk's *replicas*, which
//! should store it in the end, and then *handoff nodes*, which keep a copy in place of a replica.
//!
//! In the first attempt, the writer stores its own copy if it is a replica, and sends the data along a
//! *chain* of the other nodes. Each passes it on to the next, so each network link carries it once. Later
//! attempts ask each node directly, because a chain does not show which of its nodes is silent. So do all
//! attempts of the *cleaner*, which moves old bytes to free garbage, and must know whether each replica has
//! the new chunk.
//!
//! The writer tracks which copies it still *expects*. Whenever these and the durable ones are too few, it
//! asks the next node:
//!
//! - at once, if a node is full or its request fails;
//! - if a request is *late*, which means `handoff_after` slower than the first copy on another node. The
//!   writer's own device can be the late one. Lateness is relative, because under load all copies take long,
//!   and handoff copies would add to that load;
//! - in the next attempt, if no copy at all has arrived within `put_hedge_after`.
//!
//! # Invariants
//!
//! - A copy counts only after its node has reported it as durable. The writer counts nodes, and not answers,
//!   so a node that is asked twice counts once. All requests carry the same name and the same bytes.
//! - A request is not cancelled for being late, only after `put_timeout`. Its copy still counts if it
//!   arrives.
//! - Silent nodes alone never fail a write. It fails only if a node is full or this node's store has failed,
//!   and the remaining nodes are too few. For the first 20 s, silent nodes count among the remaining ones.
//! - No file refers to the chunk before the write has succeeded. So the nodes later drop the copies of a
//!   failed or interrupted write, and a replica that has missed a successful one fetches its copy by itself.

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

use super::replicator::{ChunkReplicator, CopyRole};
use super::store::{ChunkCaching, ChunkOrigin, ChunkStoreError};
use super::targets::CopyTargets;
use super::transport::TransportError;

/// If a device is full and the chunk needs a silent node instead, the write waits this long before it fails.
/// The silent node may only be restarting.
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

/// The state of one chunk's write, over all its attempts.
pub(super) struct Replication<'a> {
    replicator: &'a ChunkReplicator,
    id: ChunkId,
    data: Bytes,
    origin: ChunkOrigin,
    begun: Instant,
    attempts: u32,
    /// Nodes that have the chunk on their device.
    durable: BTreeSet<NodeId>,
    /// Nodes that cannot store the chunk: their device is full, or this node's own store has failed.
    unable: BTreeSet<NodeId>,
    /// Why this node's own store has failed. Other nodes may still store the chunk.
    stopped: Option<String>,
    /// Nodes whose request is still running, late or not.
    asked: BTreeSet<NodeId>,
    /// Nodes that this attempt does not ask again.
    tried: BTreeSet<NodeId>,
    /// Nodes that a chain has given up on. They are the last choice.
    skipped: BTreeSet<NodeId>,
    /// The requests on which the writer still counts, by the node that was asked.
    expected: BTreeMap<NodeId, ExpectedCopies>,
    /// How long the first copy on another node took. Only slower requests are late.
    copy_time: Option<Duration>,
    /// The time of this node's own copy.
    own_time: Option<Duration>,
    /// The running requests. Dropping this cancels them.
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

    /// Whether each node gets a request of its own in this attempt, in place of a chain.
    fn asks_directly(&self) -> bool {
        // The cleaner needs the answer of each replica.
        self.attempts > 1 || self.origin == ChunkOrigin::Cleaner
    }

    /// Whether no request is running. The next attempt should then pause first.
    pub(super) fn is_idle(&self) -> bool {
        self.copies.is_empty()
    }

    /// Asks further nodes as needed, for at most `put_hedge_after`. Returns whether the chunk is durable.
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
                    Some(Ok(copied)) => self.record_answer(copied),
                    Some(Err(_)) => {}
                    // All requests have ended, and no node is left to ask.
                    None => return Ok(false),
                },
                () = sleep_until(late.map_or(end, |(at, _)| at)) => {
                    let Some((_, node)) = late else {
                        // The time of this attempt is over.
                        self.note_silence();
                        return Ok(false);
                    };
                    // The request keeps running, but `ask_more` now asks another node in its place.
                    self.expected.remove(&node);
                }
            }
        }

        // `needed` is at least a majority of the replicas.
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
                Ok(Some(Ok(copied))) => self.record_answer(copied),
                _ => return self.note_silence(),
            }
        }
    }

    pub(super) fn is_on_all(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().all(|node| self.durable.contains(node))
    }

    /// Starts an attempt: sends the first requests, and the chain if this attempt has one.
    fn begin(&mut self, targets: &CopyTargets) {
        if !targets.replicas.contains(&self.replicator.node) {
            // This node will probably have no copy. So it would not notice if the chunk had no reference, and
            // the other nodes waited for its permission to drop it. The flag makes it send that permission
            // regularly (`low_watermark.rs`).
            self.replicator
                .has_unwatched_chunks
                .store(true, Ordering::Relaxed);
        }

        self.attempts += 1;
        self.expected.clear();
        // A new attempt may ask each node again, except those whose request is still running.
        self.tried.clone_from(&self.asked);

        let mut chain = Vec::new();
        // The copies that the chain must deliver, besides those that are requested directly.
        let mut enough = targets.needed;
        for node in targets.first_choice() {
            if node != self.replicator.node && !self.asks_directly() {
                chain.push(node);
            } else if self.may_ask(node) {
                self.ask(targets, &[node], 1);
                enough = enough.saturating_sub(1);
            }
        }
        // A chain must report at least one copy, because 0 would mean "all". An empty chain sends nothing.
        self.ask(targets, &chain, enough.max(1));
    }

    /// How many more durable copies the chunk needs.
    fn missing(&self, targets: &CopyTargets) -> usize {
        let durable = targets.nodes.iter().filter(|node| self.durable.contains(node));
        targets.needed.saturating_sub(durable.count())
    }

    /// Fails if so many nodes cannot store the chunk that the others are too few.
    fn check_free_space(&mut self, targets: &CopyTargets) -> Result<(), BackendError> {
        let waits_for_silent = self.begun.elapsed() < SILENT_REPLICA_WAIT;
        let may_store =
            |node| !self.unable.contains(&node) && (waits_for_silent || !targets.silent.contains(&node));
        let is_able = |node: &&NodeId| self.durable.contains(node) || may_store(**node);

        // The nodes can also be too few although none has refused the chunk. That is no lack of space, so the
        // write waits: for silent nodes to return, or for the leader to reduce the voters, and with them the
        // needed copies.
        if !self.unable.is_empty() && targets.nodes.iter().filter(is_able).count() < targets.needed {
            return Err(self
                .stopped
                .take()
                .map_or(BackendError::NoSpace, BackendError::stopped));
        }
        Ok(())
    }

    /// The nodes whose copies are on their way, and not late.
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
            // The first untried node in the order of the targets, but one that a chain has skipped comes
            // last.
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
        // A node that was full gets another chance.
        self.unable.remove(&to);

        // The writer does not count on a silent node, so `ask_more` asks another one at once.
        if !targets.silent.contains(&to) {
            let since = Instant::now();
            let nodes = chain.iter().copied().take(enough).collect();
            self.expected.insert(to, ExpectedCopies { since, nodes });
        }

        if to == self.replicator.node {
            let role = if targets.replicas.contains(&to) {
                CopyRole::Replica
            } else {
                CopyRole::Handoff
            };
            self.start_local(role);
        } else {
            self.start_remote(to, rest.to_vec(), enough as u32);
        }
    }

    fn start_local(&mut self, role: CopyRole) {
        let node = self.replicator.node;
        // A writer often reads its own bytes again, so they stay in the page cache. But the cleaner moves old
        // bytes, which no application has asked for.
        let caching = if self.origin == ChunkOrigin::Cleaner {
            ChunkCaching::WithinBudget
        } else {
            ChunkCaching::Keep
        };

        let stored = self
            .replicator
            .store_new(self.id, self.data.clone(), role, self.origin, caching);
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
        let transport = Arc::clone(&self.replicator.transport);
        let id = self.id;
        let data = self.data.clone();
        let timeout = self.replicator.options.put_timeout;
        let origin = self.origin;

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

    /// When the oldest expected request will be late, and its node. `None` while no copy has arrived with
    /// which to compare it.
    fn next_late(&self) -> Option<(Instant, NodeId)> {
        // If the head of the chain is the late node, no remote copy arrives that could set `copy_time`. The
        // local copy alone is no measure, because it crosses no link. So once the local copy is done, compare
        // with it or with the remote copies of recent chunks, whichever took longer.
        let usual = || Some(self.own_time?.max(*self.replicator.copy_time.lock()));
        let patience = self.copy_time.or_else(usual)? + self.replicator.options.handoff_after;
        self.expected
            .iter()
            .map(|(node, expected)| (expected.since + patience, *node))
            .min()
    }

    /// Records the result of the request to `node`.
    fn record_answer(&mut self, (node, result): Copied) {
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
                    // Only the first node of the chain without a copy is suspect. The nodes after it may
                    // never have got the data.
                    self.skipped
                        .extend(expected.nodes.iter().find(|node| !nodes.contains(node)));
                }

                if !nodes.contains(&node) {
                    // Nodes further down the chain have answered for this one. The writer may still need its
                    // copy, so it may ask again.
                    self.tried.remove(&node);
                }

                for stored_on in &nodes {
                    silent.remove(*stored_on);
                }
                self.durable.extend(nodes);
            }
            Err(CopyError::Full) => {
                // If the full device is this node's, it has no copy of the chunk, with the same effect as in
                // `begin`.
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

    /// Records the time of this chunk's first remote copy. The node's figure for recent chunks rises to it at
    /// once, but falls by at most an eighth for each chunk.
    fn set_copy_time(&mut self, time: Duration) {
        self.copy_time = Some(time);
        let mut usual = self.replicator.copy_time.lock();
        *usual = time
            .max(*usual * 7 / 8)
            .min(self.replicator.options.put_hedge_after);
    }

    /// Marks the other nodes whose requests are still running as silent, so that later chunks avoid them.
    fn note_silence(&mut self) {
        let own = self.replicator.node;
        for node in self.asked.iter().filter(|node| **node != own) {
            self.replicator.silent.add(*node);
        }

        if !self.asks_directly() {
            // The head of the chain may only be waiting for the nodes after it. Forget its request, so that
            // the next attempt asks it again for its own copy only.
            self.asked.retain(|node| *node == own);
        }
    }
}
