//! The order of commits: what the death of a node can leave of changes that nobody has synced.

use std::collections::BTreeMap;
use std::time::Duration;

use bramble_write_behind::WriteBehindOptions;
use parking_lot::Mutex;
use raftstore::meta::{AttrChange, Event, Fallocate, MetaStore, Observer, Reader, RenameMode};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{sleep, timeout};

use super::leases::{LocalLeader, committed, leased_node, leased_pair, opened};
use super::replaced::{rename, written};
use super::*;

/// More than a batch carries in these tests.
const LARGE: [u8; 5000] = [7; 5000];
const PATIENCE: Duration = Duration::from_secs(60);
const MOMENT: Duration = Duration::from_millis(100);

/// A node whose changes never become old.
fn ageless_node() -> (Arc<LocalCluster>, Arc<Vfs>) {
    let cluster = cluster();
    let options = WriteBehindOptions {
        age_max: Duration::MAX,
        ..WriteBehindOptions::default()
    };
    let (_, vfs) = leased_node(
        &cluster,
        &LocalLeader::new(cluster.store()),
        small_limits(),
        options,
    );
    (cluster, vfs)
}

async fn empty(vfs: &Vfs, ino: Ino) {
    let change = AttrChange {
        size: Some(0),
        ..AttrChange::default()
    };
    vfs.setattr(ino, change).await.unwrap();
}

async fn sync_row(vfs: &Vfs, rows: Ino) {
    write(vfs, rows, 0, b"row").await;
    let synced = timeout(PATIENCE, vfs.sync(rows, None)).await;
    synced
        .expect("a database waits for the chunks of another program")
        .unwrap();
}

/// The size of each file in the root directory.
fn sizes(reader: &Reader) -> BTreeMap<Bytes, u64> {
    let entries = reader.list(ROOT_INO, 0, 1000).unwrap().into_iter();
    let sized = entries.map(|item| (item.name, reader.inode(item.entry.ino).unwrap().unwrap().size));
    sized.collect()
}

