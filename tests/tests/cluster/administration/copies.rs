//! fsync and `status` tell the truth about the copies of file data.

use std::fs::{self, File};
use std::io::Write as _;
use std::ops::Range;
use std::time::Duration;

use bramble_tests::devices::leave_free;
use bramble_tests::devices::with_devices;
use bramble_tests::findings::summary;
use bramble_tests::findings::wait_for_summary;
use bramble_tests::node::signal_process;
use bramble_tests::{Cluster, Node, Options, outcome, sh, wait_for};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

const PATIENCE: Duration = Duration::from_secs(120);

/// Random bytes, because others would shrink and fill no device.
fn contents(file: u8) -> Vec<u8> {
    let mut bytes = vec![0; 1 << 20];
    StdRng::seed_from_u64(file.into()).fill_bytes(&mut bytes);
    bytes
}

fn write_synced(node: &Node, files: Range<u8>) {
    for number in files {
        let mut file = File::create(node.path(number.to_string())).unwrap();
        file.write_all(&contents(number)).unwrap();
        file.sync_all().unwrap();
    }
}

#[test]
fn other_nodes_take_the_copies_of_two_full_devices() {
    let cluster = Cluster::own("handoff", with_devices(5, 512));
    let [first, second, third, full @ ..] = cluster.nodes() else {
        panic!("five nodes")
    };
    wait_for_summary(first, "Any 2 nodes may fail");
    for node in full {
        leave_free(node, 10);
        wait_for_summary(first, &format!("The device of {} is", node.name));
    }
    write_synced(first, 0..16);
    assert!(full.iter().all(|node| node.status().chunks_count() == 0));
    let text = wait_for_summary(first, "chunks for others");
    assert!(text.contains("available and writable"), "{text}");

    first.kill9();
    wait_for("the leader to miss the node", PATIENCE, || {
        let status = third.try_status()?.0;
        let nodes = &status["cluster"]["nodes"];
        let is_known =
            nodes[0]["silent_ms"].as_u64().is_none_or(|ms| ms > 5000) && nodes[1]["chunks_foreign"] != 0;
        (status["cluster"]["quorum"] == true && is_known).then_some(())
    });
    let refusal = String::from_utf8(third.cli(&["node", "rm", &second.name]).stderr).unwrap();
    assert!(refusal.contains("chunks for other nodes"), "{refusal}");

    second.kill9();
    for file in 0..16 {
        assert!(fs::read(third.path(file.to_string())).unwrap() == contents(file));
    }
}

#[test]
fn status_counts_the_copies_on_nodes_that_do_not_vote() {
    let cluster = Cluster::own("learner_copies", with_devices(8, 2048));
    let (first, (voters, learners)) = (cluster.node(0), cluster.nodes().split_at(5));
    voters.iter().for_each(|node| leave_free(node, 200));
    write_synced(first, 0..32);
    // With more than two thirds of all copies, the learners have all three of some chunk.
    wait_for("the data to move to the roomy devices", PATIENCE, || {
        std::thread::sleep(Duration::from_secs(1));
        let copies: u64 = learners.iter().map(|node| node.status().chunks_count()).sum();
        (copies > 2 * 32).then_some(())
    });
    wait_for_summary(first, "Any 2 nodes may fail");
    let expected = [
        "One more node may fail",
        "NO other node may fail",
        "ACT: Some files may be unreadable",
    ];
    for (learner, words) in learners.iter().zip(expected) {
        learner.kill9();
        let text = summary(first);
        assert!(!text.contains("Any 2 nodes"), "{text}");
        wait_for_summary(first, words);
    }
}

#[test]
fn a_store_under_an_overlay_in_memory_is_reported() {
    let cluster = Cluster::own(
        "overlay",
        Options {
            nodes: 1,
            ..Options::default()
        },
    );
    let (node, memory) = (cluster.node(0), cluster.local_dir("memory"));
    node.stop();
    cluster.janitor().add_mount(&memory);
    cluster.janitor().add_mount(&node.store);
    let (at, store) = (memory.display(), node.store.display());
    let script = format!(
        "mount -t tmpfs tmpfs {at}; mkdir {at}/upper {at}/work
         mount -t overlay -o lowerdir={store},upperdir={at}/upper,workdir={at}/work overlay {store}"
    );
    sh(&memory, &script);
    let as_user = |args: &[&str]| {
        let mut command = node.command(args);
        command
            .env_remove("BRAMBLE_DISPOSABLE_STORE")
            .args(["--docker-plugin", "off"]);
        command
    };

    // Without an address, bootstrap ends before it creates the store.
    let new = node.store.join("new");
    let output = as_user(&["bootstrap", "--name", "new", "--store", new.to_str().unwrap()])
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("lies in memory") && !new.exists(),
        "{output:?}"
    );

    let mut daemon = as_user(&["run", "--store", &store.to_string()])
        .stderr(File::create(&node.log).unwrap())
        .spawn()
        .unwrap();
    cluster.janitor().add_pid(daemon.id());
    let text = wait_for_summary(node, "available and writable");
    signal_process(daemon.id(), "TERM");
    daemon.wait().unwrap();
    assert!(
        text.starts_with("ACT: The store of node1 lies in memory")
            && text.contains("overlayroot=tmpfs:recurse=0"),
        "{text}"
    );
}

#[test]
fn a_removal_that_would_fill_the_other_devices_is_refused() {
    let cluster = Cluster::own("removal_room", with_devices(4, 512));
    let first = cluster.node(0);
    wait_for_summary(first, "Any one node may fail");
    write_synced(first, 0..80);
    cluster.nodes().iter().for_each(|node| leave_free(node, 70));
    // The nodes report their devices each second.
    std::thread::sleep(Duration::from_secs(3));
    let refusal = outcome(&first.cli(&["node", "rm", "node4"])).unwrap_err();
    assert!(
        refusal.contains("would lack space for") && refusal.contains("Afterwards: space"),
        "{refusal}"
    );
    let refusal = outcome(&first.cli(&["node", "set", "node4", "--data", "none"])).unwrap_err();
    assert!(refusal.contains("would lack space for"), "{refusal}");
    assert!(!summary(first).contains("leaving"));
}

#[test]
fn a_full_witness_refuses_data_that_would_have_one_copy() {
    let cluster = Cluster::own("full_witness", with_devices(3, 512));
    let [replica, away, witness] = cluster.nodes() else {
        panic!("three nodes")
    };
    let _ = replica.cli_ok(&["node", "set", &witness.name, "--data", "none"]);
    for change in [
        &["node", "rm", "node2"][..],
        &["node", "set", "node2", "--data", "none"],
    ] {
        assert!(
            outcome(&replica.cli(change))
                .unwrap_err()
                .contains("must keep data")
        );
    }
    leave_free(witness, 90);
    wait_for("the groups to leave the witness", PATIENCE, || {
        let space = rustix::fs::statvfs(&replica.mount).unwrap();
        (space.f_bavail * space.f_frsize > 200 << 20).then_some(())
    });
    away.stop();
    let write = |number: u8| {
        let mut file = File::create(replica.path(number.to_string()))?;
        file.write_all(&contents(number)).and_then(|()| file.sync_all())
    };
    let (written, error) = (0..200)
        .find_map(|number| Some((number, write(number).err()?)))
        .unwrap();
    assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
    assert!(written > 0);
    replica.kill9();
    cluster.start(1);
    away.wait_healthy();
    for file in 0..written {
        assert!(fs::read(away.path(file.to_string())).unwrap() == contents(file));
    }
}
