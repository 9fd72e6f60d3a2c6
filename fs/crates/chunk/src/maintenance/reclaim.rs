//! Reclaiming: drops copies of chunks that no file will ever refer to, and copies that only other nodes
//! should store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, NodeId};
use tokio::time::Instant;

use super::{DelayedChunks, Maintainer, SPACE_CHECK_INTERVAL, sleep_until};
use crate::store::Shortage;
use crate::view::Fate;

/// Chunks that a walk checks together.
const PAGE_CHUNKS: usize = 512;
/// A walk that must be repeated pauses for this many times its own duration. A replica can be away for days.
const WALK_PAUSE_FACTOR: u32 = 10;

/// Replaces `dead_grace` on a device that is short of free space. A late reader then reads the extents again.
const SHORT_GRACE: Duration = Duration::from_secs(2);

/// Copies that this node can drop.
#[derive(Debug, Default)]
pub(crate) struct Garbage {
    /// No file will ever refer to these.
    pub(crate) dead: Vec<ChunkId>,
    /// This node should not store these, and all nodes that should have them.
    pub(crate) surplus: Vec<ChunkId>,
    /// Live chunks that this node should not store, the surplus ones included.
    handoff: u64,
    /// Only another walk finds the end of some chunk: a copy of a payload, or a handoff copy without a reference yet.
    needs_walk: bool,
}

impl Maintainer {
    pub(super) async fn reclaim_loop(self: Arc<Self>) {
        let mut dead = DelayedChunks::default();
        let mut walk_at = Instant::now() + self.grace();
        let mut pause = self.options.dead_grace;
        let mut checked_at = Instant::now();
        loop {
            let check_at = dead
                .next_due()
                .map(|due| due.min(checked_at + SPACE_CHECK_INTERVAL));
            tokio::select! {
                () = self.replicator.handoff.arrival.notified() => walk_at = walk_at.min(Instant::now() + pause),
                changed = self.watcher.dead() => {
                    let fits = dead.add(changed.chunks, self.options.dead_grace);
                    if changed.walk || !fits {
                        walk_at = walk_at.min(Instant::now() + self.grace());
                    }
                }
                () = sleep_until(check_at) => {
                    let due = dead.take_due_at(Instant::now() + (self.options.dead_grace - self.grace()), PAGE_CHUNKS);
                    if due.len() < PAGE_CHUNKS {
                        checked_at = Instant::now();
                    }
                    let undecided = self.drop_dead(due).await;
                    // They are not below their session's low watermark yet, so an op may still refer to them.
                    dead.add(undecided, self.options.dead_grace);
                }
                () = tokio::time::sleep_until(walk_at) => {
                    let begun = Instant::now();
                    let complete = self.reclaim_walk(&mut dead).await;
                    pause = (begun.elapsed() * WALK_PAUSE_FACTOR).min(self.options.walk_every).max(self.options.dead_grace);
                    let wait = if complete { self.options.walk_every } else { pause };
                    walk_at = Instant::now() + wait;
                }
            }
        }
    }

    pub(super) fn grace(&self) -> Duration {
        match self.replicator.store.free_space().shortage() {
            Shortage::None => self.options.dead_grace,
            _ => self.options.dead_grace.min(SHORT_GRACE),
        }
    }

    /// Checks all chunks on this node. Drops surplus copies at once, and dead ones after another
    /// `dead_grace`. Returns false if handoff copies or payloads remain, `dead` is full, or the metadata could not be read.
    async fn reclaim_walk(self: &Arc<Self>, dead: &mut DelayedChunks) -> bool {
        let (mut after, mut kept, mut needs_walk) = (None, 0, false);
        self.replicator.handoff.walk_begins();
        loop {
            let (garbage, next) = match self.garbage(after).await {
                Ok(found) => found,
                Err(error) => {
                    tracing::warn!(%error, "cannot look for chunks to drop");
                    return false;
                }
            };
            kept += garbage.handoff;
            for id in garbage.surplus {
                kept -= u64::from(self.replicator.drop_surplus(id));
            }
            needs_walk |= garbage.needs_walk;
            if !dead.add(garbage.dead, self.options.dead_grace) {
                return false;
            }
            after = next;
            if after.is_none() {
                self.replicator.handoff.walk_ends(kept);
                return kept == 0 && !needs_walk;
            }
        }
    }

    /// Counts the dead chunks as garbage, and leaves them to the next walk.
    pub(super) async fn count_dead(self: &Arc<Self>) -> Result<(), KvError> {
        let mut after = None;
        while let (.., Some(last)) = self
            .blocking(move |maintainer| maintainer.unwanted(after))
            .await?
        {
            after = Some(last);
        }
        Ok(())
    }

