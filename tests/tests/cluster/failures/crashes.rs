//! `kill -9` while workers record what was acknowledged.

use std::fs::OpenOptions;
use std::io::{IoSlice, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::time::Duration;

use bramble_tests::load::Worker;
use bramble_tests::run::try_run;
use bramble_tests::{
    Cluster, OwnCluster, Seed, assert_in_time, brief_or_full, wait_for_ok, wait_for_progress,
};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use rustix::fs::copy_file_range;
use rustix::io::{ReadWriteFlags, pwritev2};

/// After a node's death, the others must continue within this time: 6 s, and the rest for a busy machine.
const INTERRUPTION_MAX: Duration = Duration::from_secs(7);
/// Longest wait for something that should happen sooner.
const PATIENCE: Duration = Duration::from_secs(60);

/// New workers start after this many rounds, because each check reads everything that was acknowledged.
const ROUNDS_PER_WORKER: u64 = 5;

/// Starts one worker on each node.
fn workers(cluster: &Cluster) -> Vec<Worker> {
    workers_in(cluster, "load")
}

/// Starts one worker on each node, in new directories whose names begin with `prefix`.
fn workers_in(cluster: &Cluster, prefix: &str) -> Vec<Worker> {
    let workers = Worker::start_on_each(cluster.nodes(), prefix);
    workers
        .iter()
        .for_each(|worker| worker.wait_progress(20, PATIENCE));
    workers
}

/// Checks on every running node that everything acknowledged to any worker is there.
fn check_everywhere(cluster: &Cluster, workers: &[Worker]) {
    for node in cluster.nodes().iter().filter(|node| node.is_started()) {
        workers.iter().for_each(|worker| worker.check(&node.mount));
    }
}

fn kill_one_under_load(cluster: &OwnCluster, victim: usize, workers: &mut [Worker]) {
    let others: Vec<_> = (0..3).filter(|index| *index != victim).collect();
    for worker in workers.iter() {
        let _ = worker.take_longest_gap();
    }
    let before = workers[victim].errors();
    cluster.node(victim).kill9();
    let mut longest = Duration::ZERO;
    for other in &others {
        workers[*other].wait_progress(50, PATIENCE);
        let gap = workers[*other].take_longest_gap();
        eprintln!("killed {victim}: the worker on node {other} waited at most {gap:?}");
        longest = longest.max(gap);
    }
    check_everywhere(cluster, workers);
    assert!(
        workers[victim].errors() > before,
        "the killed node's mount still works"
    );
    // It comes back and catches up by itself.
    cluster.start(victim);
    cluster.node(victim).wait_healthy();
    workers[victim].wait_progress(20, PATIENCE);
    cluster.wait_caught_up(others[0]);
    check_everywhere(cluster, workers);
    assert_in_time!(longest < INTERRUPTION_MAX, "a node stood still for {longest:?}");
}

#[test]
fn a_killed_leader_is_replaced_and_comes_back() {
    let cluster = Cluster::own("kill_leader", bramble_tests::Options::default());
    let mut workers = workers(&cluster);
    for _ in 0..brief_or_full(2, 10) {
        let leader = cluster.leader();
        kill_one_under_load(&cluster, leader, &mut workers);
        assert_ne!(
            cluster.leader(),
            leader,
            "the leader was killed, so another must lead"
        );
    }
    workers.iter_mut().for_each(Worker::stop);
    check_everywhere(&cluster, &workers);
}

#[test]
fn a_killed_follower_is_missed_by_nobody_and_comes_back() {
    let cluster = Cluster::own("kill_follower", bramble_tests::Options::default());
    let mut workers = workers(&cluster);
    for _ in 0..brief_or_full(2, 10) {
        kill_one_under_load(&cluster, cluster.follower(), &mut workers);
    }
    workers.iter_mut().for_each(Worker::stop);
    check_everywhere(&cluster, &workers);
}

#[test]
fn all_nodes_killed_at_random_moments_lose_nothing_acknowledged() {
    let cluster = Cluster::own("kill_all", bramble_tests::Options::default());
    let mut seed = Seed::new();
    let (mut workers, mut finished) = (workers(&cluster), Vec::new());
    for round in 0..brief_or_full(8, 100) {
        if round > 0 && round % ROUNDS_PER_WORKER == 0 {
            workers.iter_mut().for_each(Worker::stop);
            finished.append(&mut workers);
            workers = workers_in(&cluster, &format!("load{round}"));
        }
        std::thread::sleep(Duration::from_millis(seed.random_range(0..1500)));
        let mut order = [0, 1, 2];
        order.shuffle(&mut *seed);
        // Kill one node after the other, sometimes with a short pause. A majority may continue for a moment.
        for victim in order {
            cluster.node(victim).kill9();
            if seed.random_bool(0.3) {
                std::thread::sleep(Duration::from_millis(seed.random_range(0..50)));
            }
        }
        (0..3).for_each(|node| cluster.start(node));
        cluster.wait_healthy();
        eprintln!(
            "round {round}: {} acknowledged",
            workers.iter().map(Worker::acknowledged).sum::<u64>()
        );
        check_everywhere(&cluster, &workers);
        workers
            .iter()
            .for_each(|worker| worker.wait_progress(1, PATIENCE));
    }
    workers.iter_mut().for_each(Worker::stop);
    finished.append(&mut workers);
    check_everywhere(&cluster, &finished);
}

#[test]
fn without_a_quorum_writes_wait_and_status_says_why() {
    let cluster = Cluster::own("no_quorum", bramble_tests::Options::default());
    let [left, gone, back] = [0, 1, 2];
    let mount = |node: usize| cluster.node(node).mount.display().to_string();
    std::fs::write(cluster.node(left).path("file"), "before").unwrap();
    cluster.node(gone).kill9();
    cluster.node(back).kill9();
    // An fsync waits, even for changes that the node could make under its leases. It can be interrupted.
    let output = try_run(
        "timeout",
        [
            "--kill-after=10",
            "5",
            "sh",
            "-c",
            &format!("cd {} && touch interrupted && sync interrupted", mount(left)),
        ],
    );
    assert_eq!(
        output.status.code(),
        Some(124),
        "a write without a quorum must wait: {output:?}"
    );
    let status = cluster.node(left).cli(&["status"]);
    let text = String::from_utf8_lossy(&status.stdout);
    assert!(
        text.starts_with("ACT: Only 1 of 3 nodes answers"),
        "status does not say why writes wait:\n{text}"
    );
    assert_eq!(status.status.code(), Some(2));
    assert!(
        !cluster.node(left).cli(&["health"]).status.success(),
        "healthy without a quorum"
    );
    // A waiting write succeeds once there is a quorum.
    let path = cluster.node(left).path("waiting");
    let writer = std::thread::spawn(move || {
        let mut file = std::fs::File::create(path)?;
        file.write_all(b"after")?;
        file.sync_all()
    });
    std::thread::sleep(Duration::from_secs(2));
    assert!(!writer.is_finished(), "a write without a quorum must wait");
    cluster.start(back);
    wait_for_progress("the waiting write", PATIENCE, || {
        writer.is_finished().then_some(())
    });
    writer.join().unwrap().unwrap();
    cluster.node(back).wait_healthy();
    assert_eq!(
        std::fs::read_to_string(cluster.node(back).path("waiting")).unwrap(),
        "after"
    );
    assert_eq!(
        std::fs::read_to_string(cluster.node(back).path("file")).unwrap(),
        "before"
    );
}

#[test]
fn without_a_quorum_a_node_may_answer_errors_and_keeps_its_changes() {
    let cluster = Cluster::own("quorum_error", bramble_tests::Options::default());
    let [left, gone, back] = [0, 1, 2];
    let node = cluster.node(left);
    node.stop();
    node.edit_json("config.json", |config| config["on_quorum_loss"] = "error".into());
    cluster.start(left);
    node.wait_healthy();
    let pid = node.pid();
    let mut file = std::fs::File::create(node.path("file")).unwrap();
    cluster.node(gone).kill9();
    cluster.node(back).kill9();
    file.write_all(b"written without a quorum").unwrap();
    let error = file.sync_all().expect_err("nobody else has it");
    assert_eq!(error.raw_os_error(), Some(libc::EIO), "{error}");
    // The daemon continues, and still has what it could not sync.
    cluster.start(back);
    wait_for_ok("the sync", PATIENCE, || file.sync_all());
    assert_eq!(node.pid(), pid);
    cluster.node(back).wait_healthy();
    let found = std::fs::read_to_string(cluster.node(back).path("file")).unwrap();
    assert_eq!(found, "written without a quorum");
}

#[test]
fn nodes_that_are_stopped_cleanly_come_back_as_they_were() {
    let cluster = Cluster::own("stop_all", bramble_tests::Options::default());
    let mut workers = workers(&cluster);
    workers.iter_mut().for_each(Worker::stop);
    for node in cluster.nodes() {
        node.stop();
    }
    (0..3).for_each(|node| cluster.start(node));
    cluster.wait_healthy();
    check_everywhere(&cluster, &workers);
}

#[test]
fn a_drained_node_can_be_unplugged() {
    let cluster = Cluster::own("unplugged", bramble_tests::Options::default());
    let (unplugged, other) = (cluster.follower(), cluster.leader());
    let node = cluster.node(unplugged);
    let files = 200;
    // Programs do not sync, and the machine may lose power a moment after the command.
    for file in 0..files {
        std::fs::write(node.path(format!("file-{file}")), format!("{file}")).unwrap();
    }
    let said = node.cli_ok(&["drain"]);
    node.kill9();
    assert!(
        said.contains("all changes that programs made here are on"),
        "{said}"
    );
    for file in 0..files {
        let found = std::fs::read_to_string(cluster.node(other).path(format!("file-{file}")));
        assert_eq!(found.unwrap(), format!("{file}"));
    }
}

#[test]
fn synchronous_writes_survive_the_death_of_their_node() {
    let cluster = Cluster::own("kill_synchronous", bramble_tests::Options::default());
    let (writer, reader) = (cluster.node(cluster.follower()), cluster.node(cluster.leader()));
    let ways = [
        // Its loss proves that no background commit and no sync of another file has saved the later writes.
        ("plain", 0, ReadWriteFlags::empty()),
        ("O_SYNC", libc::O_SYNC, ReadWriteFlags::empty()),
        ("O_DSYNC", libc::O_DSYNC, ReadWriteFlags::empty()),
        ("RWF_SYNC", 0, ReadWriteFlags::SYNC),
        ("RWF_DSYNC", 0, ReadWriteFlags::DSYNC),
    ];
    let files = ways.map(|(name, open_flags, write_flags)| {
        writer.open(name).sync_all().unwrap();
        let file = OpenOptions::new()
            .write(true)
            .custom_flags(open_flags)
            .open(writer.path(name));
        (file.unwrap(), write_flags)
    });
    for (file, flags) in &files {
        assert_eq!(pwritev2(file, &[IoSlice::new(b"data")], 0, *flags), Ok(4));
    }
    writer.kill9();
    let names = ways.iter().map(|(name, ..)| *name);
    let lost: Vec<_> = names
        .filter(|name| std::fs::read(reader.path(name)).unwrap() != b"data")
        .collect();
    assert_in_time!(
        !lost.is_empty(),
        "the kill came after the commit of the plain write"
    );
    assert_eq!(lost, ["plain"]);
}

#[test]
fn a_synchronous_copy_survives_the_death_of_its_node() {
    let cluster = Cluster::own("kill_copy", bramble_tests::Options::default());
    let (writer, reader) = (cluster.node(cluster.follower()), cluster.node(cluster.leader()));
    std::fs::write(writer.path("source"), "data").unwrap();
    let source = std::fs::File::open(writer.path("source")).unwrap();
    // The loss of the last copy proves that no background commit has saved the first one.
    let targets = [("O_DSYNC", libc::O_DSYNC), ("plain", 0)].map(|(name, flags)| {
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).custom_flags(flags);
        options.open(writer.path(name)).unwrap()
    });
    source.sync_all().unwrap();
    for target in &targets {
        assert_eq!(copy_file_range(&source, Some(&mut 0), target, None, 4), Ok(4));
    }
    writer.kill9();
    let read = |name| std::fs::read(reader.path(name)).unwrap();
    assert_eq!(read("O_DSYNC"), b"data");
    let plain = read("plain");
    assert!(plain.is_empty() || plain == b"data", "{plain:?}");
    assert_in_time!(plain.is_empty(), "the kill came after a commit");
}
