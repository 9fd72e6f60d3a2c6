//! Attacks by strangers on the network, and by programs in containers.

use std::fs;
use std::time::{Duration, Instant};

use bramble_tests::half_joins::HalfJoins;
use bramble_tests::{Cluster, Options, sh, wait_for};

/// Most resident memory that the attack may add to the daemon.
const GROWTH_BYTES_MAX: u64 = 10_000_000;

#[test]
fn joins_that_never_end_take_no_memory_and_hold_up_nobody() {
    const CONNECTIONS: usize = 16;
    let cluster = Cluster::own("half_joins", Options::default());
    let target = cluster.node(cluster.leader());
    let write = || {
        sh(
            &target.mount,
            "for i in $(seq 20); do dd if=/dev/zero of=file$i bs=4k count=1 conv=fsync status=none; done",
        )
    };
    write();
    let before = target.rss_bytes();
    let attack = HalfJoins::start(target, CONNECTIONS, 1024);
    assert_eq!(attack.connections(), CONNECTIONS);
    wait_for("calls to be begun", Duration::from_secs(10), || {
        (attack.begun() >= CONNECTIONS / 2).then_some(())
    });
    let mut most = 0;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(3) {
        write();
        most = most.max(target.rss_bytes());
    }
    let growth = most.saturating_sub(before);
    eprintln!(
        "{} calls were begun; the daemon grew by {growth} bytes",
        attack.begun()
    );
    assert!(growth < GROWTH_BYTES_MAX, "{growth} bytes");
    let joiner = cluster.prepare();
    let output = joiner.join(&target.listen, &target.token(&[]));
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_node_can_ignore_device_files_and_set_user_id_bits() {
    let options = Options {
        nodes: 1,
        ..Options::default()
    };
    let cluster = Cluster::own("mount_options", options);
    let node = cluster.node(0);
    let mount_options = || {
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let fields = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let mut ours = fields.filter(|fields| fields[4] == node.mount.to_str().unwrap());
        let options = ours.next().expect("a mount")[5].to_owned();
        ["nosuid", "nodev"].map(|option| options.split(',').any(|found| found == option))
    };
    assert_eq!(mount_options(), [false, false]);
    node.stop();
    node.edit_json("config.json", |config| {
        config["mount_options"] = vec!["nosuid", "nodev"].into();
    });
    cluster.start(0);
    node.wait_healthy();
    assert_eq!(mount_options(), [true, true]);
}
