//! Data that shrinks on the devices.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use bramble_tests::corrupt::{files_below, flip_bits};
use bramble_tests::{Cluster, Node, Options, Seed, sh, wait_for, wait_for_ok};
use rand::Rng as _;

const PATIENCE: Duration = Duration::from_secs(120);

pub(crate) fn wait_for_compression(node: &Node) {
    wait_for("the new format", PATIENCE, || {
        let identity = fs::read_to_string(node.store.join("identity")).unwrap();
        identity.contains("\"format_version\": 2").then_some(())
    });
}

fn chunk_bytes(node: &Node) -> u64 {
    node.status().number("/chunks/live_bytes")
}

pub(crate) fn offered_bytes(node: &Node) -> u64 {
    let space = rustix::fs::statvfs(&node.mount).unwrap();
    space.f_bavail * space.f_frsize
}

/// Damages a compressed frame in the middle of the largest pack. The first records of a pack can belong to a removed file, and the
/// scrub does not read those.
fn damage_a_live_frame(node: &Node) {
    const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
    let files = files_below(&node.store.join("chunks"));
    let (largest, _) = &files[0];
    let pack = fs::read(largest).unwrap();

    let middle = pack.len() / 2;
    let frame = pack[middle..].windows(4).position(|bytes| bytes == ZSTD_MAGIC);
    let offset = (middle + frame.expect("the pack has compressed frames")) as u64;
    flip_bits(&mut Seed::new(), largest, offset..offset + 1, 1);
}

#[test]
fn text_shrinks_on_each_node_that_wants_it_and_all_readers_get_it_back() {
    let cluster = Cluster::own("compression", Options::default());
    let [first, second, plain] = [0, 1, 2].map(|index| cluster.node(index));
    cluster.nodes().iter().for_each(wait_for_compression);
    plain.stop();
    plain.edit_json("config.json", |config| config["compression"] = "off".into());
    cluster.start(2);
    cluster.wait_healthy();
    sh(
        &first.mount,
        "yes line | head -c 24M | dd of=log bs=64K iflag=fullblock oflag=dsync status=none; rm log",
    );
    cluster.wait_caught_up(2);
    let segments = plain.status().number("/journal/live_segments");
    assert!(segments <= 2, "a raw journal needs {segments} segments");
    // The small file stays in the journal.
    sh(
        &first.mount,
        "seq 3000000 >large; sync large; seq 9000 >small; sync small",
    );
    let files = ["large", "small"].map(|name| (name, fs::read(first.path(name)).unwrap()));
    let large_bytes = files[0].1.len() as u64;
    wait_for("the raw copies", PATIENCE, || {
        (chunk_bytes(plain) > large_bytes * 9 / 10).then_some(())
    });
    assert!(chunk_bytes(first) < large_bytes / 2, "{}", chunk_bytes(first));
    let report = wait_for_ok("the savings of both nodes", PATIENCE, || {
        let report = first.cli_ok(&["df"]);
        let line = report.lines().find(|line| line.starts_with("Compression saves"));
        line.filter(|line| line.contains(&second.name))
            .map(str::to_owned)
            .ok_or(report.clone())
    });
    assert!(!report.contains(&plain.name), "{report}");

    wait_for("all copies", PATIENCE, || {
        (second.status().chunks_count() == plain.status().chunks_count()).then_some(())
    });
    second.stop();
    damage_a_live_frame(second);
    cluster.start(1);
    cluster.wait_healthy();
    let _ = second.cli_ok(&["scrub", "--now"]);
    wait_for("a repair", PATIENCE, || {
        (second.status().chunks_repaired() > 0).then_some(())
    });

    cluster.nodes().iter().for_each(Node::kill9);
    let exported = cluster.local_dir("export");
    let _ = second.cli_ok(&["export", "--to", exported.to_str().unwrap()]);
    let _ = second.cli_ok(&["recover", "--yes"]);
    cluster.start(1);
    second.wait_healthy();
    for (name, bytes) in files {
        assert!(
            fs::read(exported.join(name)).unwrap() == bytes,
            "export of {name}"
        );
        assert!(
            fs::read(second.path(name)).unwrap() == bytes,
            "{name} after the recovery"
        );
    }
}

#[test]
fn dead_zeros_between_live_bytes_offer_no_room() {
    const CHUNK_BYTES: u64 = 1 << 20;
    const LIVE_BYTES: usize = 128 << 10;
    let options = Options {
        device_mib: Some(192),
        limits: vec![("journal_bytes_max", 32 << 20), ("journal_ready_bytes", 0)],
        ..Options::default()
    };
    let cluster = Cluster::own("dead_zeros", options);
    cluster.nodes().iter().for_each(wait_for_compression);
    let (node, mut seed) = (cluster.node(0), Seed::new());
    let (file, mut chunk) = (node.open("table"), vec![0; CHUNK_BYTES as usize]);
    let empty_bytes = offered_bytes(node);
    // Each write replaces the zeros of the last one.
    for offset in (0..empty_bytes * 3 / 4).step_by(LIVE_BYTES) {
        seed.fill_bytes(&mut chunk[..LIVE_BYTES]);
        file.write_all_at(&chunk, offset).unwrap();
        file.sync_data().unwrap();
    }
    // The devices count and report their garbage meanwhile.
    std::thread::sleep(Duration::from_secs(8));
    let offered_bytes = offered_bytes(node);
    assert!(
        (1..empty_bytes * 2 / 5).contains(&offered_bytes),
        "{offered_bytes} of {empty_bytes}"
    );
    sh(
        &node.mount,
        &format!("head -c {} /dev/urandom >half; sync half", offered_bytes / 2),
    );
}
