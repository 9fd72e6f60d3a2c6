//! Random writes, closes and flushes of one file against a plain vector of bytes.

use std::collections::{BTreeMap, VecDeque};

use bramble_backend::index;
use raftstore::clock::Timestamp;
use raftstore::meta::PieceData;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const FILE_BYTES: u64 = 64;

pub(super) const STATE: FileState = FileState {
    size: FILE_BYTES,
    mode: 0,
    mtime: Timestamp { sec: 0, nsec: 0 },
    ctime: Timestamp { sec: 0, nsec: 0 },
    contents_time: Timestamp { sec: 0, nsec: 0 },
    data_version: 0,
};

pub(super) fn stamp(number: u64) -> ChangeStamp {
    let at = Moment::START;
    ChangeStamp { number, at }
}

/// The cluster, with a single file.
#[derive(Default)]
struct Cluster {
    committed: Vec<u8>,
    /// All stored bytes, one after the other.
    chunks: Vec<u8>,
}

impl Cluster {
    fn store(&mut self, runs: &[(u64, Bytes)]) -> StoredBytes {
        let mut pieces = Vec::new();
        for (offset, run) in runs {
            pieces.push(Piece {
                offset: *offset,
                len: run.len().try_into().unwrap(),
                data: PieceData::Inline {
                    offset: self.chunks.len().try_into().unwrap(),
                },
            });
            self.chunks.extend_from_slice(run);
        }
        StoredBytes {
            pieces,
            chunks: Arc::default(),
        }
    }

    fn commit(&mut self, flush: FileFlush) {
        if let Some(cut) = flush.cut {
            self.committed[index(cut)..].fill(0);
        }
        let runs = match flush.contents {
            Contents::InMemory(runs) => runs,
            Contents::Stored(stored) => {
                let run = |piece: Piece| {
                    let PieceData::Inline { offset } = piece.data else {
                        panic!("{piece:?}");
                    };
                    let bytes = &self.chunks[offset as usize..][..piece.len as usize];
                    (piece.offset, Bytes::copy_from_slice(bytes))
                };
                stored.pieces.into_iter().map(run).collect()
            }
        };
        for (offset, run) in runs {
            self.committed[index(offset)..][..run.len()].copy_from_slice(&run);
        }
    }
}

#[test]
fn what_is_read_is_what_was_written_last_and_each_part_commits_its_version() {
    for seed in 0..500 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut file = DirtyFile::new(stamp(0), 0);
        let mut expected = vec![9; index(FILE_BYTES)];
        let mut cluster = Cluster {
            committed: expected.clone(),
            ..Cluster::default()
        };
        let mut storing = BTreeMap::new();
        let mut flushing = Vec::new();
        // The file's bytes after each part.
        let mut versions = VecDeque::new();
        for step in 1..80 {
            let change = stamp(step);
            match rng.random_range(0..14) {
                0 => {
                    let size = rng.random_range(0..FILE_BYTES);
                    file.truncate(change, size);
                    expected[index(size)..].fill(0);
                }
                1 if file.is_active() => {
                    file.route_to_log(STATE, file.queued > file.batched && rng.random());
                    versions.truncate(file.parts.len() - 1);
                    versions.push_back(expected.clone());
                }
                2 if file.is_active() => {
                    storing.insert(step, file.store_active(step, STATE));
                    versions.push_back(expected.clone());
                }
                3 => {
                    if let Some((store, runs)) = storing.pop_last() {
                        file.end_store(store, rng.random_ratio(3, 4).then(|| cluster.store(&runs)));
                    }
                }
                4 if file.queued > file.batched => flushing.push(file.batch_part(7)),
                5 => {
                    for flush in flushing.drain(..) {
                        cluster.commit(flush);
                        let version = versions.pop_front().unwrap();
                        assert_eq!(cluster.committed, version, "seed {seed}, step {step}");
                    }
                    file.committed();
                }
                _ => {
                    let start = rng.random_range(0..FILE_BYTES);
                    let len = rng.random_range(0..=FILE_BYTES - start).min(20);
                    let data = vec![rng.random::<u8>(); index(len)];
                    expected[index(start)..index(start + len)].copy_from_slice(&data);
                    file.write(change, start, data.into());
                }
            }
            file.queue_ready_parts(STATE);
            if step % 7 == 0 {
                file.mark_closed();
            }
            let total = file
                .parts
                .iter()
                .map(Part::sizes)
                .fold(Sizes::default(), Sizes::plus);
            assert_eq!(file.part_sizes, total, "seed {seed}, step {step}");
            let start = rng.random_range(0..FILE_BYTES);
            let end = rng.random_range(start..=FILE_BYTES);
            let view = file.view(start, end);
            let mut found = cluster.committed[index(start)..index(end)].to_vec();
            let counted = view.committed_end(end).max(start);
            found[index(counted - start)..].fill(0);
            if view.covers(start, end) {
                found.fill(77);
            }
            view.put_over(start, &mut found);
            assert_eq!(
                found,
                expected[index(start)..index(end)],
                "seed {seed}, step {step}"
            );
        }
    }
}
