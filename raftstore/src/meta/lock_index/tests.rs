use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::kv::{Batch, Engine, KeyRange, MemoryEngine, Scan};
use crate::meta::Txn;

const FILE: Ino = 7;

#[derive(Default)]
struct CountedScans(MemoryEngine, AtomicUsize);

impl Read for CountedScans {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.0.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.scan(range, reverse)
    }
}

fn key(lock: &Lock) -> Bytes {
    keys::lock(FILE, lock.owner, lock.start).into()
}

fn byte_lock(token: u64, start: u64) -> Lock {
    let owner = LockOwner {
        session: SessionId(1),
        token,
        kind: LockKind::Posix,
    };
    Lock {
        owner,
        pid: 1,
        exclusive: true,
        start,
        end: start,
    }
}

fn random_lock(rng: &mut StdRng) -> Lock {
    let owner = LockOwner {
        session: SessionId(rng.random_range(1..3)),
        token: [0, u64::MAX][rng.random_range(0..2)],
        kind: [LockKind::Posix, LockKind::Flock, LockKind::Execution][rng.random_range(0..3)],
    };
    let start = [0, u64::MAX - 20][rng.random_range(0..2)] + rng.random_range(0..=20);
    let reach = if rng.random_ratio(1, 10) {
        u64::MAX
    } else {
        rng.random_range(0..9)
    };
    Lock {
        owner,
        pid: rng.random(),
        exclusive: rng.random(),
        start,
        end: start.saturating_add(reach),
    }
}

#[test]
fn the_index_answers_as_the_rows_do() {
    for seed in 0..30 {
        let mut rng = StdRng::seed_from_u64(seed);
        let engine = Arc::new(MemoryEngine::new());
        let committed = CommittedLocks::new(engine.clone());
        for _ in 0..20 {
            let mut txn = Txn::new(&*engine).with_locks(&committed);
            for _ in 0..10 {
                let (new, before) = (random_lock(&mut rng), txn.savepoint());
                let rows = tables::locks_with(&txn, &keys::locks(FILE)).unwrap();
                let locks = txn.file_locks(FILE).unwrap();
                assert_eq!(locks.iter().collect::<Vec<_>>(), rows, "seed {seed}");
                let (own, others): (Vec<Lock>, Vec<Lock>) = rows
                    .iter()
                    .filter(|held| held.start <= new.end && new.start <= held.end)
                    .partition(|held| held.owner == new.owner);
                let blocks =
                    |held: &Lock| held.owner.kind == new.owner.kind && (held.exclusive || new.exclusive);
                assert_eq!(
                    locks.blocker(&new),
                    others.into_iter().find(blocks),
                    "seed {seed}"
                );
                assert_eq!(
                    locks.of_owner(new.owner, new.start, new.end).collect::<Vec<_>>(),
                    own,
                    "seed {seed}"
                );
                let session = new.owner.session;
                assert_eq!(
                    [locks.has_owner(new.owner), locks.has_session(session)],
                    [
                        rows.iter().any(|held| held.owner == new.owner),
                        rows.iter().any(|held| held.owner.session == session),
                    ],
                    "seed {seed}"
                );
                own.iter().for_each(|held| txn.delete(key(held)));
                txn.put(key(&new), value::encode(&new).unwrap());
                if rng.random_ratio(1, 5) {
                    txn.rollback(before);
                }
            }
            committed.write(&*engine, txn.into_batch()).unwrap();
        }
    }
}

#[test]
fn a_request_reads_no_rows_and_compares_only_nearby_locks() {
    let engine = Arc::new(CountedScans::default());
    let committed = CommittedLocks::new(engine.clone());
    for number in 0..1000 {
        let mut txn = Txn::new(&*engine).with_locks(&committed);
        let lock = Lock {
            end: 10 * number + number % 9,
            ..byte_lock(number, 10 * number)
        };
        assert!(txn.file_locks(FILE).unwrap().near(&lock).count() <= 1);
        txn.put(key(&lock), value::encode(&lock).unwrap());
        committed.write(&engine.0, txn.into_batch()).unwrap();
    }
    assert_eq!(committed.file_locks(FILE).unwrap().count(), 1000);
    assert_eq!(engine.1.load(Ordering::Relaxed), 1);
}

#[test]
fn a_replaced_state_outdates_all_that_was_built_on_it() {
    let engine = Arc::new(MemoryEngine::new());
    let committed = CommittedLocks::new(engine.clone());
    let locks = || committed.file_locks(FILE).unwrap();
    let mut above = LockIndex::default();
    above.insert(FILE, locks());
    assert!(above.get_based_on(FILE, &locks()).is_some());
    let lock = byte_lock(1, 1);
    let changes = vec![(key(&lock), Some(value::encode(&lock).unwrap()))];
    engine.write(Batch { changes }).unwrap();
    committed.reset();
    assert_eq!(locks().count(), 1);
    assert!(above.get_based_on(FILE, &locks()).is_none());
}

#[test]
fn an_index_has_a_limit() {
    let mut index = LockIndex::default();
    for ino in 0..20_000 {
        index.insert(ino, FileLocks::default());
        assert!(index.get(ino).is_some());
        assert!(index.files.len() <= INDEXED_LOCKS_MAX / FILE_WEIGHT_LOCKS);
    }
}