    /// Returns the garbage of one page, and where the next page starts.
    pub(crate) async fn garbage(
        self: &Arc<Self>,
        after: Option<ChunkId>,
    ) -> Result<(Garbage, Option<ChunkId>), KvError> {
        let (mut garbage, handoff, last) = self
            .blocking(move |maintainer| maintainer.unwanted(after))
            .await?;
        for (replicas, chunks) in handoff {
            garbage.handoff += chunks.len() as u64;
            // While a cluster grows, a group can have fewer replicas than fsync promises copies.
            if replicas.len() < self.replicator.durable_copies(replicas.len())? {
                continue;
            }
            let are_others = !replicas.is_empty() && !replicas.contains(&self.replicator.node);
            assert!(
                are_others,
                "copies on the nodes {replicas:?} do not replace this node's"
            );
            let asked = Instant::now();
            let surplus = self.on_all(&replicas, chunks).await;
            if asked.elapsed() < self.replicator.promises.reliable_for() {
                garbage.surplus.extend(surplus);
            }
        }
        Ok((garbage, last))
    }

    /// Checks one page of this node's chunks. Returns the dead ones, the live ones that only other nodes
    /// should store (grouped by those nodes), and where the next page starts.
    #[expect(clippy::type_complexity, reason = "used once, next to its only caller")]
    fn unwanted(
        &self,
        after: Option<ChunkId>,
    ) -> Result<(Garbage, BTreeMap<Vec<NodeId>, Vec<ChunkId>>, Option<ChunkId>), KvError> {
        let page = self.replicator.store.chunks(after, PAGE_CHUNKS);
        let last = page.last().map(|(id, _)| *id);
        let mut garbage = Garbage::default();
        let mut handoff: BTreeMap<Vec<NodeId>, Vec<ChunkId>> = BTreeMap::new();
        let live = self.live_after(after, last)?;
        let mut replicas = self.replicator.group_replicas();
        for (id, _) in page {
            let fate = match live.binary_search(&id) {
                Ok(_) => Fate::Live,
                Err(_) => self.replicator.view.fate(id)?,
            };
            match fate {
                Fate::Dead => {
                    self.replicator.store.set_used_bytes(id, 0);
                    garbage.dead.push(id);
                }
                Fate::Live if !replicas.is_here(id)? => {
                    handoff.entry(replicas.of(id)?.to_vec()).or_default().push(id);
                }
                Fate::Undecided => {
                    // If it has arrived before this daemon started, nothing else would check it for an hour.
                    self.watcher.recount(id);
                    garbage.needs_walk |= !replicas.is_here(id)?;
                }
                Fate::Live => garbage.needs_walk |= id.payload_index().is_some(),
            }
        }
        Ok((garbage, handoff, last))
    }

    /// Live chunks after `after`, in order. Most chunks of a node are live, and one list is much cheaper than
    /// a look-up for each. The list may end before `last`, so a chunk that is not in it can still be live.
    fn live_after(&self, after: Option<ChunkId>, last: Option<ChunkId>) -> Result<Vec<ChunkId>, KvError> {
        match last {
            Some(last) if last.payload_index().is_none() => {
                self.replicator.view.chunks(after, 2 * PAGE_CHUNKS)
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Returns those of `chunks` that all `replicas` have.
    async fn on_all(&self, replicas: &[NodeId], mut chunks: Vec<ChunkId>) -> Vec<ChunkId> {
        let transport = &self.replicator.transport;
        // Each question to a dead node would wait for its timeout.
        if transport.nearest(replicas).len() < replicas.len() {
            return Vec::new();
        }
        for replica in replicas {
            match transport.has(*replica, chunks.clone()).await {
                Ok(present) => {
                    let present = BTreeSet::from_iter(present);
                    chunks.retain(|id| present.contains(id));
                }
                Err(error) => {
                    tracing::debug!(node = replica, %error, "cannot ask a node for its copies");
                    return Vec::new();
                }
            }
        }
        chunks
    }

    /// Drops the chunks that are dead. Returns those that an op may still refer to.
    pub(crate) async fn drop_dead(self: &Arc<Self>, chunks: Vec<ChunkId>) -> Vec<ChunkId> {
        let fates = self.blocking(move |maintainer| {
            let mut fates = Vec::with_capacity(chunks.len());
            for id in chunks {
                fates.push((id, maintainer.replicator.view.fate(id)?));
            }
            Ok(fates)
        });
        let fates = match fates.await {
            Ok(fates) => fates,
            Err(error) => {
                tracing::warn!(%error, "cannot check whether chunks are still in use");
                return Vec::new();
            }
        };
        let mut undecided = Vec::new();
        for (id, fate) in fates {
            match fate {
                Fate::Dead => {
                    tracing::trace!(promise = "chunk dead", id.session, id.seq);
                    self.replicator.store.remove(id);
                }
                Fate::Undecided => {
                    // The chunk's session can be this node's, even if only other nodes store the chunk.
                    self.replicator.low_watermark_needed.notify_one();
                    if self.replicator.store.contains(id) {
                        undecided.push(id);
                    }
                }
                Fate::Live => self.watcher.recount(id),
            }
        }
        undecided
    }
}
