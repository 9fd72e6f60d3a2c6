//! Reclaiming: drops the copies of chunks that this node no longer needs. There are two kinds.
//!
//! A chunk is *dead* if no file refers to it, and no op (a change in the Raft log) ever will
//! (`StateView::fate`). The log reports each chunk that loses its last reference, which makes it only a
//! *candidate*. The node keeps a candidate for another `dead_grace`, or for 2 s if it is short of space,
//! because a reader may just have read its name. While its writer may still propose an op that refers to it,
//! a chunk without references is not dead but *undecided*, and is checked again later. So a candidate can
//! become live again, but a dead chunk cannot.
//!
//! A chunk stops being undecided when its writer's *session* (its connection to the cluster) ends, or when
//! the writer commits a *low watermark* above the chunk's number. A writer numbers its chunks in ascending
//! order, and declares with the watermark that it will add no first reference to those below. In both cases,
//! the state machine refuses such a reference from then on. So the verdict *dead* holds for all later states,
//! and is safe on a node that lags behind the log. The grace is not needed for safety: a reader that comes
//! too late looks up the file's chunks again.
//!
//! A copy is *surplus* if the chunk is live, this node is not one of its *replicas* (the nodes that should
//! store it), and all replicas have it. Until then it is a *handoff copy*. Either this node took it in place
//! of a full, silent or slow replica, or this node was a replica before the leader moved the chunk to other
//! nodes.
//!
//! No event reports surplus copies, chunks that never got a reference, or dropped chunks that a crash has
//! brought back, since the store does not record removals. So the loop also makes a *walk* over all local
//! chunks: after a start, after a change of the nodes or of the chunks' placement, after a writer's session
//! with the cluster has ended, each hour, and more often while handoff copies remain.
//!
//! # Invariants
//!
//! - A dead chunk is dropped only after its fate has been read from the metadata again. Events only name the
//!   candidates.
//! - A surplus copy is dropped only if each replica has just confirmed its copy, and the replicas are at
//!   least as many as an fsync needs. Each replica promises to keep a confirmed copy for a while, so two
//!   nodes cannot both drop theirs because of the other (`promises.rs`). A replica confirms each copy that it
//!   does not know to be damaged, without reading it.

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

/// Replaces `dead_grace` on a device that is short of free space. A reader that comes too late for a chunk
/// reads the file's extents again.
const SHORT_GRACE: Duration = Duration::from_secs(2);

/// What a walk has found in one page: the copies that this node can drop, and what it must check again.
#[derive(Debug, Default)]
pub(crate) struct Garbage {
    /// No file will ever refer to these.
    pub(crate) dead: Vec<ChunkId>,
    /// This node should not store these, and all their replicas have confirmed a copy.
    pub(crate) surplus: Vec<ChunkId>,
    /// The number of live chunks that this node should not store, the surplus ones included.
    handoff: u64,
    /// The walk must be repeated soon, because no event will say when some chunk can go. That holds for a
    /// payload (the data of a small write, which the store has only if the copy in the Raft log needed
    /// repair), and for a handoff copy without a reference yet.
    needs_walk: bool,
}

