//! Cut links. Each node has its own network namespace.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bramble_tests::load::Worker;
use bramble_tests::sys::MappedFile;
use bramble_tests::{Cluster, Options, assert_in_time, wait_for, wait_for_progress};

use crate::failures::partial_faults::with_links;

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn a_cut_off_leader_answers_nothing_and_the_others_go_on() {
    let cluster = with_links("cut_leader");
    let leader = cluster.leader();
    let [one, two] = [(leader + 1) % 3, (leader + 2) % 3];
    let mut workers = Worker::start_on_each(cluster.nodes(), "load");
    workers
        .iter()
        .for_each(|worker| worker.wait_progress(20, PATIENCE));
    fs::write(cluster.node(one).path("value"), "old").unwrap();
    assert_eq!(
        fs::read_to_string(cluster.node(leader).path("value")).unwrap(),
        "old"
    );

    assert!(cluster.network().reaches(one, leader));
    assert!(cluster.network().connections(one, leader) > 0);
    cluster.network().cut(leader);
    assert!(!cluster.network().reaches(one, leader) && cluster.network().reaches(one, two));
    let mut longest = Duration::ZERO;
    for worker in [&workers[one], &workers[two]] {
        let _ = worker.take_longest_gap();
        worker.wait_progress(50, PATIENCE);
        let gap = worker.take_longest_gap();
        eprintln!("the leader's link is cut: a worker elsewhere waited at most {gap:?}");
        longest = longest.max(gap);
    }
    fs::write(cluster.node(two).path("value"), "new").unwrap();
    // Otherwise they would hang after the link is back, until TCP tries again.
    wait_for(
        "the old connections to the cut-off node to be closed",
        PATIENCE,
        || (cluster.network().connections(one, leader) == 0).then_some(()),
    );

    // The isolated node acknowledges nothing, and returns nothing that may be outdated.
    let acknowledged = workers[leader].acknowledged();
    let path = cluster.node(leader).path("value");
    let reader = std::thread::spawn(move || fs::read_to_string(path));
    std::thread::sleep(Duration::from_secs(4));
    assert!(
        !reader.is_finished(),
        "a node without a quorum answered a read: {:?}",
        reader.join()
    );
    assert_eq!(
        workers[leader].acknowledged(),
        acknowledged,
        "a node without a quorum acknowledged a write"
    );

    cluster.network().heal(leader);
    wait_for_progress("the read that waited", PATIENCE, || {
        reader.is_finished().then_some(())
    });
    assert_eq!(reader.join().unwrap().unwrap(), "new");
    workers[leader].wait_progress(20, PATIENCE);
    cluster.wait_healthy();
    workers.iter_mut().for_each(Worker::stop);
    for node in cluster.nodes() {
        workers.iter().for_each(|worker| worker.check(&node.mount));
    }
    assert_in_time!(longest < Duration::from_secs(6), "stood still for {longest:?}");
}

#[test]
fn a_follower_whose_link_comes_and_goes_disturbs_nobody() {
    let cluster = Cluster::own(
        "flapping",
        Options {
            namespaces: true,
            ..Options::default()
        },
    );
    let leader = cluster.leader();
    let [flapping, other] = [(leader + 1) % 3, (leader + 2) % 3];
    let mut worker = Worker::start(&cluster.node(other).mount, "load");
    worker.wait_progress(20, PATIENCE);
    let _ = worker.take_longest_gap();
    for _ in 0..3 {
        cluster.network().cut(flapping);
        assert!(!cluster.network().reaches(flapping, leader));
        std::thread::sleep(Duration::from_secs(2));
        cluster.network().heal(flapping);
        wait_for("the link to be back", PATIENCE, || {
            cluster.network().reaches(flapping, leader).then_some(())
        });
        worker.wait_progress(20, PATIENCE);
    }
    let gap = worker.take_longest_gap();
    eprintln!("a follower's link came and went: the worker waited at most {gap:?}");
    worker.stop();
    cluster.wait_healthy();
    worker.check(&cluster.node(flapping).mount);
    assert_in_time!(gap < Duration::from_secs(5), "stood still for {gap:?}");
}

/// What the files contain before the link is cut.
const SYNCED: &[u8] = b"synced";

/// Opens an existing file for reading and writing.
fn open(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).open(path).unwrap()
}

