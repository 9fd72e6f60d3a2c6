//! Outages that last longer than a silent node keeps its session, and the leases of a failed or stalled node.

use std::fs::{self, File};
use std::io::Write as _;
use std::time::{Duration, Instant};

use bramble_tests::consistency::handovers::StalledStart;
use bramble_tests::load::Worker;
use bramble_tests::sys::{RangeLock, lock_range};
use bramble_tests::{
    Cluster, Node, Options, OwnCluster, assert_in_time, brief_or_full, full, sh, wait_for_ok,
    wait_for_progress,
};

const PATIENCE: Duration = Duration::from_secs(60);
const LEASE_VALIDITY: Duration = Duration::from_secs(4);
/// Healthy nodes wait 6 s for another node. The rest is for a busy machine.
const WAIT_MAX: Duration = Duration::from_secs(7);
/// LIMITS.md promises these times for an election, also for one that follows a time without a majority.
const ELECTION_TIME: Duration = Duration::from_secs(3);
const TIED_VOTE_TIME: Duration = Duration::from_secs(1);

fn cluster_with_links(test: &str) -> OwnCluster {
    Cluster::own(
        test,
        Options {
            namespaces: true,
            ..Options::default()
        },
    )
}

fn session(node: &Node) -> u64 {
    node.status().number("/node/session")
}

/// Cuts all links for a while. Checks that the nodes `running` keep their sessions and locks, and that
/// programs get no errors.
fn cut_all_links(cluster: &Cluster, running: &[usize], workers: &[Worker], outage: Duration) {
    let sessions: Vec<u64> = running.iter().map(|node| session(cluster.node(*node))).collect();
    for worker in workers {
        let _ = worker.take_longest_gap();
    }
    running.iter().for_each(|node| cluster.network().cut(*node));
    assert!(!cluster.network().reaches(running[0], running[1]));
    std::thread::sleep(outage);
    running.iter().for_each(|node| cluster.network().heal(*node));
    for (index, worker) in workers.iter().enumerate() {
        worker.wait_progress(20, PATIENCE);
        let gap = worker.take_longest_gap();
        eprintln!("all links were cut for {outage:?}: worker {index} waited at most {gap:?}");
        assert_eq!(worker.errors(), 0, "worker {index} got an error");
    }
    for (index, node) in running.iter().enumerate() {
        assert_eq!(
            session(cluster.node(*node)),
            sessions[index],
            "node {node} was healthy, and lost its session"
        );
        // The next node still finds the file locked.
        let neighbour = running[(index + 1) % running.len()];
        let file = cluster.node(neighbour).open(&format!("lock-{node}"));
        assert!(
            lock_range(&file, RangeLock::Write, 0, 0, false).is_err(),
            "node {node} lost its lock"
        );
    }
}

#[test]
fn an_outage_of_all_links_costs_no_session_and_no_lock() {
    let cluster = cluster_with_links("outage");
    let stopped = cluster.follower();
    let (outage, rounds) = brief_or_full((8, 1), (15, 10));
    let outage = Duration::from_secs(outage);
    let hold = |node: usize| {
        let file = cluster.node(node).open(&format!("lock-{node}"));
        lock_range(&file, RangeLock::Write, 0, 0, false).unwrap();
        file
    };
    let work = |node: usize| Worker::start(&cluster.node(node).mount, &format!("load-{node}"));
    let running: Vec<usize> = (0..3).filter(|node| *node != stopped).collect();
    let mut workers: Vec<_> = running.iter().map(|node| work(*node)).collect();
    let mut locked: Vec<_> = running.iter().map(|node| hold(*node)).collect();
    if full() {
        let all = [running[0], running[1], stopped];
        workers.push(work(stopped));
        locked.push(hold(stopped));
        for _ in 0..rounds {
            cut_all_links(&cluster, &all, &workers, outage);
        }
        workers.pop();
        locked.pop();
    }
    // Without the third node, the same leader stays or is elected again, and commits what is in its log.
    cluster.node(stopped).stop();
    for _ in 0..rounds {
        cut_all_links(&cluster, &running, &workers, outage);
    }
    workers.iter_mut().for_each(Worker::stop);
    cluster.start(stopped);
    cluster.wait_healthy();
    workers
        .iter()
        .for_each(|worker| worker.check(&cluster.node(stopped).mount));
}

