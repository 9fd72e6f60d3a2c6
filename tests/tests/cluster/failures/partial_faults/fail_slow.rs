//! A node behind a slow link, and two nodes that do not reach each other.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use bramble_tests::gluster::GlusterPool;
use bramble_tests::net::in_netns;
use bramble_tests::run::describe;
use bramble_tests::{Cluster, Options, assert_in_time, figure, wait_for};

use super::{PATIENCE, with_links};
use bramble_tests::devices::throttle_to;
use bramble_tests::findings::finding_in;
use bramble_tests::findings::wait_end;
use bramble_tests::findings::wait_finding;

const SLOW_RATE: &str = "10mbit";
const FULL_RATE: &str = "100gbit";
/// The cluster has this time to move leadership, and to name the fault.
const REACTION_TIME: Duration = Duration::from_secs(30);
const MEASURED_TIME: Duration = Duration::from_secs(40);
const COMMIT_BYTES: usize = 48 << 10;
const COMMIT_INTERVAL: Duration = Duration::from_millis(20);

fn create(path: &Path) -> File {
    File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .unwrap()
}

/// Starts `call` at most once in `interval`, for `time`. Returns the times of the calls, in ascending order.
fn repeat(time: Duration, interval: Duration, mut call: impl FnMut()) -> Vec<Duration> {
    let (end, mut times) = (Instant::now() + time, Vec::new());
    while Instant::now() < end {
        let begun = Instant::now();
        call();
        times.push(begun.elapsed());
        sleep(interval.saturating_sub(begun.elapsed()));
    }
    times.sort_unstable();
    times
}

fn syncs(file: &File, bytes: usize, time: Duration) -> Vec<Duration> {
    // A slow device keeps up with bytes that the node can compress.
    let mut content = vec![0; bytes];
    rand::fill(&mut content[..]);
    repeat(time, COMMIT_INTERVAL, || {
        file.write_all_at(&content, 0).unwrap();
        file.sync_data().unwrap();
    })
}

/// Runs `work` beside a database in `dir`.
fn beside_database<T>(dir: &Path, work: impl FnOnce() -> T) -> T {
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (table, is_over) = (create(&dir.join("table")), AtomicBool::new(false));
    scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                syncs(&table, COMMIT_BYTES, Duration::from_millis(200));
            }
        });
        work()
    })
}

/// A program in `writer` replaces a file each second, and one in `reader` reads it. Returns the times of both.
fn share(writer: &Path, reader: &Path, time: Duration) -> [Vec<Duration>; 2] {
    let second = Duration::from_secs(1);
    scope(|scope| {
        // A node that has lost its session may fail a write, and GlusterFS may miss a replaced file.
        let reads = scope.spawn(|| repeat(time, second / 2, || drop(fs::read(reader.join("page")))));
        let writes = repeat(time, second, || drop(fs::write(writer.join("page"), "text")));
        [writes, reads.join().unwrap()]
    })
}

#[test]
fn a_slow_leader_hands_over_and_holds_no_writer_up() {
    let cluster = with_links("slow_link");
    let (slow, good) = (cluster.leader(), cluster.node(cluster.follower()));
    let slow_node = cluster.node(slow);
    fs::write(good.path("page"), "old").unwrap();
    cluster.network().slow_down(slow, "4mbit");
    let finding = wait_finding(good, "node_slow");
    assert!(
        finding["subject"] == slow_node.name && finding["text"].as_str().unwrap().contains("Mbit/s"),
        "{finding}"
    );
    assert_eq!(good.status().number("/nodes_may_fail"), 0);
    wait_for("another leader", PATIENCE, || {
        (cluster.leader() != slow).then_some(())
    });
    let said = describe(&slow_node.cli(&["health", "--vip"]));
    assert!(
        !said.contains("is slow"),
        "a probe alone moves the address: {said}"
    );
    let (longest, lag_entries) = beside_database(&good.mount, || {
        scope(|scope| {
            let time = Duration::from_secs(12);
            scope.spawn(move || repeat(time, COMMIT_INTERVAL, || drop(fs::read(slow_node.path("page")))));
            let writes = repeat(time, time / 20, || fs::write(good.path("page"), "new").unwrap());
            let lag_entries = good.status().applied_index() - slow_node.status().applied_index();
            wait_for("the lagging node to refuse the address", PATIENCE, || {
                (!slow_node.cli(&["health", "--vip"]).status.success()).then_some(())
            });
            cluster.network().slow_down(slow, FULL_RATE);
            (writes[writes.len() - 1], lag_entries)
        })
    });
    assert_eq!(fs::read(slow_node.path("page")).unwrap(), b"new");
    assert_in_time!(lag_entries > 50, "the link has kept up: {lag_entries}");
    assert_in_time!(longest < Duration::from_secs(5), "a write took {longest:?}");

    wait_end(good, "node_slow");
}

