//! An ordered map from chunks to their locations on the device, built to need little memory.
//!
//! The index of a store can have a million chunks, and a `BTreeMap` takes over 50 bytes for each. This map
//! takes about 17. A chunk's id is its writer's session (that node's connection to the cluster) and a number
//! `seq` that counts up, so many ids differ only in their last bits. These ids share a *bucket*, which stores
//! their common part once, and for each chunk only a 16-bit offset and the location. The offsets are sorted,
//! so a look-up is a binary search.

use std::collections::BTreeMap;

use raftstore::meta::ChunkId;

use super::index::Location;

/// The consecutive ids that share a bucket. Their offsets must fit into 16 bits. A larger bucket would also
/// make each removal move more memory.
const BUCKET_CHUNKS_MAX: u64 = 4096;

#[derive(Debug, Default)]
pub(super) struct ChunkMap {
    /// By the first id that a bucket can hold. No bucket is empty.
    buckets: BTreeMap<ChunkId, Bucket>,
    len: usize,
}

/// The chunk with `offsets[n]` is at `locations[n]`.
#[derive(Debug, Default)]
struct Bucket {
    /// Distances from the bucket's first id, in order.
    offsets: Vec<u16>,
    locations: Vec<Location>,
}

impl Bucket {
    /// Keeps the spare capacity at about an eighth, with room for one more chunk unless the bucket is full. A
    /// `Vec` by itself doubles, and never shrinks.
    fn fit(&mut self) {
        let len = self.offsets.len();
        let spare = (len / 8 + 4).min(BUCKET_CHUNKS_MAX as usize - len);
        if self.offsets.capacity() == len {
            self.offsets.reserve_exact(spare);
            self.locations.reserve_exact(spare);
        } else if self.offsets.capacity() > len + 2 * spare {
            self.offsets.shrink_to(len + spare);
            self.locations.shrink_to(len + spare);
        }
    }
}

/// The first id of the chunk's bucket, and the chunk's offset from that id.
fn split(id: ChunkId) -> (ChunkId, u16) {
    let offset = id.seq % BUCKET_CHUNKS_MAX;
    let seq = id.seq - offset;
    (ChunkId { seq, ..id }, offset as u16)
}

impl ChunkMap {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, id: &ChunkId) -> Option<&Location> {
        let (first, offset) = split(*id);
        let bucket = self.buckets.get(&first)?;
        bucket.locations.get(bucket.offsets.binary_search(&offset).ok()?)
    }

    pub(super) fn get_mut(&mut self, id: &ChunkId) -> Option<&mut Location> {
        let (first, offset) = split(*id);
        let bucket = self.buckets.get_mut(&first)?;
        bucket
            .locations
            .get_mut(bucket.offsets.binary_search(&offset).ok()?)
    }

    pub(super) fn insert(&mut self, id: ChunkId, location: Location) {
        let (first, offset) = split(id);
        let bucket = self.buckets.entry(first).or_default();
        match bucket.offsets.binary_search(&offset) {
            Ok(slot) => bucket.locations[slot] = location,
            Err(slot) => {
                bucket.fit();
                bucket.offsets.insert(slot, offset);
                bucket.locations.insert(slot, location);
                self.len += 1;
            }
        }
    }

    pub(super) fn remove(&mut self, id: &ChunkId) -> Option<Location> {
        let (first, offset) = split(*id);
        let bucket = self.buckets.get_mut(&first)?;
        let slot = bucket.offsets.binary_search(&offset).ok()?;
        bucket.offsets.remove(slot);
        let location = bucket.locations.remove(slot);

        if bucket.offsets.is_empty() {
            self.buckets.remove(&first);
        } else {
            bucket.fit();
        }
        self.len -= 1;
        Some(location)
    }

    /// The chunks after `after`, or all, in order. Each bucket covers a range of ids of its own, so the order
    /// of the buckets, and of the offsets within each, is the order of the ids.
    pub(super) fn after(&self, after: Option<ChunkId>) -> impl Iterator<Item = (ChunkId, Location)> {
        let from = after.map_or(ChunkId { session: 0, seq: 0 }, |id| split(id).0);
        self.buckets.range(from..).flat_map(move |(first, bucket)| {
            let id = |offset: &u16| ChunkId {
                seq: first.seq + u64::from(*offset),
                ..*first
            };
            // `None` is less than any `Some`, so without `after` no chunk is skipped.
            let start = bucket.offsets.partition_point(|offset| Some(id(offset)) <= after);
            bucket.offsets[start..]
                .iter()
                .map(id)
                .zip(bucket.locations[start..].iter().copied())
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::format::RecordSize;
    use super::*;

    #[test]
    fn memory_follows_the_number_of_chunks() {
        let bytes = |bucket: &Bucket| bucket.offsets.capacity() * 2 + bucket.locations.capacity() * 12;
        let bytes_each = |map: &ChunkMap| map.buckets.values().map(bytes).sum::<usize>() / map.len();
        let ids = (0..50_000).map(|seq| ChunkId { session: 1, seq });
        let mut map = ChunkMap::default();
        ids.clone()
            .for_each(|id| map.insert(id, Location::new(1, 1, RecordSize::of_body(1, None))));
        assert_eq!(bytes_each(&map), 14);
        for id in ids.filter(|id| id.seq % 20 > 0 || id.seq >= 3 * BUCKET_CHUNKS_MAX) {
            map.remove(&id);
        }
        assert!(bytes_each(&map) <= 18);
        assert_eq!(map.buckets.len(), 3);
    }

    proptest! {
        #[test]
        fn it_behaves_like_a_tree(steps in prop::collection::vec((0..2_u64, 0..3_u64, -4..4_i64, 0..9_u32), 0..200)) {
            let (mut map, mut tree) = (ChunkMap::default(), BTreeMap::new());
            for (session, bucket, distance, pack) in steps {
                let id = ChunkId { session, seq: (bucket * BUCKET_CHUNKS_MAX).wrapping_add_signed(distance) };
                if pack < 4 {
                    prop_assert_eq!(map.remove(&id), tree.remove(&id));
                } else {
                    map.insert(id, Location::new(pack, 1, RecordSize::of_body(1, None)));
                    tree.insert(id, Location::new(pack, 1, RecordSize::of_body(1, None)));
                }
                prop_assert_eq!((map.len(), map.get(&id)), (tree.len(), tree.get(&id)));
                prop_assert_eq!(map.get_mut(&id), tree.get_mut(&id));
                prop_assert!(map.after(Some(id)).eq(tree.clone().into_iter().filter(|(other, _)| *other > id)));
            }
            prop_assert!(map.after(None).eq(tree));
        }
    }
}
