//! Stores that earlier programs have written. `tests/stores/README.md` describes the samples.

use std::fs;
use std::path::{Path, PathBuf};

use bramble_tests::run::{describe, try_sh};
use bramble_tests::{Cluster, Node, Options, OwnCluster, outcome, sh, wait_for, wait_for_ok};

use super::{PATIENCE, previous_program, run_volume_command};

/// Creates files of each kind in the current directory. Their contents compress well, and differ from block to block.
const FILL: &str = "
    umask 022; mkdir -p a/b many
    for i in $(seq 30); do echo $i >many/$i; done
    seq -f %4095g 300 >large; echo patch | dd of=large bs=1 seek=5000 conv=notrunc,fsync status=none
    truncate -s 2M sparse; echo end >>sparse; : >empty
    echo text >a/b/file; ln a/b/file hard; ln -s a/b/file soft; mkfifo fifo; mknod null c 1 3
    chown 33:44 hard; chmod 4750 hard; touch -d @1000000000.5 empty
    setfattr -n user.note -v value large; setfacl -m u:33:rx,d:g:44:r a
    mv many/1 many/2; rm many/3
    find . -type f -exec sync {} +; sync .";

/// Creates a directory and a volume named `name`, with files and a snapshot.
pub(crate) fn fill(node: &Node, name: &str) {
    sh(
        &node.mount,
        &format!("mkdir -p plain/{name}; cd plain/{name}; {FILL}"),
    );
    let _ = node.cli_ok(&["volume", "create", name, "--size", "20M"]);
    let volume = node.path("volumes").join(name);
    sh(&volume, "seq -f %4095g 50 >data; sync data");
    let _ = node.cli_ok(&["volume", "snapshot", name, "first"]);
    sh(&volume, "echo later >>data; sync data");
}

/// Adds a second snapshot, a clone and a directory with a quota to what [`fill`] has created.
fn add_clone_and_quota(node: &Node, name: &str) {
    let volume = node.path("volumes").join(name);
    sh(
        &volume,
        "mkdir dir; echo removed >dir/removed; echo moved >dir/moved; sync dir/*",
    );
    run_volume_command(node, &format!("snapshot {name} second"));
    sh(
        &volume,
        "rm dir/removed; mv dir/moved .; chmod 600 data; sync ../..",
    );
    run_volume_command(node, &format!("clone {name}@second {name}-clone --size 10M"));
    sh(
        &node.mount,
        &format!(
            "echo cloned >>volumes/{name}-clone/data; mkdir plain/{name}-quota; seq -f %4095g 128 >plain/{name}-quota/half; sync ."
        ),
    );
    run_volume_command(node, &format!("quota plain/{name}-quota --size 1M"));
}

/// Checks that the results of [`add_clone_and_quota`] work.
fn check_clone_and_quota(cluster: &Cluster, name: &str) {
    let (first, last) = (cluster.node(0), cluster.node(2));
    let refused = describe(&try_sh(
        &last.mount,
        &format!("head -c 700K /dev/zero >plain/{name}-quota/more"),
    ));
    assert!(refused.contains("Disk quota exceeded"), "{refused}");
    run_volume_command(first, &format!("rm {name}@first"));
    run_volume_command(first, &format!("restore {name} second"));
    assert_eq!(
        sh(&last.mount, &format!("cat volumes/{name}/dir/*")),
        "moved\nremoved\n"
    );
    // The clone shares its bytes with these two.
    run_volume_command(first, &format!("rm {name}@second"));
    run_volume_command(first, &format!("rm {name} --force"));
    sh(
        &last.mount,
        &format!("{{ seq -f %4095g 50; echo later; echo cloned; }} | cmp - volumes/{name}-clone/data"),
    );
}

/// Adds a snapshot of the plain files, and a removed volume that only its undo snapshot has.
fn add_undo(node: &Node) {
    run_volume_command(node, "snapshot / first");
    run_volume_command(node, "create removed --size 7M");
    sh(&node.mount, "echo kept >volumes/removed/file");
    run_volume_command(node, "rm removed");
}