#[test]
fn a_fallen_link_delays_no_sync_before_status_knows_it() {
    let cluster = with_links("fallen_link");
    let (writer, time) = (cluster.leader(), Duration::from_secs(5));
    let file = create(&cluster.node(writer).path("synced"));
    // One of the two begins the chain of copies.
    for slow in (0..3).filter(|node| *node != writer) {
        syncs(&file, 1 << 20, time);
        cluster.network().slow_down(slow, SLOW_RATE);
        let times = syncs(&file, 1 << 20, time);
        cluster.network().slow_down(slow, FULL_RATE);
        let median = times[times.len() / 2];
        figure::time("median synced MiB beside a fallen link", median);
        figure::time("longest synced MiB beside a fallen link", times[times.len() - 1]);
        // The link needs 0.84 s for these bytes.
        assert_in_time!(median < Duration::from_millis(500), "{times:?}");
    }
}

#[test]
fn a_download_is_no_fault() {
    let cluster = with_links("download");
    let (leader, good) = (cluster.leader(), cluster.node(cluster.follower()));
    let netns = cluster.network().netns(leader).unwrap();
    // The queue has room for 1,000 packets.
    let queue = "qdisc replace dev eth0 root tbf rate 100mbit burst 16kb limit 1500kb";
    bramble_tests::run("tc", ["-n", &netns].into_iter().chain(queue.split(' ')));
    let visitor = cluster.network().listen_at_switch();
    scope(|scope| {
        for _ in 0..8 {
            let mut server = in_netns(&netns, || {
                TcpStream::connect(visitor.local_addr().unwrap()).unwrap()
            });
            scope.spawn(move || {
                repeat(MEASURED_TIME, Duration::ZERO, || {
                    server.write_all(&[0; 16 << 10]).unwrap()
                })
            });
            scope.spawn(|| io::copy(&mut visitor.accept().unwrap().0, &mut io::sink()));
        }
        let mut round_trip = Duration::ZERO;
        repeat(MEASURED_TIME, Duration::from_secs(2), || {
            let begun = Instant::now();
            in_netns(&netns, || TcpStream::connect(&good.listen).unwrap());
            round_trip = round_trip.max(begun.elapsed());
            let said = describe(&good.cli(&["status"]));
            assert!(!said.contains("Mbit/s"), "{said}");
        });
        assert_in_time!(
            round_trip > Duration::from_millis(20),
            "the queue has stayed short: {round_trip:?}"
        );
    });
    assert_eq!(cluster.leader(), leader);
}

fn set_pair(cluster: &Cluster, [one, other]: [usize; 2], is_cut: bool) {
    for (from, to) in [(one, other), (other, one)] {
        if is_cut {
            cluster.network().cut_way(from, to);
        } else {
            cluster.network().heal_way(from, to);
        }
    }
    assert_eq!(cluster.network().reaches(one, other), !is_cut);
}

#[test]
fn the_node_that_reaches_both_ends_of_a_cut_link_leads() {
    let cluster = with_links("cut_pair");
    let pair = [cluster.leader(), cluster.follower()];
    let third = 3 - pair[0] - pair[1];
    let table = cluster.node(pair[1]).open("table");
    table.sync_all().unwrap();
    set_pair(&cluster, pair, true);
    let longest = syncs(&table, COMMIT_BYTES, COMMIT_INTERVAL).pop().unwrap();
    assert_eq!(
        cluster.node(third).status().leader(),
        Some(cluster.node(third).name.clone())
    );
    for node in cluster.nodes() {
        wait_finding(node, "link_down");
        assert!(finding_in(&node.status().0, "node_away").is_err());
    }
    assert_in_time!(longest < REACTION_TIME, "a sync took {longest:?}");
    set_pair(&cluster, pair, false);
    wait_end(cluster.node(third), "link_down");
}