/// Makes changes on `node` right before its link is cut, so that the node cannot commit them.
fn cut_with_changes(cluster: &Cluster, node: usize, change: impl Fn(u32)) {
    for round in 0.. {
        let began = Instant::now();
        change(round);
        cluster.network().cut(node);
        // After 5 seconds, the node commits its changes.
        if began.elapsed() < Duration::from_secs(4) {
            return;
        }
        cluster.network().heal(node);
        cluster.wait_healthy();
    }
}

#[test]
fn a_node_that_was_cut_off_reports_what_it_lost_and_changes_nothing() {
    let cluster = Cluster::own(
        "lost_session",
        Options {
            namespaces: true,
            ..Options::default()
        },
    );
    let cut_off = cluster.follower();
    let (old, new) = (cluster.node(cut_off), cluster.node(cluster.leader()));
    let names = [
        "shared", "closed", "forked", "waited", "moved0", "blocked", "idle", "mapped",
    ];
    for name in names {
        fs::write(old.path(name), SYNCED).unwrap();
    }
    File::open(&old.mount).unwrap().sync_all().unwrap();
    let [first, second] = ["shared"; 2].map(|name| open(&old.path(name)));
    let [closed, other] = ["closed"; 2].map(|name| open(&old.path(name)));
    let [forked, waited] = ["forked", "waited"].map(|name| open(&old.path(name)));
    let [blocked, idle, mapped] = ["blocked", "idle", "mapped"].map(|name| open(&old.path(name)));
    let moved = File::open(old.path("moved0")).unwrap();
    let root = File::open(&old.mount).unwrap();
    let mut map = MappedFile::new(&mapped, SYNCED.len(), true).unwrap();
    assert_eq!(map.read(0..SYNCED.len()), SYNCED);

    cut_with_changes(&cluster, cut_off, |round| {
        for file in [&first, &closed, &forked, &waited] {
            file.write_all_at(b"lost", 0).unwrap();
        }
        fs::rename(
            old.path(format!("moved{round}")),
            old.path(format!("moved{}", round + 1)),
        )
        .unwrap();
    });
    map.write(0, b"old");
    let waiting = std::thread::spawn(move || waited.sync_all());
    let healed = Arc::new(AtomicBool::new(false));
    let over = Arc::clone(&healed);
    let writing = std::thread::spawn(move || -> io::Result<()> {
        // The writes first succeed under the node's leases. Then they wait until the link is back.
        while !over.load(Ordering::Acquire) {
            blocked.write_all_at(b"old node", 0)?;
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    });
    // Another node takes over, once the leader has given up the first one.
    for name in ["blocked", "idle", "mapped"] {
        let file = open(&new.path(name));
        file.write_all_at(b"new node", 0).unwrap();
        file.sync_all().unwrap();
    }
    healed.store(true, Ordering::Release);
    cluster.network().heal(cut_off);

    let mut succeeded = Vec::new();
    let mut fails = |what: &str, outcome: io::Result<()>| {
        match outcome {
            Err(error) if bramble_tests::sys::is_fenced(&error) => {}
            other => succeeded.push(format!("{what}: {other:?}")),
        };
    };
    fails("fsync that waited", waiting.join().unwrap());
    fails("write that waited", writing.join().unwrap());
    fails("fsync of one program", first.sync_all());
    fails("fsync of another program", second.sync_all());
    drop(other);
    fails("fsync after another program's close", closed.sync_all());
    let child = Command::new("true")
        .stdin(Stdio::from(forked.try_clone().unwrap()))
        .status();
    assert!(child.unwrap().success());
    fails("fsync after a child's exit", forked.sync_all());
    fails("fsync of a file whose new name is lost", moved.sync_all());
    fails("fsync of the root directory", root.sync_all());
    fails(
        "write through an old descriptor",
        idle.write_all_at(b"old node", 0),
    );
    fails("msync of an old mapping", map.sync());
    assert!(succeeded.is_empty(), "{succeeded:#?}");
    for name in ["blocked", "idle", "mapped"] {
        assert_eq!(fs::read(new.path(name)).unwrap(), b"new node", "{name}");
    }

    // Only the new mount opens files, and it reports no loss of the old one.
    bramble_tests::wait_for_ok("the new mount", PATIENCE, || {
        File::open(old.path("idle"))?.sync_all()
    });
    rustix::fs::openat(&root, "idle", rustix::fs::OFlags::RDWR, rustix::fs::Mode::empty()).unwrap_err();
    old.open("new").sync_all().unwrap();
    let again = open(&old.path("idle"));
    again.write_all_at(b"goes on.", 0).unwrap();
    again.sync_all().unwrap();
    assert_eq!(fs::read(new.path("idle")).unwrap(), b"goes on.");
}
