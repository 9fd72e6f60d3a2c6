//! Programs that steer by `df`.

use std::fs::File;
use std::time::Duration;

use bramble_tests::history::wait_for_snapshot;
use bramble_tests::run::try_sh;
use bramble_tests::{Cluster, Options, assert_in_time, sh, wait_for_ok};

const FILE_MIB: u64 = 16;

#[test]
fn df_follows_allocations_and_removals() {
    let options = Options {
        device_mib: Some(512),
        // Each segment that an idle node prepares would take 8 MiB between two readings.
        limits: vec![("journal_bytes_max", 32 << 20), ("journal_ready_bytes", 0)],
        schedule_speed: 720,
        ..Options::default()
    };
    let cluster = Cluster::own("free_space", options);
    let node = cluster.node(1);
    let _ = node.cli_ok(&["volume", "create", "v"]);
    let [here, there] = [1, 2].map(|node| cluster.node(node).path("volumes/v"));
    let free_mib = || {
        let space = rustix::fs::statvfs(&here).unwrap();
        (space.f_bavail * space.f_frsize) >> 20
    };
    let is_near = |free: u64, expected: u64| free.abs_diff(expected) < FILE_MIB / 2;
    let record = |name: &str| {
        sh(
            &here,
            &format!("dd if=/dev/urandom of={name} bs=1M count={FILE_MIB} conv=notrunc,fsync"),
        );
    };
    // Devices report written bytes a moment later.
    let steady_mib = || {
        wait_for_ok("a steady df", Duration::from_secs(60), || {
            let before = free_mib();
            std::thread::sleep(Duration::from_secs(3));
            let after = free_mib();
            (before == after)
                .then_some(after)
                .ok_or(format!("{before}, then {after} MiB"))
        })
    };
    record("in-snapshot");
    let _ = node.cli_ok(&["volume", "snapshot", "v", "s"]);
    for name in ["removed", "truncated", "open", "shared", "last"] {
        record(name);
    }
    sh(&here, "cp shared copy");
    wait_for_snapshot(node, "v");
    let _open = File::open(there.join("open")).unwrap();

    let mut expected = steady_mib();
    for (script, freed_mib) in [
        ("rm removed", FILE_MIB),
        ("truncate -s 0 truncated", FILE_MIB),
        ("rm in-snapshot open shared", 0),
    ] {
        sh(&here, script);
        expected += freed_mib;
        let free = free_mib();
        assert_in_time!(is_near(free, expected), "{script}: {free} MiB, not {expected}");
    }

    let allocate = |name: &str| format!("fallocate -l {}M {name}", expected - FILE_MIB);
    for _ in 0..2 {
        sh(&here, &allocate("first"));
    }
    let refusal = try_sh(&there, &allocate("second"));
    assert!(
        String::from_utf8_lossy(&refusal.stderr).contains("No space left"),
        "{refusal:?}"
    );
    record("first");
    let free = steady_mib();
    assert!(is_near(free, FILE_MIB), "{free} MiB");
    sh(
        &here,
        &format!("rm last && fallocate -l {}M second", free + FILE_MIB / 2),
    );
}
