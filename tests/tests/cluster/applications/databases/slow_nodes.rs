//! The everyday faults of a Raspberry Pi make a node slow. Its database only waits.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use bramble_tests::database::MARIADB;
use bramble_tests::janitor::Janitor;
use bramble_tests::load::Worker;
use bramble_tests::node::signal_process;
use bramble_tests::{Cluster, Node, Options, assert_in_time, bramble, brief_or_full, full, sh, wait_for};

use super::{DatabaseServer, PATIENCE, longest_pause};
use crate::failures::damage::FrozenDevice;

/// Longer than a dead node keeps its session.
const SILENCE: Duration = Duration::from_secs(9);

fn with_devices() -> Options {
    Options {
        parents: true,
        device_mib: Some(1024),
        ..Options::default()
    }
}

/// The number after `name` in a file of the kernel.
fn figure(file: impl AsRef<Path>, name: &str) -> u64 {
    let text = fs::read_to_string(file).unwrap();
    let mut words = text.split_whitespace().skip_while(|word| *word != name);
    words.nth(1).unwrap().parse().unwrap()
}

fn locked_kib(node: &Node) -> u64 {
    figure(format!("/proc/{}/smaps_rollup", node.pid()), "Locked:")
}

#[test]
fn mariadb_waits_for_a_stalled_device_a_stopped_daemon_and_a_late_one() {
    let cluster = Cluster::own("slow_node", with_devices());
    let server = DatabaseServer::start(&cluster, cluster.follower(), &MARIADB);
    let (node, client) = (cluster.node(server.node), server.connect());
    let check = |fault: &str, pause_min: Duration| {
        let pause = longest_pause(&client);
        eprintln!("{fault}: longest pause {pause:.1?}");
        assert_in_time!(pause >= pause_min, "{fault} has not met the database");
        cluster.wait_healthy();
    };
    check("no fault", Duration::ZERO);

    let mut neighbour = Worker::start(&cluster.node(cluster.leader()).mount, "neighbour");
    neighbour.wait_progress(5, PATIENCE);
    for seconds in &[31, 90][..brief_or_full(1, 2)] {
        let frozen = FrozenDevice::new(node.store.parent().unwrap());
        sleep(Duration::from_secs(*seconds));
        neighbour.wait_progress(5, PATIENCE);
        drop(frozen);
        check(&format!("device stalled for {seconds} s"), SILENCE);
    }
    neighbour.stop();
    assert_eq!(neighbour.errors(), 0);

    if full() {
        node.signal("STOP");
        sleep(SILENCE);
        node.signal("CONT");
        check("daemon stopped", SILENCE / 2);
    }
    let parent = node.started_pid();
    signal_process(parent, "STOP");
    node.signal("KILL");
    sleep(SILENCE);
    signal_process(parent, "CONT");
    check("next daemon late", SILENCE / 2);
    assert!(locked_kib(node) > 0);
}

#[test]
fn the_first_attempt_gets_the_lock_of_a_node_that_has_hung() {
    let cluster = Cluster::own("wanted_lock", Options::default());
    let (slow, other) = (cluster.node(cluster.follower()), cluster.node(cluster.leader()));
    let held = slow.open("lock");
    held.try_lock().unwrap();
    let wanted = other.open("lock");
    wanted.try_lock().unwrap_err();
    // The leader forgets this attempt with the holder's next keep-alive.
    sleep(Duration::from_secs(3));
    slow.signal("STOP");
    sleep(SILENCE);
    let (had_session, begun) = (!other.log_contains("expiring the session"), Instant::now());
    let (locked, waited) = (wanted.try_lock(), begun.elapsed());
    slow.signal("CONT");
    locked.unwrap();
    wait_for("the holder to learn of it", PATIENCE, || {
        slow.log_contains("ending the mount").then_some(())
    });
    held.sync_all().unwrap_err();
    eprintln!("the lock took {waited:.1?}");
    assert_in_time!(
        had_session && waited < Duration::from_secs(3),
        "{had_session}, {waited:?}"
    );
}