#[test]
#[ignore = "takes ten minutes, and needs GlusterFS"]
fn fail_slow_nodes_beside_glusterfs() {
    let options = Options {
        namespaces: true,
        device_mib: Some(4096),
        ..Options::default()
    };
    let cluster = Cluster::own("fail_slow", options);
    cluster.wait_voters();
    let mut pool = GlusterPool::start(&cluster);
    pool.create("peer", "replica 3");
    let of_gluster = [0, 1, 2].map(|node| pool.mount("peer", node, false));
    let of_bramble = [0, 1, 2].map(|node| cluster.node(node).mount.clone());
    measure("Bramble", &cluster, &of_bramble, true);
    measure("GlusterFS", &cluster, &of_gluster, false);

    // The bricks of GlusterFS are not on this device.
    let (good, worn) = (cluster.node(cluster.leader()), cluster.node(cluster.follower()));
    throttle_to(&cluster, worn, 60, 1 << 20);
    beside_database(&good.mount, || {
        figure::value(
            "status for a worn stick",
            &wait_finding(good, "node_slow")["text"],
        );
        let [writes, _] = share(&good.mount, &worn.mount, MEASURED_TIME);
        note_longest("Bramble: write beside a reader with a worn stick", &writes);
    });
}

#[test]
fn status_names_a_link_that_passes_no_large_packets() {
    let cluster = with_links("broken_mtu");
    (0..3).for_each(|node| cluster.network().split_packets(node));
    let (good, broken) = (cluster.node(cluster.leader()), cluster.follower());
    let page = good.open("page");
    page.sync_all().unwrap();
    cluster.network().set_port_mtu(broken, 1400);
    let writes = scope(|scope| {
        let (reader, time) = (cluster.node(broken), REACTION_TIME / 2);
        scope.spawn(move || repeat(time, COMMIT_INTERVAL, || drop(fs::read(reader.path("page")))));
        let writes = syncs(&page, COMMIT_BYTES, time);
        let finding = wait_finding(good, "node_slow");
        cluster.network().set_port_mtu(broken, 1500);
        assert_eq!(finding["subject"], reader.name);
        assert_in_time!(
            finding["text"].as_str().unwrap().contains("no large packets"),
            "{finding}"
        );
        writes
    });
    let longest = writes[writes.len() - 1];
    figure::time("longest synced write beside a broken MTU", longest);
    assert_in_time!(longest < Duration::from_secs(8), "a write took {longest:?}");
}

fn note_longest(what: &str, times: &[Duration]) {
    figure::time(format!("{what}, longest"), times[times.len() - 1]);
    figure::value(format!("{what}, calls in {MEASURED_TIME:?}"), times.len());
}

fn measure(name: &str, cluster: &Cluster, mounts: &[PathBuf; 3], needs_reaction: bool) {
    let time = MEASURED_TIME;
    let median =
        |what: &str, times: Vec<Duration>| figure::time(format!("{name}: {what}"), times[times.len() / 2]);
    let longest = |what: &str, times: &[Duration]| note_longest(&format!("{name}: {what}"), times);
    let react = || {
        sleep(if needs_reaction {
            REACTION_TIME
        } else {
            Duration::ZERO
        })
    };
    let recover = |finding| {
        cluster.wait_healthy();
        wait_for("the end of the finding", 2 * PATIENCE, || {
            finding_in(&cluster.node(0).status().0, finding).err()
        });
    };
    let slow = cluster.leader();
    let (good, slow_mount) = (&mounts[(slow + 1) % 3], &mounts[slow]);
    let file = create(&good.join("synced"));
    fs::write(good.join("page"), "text").unwrap();
    let small_and_large = |state: &str| {
        median(
            &format!("median sync, {state}"),
            syncs(&file, COMMIT_BYTES, time / 6),
        );
        median(
            &format!("median synced MiB, {state}"),
            syncs(&file, 1 << 20, time / 6),
        );
    };
    small_and_large("no fault");
    cluster.network().slow_down(slow, SLOW_RATE);
    react();
    small_and_large("slow first leader");
    beside_database(good, || {
        longest("write beside a slow reader", &share(good, slow_mount, time)[0]);
        longest("read beside a slow writer", &share(slow_mount, good, time)[1]);
    });
    cluster.network().slow_down(slow, FULL_RATE);
    recover("node_slow");

    let pair = [cluster.leader(), cluster.follower()];
    let file = create(&mounts[pair[1]].join("cut"));
    file.sync_all().unwrap();
    set_pair(cluster, pair, true);
    longest("sync at a cut link", &syncs(&file, COMMIT_BYTES, time));
    set_pair(cluster, pair, false);
    recover("link_down");
}
