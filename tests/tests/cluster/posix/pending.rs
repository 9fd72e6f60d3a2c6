//! What uncommitted changes may cost: they stop no commit, delay no neighbour, and fill no memory.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use bramble_tests::background::BackgroundScript;
use bramble_tests::{Cluster, Options, Seed, assert_in_time, assert_success, sh};
use rand::Rng as _;

use bramble_tests::devices::throttle_to;

fn random_bytes(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    Seed::new().fill_bytes(&mut bytes);
    bytes
}

#[test]
fn a_removal_after_many_truncations_commits() {
    let cluster = Cluster::own("truncations", Options::default());
    let mount = &cluster.node(0).mount;
    sh(
        mount,
        "for d in $(seq 30); do mkdir -p site/$d; for n in $(seq 30); do echo text >site/$d/$n; done; done",
    );
    // perl closes no file. So its truncations stay pending together, also on a slow machine.
    for truncate in ["perl -e 'truncate $_, 2 or die for @ARGV'", "truncate -s 0"] {
        let script = format!("tar -cf site.tar site; sync .; {truncate} site/*/*; rm site.tar; sync .");
        let output = BackgroundScript::start(&cluster, mount, &script).output_within(Duration::from_secs(60));
        assert_success(&output.expect("the sync does not end"), || script);
    }
    let seen = sh(&cluster.node(1).mount, "ls; find site -type f -empty | wc -l");
    assert_eq!(seen, "site\n900\n");
}

const CALLS: usize = 10;
/// The device needs four seconds for this.
const UPLOAD_BYTES: usize = 2 << 20;
const DEVICE_BYTES_PER_S: u64 = 512 << 10;
const CALLS_TIME_MAX: Duration = Duration::from_secs(2);

/// Makes each numbered `call` beside a database, while a slow device takes the bytes of an open file.
fn check_calls_pass_open_file(test: &str, syncs_header: bool, call: impl Fn(&Path, usize)) {
    let options = Options {
        device_mib: Some(1024),
        limits: vec![("journal_ready_bytes", 16 << 20)],
        ..Options::one_node()
    };
    let cluster = Cluster::own(test, options);
    let (node, bytes) = (cluster.node(0), random_bytes(UPLOAD_BYTES));
    let old_files = format!("for n in $(seq {CALLS}); do echo old >$n; done; sync .");
    sh(&node.mount, &old_files);
    throttle_to(&cluster, node, 1000, DEVICE_BYTES_PER_S);
    // From here on, the test starts no program, because that would close its copy of the upload.
    let (mut database, mut upload) = (node.open("database"), node.open("upload"));
    database.write_all(b"row").unwrap();
    database.sync_data().unwrap();
    upload.write_all(b"header").unwrap();
    if syncs_header {
        upload.sync_data().unwrap();
    }
    upload.write_all(&bytes).unwrap();
    let start = Instant::now();
    (1..=CALLS).for_each(|number| call(&node.mount, number));
    let calls_time = start.elapsed();
    upload.sync_data().unwrap();
    let upload_time = start.elapsed();
    eprintln!("the calls took {calls_time:?}, and the upload {upload_time:?}");
    assert_in_time!(calls_time < CALLS_TIME_MAX, "the calls waited for the upload");
    assert_in_time!(upload_time > CALLS_TIME_MAX, "the upload was stored too early");
}

#[test]
fn a_replacement_does_not_wait_for_an_open_upload() {
    check_calls_pass_open_file("replacements", false, |dir, number| {
        fs::write(dir.join("new"), "new").unwrap();
        fs::rename(dir.join("new"), dir.join(number.to_string())).unwrap();
    });
}

#[test]
fn a_removal_does_not_wait_for_a_writer_that_has_synced_once() {
    check_calls_pass_open_file("removals", true, |dir, number| {
        fs::remove_file(dir.join(number.to_string())).unwrap();
    });
}

/// More than the mount log holds.
const REPLACED_BYTES: usize = 320 << 20;
const MEMORY_RISE_BYTES_MAX: u64 = 80 << 20;

/// Repeats a numbered `write` of a block, of which little or nothing stays. It also gets a file that is open all the time.
fn check_replaced_bytes_are_bounded(
    test: &str,
    block_bytes: usize,
    write: impl Fn(&Path, &File, usize, &[u8]),
) {
    let options = Options {
        parents: true,
        ..Options::one_node()
    };
    let cluster = Cluster::own(test, options);
    let (node, block) = (cluster.node(0), random_bytes(block_bytes));
    let open = node.open("open");
    let before = node.held_bytes();
    let mut peak = before;
    for number in 0..REPLACED_BYTES / block_bytes {
        write(&node.mount, &open, number, &block);
        peak = peak.max(node.held_bytes());
        assert!(
            peak - before < MEMORY_RISE_BYTES_MAX,
            "memory rose too much in {number} writes"
        );
    }
    eprintln!("memory rose by {} MiB", (peak - before) >> 20);
    // Only the mount log takes an open file through a crash.
    open.write_all_at(b"last", 0).unwrap();
    node.crash();
    open.sync_all().unwrap();
    assert!(fs::read(node.path("open")).unwrap().starts_with(b"last"));
}

#[test]
fn overwritten_bytes_do_not_fill_memory() {
    check_replaced_bytes_are_bounded("overwritten", 512 << 10, |_, open, _, block| {
        open.write_all_at(block, 0).unwrap();
    });
}

#[test]
fn rewritten_files_do_not_fill_memory() {
    check_replaced_bytes_are_bounded("rewritten", 512 << 10, |dir, _, _, block| {
        fs::write(dir.join("rewritten"), block).unwrap();
    });
}

#[test]
fn truncated_bytes_do_not_fill_memory() {
    check_replaced_bytes_are_bounded("truncated", 1 << 20, |dir, _, number, block| {
        let mut file = File::create(dir.join(number.to_string())).unwrap();
        file.write_all(block).unwrap();
        file.set_len(100).unwrap();
    });
}