/// A control group that limits memory. The janitor removes it.
struct MemoryGroup {
    dir: PathBuf,
    usage_file: &'static str,
    limit_file: &'static str,
}

impl MemoryGroup {
    fn new(janitor: &Janitor) -> Self {
        let (root, usage_file, limit_file) = if Path::new("/sys/fs/cgroup/memory").is_dir() {
            (
                "/sys/fs/cgroup/memory",
                "memory.usage_in_bytes",
                "memory.limit_in_bytes",
            )
        } else {
            ("/sys/fs/cgroup", "memory.current", "memory.max")
        };
        let dir = Path::new(root).join(format!("{}-memory", janitor.dir().file_name().unwrap().display()));
        fs::create_dir(&dir).unwrap();
        Self {
            dir,
            usage_file,
            limit_file,
        }
    }

    fn cache_bytes(&self) -> u64 {
        ["active_file", "inactive_file"]
            .map(|name| figure(self.dir.join("memory.stat"), name))
            .iter()
            .sum()
    }

    fn leave_for_cache(&self, bytes: u64) {
        let usage = fs::read_to_string(self.dir.join(self.usage_file)).unwrap();
        let limit = usage
            .trim()
            .parse::<u64>()
            .unwrap()
            .saturating_sub(self.cache_bytes())
            + bytes;
        // The kernel refuses a limit that it cannot reach at once.
        let _ = fs::write(self.dir.join(self.limit_file), limit.to_string());
    }
}

#[test]
#[ignore = "needs the memory controller"]
fn four_megabytes_of_page_cache_are_enough() {
    const CACHE_BYTES: u64 = 4_000_000;
    let janitor = Janitor::new(Options::default().limit);
    let group = MemoryGroup::new(&janitor);
    let (members, dir) = (group.dir.join("cgroup.procs"), janitor.dir());
    // A page counts for the group that reads it first. So the first node gets its own copy of the program.
    let script = format!(
        "#!/bin/sh\ncase $* in run*/node1/*) echo $$ >{members:?}; exec {dir:?}/bramble \"$@\" ;; esac\nexec {:?} \"$@\"\n",
        bramble()
    );
    fs::write(dir.join("start"), script).unwrap();
    sh(
        dir,
        &format!(
            "cp {:?} bramble; chmod +x start; sync bramble; dd if=bramble iflag=nocache count=0",
            bramble()
        ),
    );
    let program = Some(dir.join("start"));
    let cluster = Cluster::own(
        "short_memory",
        Options {
            program,
            ..with_devices()
        },
    );
    let server = DatabaseServer::start(&cluster, 0, &MARIADB);
    fs::write(members, server.database.pid().to_string()).unwrap();
    let (node, client) = (cluster.node(0), server.connect());
    let major_faults = || {
        let stat = fs::read_to_string(format!("/proc/{}/stat", node.pid())).unwrap();
        stat.split(' ').nth(11).unwrap().parse::<u64>().unwrap()
    };
    longest_pause(&client);
    let (faults_before, begun, mut cached) = (major_faults(), Instant::now(), Vec::new());
    while begun.elapsed() < Duration::from_secs(60) {
        group.leave_for_cache(CACHE_BYTES);
        cached.push(group.cache_bytes());
        sleep(Duration::from_millis(20));
    }
    group.leave_for_cache(1 << 30);
    cached.sort_unstable();
    let (cached, pause) = (cached[cached.len() / 2], longest_pause(&client));
    let faults = major_faults() - faults_before;
    eprintln!(
        "page cache {} KiB, longest pause {pause:.1?}; the daemon: {faults} major faults, {} KiB locked, at most {} KiB",
        cached >> 10,
        locked_kib(node),
        node.rss_peak_bytes() >> 10
    );
    assert!(cached <= CACHE_BYTES * 5 / 4);
    // The daemon still reads code that it runs for the first time.
    assert!(faults < 100);
    assert!(node.rss_peak_bytes() < 100_000_000);
}
