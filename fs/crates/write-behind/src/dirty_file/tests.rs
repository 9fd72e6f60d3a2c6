//! Random writes, names and flushes of one file against a plain vector of bytes.

use std::collections::{BTreeMap, VecDeque};

use bramble_backend::index;
use raftstore::clock::Timestamp;
use raftstore::meta::PieceData;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const FILE_BYTES: u64 = 64;

const STATE: FileState = FileState {
    size: FILE_BYTES,
    mode: 0,
    mtime: Timestamp { sec: 0, nsec: 0 },
    ctime: Timestamp { sec: 0, nsec: 0 },
    contents_time: Timestamp { sec: 0, nsec: 0 },
    data_version: 0,
};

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
fn what_is_read_is_what_was_written_last_and_names_come_with_their_bytes() {
    for seed in 0..500 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut file = DirtyFile::new(Moment::START, 0);
        let mut expected = vec![9; index(FILE_BYTES)];
        let mut cluster = Cluster {
            committed: expected.clone(),
            ..Cluster::default()
        };
        let mut storing = BTreeMap::new();
        let mut flushing = None;
        // The file's bytes when it got a name that is not committed yet.
        let mut names = VecDeque::new();
        for step in 1..80 {
            let change = ChangeStamp {
                number: step,
                at: Moment::START,
            };
            match rng.random_range(0..14) {
                0 => {
                    let size = rng.random_range(0..FILE_BYTES);
                    file.truncate(change, size, true);
                    expected[index(size)..].fill(0);
                }
                1 if file.attach_to_name(step, STATE) => names.push_back((step, expected.clone())),
                2 => {
                    let name = names.iter().find(|(name, _)| file.needs(*name).waiting_bytes > 0);
                    let runs = match name {
                        Some((name, _)) => file.store_named(step, *name),
                        None if !file.is_storing() => file.store_active(step, STATE),
                        None => None,
                    };
                    storing.extend(runs.map(|runs| (step, runs)));
                }
                3 => {
                    if let Some((store, runs)) = storing.pop_last() {
                        file.stored(store, cluster.store(&runs));
                    }
                }
                4 if flushing.is_none() => {
                    let is_ready = |(name, _): &mut (u64, _)| !file.needs(*name).is_storing;
                    if let Some((name, then)) = names.pop_front_if(is_ready) {
                        flushing = Some((step, file.commit_named(7, step, name), Some(then)));
                    } else if names.is_empty() {
                        let share = FileShare {
                            upto: 0,
                            has_stored: true,
                            has_active: rng.random(),
                            cut_limit: rng.random_range(0..2 * step),
                        };
                        let flushes = file.commit_rest(7, step, STATE, share);
                        flushing = Some((step, flushes, None));
                    }
                }
                5 => {
                    if let Some((batch, flushes, named)) = flushing.take() {
                        flushes.into_iter().for_each(|flush| cluster.commit(flush));
                        file.committed(batch);
                        if let Some(then) = named {
                            assert_eq!(cluster.committed, then, "seed {seed}, step {step}");
                        }
                    }
                }
                _ => {
                    let start = rng.random_range(0..FILE_BYTES);
                    let len = rng.random_range(0..=FILE_BYTES - start).min(20);
                    let data = vec![rng.random::<u8>(); index(len)];
                    expected[index(start)..index(start + len)].copy_from_slice(&data);
                    file.write(change, start, data.into());
                }
            }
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