impl Maintainer {
    pub(super) async fn reclaim_loop(self: Arc<Self>) {
        // The candidates and the undecided chunks, none of which need be dead. `drop_dead` decides when their
        // grace is over.
        let mut dead = DelayedChunks::default();
        let mut walk_at = Instant::now() + self.grace();
        // The time until a walk that must be repeated.
        let mut pause = self.options.dead_grace;
        let mut checked_at = Instant::now();
        loop {
            // While dead chunks wait, wake up each second, because a shortage of space shortens their grace.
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
                    // Each chunk is queued for the full `dead_grace`. If a shortage of space shortens the
                    // grace, also take the chunks that are due within the difference.
                    let due = dead.take_due_at(Instant::now() + (self.options.dead_grace - self.grace()), PAGE_CHUNKS);
                    // After a full page, more chunks may be due, so the next check follows at once.
                    if due.len() < PAGE_CHUNKS {
                        checked_at = Instant::now();
                    }
                    let undecided = self.drop_dead(due).await;
                    // An op may still refer to these chunks, so check them again after another grace. If the
                    // queue is full, a later walk finds them.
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

    /// How long a dead chunk stays, at the device's present free space.
    pub(super) fn grace(&self) -> Duration {
        match self.replicator.store.free_space().shortage() {
            Shortage::None => self.options.dead_grace,
            _ => self.options.dead_grace.min(SHORT_GRACE),
        }
    }

    /// Checks all chunks on this node. Drops surplus copies at once, and dead ones after another
    /// `dead_grace`. Returns false if handoff copies or payloads remain, `dead` is full, or the metadata
    /// could not be read.
    async fn reclaim_walk(self: &Arc<Self>, dead: &mut DelayedChunks) -> bool {
        let mut after = None;
        // The handoff copies that remain.
        let mut kept = 0;
        let mut needs_walk = false;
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

    /// Marks all dead chunks as garbage in the store's counts, so that `df` offers their space. It drops
    /// none: that is left to the next walk.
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

    /// Returns what can be dropped of one page of chunks, and where the next page starts. Asks the replicas
    /// of the handoff copies among them, and marks the dead chunks as garbage in the store's counts.
    pub(crate) async fn garbage(
        self: &Arc<Self>,
        after: Option<ChunkId>,
    ) -> Result<(Garbage, Option<ChunkId>), KvError> {
        let (mut garbage, handoff, last) = self
            .blocking(move |maintainer| maintainer.unwanted(after))
            .await?;
        for (replicas, chunks) in handoff {
            garbage.handoff += chunks.len() as u64;

            // `durable_copies` is the number of copies that an fsync needs, at least a majority of the
            // voters. While a cluster grows, a chunk can have fewer replicas than that. This node's copy is
            // then still needed.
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
            // After slow answers, the replicas' promises to keep their copies may soon run out. This is the
            // only check of their age. The drop follows when the other groups of this page have been asked,
            // and `drop_surplus` checks only that this node has made no promise itself.
            if asked.elapsed() < self.replicator.promises.reliable_for() {
                garbage.surplus.extend(surplus);
            }
        }
        Ok((garbage, last))
    }

    /// Checks one page of this node's chunks. Returns the dead ones, the live ones that only other nodes
    /// should store (grouped by those nodes), and where the next page starts. It also marks the dead ones as
    /// garbage in the store's counts.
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
                    // Let the count of used bytes watch this chunk. If it was stored before this daemon
                    // started, nothing else would check it until the next hourly walk.
                    self.watcher.recount(id);
                    garbage.needs_walk |= !replicas.is_here(id)?;
                }
                // No event reports the death of a payload, so only a walk can find it.
                Fate::Live => garbage.needs_walk |= id.payload_index().is_some(),
            }
        }
        Ok((garbage, handoff, last))
    }

    /// Live chunks after `after`, in order. Most chunks of a node are live, and one list is much cheaper than
    /// a look-up for each. The list may end before `last`, so a chunk that is not in it can still be live. So
    /// an empty list, as for a page that ends with a payload, is safe too: the caller looks up each chunk
    /// that it lacks.
    fn live_after(&self, after: Option<ChunkId>, last: Option<ChunkId>) -> Result<Vec<ChunkId>, KvError> {
        match last {
            Some(last) if last.payload_index().is_none() => {
                self.replicator.view.chunks(after, 2 * PAGE_CHUNKS)
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Returns those of `chunks` that all `replicas` have. Returns none if a replica does not answer.
    async fn on_all(&self, replicas: &[NodeId], mut chunks: Vec<ChunkId>) -> Vec<ChunkId> {
        let transport = &self.replicator.transport;
        // `nearest` leaves out the nodes that are unreachable or very slow. Each question to such a node
        // would wait for its timeout.
        if transport.nearest(replicas).len() < replicas.len() {
            return Vec::new();
        }

        for replica in replicas {
            // With its answer, the replica promises to keep these copies for a while.
            match transport.has(*replica, chunks.clone()).await {
                Ok(present) => {
                    let present: BTreeSet<ChunkId> = present.into_iter().collect();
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

    /// Drops the chunks that are dead. Returns those that an op may still refer to. If the metadata cannot be
    /// read, all chunks stay, and a later walk finds them again.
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
                    // The simulation checks each such event against the rule that the field `promise` names.
                    tracing::trace!(promise = "chunk dead", id.session, id.seq);
                    self.replicator.store.remove(id);
                }
                Fate::Undecided => {
                    // The chunk waits until its writer declares that no op will refer to it. The writer may
                    // be this node, even if only other nodes store the chunk, so renew this node's
                    // declaration (`low_watermark.rs`).
                    self.replicator.low_watermark_needed.notify_one();
                    if self.replicator.store.contains(id) {
                        undecided.push(id);
                    }
                }
                // The candidate was not dead, and has a reference now, so it must stop counting as garbage.
                Fate::Live => self.watcher.recount(id),
            }
        }
        undecided
    }
}
