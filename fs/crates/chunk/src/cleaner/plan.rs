//! Makes one plan of the cleaner, the task that frees garbage: which live bytes to copy into which new
//! chunks, so that old packs become free.
//!
//! A pack is a large file of chunks, and overwrites leave its chunks *sparse*: files use only parts of them.
//! The plan has three steps:
//!
//! 1. Choose the sparse chunks of the packs that are most worth emptying. Choosing whole packs, and not
//!    single chunks, lets a byte move only once. The other nodes got the chunks in about the same order, so
//!    their packs become empty soon afterwards.
//! 2. Find the *survivors*, the ranges of these chunks that *extents*, the files' pointers into chunks, still
//!    show. Bytes that snapshots or clones share form one survivor, so they move once and stay shared.
//! 3. Sort the survivors by stage and then in the order of their files, and divide them among new chunks.
//!
//! A *stage* is a group of old chunks that become empty together. Copying takes space before it frees any, so
//! each stage frees the space for the next.
//!
//! A plan only reads. It may be out of date when it is followed, and may miss an extent. That does no harm.
//! The state machine moves only the parts of extents that have not changed. And a missed extent keeps its old
//! chunk, because nodes drop a chunk only when no file refers to it.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::compression::StoredSize;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, NodeId, PLACEMENT_GROUPS, Relocation};

use super::CleaningNeed;
use crate::mover::{PLAN_EXTENTS_MAX, Survivor, into_chunks};
use crate::replicator::ChunkReplicator;
use crate::store::Shortage;

/// A plan moves up to one part in this many of the store's live bytes. Each plan reads all extents of its
/// files, so with plans of a fixed size, a large file would be read far more often than a small one.
const PLAN_PARTS: u64 = 32;
const PLAN_BYTES_MAX: u64 = 512 << 20;
/// Limits the memory of a plan.
const PLAN_CHUNKS_MAX: usize = 8192;
/// Packs are emptied together until they have so many live bytes. Each such stage frees space for the next.
const STAGE_BYTES: u64 = 4 << 20;

/// The contents of the new chunks, in the order in which to write them. Blocks.
pub(super) fn plan(replicator: &ChunkReplicator, need: &CleaningNeed) -> Result<Vec<Vec<Survivor>>, KvError> {
    let stages = choose_chunks(replicator, need)?;
    let mut survivors = find_survivors(replicator, &stages)?;

    // Within a stage, the order of the files makes their sequential reads faster.
    survivors.sort_by_cached_key(|survivor| {
        let first = survivor
            .extents
            .iter()
            .map(|moved| (moved.ino, moved.expected.offset))
            .min();
        (stages[&survivor.chunk], first)
    });
    Ok(into_chunks(survivors))
}

/// The sparse chunks to empty, each with its stage. Stages with lower numbers go first.
fn choose_chunks(
    replicator: &ChunkReplicator,
    need: &CleaningNeed,
) -> Result<BTreeMap<ChunkId, u64>, KvError> {
    let mut stages = BTreeMap::new();
    let groups = groups_to_clean(replicator, &need.earlier_cleaners)?;
    if groups.is_empty() {
        return Ok(stages);
    }

    let store = &replicator.store;
    let mut bytes = 0;
    let bytes_max = (store.stats().live_bytes / PLAN_PARTS).clamp(STAGE_BYTES, PLAN_BYTES_MAX);
    for pack in store.sparse_chunks(need.shortage, need.used_percent_max()) {
        let stage = bytes / STAGE_BYTES;
        for (id, StoredSize(used_bytes)) in pack {
            if groups.contains(&id.placement_group()) {
                // On an exhausted device, which has less than two packs spare, the space may not last for a
                // whole stage. Then each chunk is a stage of its own, numbered by the bytes before it.
                stages.insert(
                    id,
                    if need.shortage == Shortage::Exhausted {
                        bytes
                    } else {
                        stage
                    },
                );
                bytes += used_bytes;
            }
        }
        if bytes >= bytes_max || stages.len() >= PLAN_CHUNKS_MAX {
            break;
        }
    }
    Ok(stages)
}

/// The placement groups (sets of chunks on the same nodes) that none of the `earlier` cleaners stores. Those
/// are the nodes that clean before this one. Only a node that stores a chunk knows its garbage, so the
/// earlier cleaners cannot clean these groups.
fn groups_to_clean(replicator: &ChunkReplicator, earlier: &[NodeId]) -> Result<BTreeSet<u32>, KvError> {
    let mut groups = BTreeSet::new();
    for group in 0..PLACEMENT_GROUPS {
        if !replicator
            .view
            .group_nodes(group)?
            .iter()
            .any(|replica| earlier.contains(replica))
        {
            groups.insert(group);
        }
    }
    Ok(groups)
}

/// The live ranges of the chunks in `stages`. If these have too many extents for one plan, the chunks of the
/// last stages are left out.
fn find_survivors(
    replicator: &ChunkReplicator,
    stages: &BTreeMap<ChunkId, u64>,
) -> Result<Vec<Survivor>, KvError> {
    let mut found: BTreeMap<_, _> = stages
        .iter()
        .map(|(id, stage)| ((*stage, *id), Vec::new()))
        .collect();
    let chunks = stages.keys().copied().collect();
    let mut count = 0;
    replicator
        .view
        .visit_extents(&chunks, &mut |ino, expected, id, offset| {
            let Some(extents) = stages.get(&id).and_then(|stage| found.get_mut(&(*stage, id))) else {
                return Ok(());
            };
            if count <= PLAN_EXTENTS_MAX {
                extents.push(Relocation {
                    ino,
                    expected,
                    offset,
                });
                count += 1;
            }
            // A chunk that is emptied only in part frees nothing. So make room by leaving out whole chunks,
            // last stage first. They wait for the next plan. The first chunk always stays. If it alone has
            // too many extents, it is moved in part.
            while count > PLAN_EXTENTS_MAX && found.len() > 1 {
                count -= found.pop_last().map_or(0, |(_, extents)| extents.len());
            }
            Ok(())
        })?;

    // Extents that overlap in a chunk share bytes, and become one survivor.
    let mut survivors: Vec<Survivor> = Vec::new();
    for ((_, chunk), mut extents) in found {
        extents.sort_by_key(|moved| moved.offset);
        for moved in extents {
            let range = moved.offset..moved.offset + moved.expected.len as u32;
            match survivors.last_mut() {
                Some(last) if last.chunk == chunk && range.start < last.range.end => {
                    last.range.end = last.range.end.max(range.end);
                    last.extents.push(moved);
                }
                _ => survivors.push(Survivor::new(chunk, moved)),
            }
        }
    }
    Ok(survivors)
}