#[tokio::test(start_paused = true)]
async fn no_way_to_destroy_a_source_passes_its_copy_or_delays_a_database() {
    for way in ["unlink", "replace", "truncate", "truncate and rename", "punch"] {
        for is_closed in [true, false] {
            let (cluster, _, one, other) = leased_pair();
            let (rows, source) = (
                written(&one, "rows", b"row").await,
                written(&one, "old", &LARGE).await,
            );
            commit_all(&one).await;
            cluster.set_chunks_flow(false);
            sync_row(&one, rows).await;
            let (copy, handle) = opened(&one, "copy").await;
            write(&one, copy, 0, &LARGE).await;
            if is_closed {
                one.release(copy, handle).await.unwrap();
            }
            let vfs = one.clone();
            let destroyer = tokio::spawn(async move {
                match way {
                    "unlink" => vfs.unlink(ROOT_INO, b"old").await.unwrap(),
                    "replace" => {
                        written(&vfs, "new", b"new").await;
                        rename(&vfs, "new", "old", RenameMode::Replace).await;
                    }
                    "truncate" => empty(&vfs, source).await,
                    "truncate and rename" => {
                        empty(&vfs, source).await;
                        rename(&vfs, "old", "emptied", RenameMode::Replace).await;
                    }
                    _ => vfs
                        .fallocate(source, Fallocate::PunchHole, 0, 5000, ROOT)
                        .await
                        .unwrap(),
                }
            });
            sleep(MOMENT).await;
            // Neither a database, nor another node, nor the age may commit the change.
            sync_row(&one, rows).await;
            let look = tokio::spawn(async move { other.getattr(source).await });
            sleep(Duration::from_secs(10)).await;
            sync_row(&one, rows).await;
            assert_eq!(sizes(&cluster.reader()).get(&b"old"[..]), Some(&5000), "{way}");
            assert!(committed(&cluster, source).2 > 0, "{way}");

            cluster.set_chunks_flow(true);
            timeout(PATIENCE, destroyer).await.unwrap().unwrap();
            timeout(PATIENCE, look).await.unwrap().unwrap().unwrap();
            commit_all(&one).await;
            assert_eq!(committed(&cluster, copy).0, 5000, "{way}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_database_a_removal_returns_at_once_and_commits_later() {
    let (cluster, _, one, other) = leased_pair();
    written(&other, "old", &LARGE).await;
    commit_all(&other).await;
    cluster.set_chunks_flow(false);
    // The data moves twice. No byte of the first copy ever commits.
    for (source, copy) in [("old", "first"), ("first", "second")] {
        written(&one, copy, &LARGE).await;
        timeout(MOMENT, one.unlink(ROOT_INO, source.as_bytes()))
            .await
            .unwrap()
            .unwrap();
    }
    sleep(Duration::from_secs(10)).await;
    assert_eq!(sizes(&cluster.reader())[&b"old"[..]], 5000);
    cluster.set_chunks_flow(true);
    commit_all(&one).await;
    assert_eq!(sizes(&cluster.reader()), [("second".into(), 5000)].into());
}

#[tokio::test(start_paused = true)]
async fn a_truncation_waits_for_the_copy_of_its_copy() {
    for removes_copy in [true, false] {
        let (cluster, _, one, other) = leased_pair();
        let log = written(&one, "log", &LARGE).await;
        commit_all(&one).await;
        cluster.set_chunks_flow(false);
        let copy = written(&one, "log.1", &LARGE).await;
        empty(&one, log).await;
        let compressed = written(&one, "log.1.gz", &LARGE).await;
        if removes_copy {
            one.unlink(ROOT_INO, b"log.1").await.unwrap();
        } else {
            empty(&one, copy).await;
        }
        let look = tokio::spawn(async move { other.getattr(log).await });
        sleep(Duration::from_secs(10)).await;
        assert_eq!(committed(&cluster, log).0, 5000);
        cluster.set_chunks_flow(true);
        assert_eq!(timeout(PATIENCE, look).await.unwrap().unwrap().unwrap().size, 0);
        assert_eq!(committed(&cluster, compressed).0, 5000);
    }
}

#[tokio::test(start_paused = true)]
async fn a_database_removes_its_own_files_beside_a_bulk_copy() {
    let (cluster, _, one, _) = leased_pair();
    let rows = written(&one, "rows", b"row").await;
    cluster.set_chunks_flow(false);
    written(&one, "bulk", &LARGE).await;
    let journal = written(&one, "rows-journal", b"pages").await;
    one.sync(journal, None).await.unwrap();
    written(&one, "sorted", b"rows").await;
    for name in ["rows-journal", "sorted"] {
        timeout(MOMENT, one.unlink(ROOT_INO, name.as_bytes()))
            .await
            .expect(name)
            .unwrap();
    }
    sync_row(&one, rows).await;
}

#[tokio::test(start_paused = true)]
async fn many_removals_wait_only_once_for_a_writer_without_pauses() {
    let (cluster, _, one, _) = leased_pair();
    let names = Vec::from_iter((0..50).map(|number| format!("old{number}")));
    for name in &names {
        written(&one, name, b"old").await;
    }
    let (rows, (bulk, _)) = (written(&one, "rows", b"row").await, opened(&one, "bulk").await);
    commit_all(&one).await;
    sync_row(&one, rows).await;
    let (vfs, chunks) = (one.clone(), cluster.clone());
    let writer = tokio::spawn(async move {
        for part in 0.. {
            write(&vfs, bulk, part * 5000, &LARGE).await;
            sleep(Duration::from_millis(1)).await;
        }
    });
    // The device takes chunks once a second.
    let device = tokio::spawn(async move {
        loop {
            chunks.set_chunks_flow(false);
            sleep(Duration::from_secs(1)).await;
            chunks.set_chunks_flow(true);
            sleep(Duration::from_millis(1)).await;
        }
    });
    let removals = async {
        for name in &names {
            sleep(Duration::from_millis(2)).await;
            one.unlink(ROOT_INO, name.as_bytes()).await.unwrap();
        }
    };
    timeout(Duration::from_secs(3), removals).await.unwrap();
    let before = one.getattr(bulk).await.unwrap().size;
    sleep(MOMENT).await;
    assert!(
        one.getattr(bulk).await.unwrap().size > before,
        "the writer goes on"
    );
    writer.abort();
    device.abort();
}

#[tokio::test(start_paused = true)]
async fn a_log_travels_with_its_position_and_pages_stay() {
    let (cluster, vfs) = ageless_node();
    let mut files = [0; 3];
    for (ino, name) in files.iter_mut().zip(["rows", "log", "table"]) {
        *ino = opened(&vfs, name).await.0;
        write(&vfs, *ino, 0, &[1; 100]).await;
        // A queue also syncs its log now and then.
        vfs.sync(*ino, None).await.unwrap();
    }
    let [rows, log, table] = files;
    let version = || cluster.reader().inode(table).unwrap().unwrap().data_version;
    let synced_version = version();
    write(&vfs, table, 0, b"page").await;
    write(&vfs, log, 100, b"message").await;
    sync_row(&vfs, rows).await;
    assert_eq!(
        committed(&cluster, log).0,
        100,
        "a database alone carries nothing"
    );
    let position = written(&vfs, "position", b"107").await;
    sync_row(&vfs, rows).await;
    assert_eq!([log, position].map(|ino| committed(&cluster, ino).0), [107, 3]);
    assert_eq!(version(), synced_version);
}

#[tokio::test(start_paused = true)]
async fn removals_keep_one_version_of_a_file_that_is_overwritten_in_a_loop() {
    let (cluster, vfs) = ageless_node();
    let (counter, _) = opened(&vfs, "counter").await;
    for number in 0..20 {
        written(&vfs, &number.to_string(), b"x").await;
    }
    commit_all(&vfs).await;
    let before = cluster.stored_bytes();
    for number in 0..20 {
        write(&vfs, counter, 0, &[number; 1000]).await;
        vfs.unlink(ROOT_INO, number.to_string().as_bytes()).await.unwrap();
    }
    commit_all(&vfs).await;
    assert_eq!(cluster.stored_bytes() - before, 1000);
    assert_eq!(read_all(&vfs, counter).await[..], [19; 1000]);
}

#[tokio::test(start_paused = true)]
async fn each_close_and_each_new_name_commits_within_half_a_second() {
    let (cluster, vfs) = ageless_node();
    let (ino, handle) = opened(&vfs, "part").await;
    let is_committed = async |name: &'static str, size| {
        sleep(Duration::from_millis(510)).await;
        assert_eq!(
            sizes(&cluster.reader()).get(name.as_bytes()),
            Some(&size),
            "{name}"
        );
    };
    for size in 1..4 {
        write(&vfs, ino, size - 1, b"x").await;
        vfs.close_descriptor(ino, handle, 1).await.unwrap();
        is_committed("part", size).await;
    }
    rename(&vfs, "part", "photo", RenameMode::Replace).await;
    is_committed("photo", 3).await;
    vfs.link(ino, ROOT_INO, b"linked").await.unwrap();
    is_committed("linked", 3).await;
    // As the last pages of a mapping.
    write(&vfs, ino, 3, &vec![1; 600_000]).await;
    vfs.release(ino, handle).await.unwrap();
    is_committed("photo", 600_003).await;
}

#[tokio::test(start_paused = true)]
async fn an_fsync_after_a_close_takes_no_early_commit() {
    let (cluster, vfs) = ageless_node();
    for number in 0..40 {
        let ino = written(&vfs, &format!("part {number}"), b"photo").await;
        vfs.sync(ino, None).await.unwrap();
        sleep(Duration::from_millis(500)).await;
    }
    for name in ["first", "second", "third"] {
        written(&vfs, name, b"photo").await;
        sleep(Duration::from_millis(510)).await;
        assert_eq!(sizes(&cluster.reader()).get(name.as_bytes()), Some(&5), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_steady_load_uses_the_early_commits_up_and_a_quiet_time_returns_them() {
    let (cluster, vfs) = ageless_node();
    let commits_in_20_s = async |round: u32| {
        let before = cluster.store().applied_index();
        for request in 0..80 {
            written(&vfs, &format!("session {round} {request}"), b"visitor").await;
            sleep(Duration::from_millis(250)).await;
        }
        cluster.store().applied_index() - before
    };
    assert!(commits_in_20_s(0).await >= 20);
    assert_eq!(commits_in_20_s(1).await, 4);
    sleep(Duration::from_secs(120)).await;
    assert!(commits_in_20_s(2).await >= 20);
}

/// Records the sizes after each log entry, because the node could die then.
struct SizeWitness(Arc<MetaStore>, Mutex<Vec<BTreeMap<Bytes, u64>>>);

impl Observer for SizeWitness {
    fn applied(&self, _index: u64, _events: &[Event]) {
        self.1.lock().push(sizes(&self.0.reader()));
    }
}

/// Makes random changes beside a database and another node. Each write gives its file a size that no file has had.
/// Returns the program's moments, and the states that the log has passed through.
async fn moments_and_states(seed: u64, growth_bytes_max: u64) -> [Vec<BTreeMap<Bytes, u64>>; 2] {
    const NAMES: [&str; 4] = ["a", "b", "c", "d"];
    let mut rng = StdRng::seed_from_u64(seed);
    let cluster = cluster();
    let leader = LocalLeader::new(cluster.store());
    let options = WriteBehindOptions {
        inline_bytes_max: 32 << 10,
        closed_bytes_max: 32 << 10,
        background_bytes: 200 << 10,
        large_bytes_max: 300 << 10,
        file_stores_max: rng.random_range(1..4),
        ..WriteBehindOptions::default()
    };
    let [one, other] = [(); 2].map(|()| leased_node(&cluster, &leader, small_limits(), options).1);
    let database = directory(&one, "database").await;
    let rows = one
        .make(database, b"rows", new(FileKind::Regular, 0o644))
        .await
        .unwrap()
        .ino;
    commit_all(&one).await;
    let witness = Arc::new(SizeWitness(cluster.store(), Mutex::default()));
    cluster.store().observe(witness.clone());
    let device = tokio::spawn({
        let (cluster, mut rng) = (cluster.clone(), StdRng::seed_from_u64(!seed));
        async move {
            loop {
                cluster.set_chunks_flow(rng.random());
                sleep(Duration::from_millis(rng.random_range(1..500))).await;
            }
        }
    });
    let (has_database, mut moments, mut size) = (rng.random(), vec![sizes(&one.backend.reader())], 0);
    for _ in 0..80 {
        let [name, target] = [(); 2].map(|()| NAMES[rng.random_range(0..NAMES.len())]);
        let (found, vfs) = (one.lookup(ROOT_INO, name.as_bytes()).await.ok(), one.clone());
        match (rng.random_range(0..16), found) {
            (0 | 1, _) if has_database => drop(tokio::spawn(async move { sync_row(&vfs, rows).await })),
            (2, _) => sleep(Duration::from_millis(rng.random_range(0..2000))).await,
            (_, None) => drop(opened(&one, name).await),
            (3, _) => {
                let other = other.clone();
                tokio::spawn(async move { other.lookup(ROOT_INO, name.as_bytes()).await });
            }
            (4, _) => one.unlink(ROOT_INO, name.as_bytes()).await.unwrap(),
            (5, _) => rename(&one, name, target, RenameMode::Replace).await,
            (6 | 7, Some(file)) => empty(&one, file.ino).await,
            (8, Some(file)) => one.backend.note_close(file.ino),
            (_, Some(file)) => {
                size += 1 + (rng.random_range(0..growth_bytes_max) >> rng.random_range(0..8));
                let len = (size - file.size).min(rng.random_range(1..=growth_bytes_max));
                write(&one, file.ino, size - len, &vec![7; len as usize]).await;
            }
        }
        moments.push(sizes(&one.backend.reader()));
        tokio::task::yield_now().await;
    }
    commit_all(&one).await;
    device.abort();
    let states = std::mem::take(&mut *witness.1.lock());
    assert_eq!(states.last(), moments.last(), "seed {seed}");
    [moments, states]
}

/// Each seed has a runtime of its own, so that the nodes of earlier ones end.
fn play(seed: u64, growth_bytes_max: u64) -> [Vec<BTreeMap<Bytes, u64>>; 2] {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    let played =
        runtime.block_on(async { timeout(10 * PATIENCE, moments_and_states(seed, growth_bytes_max)).await });
    played.unwrap_or_else(|_| panic!("seed {seed}: a call does not end"))
}

#[test]
fn with_small_files_each_log_entry_leaves_a_moment_of_the_program() {
    for seed in 0..60 {
        let [moments, states] = play(seed, 100);
        for state in states {
            assert!(moments.contains(&state), "seed {seed}: no moment has {state:?}");
        }
    }
}

#[test]
fn with_large_files_no_log_entry_destroys_data_ahead_of_earlier_bytes() {
    let mut destructions = 0;
    for seed in 0..100 {
        let [moments, states] = play(seed, 100_000);
        let has = |state: &BTreeMap<Bytes, u64>, size: u64| state.values().any(|found| *found == size);
        // The moment in which a version of a file is replaced, and whether a write has done so.
        let end_of = |size| {
            let begin = moments.iter().position(|moment| has(moment, size))?;
            let end = begin + moments[begin..].iter().position(|moment| !has(moment, size))?;
            Some((end, moments[end].values().max() > moments[end - 1].values().max()))
        };
        for pair in states.windows(2) {
            for (name, size) in pair[0].iter().filter(|(_, size)| !has(&pair[1], **size)) {
                let Some((end, false)) = end_of(*size).filter(|_| *size > 0) else {
                    continue;
                };
                destructions += 1;
                // Each version of that moment must be there, or the program has gone on with its file since.
                for kept in moments[end]
                    .values()
                    .filter(|kept| **kept > 0 && !has(&pair[1], **kept))
                {
                    let is_older =
                        |found: &u64| *found > 0 && end_of(*found).is_some_and(|(at, _)| at <= end);
                    assert!(
                        end_of(*kept).is_some() && !pair[1].values().any(is_older),
                        "seed {seed}: {name:?} has gone in {pair:?}, ahead of {:?}",
                        moments[end]
                    );
                }
            }
        }
    }
    assert!(destructions > 100, "{destructions}");
}