/// Checks that the results of [`add_undo`] work, and that the cluster has kept a default schedule.
fn check_undo(cluster: &Cluster) {
    let node = cluster.node(0);
    let undo = sh(&node.mount, "cd .snapshots/removed; printf %s before-removal-*");
    run_volume_command(node, &format!("restore removed {undo}"));
    assert_eq!(sh(&cluster.node(2).mount, "cat volumes/removed/file"), "kept\n");

    let list: serde_json::Value = serde_json::from_str(&node.cli_ok(&["volume", "ls", "--json"])).unwrap();
    let volumes = list["volumes"].as_array().unwrap();
    let restored = volumes.iter().find(|volume| volume["name"] == "removed").unwrap();
    assert_eq!(restored["size_bytes"], 7 << 20);
    assert!(list["default_snapshot_schedule"].is_string(), "{list}");
}

/// Names, attributes and checksums of everything that [`fill`] has created. Scheduled snapshots come and go, so it lacks them.
pub(crate) fn listing(node: &Node) -> String {
    let script = "
        export LC_ALL=C
        set -- plain/* volumes/* $(printf '%s\\n' .snapshots/*/* | grep -Ev '/(hourly|daily|weekly|monthly)-')
        find \"$@\" -printf '%p %i %y %m %U:%G %n %s %T@ %l\\n' | sort
        find \"$@\" -type f | sort | xargs sha256sum
        find \"$@\" | sort | xargs getfattr -h -d -m '^(user|system)' -e hex";
    sh(&node.mount, script)
}

/// Checks an upgraded cluster: all nodes show the `expected` files, and the old volume `name` works.
pub(super) fn check_upgraded(cluster: &Cluster, expected: &str, name: &str) {
    let (first, last) = (cluster.node(0), cluster.node(2));
    wait_for("a higher feature level", PATIENCE, || {
        cluster
            .nodes()
            .iter()
            .any(|node| node.log_contains("raising the feature level"))
            .then_some(())
    });
    for (id, node) in (1..).zip(cluster.nodes()) {
        assert_eq!(listing(node), expected, "{}", node.name);
        // A node that cannot read its store gets the data from the others, which would hide the defect.
        let status = node.status();
        assert_eq!(status.node_id(), id);
        assert_eq!(sh(&node.store, "find . -name 'damaged-*' -o -name repairs"), "");
    }
    assert!(first.cli_ok(&["volume", "ls"]).contains("20 MiB"));
    let _ = first.cli_ok(&["volume", "restore", name, "first"]);
    let plain = first.path("plain").join(name);
    let sums = || sh(&plain, "find . -type f -exec cksum {} + | sort");
    let before = sums();
    wait_for_ok("a snapshot of the plain files", PATIENCE, || {
        outcome(&first.cli(&["volume", "snapshot", "/", "upgraded"]))
    });
    sh(
        &last.mount,
        &format!("seq -f %4095g 50 | cmp - volumes/{name}/data; rm -r plain/{name}"),
    );
    run_volume_command(first, &format!("restore {} upgraded", plain.display()));
    assert_eq!(sums(), before);
    fill(last, "new");
    assert_eq!(listing(first), listing(last));
}

/// In namespaces, the nodes have the same addresses in each run.
fn options() -> Options {
    Options {
        namespaces: true,
        limits: vec![
            ("journal_segment_bytes", 4 << 20),
            ("journal_ready_bytes", 4 << 20),
        ],
        ..Options::default()
    }
}

fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("stores/{name}.tar.gz"))
}

/// The stores of a sample, with no daemon.
pub(super) fn unpack(name: &str, device_mib: Option<u64>) -> OwnCluster {
    let cluster = Cluster::own(
        name,
        Options {
            blank: true,
            device_mib,
            ..options()
        },
    );
    let dir = cluster.janitor().dir();
    // The archives up to 7ec512a have another name for the device's directory.
    sh(
        dir,
        &format!(
            "tar --transform s,/medium/,/device/, -xzf '{}'",
            sample(name).display()
        ),
    );
    for node in cluster.nodes() {
        node.edit_json("config.json", |config| {
            config["mount"] = node.mount.to_str().into()
        });
    }
    cluster
}