/// A way for a leader to fail, and to recover.
struct Failure {
    what: &'static str,
    begin: fn(&Cluster, usize),
    end: fn(&Cluster, usize),
}

const KILLED: Failure = Failure {
    what: "killed",
    begin: |cluster, leader| cluster.node(leader).kill9(),
    end: |cluster, leader| cluster.start(leader),
};

const STOPPED: Failure = Failure {
    what: "stopped",
    begin: |cluster, leader| cluster.node(leader).signal("STOP"),
    end: |cluster, leader| cluster.node(leader).signal("CONT"),
};

const ISOLATED: Failure = Failure {
    what: "isolated",
    begin: |cluster, leader| cluster.network().cut(leader),
    end: |cluster, leader| cluster.network().heal(leader),
};

/// Makes the leader fail, and checks how soon another node can write a file that the leader had leased.
fn fail_leader(cluster: &Cluster, failure: &Failure) {
    let leader = cluster.leader();
    let other = (leader + 1) % 3;
    let write = |node: usize, text: &str| {
        let mut file = File::create(cluster.node(node).path("leased")).unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file.sync_all().unwrap();
    };
    write(leader, "old");
    let start = Instant::now();
    (failure.begin)(cluster, leader);
    write(other, "new");
    let took = start.elapsed();
    eprintln!(
        "the leader was {}: its file could be written after {took:?}",
        failure.what
    );
    (failure.end)(cluster, leader);
    cluster.wait_healthy();
    let path = cluster.node(leader).path("leased");
    let read = || fs::read_to_string(&path);
    assert_eq!(wait_for_ok("the failed leader to read", PATIENCE, read), "new");
    // Even a refused connection does not prove that the leader has stopped using its leases.
    assert!(took >= LEASE_VALIDITY, "{}: it took only {took:?}", failure.what);
    assert_in_time!(took < WAIT_MAX, "{}: it took {took:?}", failure.what);
}

#[test]
fn what_a_failed_leader_had_leased_is_soon_free() {
    let cluster = cluster_with_links("failed_leader");
    fail_leader(&cluster, &STOPPED);
    fail_leader(&cluster, &KILLED);
    if full() {
        for _ in 0..5 {
            for failure in [&ISOLATED, &STOPPED, &KILLED] {
                fail_leader(&cluster, failure);
            }
        }
    }
}

/// Stalls a start of `victim` for `stall`, while another node writes the file `wanted`. The victim has the leases of
/// `synced` and `unsynced`. Returns whether it has kept its session.
fn stall_start(cluster: &Cluster, victim: usize, wanted: &str, stall: Duration) -> bool {
    let (node, other) = (cluster.node(victim), cluster.node((victim + 1) % 3));
    // The parent process delays the successor of a daemon that has only just started.
    std::thread::sleep(Duration::from_secs(1));
    let (before, leads) = (session(node), cluster.leader() == victim);
    sh(
        &node.mount,
        "echo old >synced; printf 'kept\\ncut' >unsynced; sync . || sync .; cat synced",
    );
    // After a write, the close would begin a commit that can end before the daemon dies.
    nix::unistd::truncate(&node.path("unsynced"), 5).unwrap();
    let start = Instant::now();
    let stalled = StalledStart::begin(node);
    let mount = other.mount.clone();
    let calls = [
        format!("mkdir after-{before}-$$"),
        format!("echo newer >{wanted}; sync {wanted}"),
    ];
    // The limit holds for each call. The leader can count again from zero once the first has its lease.
    let writer = std::thread::spawn(move || {
        calls.map(|call| {
            let began = Instant::now();
            sh(&mount, &call);
            began.elapsed()
        })
    });
    wait_for_progress("the healthy node to write", 3 * WAIT_MAX, || {
        writer.is_finished().then_some(())
    });
    let took = writer.join().unwrap();
    eprintln!("a start stalled (leader: {leads}): mkdir and the write of its {wanted} file took {took:?}");
    std::thread::sleep(stall.saturating_sub(start.elapsed()));
    stalled.end();
    cluster.wait_healthy();
    assert_eq!(fs::read_to_string(node.path(wanted)).unwrap(), "newer\n");
    let has_session = session(node) == before;
    if has_session {
        assert_eq!(fs::read_to_string(other.path("unsynced")).unwrap(), "kept\n");
    }

    assert_in_time!(took.iter().all(|time| *time < WAIT_MAX), "they took {took:?}");
    has_session
}

