//! The everyday faults of a Raspberry Pi, while MariaDB runs on it.

use std::time::Duration;

use bramble_tests::guest::{AMD64, Guest, PATIENCE};
use bramble_tests::{assert_in_time, package, wait_for, wait_for_progress};

use super::plug_and_wait;

const RETURN_TIME_MAX: Duration = Duration::from_secs(30);
const CLIENT: &str = "mariadb --no-defaults --skip-ssl --unbuffered -N -S /run/db";
const CLIENT_UNITS: &str = "client1 client2 client3 client4";

/// Takes the last memory slowly, so that the kernel drops all other pages. The kernel can go on like that for many
/// minutes, so the program finally asks for more than the machine has.
const TAKE_MEMORY: &str = r#"
import mmap, time
taken = []
def take(mib): taken.append(mmap.mmap(-1, mib << 20, mmap.MAP_PRIVATE | mmap.MAP_POPULATE))
def kib(name): return int(open("/proc/meminfo").read().split(name)[1].split()[0])
while kib("MemAvailable:") + kib("SwapFree:") > 30000: take(8)
end = time.time() + 40
while time.time() < end: take(1); time.sleep(0.3)
while True: take(500)
"#;

fn with_database(test: &str) -> Guest {
    let out = tempfile::tempdir().unwrap();
    let guest = Guest::join(test, &AMD64, &package::build(out.path()));
    start_server(&guest);
    query(
        &guest,
        "CREATE DATABASE test; CREATE TABLE test.t (id SERIAL, at DOUBLE, filler TEXT)",
    );
    guest
}

fn start_server(guest: &Guest) {
    guest.run(&format!(
        "mkdir -p /mnt/cluster/db
         systemd-run -q -u db mariadbd --no-defaults --user=root --skip-grant-tables --skip-networking \
             --skip-ssl --datadir=/mnt/cluster/db --socket=/run/db --innodb-log-file-size=16M
         until {CLIENT} -e 'DO 1'; do systemctl is-active db; sleep 2; done"
    ));
}

fn query(guest: &Guest, statements: &str) -> String {
    guest.run(&format!("{CLIENT} -e '{statements}'"))
}

/// Each client prints a line after each commit, and ends at its first error.
fn start_clients(guest: &Guest) {
    guest.run(&format!(
        r#"step='INSERT test.t VALUES (NULL, @@timestamp, SPACE(2000)); SELECT SLEEP(0.2);'
           for unit in {CLIENT_UNITS}; do systemd-run -q -u $unit sh -c "yes '$step' | {CLIENT} >>/run/commits"; done"#
    ));
    wait_commits(guest);
}

/// Waits for more commits, and checks that no program has ended. Returns the number of all commits.
fn wait_commits(guest: &Guest) -> u64 {
    let commits = || -> u64 {
        let states = guest.run(&format!("sleep 2; systemctl is-active db {CLIENT_UNITS}"));
        assert!(states.lines().all(|state| state == "active"), "{states}");
        guest.run("wc -l </run/commits").parse().unwrap()
    };
    let goal = commits() + 30;
    wait_for_progress("more commits", PATIENCE, || {
        Some(commits()).filter(|count| *count >= goal)
    })
}

fn check_table(guest: &Guest, commits: u64) {
    assert_eq!(query(guest, "CHECK TABLE test.t"), "test.t\tcheck\tstatus\tOK");
    let rows: u64 = query(guest, "SELECT COUNT(*) FROM test.t").parse().unwrap();
    assert!(rows >= commits, "{rows} rows after {commits} commits");
    let pause = query(
        guest,
        "SELECT ROUND(at - LAG(at) OVER (ORDER BY at), 1) FROM test.t ORDER BY 1 DESC LIMIT 1",
    );
    eprintln!("{commits} commits without an error, longest pause {pause} s");
}

#[test]
#[ignore = "boots a virtual machine"]
fn a_node_returns_to_a_usb_disk_that_was_pulled() {
    let guest = with_database("guest_usb");
    let node_id = guest.status().node_id();
    let mut slowest = Duration::ZERO;
    for load in ["idle", "under load"] {
        if load != "idle" {
            start_clients(&guest);
        }
        for fault in ["reset", "absence"] {
            // The node finishes its writes meanwhile.
            std::thread::sleep(Duration::from_secs(10));
            guest.pull_disk();
            if fault == "absence" {
                wait_for("a temporary node", PATIENCE, || {
                    std::thread::sleep(Duration::from_secs(1));
                    guest
                        .cluster
                        .node(0)
                        .status_text()
                        .contains("NO DEVICE")
                        .then_some(())
                });
                query(&guest, "CREATE OR REPLACE TABLE test.away SELECT 1");
            }
            let took = plug_and_wait(&guest, node_id);
            eprintln!("{fault}, {load}: the node stores data {took:.1?} after the disk was plugged in");
            slowest = slowest.max(took);
        }
    }
    // From here on, each commit needs the guest's disk.
    guest.cluster.node(1).stop();
    check_table(&guest, wait_commits(&guest));
    guest.run("systemctl is-active bramble-vip.path");
    assert_in_time!(slowest < RETURN_TIME_MAX, "the node returned after {slowest:?}");
}

#[test]
#[ignore = "boots a virtual machine"]
fn a_power_cut_loses_no_commit() {
    let mut guest = with_database("guest_power");
    // MariaDB completes a new data directory only when it stops for the first time.
    guest.run("systemctl stop db");
    start_server(&guest);
    // Only the guest and the first node get the commits. After the cut, only the guest can supply them.
    guest.cluster.node(1).stop();
    start_clients(&guest);
    let commits = wait_commits(&guest);
    guest.cluster.node(0).kill9();
    guest.cut_power();
    guest.cluster.start(1);
    guest.wait_until("systemctl is-active bramble");
    assert!(guest.console().contains("bramble: recovering journal"));
    start_server(&guest);
    check_table(&guest, commits);
}

#[test]
#[ignore = "boots a virtual machine"]
fn a_database_survives_a_program_that_takes_all_memory() {
    let guest = with_database("guest_memory");
    start_clients(&guest);
    let daemon = guest.run("systemctl show -P MainPID bramble");
    for has_swap in [false, true] {
        if has_swap {
            guest.run("fallocate -l 200M /swap; mkswap /swap; swapon /swap");
        }
        let ended = guest.run(&format!("! systemd-run --wait python3 -c '{TAKE_MEMORY}'"));
        assert!(ended.contains("oom-kill"), "{ended}");
        assert_eq!(guest.run("grep pswpout /proc/vmstat") != "pswpout 0", has_swap);
        check_table(&guest, wait_commits(&guest));
        assert_eq!(guest.run("systemctl show -P MainPID bramble"), daemon);
        let memory = guest.run(&format!(
            "cd /proc/{daemon}; echo $(grep -E 'VmHWM|VmSwap' status) major faults: $(cut -d ' ' -f 12 stat)"
        ));
        eprintln!("swap: {has_swap}; the daemon has {memory}");
    }
}
