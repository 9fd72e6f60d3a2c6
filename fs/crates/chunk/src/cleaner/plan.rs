//! Finds the live bytes of the packs that are worth emptying, and arranges them into new chunks.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::compression::StoredSize;
use raftstore::kv::KvError;
use raftstore::meta::{ChunkId, NodeId, PLACEMENT_GROUPS, Relocation};

use super::CleaningNeed;
use crate::mover::{PLAN_EXTENTS_MAX, Survivor, into_chunks};
use crate::replicator::ChunkReplicator;
use crate::store::Shortage;

/// A plan reads all extents of its files. So it moves one part in this many of the store, and a large file is read as
/// seldom as a small one.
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
    // The order of the file makes its sequential reads faster.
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

/// The sparse chunks to empty, each with its stage.
fn choose_chunks(
    replicator: &ChunkReplicator,
    need: &CleaningNeed,
) -> Result<BTreeMap<ChunkId, u64>, KvError> {
    let (mut stages, mut bytes) = (BTreeMap::new(), 0);
    let groups = groups_to_clean(replicator, &need.earlier_cleaners)?;
    if groups.is_empty() {
        return Ok(stages);
    }
    let store = &replicator.store;
    let bytes_max = (store.stats().live_bytes / PLAN_PARTS).clamp(STAGE_BYTES, PLAN_BYTES_MAX);
    for pack in store.sparse_chunks(need.shortage, need.used_percent_max()) {
        let stage = bytes / STAGE_BYTES;
        for (id, StoredSize(used_bytes)) in pack {
            if groups.contains(&id.placement_group()) {
                // The space may not last for a whole stage. Then each chunk must become empty before the next begins.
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

/// Only a node that stores a chunk knows its garbage. So it cleans the groups that no earlier cleaner stores.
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

fn find_survivors(
    replicator: &ChunkReplicator,
    stages: &BTreeMap<ChunkId, u64>,
) -> Result<Vec<Survivor>, KvError> {
    let mut found: BTreeMap<_, _> = stages
        .iter()
        .map(|(id, stage)| ((*stage, *id), Vec::new()))
        .collect();
    let (chunks, mut count) = (stages.keys().copied().collect(), 0);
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
            // A chunk that is emptied in part frees nothing. So the last chunks wait for the next plan.
            while count > PLAN_EXTENTS_MAX && found.len() > 1 {
                count -= found.pop_last().map_or(0, |(_, extents)| extents.len());
            }
            Ok(())
        })?;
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
