//! A name is committed together with the bytes of its file, even if nobody has synced them when the node
//! dies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::meta::{Event, Ino, MetaStore, Observer, ROOT_INO, Reader, RenameMode};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::leases::{leased_pair, opened};
use super::{LocalCluster, Vfs, write};

/// Creates a closed file with these contents, without a sync.
pub(super) async fn written(vfs: &Vfs, name: &str, data: &[u8]) -> Ino {
    let (ino, handle) = opened(vfs, name).await;
    write(vfs, ino, 0, data).await;
    vfs.release(ino, handle).await.unwrap();
    ino
}

pub(super) async fn rename(vfs: &Vfs, from: &str, to: &str, mode: RenameMode) {
    let (from, to) = (from.as_bytes(), to.as_bytes());
    vfs.rename(ROOT_INO, from, ROOT_INO, to, mode).await.unwrap();
}

/// The committed length of a file, if its name is committed.
fn committed_bytes(reader: &Reader, name: &str) -> Option<u64> {
    let entry = reader.lookup(ROOT_INO, name.as_bytes()).unwrap()?;
    let bytes = reader.inode(entry.ino).unwrap().unwrap().size;
    let extents = reader.extents(entry.ino, 0, u64::MAX, 1000).unwrap();
    assert_eq!(extents.iter().map(|extent| extent.len).sum::<u64>(), bytes);
    Some(bytes)
}

#[tokio::test]
async fn a_name_is_committed_with_the_bytes_of_its_file() {
    let (cluster, _, one, _) = leased_pair();
    let log = written(&one, "log", b"log").await;
    for name in ["replaced", "exchanged", "unlinked"] {
        written(&one, name, b"old").await;
    }
    one.sync(ROOT_INO, None).await.unwrap();

    for name in ["replaced", "new"] {
        written(&one, "made", b"made here").await;
        rename(&one, "made", name, RenameMode::Replace).await;
    }
    written(&one, "other", b"this one, too").await;
    rename(&one, "other", "exchanged", RenameMode::Exchange).await;
    let linked = written(&one, "linked", b"by link").await;
    one.unlink(ROOT_INO, b"unlinked").await.unwrap();
    one.link(linked, ROOT_INO, b"unlinked").await.unwrap();
    one.unlink(ROOT_INO, b"linked").await.unwrap();

    // Another file is synced, and then the node dies.
    write(&one, log, 0, b"more").await;
    one.sync(log, None).await.unwrap();
    let found = ["replaced", "new", "exchanged", "other", "unlinked"]
        .map(|name| committed_bytes(&cluster.reader(), name).unwrap());
    assert_eq!(found, [9, 9, 13, 3, 7]);
}

