//! `status` tells whether a node commits its changes, and whether they would outlive its daemon.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use bramble_tests::run::{run, try_run};
use bramble_tests::{Cluster, Node, Options, wait_for, wait_for_ok};
use rustix::fs::{FallocateFlags, fallocate};

use bramble_tests::devices::with_devices;
use bramble_tests::findings::finding_in;
use bramble_tests::findings::wait_end;
use bramble_tests::findings::wait_finding;

const MINUTE: Duration = Duration::from_secs(60);

/// All writes to the node's device wait until this is dropped.
struct FrozenDevice<'a>(&'a str);

impl<'a> FrozenDevice<'a> {
    fn of(node: &'a Node) -> Self {
        let dir = node.store.parent().unwrap().to_str().unwrap();
        run("fsfreeze", ["-f", dir]);
        Self(dir)
    }
}

impl Drop for FrozenDevice<'_> {
    fn drop(&mut self) {
        try_run("fsfreeze", ["-u", self.0]);
    }
}

/// Returns a file of which the node has the lease, so that a write needs no commit.
fn leased_file(node: &Node) -> fs::File {
    let file = node.open("file");
    file.write_all_at(b"old", 0).unwrap();
    file.sync_all().unwrap();
    file
}

fn check_stuck_change_is_urgent(test: &str, change: fn(&fs::File)) {
    let cluster = Cluster::own(test, with_devices(3, 512));
    let node = cluster.node(cluster.leader());
    let others = Vec::from_iter(cluster.nodes().iter().filter(|other| other.name != node.name));
    let file = leased_file(node);
    // These nodes confirm their leader, but store none of its entries.
    let frozen = Vec::from_iter(others.iter().copied().map(FrozenDevice::of));
    let begun = Instant::now();
    let call = std::thread::spawn(move || {
        change(&file);
        file
    });
    let finding = wait_for_ok("the finding", 2 * MINUTE, || {
        finding_in(&node.status().0, "changes_stuck")
    });
    assert!(begun.elapsed() >= MINUTE);
    assert!(
        finding["urgency"] == "ACT" && finding["subject"] == *node.name,
        "{finding}"
    );
    wait_finding(others[0], "changes_stuck");
    let refusal = format!("{:?}", node.cli(&["health", "--no-docker"]));
    assert!(refusal.contains("has waited for its commit"), "{refusal}");
    drop(frozen);
    call.join().unwrap();
    wait_end(node, "changes_stuck");
    node.wait_healthy();
}

#[test]
fn a_node_that_commits_nothing_for_a_minute_is_urgent() {
    check_stuck_change_is_urgent("stuck", |file| file.write_all_at(b"new", 0).unwrap());
}

#[test]
fn a_node_that_commits_nothing_is_also_urgent_if_the_call_waits() {
    check_stuck_change_is_urgent("stuck_call", |file| {
        fallocate(file, FallocateFlags::empty(), 0, 1 << 20).unwrap();
    });
}

#[test]
fn the_end_of_a_long_outage_is_not_urgent() {
    let cluster = Cluster::own("returned", with_devices(1, 512));
    let node = cluster.node(0);
    let file = leased_file(node);
    // This keeps the change pending after the outage, until `status` has seen it.
    let _frozen = FrozenDevice::of(node);
    file.write_all_at(b"new", 0).unwrap();
    node.signal("STOP");
    std::thread::sleep(MINUTE + Duration::from_secs(1));
    node.signal("CONT");
    wait_for("the majority", MINUTE, || {
        node.status().0["cluster"]["quorum"].as_bool()?.then_some(())
    });
    let status = node.status();
    assert!(status.number("/pending/oldest_ms") > 60_000);
    assert!(finding_in(&status.0, "changes_stuck").is_err());
}

#[test]
fn status_names_a_mount_log_that_is_off() {
    let options = Options {
        parents: true,
        ..Options::one_node()
    };
    let cluster = Cluster::own("log_off", options);
    let node = cluster.node(0);
    assert!(!node.status_text().contains("mount log"));
    // The log frees the bytes of committed writes with this call.
    let mut strace = Command::new("strace")
        .args([
            "-fq",
            "--trace=fallocate",
            "--inject=fallocate:error=ENOMEM",
            "-o",
        ])
        .arg(cluster.local_dir("strace").join("calls"))
        .arg(format!("--attach={}", node.pid()))
        .spawn()
        .unwrap();
    let (file, piece) = (fs::File::create(node.path("file")).unwrap(), vec![1; 256 << 10]);
    wait_for("the log to fail", MINUTE, || {
        // It frees at least 2 MiB at a time. Replaced bytes gather, however fast the commits are.
        (0..40).for_each(|_| file.write_all_at(&piece, 0).unwrap());
        file.sync_all().unwrap();
        node.log_contains("a new daemon will not be able to continue this mount")
            .then_some(())
    });
    let finding = wait_finding(node, "node_warning");
    assert!(
        finding["text"].to_string().contains("the mount log is off"),
        "{finding}"
    );
    drop(file);
    node.stop();
    strace.wait().unwrap();
}