#[test]
fn a_start_that_stalls_does_not_stop_the_others() {
    let options = Options {
        parents: true,
        device_mib: Some(768),
        ..Options::default()
    };
    let cluster = Cluster::own("stalled_start", options);
    let victims = [Cluster::leader, Cluster::follower];
    for victim in &victims[..brief_or_full(1, 2)] {
        assert!(stall_start(
            &cluster,
            victim(&cluster),
            "synced",
            Duration::from_secs(8)
        ));

        assert!(!stall_start(
            &cluster,
            victim(&cluster),
            "unsynced",
            Duration::ZERO
        ));
    }
    if full() {
        assert!(stall_start(
            &cluster,
            cluster.follower(),
            "synced",
            Duration::from_secs(25)
        ));
    }
}

#[test]
fn writes_continue_soon_after_a_short_outage() {
    let cluster = cluster_with_links("short-outage");
    let node = cluster.node(cluster.leader());
    let mut worker = Worker::start(&node.mount, "load");
    // Longer than Raft's lease of the leader, and shorter than the silence before an election.
    let outage = Duration::from_millis(1200);
    let term = || node.status().number("/raft/term");
    let mut late = Vec::new();
    let mut elections = 0;
    worker.wait_progress(20, PATIENCE);
    for _ in 0..10 {
        let term_before = term();
        let _ = worker.take_longest_gap();

        let began = Instant::now();
        cluster.network().cut_all();
        std::thread::sleep(outage);
        cluster.network().heal_all();
        let lasted = began.elapsed();

        worker.wait_progress(20, PATIENCE);
        let gap = worker.take_longest_gap();
        let votes = u32::try_from(term() - term_before).unwrap();
        eprintln!("all links were cut for {lasted:.2?}: writes waited {gap:.2?}, with {votes} votes");
        assert!(gap > outage / 2, "the links were not cut");
        elections += u32::from(votes > 0);
        if gap > lasted + ELECTION_TIME + TIED_VOTE_TIME * votes.saturating_sub(1) {
            late.push((gap, votes));
        }
    }

    worker.stop();
    assert_eq!(worker.errors(), 0);
    worker.check(&cluster.node(cluster.follower()).mount);
    assert_in_time!(
        late.is_empty(),
        "writes waited too long, with these numbers of votes: {late:?}"
    );
    // The followers wait only 0.7 seconds longer, which a busy machine can use up.
    assert_in_time!(
        elections <= 5,
        "{elections} of ten outages ended with an election"
    );
}

#[test]
fn uploads_are_whole_if_their_node_dies_a_second_after_the_close() {
    let cluster = Cluster::own("uploads", Options::default());
    let (web, other) = (cluster.node(cluster.follower()), cluster.node(cluster.leader()));
    let local = cluster.local_dir("originals");
    sh(
        &local,
        "for n in $(seq 10); do head -c 30000 /dev/urandom >$n; done",
    );
    let originals = local.display();
    sh(
        &web.mount,
        &format!("mkdir photos; sync .; for n in $(seq 10); do cat {originals}/$n >photos/$n; done"),
    );

    let is_in_time = web.commits_within(Duration::from_secs(1));
    web.kill9();
    sh(&other.mount, &format!("diff -r photos {originals}"));
    assert_in_time!(is_in_time, "the uploads had no commit a second after their close");
}