#[tokio::test(start_paused = true)]
async fn only_the_rename_of_a_large_open_file_waits_for_its_chunks() {
    let (cluster, _, one, other) = leased_pair();
    let log = written(&one, "log", b"log").await;
    written(&one, "conf", b"old").await;
    one.sync(ROOT_INO, None).await.unwrap();
    cluster.set_chunks_flow(false);
    let (conf, _) = opened(&one, "made").await;
    write(&one, conf, 0, &[1; 3000]).await;
    let vfs = one.clone();
    let renamed = tokio::spawn(async move { rename(&vfs, "made", "conf", RenameMode::Replace).await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    write(&one, log, 0, b"more").await;
    one.sync(log, None).await.unwrap();
    assert_eq!(other.lookup(ROOT_INO, b"conf").await.unwrap().size, 3);
    assert!(!renamed.is_finished());

    // As a busy log: the file has many new bytes whenever a commit ends.
    let vfs = one.clone();
    let writer = tokio::spawn(async move {
        loop {
            write(&vfs, conf, 3000, &[2; 2000]).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    tokio::time::sleep(Duration::from_millis(2)).await;
    cluster.set_chunks_flow(true);
    renamed.await.unwrap();
    writer.abort();
    assert_eq!(other.lookup(ROOT_INO, b"conf").await.unwrap().ino, conf);
    assert!(committed_bytes(&cluster.reader(), "conf").unwrap() >= 3000);
}

#[tokio::test]
async fn of_a_file_that_is_replaced_again_and_again_only_the_last_is_stored() {
    let (cluster, _, one, _) = leased_pair();
    let before = cluster.stored_bytes();
    for version in 0..20 {
        written(&one, "made", &[version; 100]).await;
        rename(&one, "made", "conf", RenameMode::Replace).await;
    }
    one.sync(ROOT_INO, None).await.unwrap();
    assert_eq!(committed_bytes(&cluster.reader(), "conf"), Some(100));
    assert_eq!(cluster.stored_bytes() - before, 100);
}

/// The length of complete contents is a multiple of this.
const WHOLE_BYTES: u64 = 100;

/// Checks after each log entry that all names beginning with `c` have complete contents: the node might die
/// then.
struct Witness {
    store: Arc<MetaStore>,
    /// The errors, and how often each length was seen.
    seen: Mutex<(Vec<String>, BTreeMap<u64, usize>)>,
}

impl Observer for Witness {
    fn applied(&self, index: u64, _events: &[Event]) {
        let reader = self.store.reader();
        let mut seen = self.seen.lock();
        for name in TARGETS {
            let Some(bytes) = committed_bytes(&reader, name) else {
                continue;
            };
            *seen.1.entry(bytes).or_default() += 1;
            if bytes == 0 || !bytes.is_multiple_of(WHOLE_BYTES) {
                seen.0.push(format!("entry {index}: {name} has {bytes} bytes"));
            }
        }
    }
}

const TARGETS: [&str; 4] = ["c0", "c1", "c2", "c3"];

/// One random action of a program or of another node.
async fn step(rng: &mut StdRng, cluster: &LocalCluster, (one, other): (&Arc<Vfs>, &Arc<Vfs>), log: Ino) {
    let [target, another] = [(), ()].map(|()| TARGETS[rng.random_range(0..TARGETS.len())]);
    let exists = async |name: &str| one.lookup(ROOT_INO, name.as_bytes()).await.ok();
    match rng.random_range(0..20) {
        0..8 => {
            // The file is written in pieces. Only the last one makes it complete.
            let (ino, handle) = opened(one, "made").await;
            let whole = WHOLE_BYTES * rng.random_range(1..=60);
            let mut at = 0;
            while at < whole {
                let len = rng.random_range(1..WHOLE_BYTES * 20).min(whole - at);
                let len = if (at + len).is_multiple_of(WHOLE_BYTES) && at + len < whole {
                    len + 1
                } else {
                    len
                };
                write(one, ino, at, &vec![7; len.try_into().unwrap()]).await;
                at += len;
                if rng.random_ratio(1, 8) {
                    let vfs = one.clone();
                    tokio::spawn(async move { vfs.sync(log, None).await });
                    tokio::task::yield_now().await;
                }
            }
            if rng.random_ratio(1, 4) {
                let _ = one.unlink(ROOT_INO, target.as_bytes()).await;
                one.link(ino, ROOT_INO, target.as_bytes()).await.unwrap();
                one.unlink(ROOT_INO, b"made").await.unwrap();
            } else {
                rename(one, "made", target, RenameMode::Replace).await;
            }
            one.release(ino, handle).await.unwrap();
        }
        8 | 9 => {
            if target != another && exists(target).await.is_some() {
                let mode = match exists(another).await {
                    Some(_) => RenameMode::Exchange,
                    None => RenameMode::NoReplace,
                };
                rename(one, target, another, mode).await;
            }
        }
        10 => drop(one.unlink(ROOT_INO, target.as_bytes()).await),
        11 | 12 => {
            if let Some(found) = exists(target).await {
                let more = vec![8; (WHOLE_BYTES * rng.random_range(1..4)).try_into().unwrap()];
                write(one, found.ino, found.size, &more).await;
            }
        }
        13 | 14 => {
            write(one, log, 0, &[1; 10]).await;
            let vfs = one.clone();
            tokio::spawn(async move { vfs.sync(log, None).await });
        }
        15 => drop(tokio::spawn({
            let other = other.clone();
            async move { other.lookup(ROOT_INO, target.as_bytes()).await }
        })),
        16 => cluster.set_chunks_flow(false),
        17 | 18 => cluster.set_chunks_flow(true),
        _ => tokio::time::sleep(Duration::from_millis(1)).await,
    }
}

#[tokio::test]
async fn no_log_entry_leaves_a_name_without_the_contents_that_it_was_given() {
    let mut lengths: BTreeMap<u64, usize> = BTreeMap::new();
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (cluster, _, one, other) = leased_pair();
        let log = written(&one, "log", b"log").await;
        one.sync(log, None).await.unwrap();
        let witness = Arc::new(Witness {
            store: cluster.store(),
            seen: Mutex::default(),
        });
        cluster.store().observe(witness.clone());
        for at in 0..100 {
            let one_step = step(&mut rng, &cluster, (&one, &other), log);
            // A step that waits for a chunk continues when chunks can be written again.
            let mut one_step = std::pin::pin!(one_step);
            if tokio::time::timeout(Duration::from_millis(50), &mut one_step)
                .await
                .is_err()
            {
                cluster.set_chunks_flow(true);
                let ended = tokio::time::timeout(Duration::from_secs(20), one_step).await;
                assert!(ended.is_ok(), "seed {seed}: step {at} does not end");
            }
        }
        cluster.set_chunks_flow(true);
        let synced = tokio::time::timeout(Duration::from_secs(20), one.sync(ROOT_INO, None)).await;
        synced
            .unwrap_or_else(|_| panic!("seed {seed}: a sync does not end"))
            .unwrap();
        let (wrong, seen) = std::mem::take(&mut *witness.seen.lock());
        assert!(wrong.is_empty(), "seed {seed}: {wrong:#?}");
        for name in TARGETS {
            let found = one.lookup(ROOT_INO, name.as_bytes()).await.ok();
            let committed = committed_bytes(&cluster.reader(), name);
            assert_eq!(committed, found.map(|inode| inode.size), "seed {seed}: {name}");
        }
        for (bytes, count) in seen {
            *lengths.entry(bytes).or_default() += count;
        }
    }
    assert!(lengths.len() > 20, "{lengths:?}");
}