/// The [`listing`] that the old program has shown.
pub(super) fn saved_listing(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.janitor().dir().join("listing")).unwrap()
}

fn open_all_at_once(name: &str) -> OwnCluster {
    let cluster = unpack(name, None);
    (0..3).for_each(|index| cluster.start(index));
    cluster.wait_healthy();
    for node in cluster.nodes() {
        let status = node.status();
        assert!(status.chunks_count() > 0);
        assert_eq!((status.chunks_repaired(), status.snapshots_installed()), (0, 0));
    }
    check_upgraded(&cluster, &saved_listing(&cluster), "saved");
    cluster
}

#[test]
fn stores_of_4cc762f_open_whole() {
    open_all_at_once("4cc762f");
}

fn open_with_clone_and_quota(sample: &str) -> OwnCluster {
    let cluster = open_all_at_once(sample);
    for name in ["saved", "logged"] {
        check_clone_and_quota(&cluster, name);
    }
    cluster
}

#[test]
fn stores_of_7ec512a_open_whole() {
    open_with_clone_and_quota("7ec512a");
}

#[test]
fn stores_of_f1d4d27_open_whole() {
    open_with_clone_and_quota("f1d4d27");
}

#[test]
fn stores_of_3448c528_open_whole() {
    open_with_clone_and_quota("3448c528");
}

#[test]
fn stores_of_434a0778_open_whole() {
    open_with_clone_and_quota("434a0778");
}

#[test]
fn stores_of_b8a4cdfc_open_whole() {
    open_with_clone_and_quota("b8a4cdfc");
}

#[test]
fn stores_of_27d25fb7_open_whole() {
    open_with_clone_and_quota("27d25fb7");
}

#[test]
fn stores_of_22e9e315_open_whole() {
    check_undo(&open_with_clone_and_quota("22e9e315"));
}

#[test]
fn stores_of_c512385_open_whole_and_take_a_new_authority() {
    let cluster = open_all_at_once("c512385");
    let expected = listing(cluster.node(0));
    crate::deployment::rekey::rekey_all(&cluster);
    cluster
        .nodes()
        .iter()
        .for_each(|node| assert_eq!(listing(node), expected));
}

#[test]
#[ignore = "writes target/tmp/new.tar.gz with the program in BRAMBLE_PREVIOUS"]
fn make_sample() {
    let cluster = Cluster::own(
        "sample",
        Options {
            program: Some(previous_program()),
            ..options()
        },
    );
    let (nodes, dir) = (cluster.nodes(), cluster.janitor().dir());
    nodes
        .iter()
        .for_each(crate::capacity::compression::wait_for_compression);
    // A clean stop writes the first half into the engine's files. The second half is only in the journals.
    fill(&nodes[0], "saved");
    add_clone_and_quota(&nodes[0], "saved");
    nodes.iter().for_each(Node::stop);
    (0..nodes.len()).for_each(|index| cluster.start(index));
    cluster.wait_healthy();
    fill(&nodes[1], "logged");
    add_clone_and_quota(&nodes[1], "logged");
    add_undo(&nodes[1]);
    let expected = listing(&nodes[1]);
    nodes.iter().for_each(|node| assert_eq!(listing(node), expected));
    wait_for("compressed chunks", PATIENCE, || {
        nodes[0]
            .cli_ok(&["df"])
            .contains("Compression saves")
            .then_some(())
    });
    fs::write(dir.join("listing"), expected).unwrap();
    nodes.iter().for_each(Node::kill9);
    // The reserve is large, and has no contents.
    let files = "--exclude reserve --exclude '*.sock' listing node?/device/store";
    sh(
        dir,
        &format!(
            "tar -I 'gzip -9' -cf '{}/new.tar.gz' {files}",
            env!("CARGO_TARGET_TMPDIR")
        ),
    );
}
