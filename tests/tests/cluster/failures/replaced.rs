//! Files that are replaced by rename and never synced, while their node dies.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bramble_tests::{Cluster, Options, assert_in_time, brief_or_full, wait_for, wait_for_progress};

/// Longest wait for something that should happen sooner.
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns the contents of a file in version `version`. Some are too large for a log entry.
fn contents(version: u64) -> Vec<u8> {
    let lines = 1 + version * version % 97 * if version.is_multiple_of(16) { 800 } else { 8 };
    format!("{version:08}\n")
        .repeat(lines.try_into().unwrap())
        .into_bytes()
}

/// Returns which version these bytes are, or `None` if they are not complete.
fn version_of(found: &[u8]) -> Option<u64> {
    let version = std::str::from_utf8(found.get(..8)?).ok()?.parse().ok()?;
    (found == contents(version)).then_some(version)
}

/// Returns the version of each file in `dir`. All files must be complete.
fn versions(dir: &Path, files: u64) -> Vec<u64> {
    let mut damaged = Vec::new();
    let mut versions = Vec::new();
    for file in 0..files {
        let found = fs::read(dir.join(file.to_string())).unwrap();
        match version_of(&found) {
            Some(version) => versions.push(version),
            None => damaged.push(format!("{file} has {} bytes", found.len())),
        }
    }
    assert!(
        damaged.is_empty(),
        "{} of {files} files in {dir:?} are empty or short: {damaged:?}",
        damaged.len()
    );
    versions
}

fn replace(dir: &Path, version: u64, files: u64) -> std::io::Result<()> {
    let made = dir.join("made");
    fs::write(&made, contents(version))?;
    fs::rename(&made, dir.join((version % files).to_string()))
}

#[test]
fn files_are_whole_after_a_crash_and_in_a_snapshot() {
    let options = Options {
        namespaces: true,
        ..Options::default()
    };
    let cluster = Cluster::own("replaced", options);
    let _ = cluster.node(0).cli_ok(&["volume", "create", "conf"]);
    // Until the leader has placed data on all nodes, only the first one has chunks.
    let file = cluster.node(0).path("placed");
    fs::write(&file, vec![1; 1 << 20]).unwrap();
    fs::File::open(&file).unwrap().sync_all().unwrap();
    for node in cluster.nodes() {
        let is_placed = || (node.status().chunks_count() > 0).then_some(());
        wait_for("a chunk on each node", PATIENCE, is_placed);
    }
    // A daemon can die just after a commit. Such a round proves nothing, so another follows.
    let wanted = brief_or_full(1, 9);
    let lossy = (0..3 * wanted)
        .filter(|round| crash_while_replacing(&cluster, *round, brief_or_full(40, 100)))
        .take(wanted)
        .count();
    assert_in_time!(lossy == wanted, "most nodes died when they had nothing to lose");
}

/// Replaces `files` files again and again on one node, kills its daemon, and checks the files from another
/// node. Returns whether the daemon had uncommitted replacements.
fn crash_while_replacing(cluster: &Cluster, round: usize, files: u64) -> bool {
    let (victim, other) = (round % 3, (round + 1) % 3);
    let [dir, seen] = [victim, other].map(|node| cluster.node(node).path("volumes/conf"));
    (0..files).for_each(|version| replace(&dir, version, files).unwrap());
    let log = fs::File::create(dir.join("log")).unwrap();
    log.sync_all().unwrap();
    let (replaced, syncing) = (AtomicU64::new(files), AtomicBool::new(true));
    let last = std::thread::scope(|scope| {
        let replacer = scope.spawn(|| {
            while replace(&dir, replaced.load(Ordering::Relaxed), files).is_ok() {
                replaced.fetch_add(1, Ordering::Relaxed);
            }
        });
        // Another program syncs its own file, which commits earlier changes of names.
        let syncer = scope.spawn(|| {
            let mut log = &log;
            while syncing.load(Ordering::Relaxed) {
                log.write_all(b"line\n").unwrap();
                log.sync_all().unwrap();
            }
        });
        let wait_for_more = |more| {
            let before = replaced.load(Ordering::Relaxed);
            let enough = || {
                assert!(!replacer.is_finished(), "a replacement has failed");
                (replaced.load(Ordering::Relaxed) >= before + more).then_some(())
            };
            wait_for_progress("files to be replaced", PATIENCE, enough);
        };
        wait_for_more(5 * files);
        let snapshot = format!("during{round}");
        let _ = cluster
            .node(other)
            .cli_ok(&["volume", "snapshot", "conf", &snapshot]);
        wait_for_more(files);
        syncing.store(false, Ordering::Relaxed);
        syncer.join().unwrap();
        wait_for_more(20);
        cluster.node(victim).kill9();
        replaced.load(Ordering::Relaxed)
    });
    let snapshot = cluster.node(other).path(format!(".snapshots/conf/during{round}"));
    let _ = versions(&snapshot, files);
    // The last version that replaced `file` before the node died.
    let given = |file: u64| last - 1 - (last - 1 - file) % files;
    let left = versions(&seen, files);
    let in_flight = (0..files)
        .zip(&left)
        .filter(|(file, version)| **version < given(*file))
        .count();
    eprintln!("round {round}: {last} replaced, {in_flight} of {files} files were in flight, all are whole");
    cluster.start(victim);
    cluster.node(victim).wait_healthy();
    assert_eq!(versions(&dir, files), left, "the node that died sees other files");
    in_flight > 0
}
