//! The order of commits: what the death of a node can leave of changes that nobody has synced.

use std::collections::BTreeMap;
use std::time::Duration;

use bramble_write_behind::WriteBehindOptions;
use parking_lot::Mutex;
use raftstore::meta::{AttrChange, Event, Fallocate, MetaStore, Observer, Reader, RenameMode};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{sleep, timeout};

use super::super::{OpenFlags, ProcessFate};
use super::leases::{LocalLeader, committed, leased_node, leased_pair, opened};
use super::replaced::{rename, written};
use super::*;

/// More than the queue takes of closed files in `leased_pair`.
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

async fn close(vfs: &Vfs, (ino, handle): (Ino, u64)) {
    let closed = vfs.close_descriptor(ino, handle, 1, || ProcessFate::Runs);
    closed.await.unwrap();
}

/// As a program saves a file. The future ends with the close.
async fn save(vfs: &Vfs, name: &str, data: &[u8]) -> Ino {
    let file = opened(vfs, name).await;
    write(vfs, file.0, 0, data).await;
    close(vfs, file).await;
    vfs.release(file.0, file.1).await.unwrap();
    file.0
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
async fn no_way_to_destroy_a_source_passes_its_closed_copy() {
    for way in ["unlink", "replace", "truncate", "punch"] {
        let (cluster, _, one, other) = leased_pair();
        let source = save(&one, "old", &LARGE[..600]).await;
        commit_all(&one).await;
        // More than the log carries of an open file, which would become a chunk.
        cluster.set_chunks_flow(false);
        let copy = save(&one, "copy", &LARGE[..600]).await;
        // Its program opens it again.
        write(&one, copy, 600, &LARGE).await;
        match way {
            "unlink" => one.unlink(ROOT_INO, b"old").await.unwrap(),
            "replace" => {
                save(&one, "new", b"new").await;
                rename(&one, "new", "old", RenameMode::Replace).await;
            }
            "truncate" => empty(&one, source).await,
            _ => one
                .fallocate(source, Fallocate::PunchHole, 0, 600, ROOT)
                .await
                .unwrap(),
        }
        let getattr = timeout(PATIENCE, other.getattr(source)).await;
        drop(getattr.expect("the change waits for an open file"));
        assert_eq!(committed(&cluster, copy).0, 600, "{way}");
    }
}

#[tokio::test(start_paused = true)]
async fn small_files_gather_for_a_chunk_while_no_program_syncs() {
    for is_full in [false, true] {
        let (cluster, vfs) = ageless_node();
        sync_row(&vfs, save(&vfs, "rows", b"row").await).await;
        sleep(Duration::from_secs(30)).await;
        cluster.set_full(is_full);
        // Each range counts 128 bytes more.
        let eighth = vec![1; (1 << 17) - 128];
        for number in 0..8 {
            save(&vfs, &format!("file{number}"), &eighth).await;
        }
        assert_eq!(sizes(&cluster.reader()).len(), 1);
        cluster.set_chunks_flow(false);
        let mut closing = std::pin::pin!(save(&vfs, "last", &eighth));
        assert!(timeout(MOMENT, &mut closing).await.is_err());
        cluster.set_chunks_flow(true);
        assert_eq!(committed(&cluster, closing.await).0, eighth.len() as u64);
        assert_eq!(sizes(&cluster.reader()).len(), 10);
    }
}

#[tokio::test(start_paused = true)]
async fn closed_files_that_pass_the_size_of_a_batch_commit_in_order() {
    // Eight of these files fill a batch. Without room for chunks, each batch needs several log entries.
    let quarter = vec![1; (1 << 18) - 128];
    for is_full in [false, true] {
        let (cluster, vfs) = ageless_node();
        let mut files = Vec::new();
        for number in 0..15 {
            files.push(opened(&vfs, &format!("file{number:02}")).await);
        }
        commit_all(&vfs).await;
        let witness = Arc::new(SizeWitness(cluster.store(), Mutex::default()));
        cluster.store().observe(witness.clone());
        cluster.set_full(is_full);
        cluster.set_quorum(false);
        let closes = files.iter().map(async |file| {
            write(&vfs, file.0, 0, &quarter).await;
            close(&vfs, *file).await;
        });
        let mut closes = std::pin::pin!(futures::future::join_all(closes));
        assert!(timeout(MOMENT, &mut closes).await.is_err());
        cluster.set_quorum(true);
        timeout(PATIENCE, closes).await.unwrap();
        let states = witness.1.lock();
        let whole = |state: &BTreeMap<_, u64>| state.values().filter(|size| **size > 0).count();
        assert!(
            states.len() > 1 && states.last().map(whole) == Some(15),
            "{states:?}"
        );
        for state in states.iter() {
            assert!(state.values().is_sorted_by(|a, b| a >= b), "{state:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_log_carries_small_files_whose_chunk_is_late() {
    let (cluster, vfs) = ageless_node();
    cluster.set_chunks_flow(false);
    let begun = tokio::time::Instant::now();
    for number in 0..50 {
        save(&vfs, &format!("file{number}"), &vec![1; 200_000]).await;
    }
    assert_eq!(begun.elapsed().as_secs(), 2);
    assert_eq!(sizes(&cluster.reader()).len(), 50);
}

#[tokio::test(start_paused = true)]
async fn beside_a_database_few_closed_bytes_commit_and_need_no_chunk() {
    let (cluster, vfs) = ageless_node();
    let limit_bytes = WriteBehindOptions::default().closed_bytes_max;
    sync_row(&vfs, save(&vfs, "rows", b"row").await).await;
    sleep(Duration::from_secs(29)).await;
    cluster.set_chunks_flow(false);
    // Each range counts 128 bytes more.
    let half = vec![1; limit_bytes / 2 - 128];
    let files = [
        save(&vfs, "first", &half).await,
        save(&vfs, "second", &half).await,
    ];
    assert_eq!(sizes(&cluster.reader()).len(), 1);
    let last = save(&vfs, "last", b"x").await;
    assert_eq!(
        files.map(|ino| committed(&cluster, ino).0),
        [half.len() as u64; 2]
    );
    assert_eq!(committed(&cluster, last).0, 1);
    cluster.set_chunks_flow(true);
    let large = save(&vfs, "large", &vec![1; limit_bytes - 127]).await;
    assert_eq!(committed(&cluster, large).0, limit_bytes as u64 - 127);
}

#[tokio::test(start_paused = true)]
async fn the_close_of_a_slow_copy_waits_for_its_end_and_that_of_a_log_seldom() {
    let (cluster, vfs) = ageless_node();
    let limit_bytes = WriteBehindOptions::default().closed_bytes_max;
    let (copy, end) = (opened(&vfs, "copy").await, limit_bytes as u64);
    write(&vfs, copy.0, 0, &vec![1; limit_bytes]).await;
    commit_all(&vfs).await;
    write(&vfs, copy.0, end, b"x").await;
    close(&vfs, copy).await;
    assert_eq!(committed(&cluster, copy.0).0, end + 1);
    // Each command of a script closes its copy of the script's output.
    write(&vfs, copy.0, end + 1, b"x").await;
    close(&vfs, copy).await;
    assert_eq!(committed(&cluster, copy.0).0, end + 1);
}

#[tokio::test(start_paused = true)]
async fn no_call_waits_for_the_large_file_of_another_program() {
    let (cluster, _, one, _) = leased_pair();
    let rows = save(&one, "rows", b"row").await;
    for number in 0..50 {
        save(&one, &format!("old{number}"), b"old").await;
    }
    commit_all(&one).await;
    sync_row(&one, rows).await;
    cluster.set_chunks_flow(false);
    // At their age, these two begin one store operation.
    let (draft, upload) = (opened(&one, "draft").await, opened(&one, "upload").await);
    write(&one, draft.0, 0, &LARGE[..600]).await;
    write(&one, upload.0, 0, &LARGE).await;
    sleep(Duration::from_secs(10)).await;
    let vfs = one.clone();
    let photo = tokio::spawn(async move { save(&vfs, "photo", &LARGE).await });
    sleep(MOMENT).await;
    let calls = async {
        close(&one, draft).await;
        for number in 0..50 {
            save(&one, "new", &LARGE[..600]).await;
            rename(&one, "new", "page", RenameMode::Replace).await;
            one.unlink(ROOT_INO, format!("old{number}").as_bytes())
                .await
                .unwrap();
        }
        sync_row(&one, rows).await;
    };
    timeout(MOMENT, calls).await.unwrap();
    assert_eq!(
        [draft.0, upload.0].map(|ino| committed(&cluster, ino).0),
        [600, 0]
    );
    assert!(!photo.is_finished());

    let given_up = one
        .close_descriptor(upload.0, upload.1, 1, || ProcessFate::Killed)
        .await;
    assert_eq!(given_up.unwrap_err().errno(), libc::EINTR);
    cluster.set_chunks_flow(true);
    let photo = timeout(PATIENCE, photo).await.unwrap().unwrap();
    assert_eq!(committed(&cluster, photo).0, 5000);
    sleep(MOMENT).await;
    assert_eq!(
        [draft.0, upload.0].map(|ino| committed(&cluster, ino).0),
        [600, 5000]
    );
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
async fn of_a_file_that_is_saved_in_a_loop_one_version_commits() {
    let (cluster, vfs) = ageless_node();
    let (counter, before) = (opened(&vfs, "counter").await, cluster.stored_bytes());
    for number in 0..20 {
        empty(&vfs, counter.0).await;
        write(&vfs, counter.0, 0, &vec![number; 1019 - usize::from(number)]).await;
        close(&vfs, counter).await;
    }
    commit_all(&vfs).await;
    assert_eq!(cluster.stored_bytes() - before, 1000);
    assert_eq!(read_all(&vfs, counter.0).await[..], [19; 1000]);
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
        close(&vfs, (ino, handle)).await;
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
async fn only_tiny_files_use_the_early_commits_up_and_a_quiet_time_returns_them() {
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
    let (log, before) = (save(&vfs, "log", &LARGE).await, cluster.store().applied_index());
    for line in 0..80 {
        let handle = vfs.open(log, READ_WRITE).await.unwrap().handle;
        write(&vfs, log, 5000 + line, b"x").await;
        vfs.release(log, handle).await.unwrap();
        sleep(Duration::from_millis(250)).await;
    }
    let commits = cluster.store().applied_index() - before;
    assert!(commits <= 5, "the lines of a long log need the budget: {commits}");
    for number in 0..30 {
        let upload = save(&vfs, &format!("upload {number}"), &[1; 4096]).await;
        sleep(Duration::from_millis(510)).await;
        assert_eq!(committed(&cluster, upload).0, 4096, "an upload needs no budget");
    }
    sleep(Duration::from_secs(120)).await;
    assert!(commits_in_20_s(2).await >= 20);
}

/// Opens a file with `O_TRUNC`, and saves `data` in it.
async fn rewrite(vfs: &Vfs, ino: Ino, data: &[u8]) {
    let flags = OpenFlags {
        truncate: true,
        ..READ_WRITE
    };
    let handle = vfs.open(ino, flags).await.unwrap().handle;
    write(vfs, ino, 0, data).await;
    close(vfs, (ino, handle)).await;
    vfs.release(ino, handle).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_inherited_log_leaves_the_budget_to_other_files() {
    for line_bytes in [30, 5000] {
        let (cluster, vfs) = ageless_node();
        let log = opened(&vfs, "log").await;
        write(&vfs, log.0, 0, &LARGE).await;
        close(&vfs, log).await;
        sleep(Duration::from_secs(1)).await;

        let before = cluster.store().applied_index();
        let mut size = LARGE.len() as u64;
        for _ in 0..40 {
            write(&vfs, log.0, size, &LARGE[..line_bytes]).await;
            size += line_bytes as u64;
            close(&vfs, log).await;
            sleep(Duration::from_millis(500)).await;
        }
        let commits = cluster.store().applied_index() - before;
        assert!(commits <= 7, "{commits} commits for lines of {line_bytes} bytes");

        // The last close finishes the file.
        write(&vfs, log.0, size, b"x").await;
        close(&vfs, log).await;
        vfs.release(log.0, log.1).await.unwrap();
        sleep(Duration::from_millis(510)).await;
        assert_eq!(committed(&cluster, log.0).0, size + 1);

        for number in 0..10 {
            let note = save(&vfs, &format!("note {number}"), b"note").await;
            sleep(Duration::from_millis(510)).await;
            assert_eq!(committed(&cluster, note).0, 4);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn rewritten_sessions_need_the_budget_and_no_upload_does() {
    let (cluster, vfs) = ageless_node();
    let mut sessions = Vec::new();
    for number in 0..10 {
        sessions.push(save(&vfs, &format!("session {number}"), &LARGE).await);
    }
    let commits_in_20_s = async || {
        let before = cluster.store().applied_index();
        for session in sessions.iter().cycle().take(40) {
            rewrite(&vfs, *session, &LARGE).await;
            sleep(Duration::from_millis(500)).await;
        }
        cluster.store().applied_index() - before
    };
    commits_in_20_s().await;
    assert_eq!(commits_in_20_s().await, 4);

    let is_committed = async |ino, size| {
        sleep(Duration::from_millis(510)).await;
        assert_eq!(committed(&cluster, ino).0, size);
    };
    for session in &sessions[..3] {
        // A file that grows, and a large one that replaces a larger one.
        for size in [30_000, 100_000, 90_000] {
            rewrite(&vfs, *session, &vec![1; size]).await;
            is_committed(*session, size as u64).await;
        }
    }
    for number in 0..3 {
        // Only the end of this upload is uncommitted at its close.
        let upload = opened(&vfs, &format!("upload {number}")).await;
        close(&vfs, upload).await;
        write(&vfs, upload.0, 0, &LARGE).await;
        commit_all(&vfs).await;
        write(&vfs, upload.0, 5000, b"x").await;
        close(&vfs, upload).await;
        is_committed(upload.0, 5001).await;
    }
}

/// Records the sizes after each log entry, because the node could die then.
struct SizeWitness(Arc<MetaStore>, Mutex<Vec<BTreeMap<Bytes, u64>>>);

impl Observer for SizeWitness {
    fn applied(&self, _index: u64, _events: &[Event]) {
        self.1.lock().push(sizes(&self.0.reader()));
    }
}

/// Makes random changes beside a database and another node. Each write gives its file a size that no file has had.
/// Returns the program's moments, and the states that the log has passed through. With `closes`, a close follows each
/// change of bytes. Otherwise that is rare.
async fn moments_and_states(
    seed: u64,
    growth_bytes_max: u64,
    closes: bool,
) -> [Vec<BTreeMap<Bytes, u64>>; 2] {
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
        batch_changes_max: if closes { 1 << rng.random_range(0..8) } else { 1024 },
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
        let ino = found.as_ref().map(|file| file.ino);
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
            (_, Some(file)) => {
                size += 1 + (rng.random_range(0..growth_bytes_max) >> rng.random_range(0..8));
                let len = (size - file.size).min(rng.random_range(1..=growth_bytes_max));
                write(&one, file.ino, size - len, &vec![7; len as usize]).await;
            }
        }
        if let Some(ino) = ino.filter(|_| closes || rng.random_ratio(1, 16)) {
            close(&one, (ino, 0)).await;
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
fn play(seed: u64, growth_bytes_max: u64, closes: bool) -> [Vec<BTreeMap<Bytes, u64>>; 2] {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    let played = runtime
        .block_on(async { timeout(10 * PATIENCE, moments_and_states(seed, growth_bytes_max, closes)).await });
    played.unwrap_or_else(|_| panic!("seed {seed}: a call does not end"))
}

#[test]
fn with_small_or_closed_files_each_log_entry_leaves_a_moment_of_the_program() {
    for seed in 0..80 {
        for (growth_bytes_max, closes) in [(100, false), (100_000, true)] {
            let [moments, states] = play(seed, growth_bytes_max, closes);
            for state in states {
                assert!(moments.contains(&state), "seed {seed}: no moment has {state:?}");
            }
        }
    }
}
