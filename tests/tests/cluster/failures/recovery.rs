//! Old copies of stores, and clusters with only one store left.

use std::fs;
use std::time::Duration;

use bramble_tests::run::describe;
use bramble_tests::{Cluster, Node, Options, run, sh, try_run, wait_for, wait_for_progress};

use bramble_tests::findings::wait_for_summary;

const PATIENCE: Duration = Duration::from_secs(90);

#[test]
fn a_cluster_goes_on_from_its_last_store() {
    let cluster = Cluster::own("last_store", Options::default());
    sh(
        &cluster.node(0).mount,
        "mkdir -p data/sub; cd data; for i in $(seq 50); do echo $i >sub/file$i; done; head -c 3000000 /dev/urandom >large
         ln large sub/link; ln -s large symlink; chmod 640 large; sha256sum large sub/* >../sums; cd ..; sync $(find . -type f -o -type d)",
    );
    cluster.wait_caught_up(0);
    wait_for("the last node to have all chunks", PATIENCE, || {
        (cluster.node(2).status().number("/chunks/live_bytes") > 3_000_000).then_some(())
    });
    cluster.nodes().iter().for_each(|node| node.kill9());
    let last = cluster.node(2);
    let away = cluster.node(1).store.with_file_name("away");
    fs::rename(&cluster.node(1).store, &away).unwrap();

    let files = cluster.local_dir("exported");
    let text = last.cli_ok(&["export", "--to", files.to_str().unwrap()]);
    assert!(
        text.contains("last entry") && text.contains("missing       nothing"),
        "{text}"
    );
    sh(
        &files,
        "cd data; sha256sum --quiet -c ../sums; test $(stat -c %a:%h large) = 640:2; test $(readlink symlink) = large",
    );

    let refused = last.cli(&["recover"]);
    assert!(!refused.status.success(), "it must ask first");
    let text = last.cli_ok(&["recover", "--yes"]);
    assert!(text.contains("last entry") && text.contains("Done."), "{text}");
    // The mistake of a tired administrator: another survivor is recovered, too.
    let split = cluster.node(0);
    let _ = split.cli_ok(&["recover", "--yes"]);
    cluster.start(2);
    last.wait_healthy();
    sh(
        &last.mount,
        "cd data; sha256sum --quiet -c ../sums; echo more >more; sync more",
    );
    assert_eq!(last.status().voters(), 1);

    // An old node is refused, and its daemon ends.
    fs::rename(&away, &cluster.node(1).store).unwrap();
    cluster.start(1);
    let old = cluster.node(1);
    wait_for_progress("the old node to end", PATIENCE, || old.exited());
    assert!(old.log_contains("removed from the cluster"), "{}", old.log_tail());
    old.clear_exited();
    let vip_check = |node: &Node| node.cli(&["health", "--vip", "--no-docker"]);
    assert!(!last.log_contains("second cluster"));

    cluster.start(0);
    for (node, other) in [(last, split), (split, last)] {
        let finding = format!("ACT: A second cluster runs on {}", other.name);
        wait_for(&finding, PATIENCE / 2, || {
            node.status_text().contains(&finding).then_some(())
        });
        let refused = vip_check(node);
        let text = describe(&refused);
        assert!(
            !refused.status.success() && text.contains("second cluster"),
            "{text}"
        );
    }
    split.kill9();

    let _ = try_run("umount", ["-l", old.mount.to_str().unwrap()]);
    fs::remove_dir_all(&old.store).unwrap();
    let token = last.token(&[]);
    let joined = old.join(&last.listen, &token);
    assert!(
        joined.status.success(),
        "{}",
        String::from_utf8_lossy(&joined.stderr)
    );
    cluster.start(1);
    old.wait_healthy();
    sh(
        &old.mount,
        "cd data; sha256sum --quiet -c ../sums; grep -q more more",
    );
    wait_for("the node to accept the virtual address", PATIENCE, || {
        vip_check(last).status.success().then_some(())
    });
}

#[test]
fn a_witness_and_an_older_store_have_all_files_together() {
    let cluster = Cluster::own("witness_store", Options::default());
    let [last, older, witness] = cluster.nodes() else {
        panic!("three nodes")
    };
    let write = |node: &Node, name: &str| {
        let script = format!(
            "mkdir {name}; head -c 3000000 /dev/urandom >{name}/large; sync {name}/large; echo {name} >{name}/small
             sha256sum {name}/* >>sums; sync {name}/* {name} sums ."
        );
        sh(&node.mount, &script);
    };
    let _ = last.cli_ok(&["node", "set", &witness.name, "--data", "none"]);
    wait_for("the witness to be in no replica set", PATIENCE, || {
        let before = last.status().applied_index();
        std::thread::sleep(Duration::from_secs(2));
        let status = last.status();
        (status.applied_index() == before && status.number("/cluster/copies/reachable_homes_min") == 2)
            .then_some(())
    });
    write(last, "old");
    wait_for_summary(last, "Any one node may fail");
    wait_for_summary(last, "up, witness");
    assert!(last.cli_ok(&["node", "ls"]).ends_with("  witness\n"));
    let _ = last.cli_ok(&["volume", "create", "web"]);
    let volumes = last.cli_ok(&["volume", "ls", "--json"]);
    assert!(volumes.replace(' ', "").contains("\"replicas\":2"), "{volumes}");

    cluster.wait_caught_up(1);
    older.stop();
    write(last, "new");
    wait_for_summary(last, "NO other node may fail");
    wait_for_summary(last, "node3 is a handoff node");
    wait_for_summary(last, "its space lasts about");
    println!("{}", last.status_text());
    last.kill9();
    witness.kill9();

    let refused = witness.cli(&["recover", "--yes"]);
    let text = describe(&refused);
    assert!(
        !refused.status.success() && text.contains("Do not delete any store"),
        "{text}"
    );
    let export = |node: &Node, name: &str, second: Option<&Node>| {
        let files = cluster.local_dir(name);
        let mut args = vec!["export", "--to", files.to_str().unwrap()];
        args.extend(
            second
                .iter()
                .flat_map(|node| ["--chunks-from", node.store.to_str().unwrap()]),
        );
        let output = node.cli(&args);
        (output.status.success().then_some(files), describe(&output))
    };
    let (files, text) = export(witness, "alone", None);
    assert!(
        files.is_none() && text.contains("old/large") && text.contains("--chunks-from"),
        "{text}"
    );
    let (_, text) = export(older, "swapped", Some(witness));
    assert!(text.contains("the store of node3 is newer"), "{text}");
    // The second store needs no metadata.
    sh(&older.store, "mv meta ../meta");
    let (files, text) = export(witness, "together", Some(older));
    sh(
        &files.expect(&text),
        "grep -q new/large sums; sha256sum --quiet -c sums",
    );
    sh(&older.store, "mv ../meta meta");

    let text = older.cli_ok(&["recover", "--yes"]);
    assert!(text.contains("node3 keeps no data"), "{text}");
    cluster.start(1);
    older.wait_healthy();
    write(older, "recovered");
    sh(&older.mount, "grep -q old/large sums; sha256sum --quiet -c sums");
    wait_for_summary(older, "only one node");
    wait_for_summary(older, "available and writable");
}

#[test]
fn an_older_copy_of_a_store_loses_nothing() {
    let cluster = Cluster::own("older_copy", Options::default());
    let leader = cluster.leader();
    let [copied, away] = [(leader + 1) % 3, (leader + 2) % 3];
    let node = cluster.node(copied);
    sh(&cluster.node(leader).mount, "echo before >before; sync before");
    // A copy of the device, made while the node was off.
    node.stop();
    let copy = node.store.with_file_name("copy");
    run("cp", ["-a", node.store.to_str().unwrap(), copy.to_str().unwrap()]);
    cluster.start(copied);
    node.wait_healthy();
    cluster.node(away).kill9();
    // The leader and the copied node commit this. The copy does not have it.
    sh(
        &cluster.node(leader).mount,
        "mkdir data; cd data; for i in $(seq 100); do echo $i >file$i; done; sha256sum * >../sums; cd ..; sync $(find . -type f -o -type d)",
    );
    let id = node.status().node_id();
    node.kill9();
    fs::remove_dir_all(&node.store).unwrap();
    fs::rename(&copy, &node.store).unwrap();
    cluster.start(copied);
    wait_for("the copy to be noticed", PATIENCE, || {
        node.log_contains("older copy of itself").then_some(())
    });
    // Without the leader, the old copy and the node that was away must not decide anything.
    cluster.start(away);
    cluster.wait_healthy();
    assert_ne!(node.status().node_id(), id);
    cluster.wait_voters();
    cluster.node(leader).kill9();
    for survivor in [copied, away] {
        sh(
            &cluster.node(survivor).mount,
            &format!("cd data; sha256sum --quiet -c ../sums; echo more >../more{survivor}"),
        );
    }
}

#[test]
fn an_export_survives_a_power_cut_of_its_target() {
    let source = Cluster::own("exported", Options::one_node());
    sh(&source.node(0).mount, "seq 100000 >numbers");
    source.node(0).stop();
    let target = bramble_tests::cluster::second(
        "export_target",
        Options {
            device_mib: Some(512),
            ..Options::one_node()
        },
    );
    let node = target.node(0);
    for place in [node.store.with_file_name("on-ext4"), node.path("on-bramble")] {
        let _ = source
            .node(0)
            .cli_ok(&["export", "--to", place.to_str().unwrap()]);
        target.cut_power();
        target.start(0);
        target.wait_healthy();
        sh(&place, "seq 100000 | cmp numbers");
    }
}
