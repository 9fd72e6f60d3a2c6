//! Clusters of more than three nodes: their costs, their learners, and a partition that needs five voters.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use bramble_tests::load::Worker;
use bramble_tests::sys::{RangeLock, lock_range};
use bramble_tests::{Cluster, Node, Options, assert_in_time, brief_or_full, figure, wait_for};

const PATIENCE: Duration = Duration::from_secs(60);

fn with_role<'a>(cluster: &'a Cluster, role: &str) -> &'a Node {
    let status = cluster.node(cluster.leader()).status();
    let members = status.0["cluster"]["nodes"].as_array().unwrap();
    let name = &members.iter().find(|member| member["role"] == role).unwrap()["name"];
    cluster.nodes().iter().find(|node| *name == node.name).unwrap()
}

fn write_page(file: &File, page: u32) {
    file.write_all_at(&[7; 16 << 10], u64::from(page) << 14).unwrap();
    file.sync_all().unwrap();
}

fn median(times: impl Iterator<Item = Duration>) -> Duration {
    let mut times = Vec::from_iter(times);
    times.sort();
    times[times.len() / 2]
}

fn processor_time(cluster: &Cluster, work: impl FnOnce()) -> Duration {
    let total = || cluster.nodes().iter().map(Node::cpu).sum::<Duration>();
    let before = total();
    work();
    total() - before
}

#[test]
#[ignore = "a measurement"]
fn twelve_nodes_cost_in_proportion_to_their_number() {
    const WRITES: u32 = 300;
    // Both clusters run at once, so that other work on the machine affects them alike.
    let three = Cluster::own("three", Options::default());
    let twelve = bramble_tests::cluster::second(
        "twelve",
        Options {
            nodes: 12,
            ..Options::default()
        },
    );
    // The nodes check their chunks 30 s after the last change of the placement.
    sleep(Duration::from_secs(45));
    let seconds = brief_or_full(40, 180);
    let mut idle = [Duration::ZERO; 2];
    idle[0] = processor_time(&three, || {
        idle[1] = processor_time(&twelve, || sleep(Duration::from_secs(1) * seconds)) / seconds;
    }) / seconds;

    let writers = [&*three, &twelve].map(|cluster| (cluster, with_role(cluster, "voter").open("pages")));
    let rounds = [(); 5].map(|()| {
        writers.each_ref().map(|(cluster, file)| {
            processor_time(cluster, || {
                (0..WRITES).for_each(|page| write_page(file, page));
                // The learners get their last group.
                sleep(Duration::from_millis(200));
            }) / WRITES
        })
    });
    let write = [0, 1].map(|cluster| median(rounds.iter().map(|round| round[cluster])));
    let [idle, write] = [("an idle second", idle), ("a synced write", write)].map(|(what, [few, many])| {
        figure::time(format!("{what}, three nodes"), few);
        figure::time(format!("{what}, twelve nodes"), many);
        many.div_duration_f64(few)
    });
    // Linear growth gives more than 4 x, because the leader has 11 followers in place of 2.
    assert_in_time!(
        idle <= 4.5 && write <= 3.0,
        "{idle:.2} x while idle, {write:.2} x for a write"
    );
}

/// The times that a program on `node` needs to get a lock that `other` frees, to read a new file, and to sync a write.
fn program_times(node: &Node, other: &Node, round: u32) -> [Duration; 3] {
    let [lock, data] = ["lock", "data"].map(|kind| format!("{kind}-{}-{round}", node.name));
    fs::write(other.path(&data), "new").unwrap();
    let (held, wanted) = (other.open(&lock), node.open(&lock));
    lock_range(&held, RangeLock::Write, 0, 0, false).unwrap();
    let locked = thread::scope(|scope| {
        let holder = scope.spawn(|| {
            // After a second without a request, a learner would get groups again.
            sleep(Duration::from_millis(1300));
            let freed = Instant::now();
            lock_range(&held, RangeLock::Unlock, 0, 0, false).unwrap();
            freed
        });
        lock_range(&wanted, RangeLock::Write, 0, 0, true).unwrap();
        holder.join().unwrap().elapsed()
    });
    let begun = Instant::now();
    assert_eq!(fs::read(node.path(&data)).unwrap(), b"new");
    let read = begun.elapsed();
    (0..10).for_each(|page| write_page(&wanted, page));
    [locked, read, (begun.elapsed() - read) / 10]
}

#[test]
fn a_program_on_a_learner_waits_no_longer_than_on_a_voter() {
    let cluster = Cluster::own(
        "learner",
        Options {
            nodes: 4,
            ..Options::default()
        },
    );
    let [leader, voter, learner] = ["leader", "voter", "learner"].map(|role| with_role(&cluster, role));
    // Without other entries, a learner gets each one at once.
    let mut load = Worker::start(&leader.mount, "load");
    let rounds = [0, 1, 2, 3, 4].map(|round| [voter, learner].map(|node| program_times(node, leader, round)));
    load.stop();
    load.check(&learner.mount);
    for (step, what) in ["a freed lock", "a read", "a synced write"].iter().enumerate() {
        let [voter, learner] = [0, 1].map(|node| median(rounds.iter().map(|round| round[node][step])));
        eprintln!("{what}: {voter:.1?} on a voter, {learner:.1?} on a learner");
        // Groups are 100 ms apart.
        assert_in_time!(learner < voter * 2 + Duration::from_millis(25), "{what} waits");
    }
}

#[test]
fn a_leader_that_reaches_one_of_four_voters_does_not_prevent_an_election() {
    let cluster = Cluster::own(
        "stray",
        Options {
            nodes: 5,
            namespaces: true,
            ..Options::default()
        },
    );
    let leader = cluster.leader();
    let [between, second, third, stopped] = [1, 2, 3, 4].map(|step| (leader + step) % 5);
    // The others then need the vote of the node that hears the leader.
    cluster.node(stopped).stop();
    let mut worker = Worker::start(&cluster.node(second).mount, "load");
    worker.wait_progress(5, PATIENCE);
    assert_in_time!(cluster.leader() == leader, "another node leads already");
    let network = cluster.network();
    let ways = [
        (leader, second),
        (second, leader),
        (leader, third),
        (third, leader),
    ];
    for (from, to) in ways {
        network.cut_way(from, to);
    }
    assert!(network.reaches(leader, between));
    assert!(!network.reaches(leader, second) && !network.reaches(leader, third));
    wait_for("another leader", Duration::from_secs(20), || {
        let elected = cluster.node(between).try_status()?.leader()?;
        (elected != cluster.node(leader).name).then_some(())
    });
    worker.wait_progress(20, PATIENCE);
    eprintln!("a write waited at most {:?}", worker.take_longest_gap());
    for (from, to) in ways {
        network.heal_way(from, to);
    }
    worker.stop();
    assert_eq!(worker.errors(), 0);
    cluster.wait_healthy();
    worker.check(&cluster.node(leader).mount);
}
