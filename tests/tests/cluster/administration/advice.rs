//! The administrator runs the command that `status` advises, and the finding goes. `admin.rs` does that for the findings
//! that need systemd, and `bound_directories.rs` for those that need Docker.

use std::time::Duration;

use bramble_tests::findings::follow;
use bramble_tests::findings::wait_end;
use bramble_tests::findings::wait_finding;
use bramble_tests::janitor::Janitor;
use bramble_tests::{Cluster, Options, bramble, outcome, sh, wait_for_ok, wait_for_progress};

use crate::data::backups::switch_on;
use crate::deployment::store_move::START;
use bramble_tests::commands::admin;
use bramble_tests::devices::throttle;
use bramble_tests::devices::with_devices;
use bramble_tests::installation::Installation;
use bramble_tests::installation::machine_with_units;
use bramble_tests::installation::previous_program;

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn a_covered_mount_is_urgent_on_all_nodes() {
    let cluster = Cluster::own("covered", Options::default());
    let node = cluster.node(0);
    cluster.janitor().add_mount(&node.mount);
    sh(
        &cluster.local_dir("old"),
        &format!("touch old; mount --bind . {}", node.mount.display()),
    );
    assert!(node.path("old").exists());
    for asked in cluster.nodes() {
        let finding = wait_finding(asked, "not_mounted");
        assert!(
            finding["urgency"] == "ACT" && finding["subject"] == "node1",
            "{finding}"
        );
    }
    follow(node, "not_mounted");
    assert!(node.is_healthy() && !node.path("old").exists());
}

#[test]
fn findings_about_volumes_and_backups_go_with_their_commands() {
    let cluster = Cluster::own("advice", Options::one_node());
    let node = cluster.node(0);
    for (name, limit, fill) in [
        ("a", "--size 4M", "head -c 3900K /dev/zero >file"),
        ("b", "--inodes 10", "touch $(seq 9)"),
    ] {
        admin(node, &format!("volume create {name} {limit}"), true);
        sh(&node.path("volumes").join(name), &format!("{fill}; sync ../.."));
        follow(node, "volume_full");
    }
    let repository = switch_on(&cluster, node);
    sh(&repository, "mv config away");
    admin(node, "backup now", false);
    sh(&repository, "mv away config");
    follow(node, "backup_failing");
    sh(
        &repository,
        "mkdir away; cp -a data away; find data -type f -exec shred -n 1 --exact {} +",
    );
    admin(node, "backup test a", false);
    sh(&repository, "cp -a away/data .; rm -r away");
    follow(node, "backup_unproven");
}

#[test]
#[ignore = "copies a gigabyte, which takes a minute"]
fn findings_about_nodes_go_with_their_commands() {
    let mut cluster = Cluster::own("advice_nodes", with_devices(2, 2048));
    assert_eq!(
        wait_finding(cluster.node(0), "too_few_nodes")["command"],
        "bramble token"
    );
    cluster.grow_with_device(512);
    wait_end(cluster.node(0), "too_few_nodes");

    sh(
        &cluster.node(0).mount,
        "head -c 370M /dev/urandom >file; sync file",
    );
    follow(cluster.node(0), "device_full");
    drop(cluster);

    // The slow node needs longer for its new copies than `node rm` waits.
    let cluster = Cluster::own("advice_leaving", with_devices(4, 2048));
    let first = cluster.node(0);
    sh(&first.mount, "head -c 700M /dev/urandom >file; sync file");
    wait_end(first, "node_copying");
    throttle(&cluster, cluster.node(1), 1000);
    admin(first, "node rm node4", false);
    let finding = wait_finding(first, "node_leaving");
    let arguments: Vec<_> = finding["command"].as_str().unwrap().split(' ').skip(1).collect();
    wait_for_ok("the removal", PATIENCE, || outcome(&first.cli(&arguments)));
    wait_end(first, "node_leaving");
    wait_for_progress("its daemon to end", PATIENCE, || cluster.node(3).exited());
    cluster.node(3).clear_exited();
}

#[test]
#[ignore = "needs the program of the previous release in BRAMBLE_PREVIOUS"]
fn differing_versions_go_with_an_upgrade() {
    let installed = Installation::new(&previous_program());
    let cluster = Cluster::own(
        "advice_versions",
        Options {
            program: Some(installed.path()),
            parents: true,
            ..Options::default()
        },
    );
    installed.install(&bramble());
    cluster.node(0).restart();
    cluster.wait_healthy();
    wait_end(cluster.node(0), "node_copying");
    follow(cluster.node(0), "version_differs");
}

#[test]
fn commands_name_the_real_cause_of_a_mistake() {
    let janitor = Janitor::new(Duration::from_secs(900));
    let hardware = machine_with_units(&janitor, "pi-1");
    std::fs::write(
        hardware.initial_file("etc/bramble/environment"),
        "export BRAMBLE_WEB=off\nBRAMBLE_LOGS=debug\n",
    )
    .unwrap();
    let machine = hardware.boot();
    machine.run(START);
    let cases = [
        ("bramble status", "remove the word `export`"),
        ("bramble status", "for example to BRAMBLE_LOG"),
        ("bramble health --vip --no-docker", "keepalived does not run"),
        (
            "timeout 5 sh -c 'while bramble health >/dev/null; do :; done' & bramble top; wait",
            "bramble-check",
        ),
        (
            "systemctl stop bramble; bramble export --store / --to /srv/out",
            "Copied",
        ),
        (
            "bramble export --store /srv --to /srv/other",
            "find /srv -name identity",
        ),
        (
            "sed -i s/127.0.0.1/192.0.2.1/ /var/lib/bramble/store/config.json; systemctl start bramble; bramble status",
            "192.0.2.1",
        ),
        (
            "sed -i s/192.0.2.1/127.0.0.1/ /var/lib/bramble/store/config.json; systemctl restart bramble
             systemctl stop bramble; bramble status",
            "store: start it with",
        ),
    ];
    let wrong = cases.into_iter().filter_map(|(script, words)| {
        let said = machine.run(&format!("({script}) 2>&1 || true"));
        (!said.contains(words)).then(|| format!("`{script}` does not say {words:?}:\n{said}\n"))
    });
    let wrong: String = wrong.collect();
    assert!(wrong.is_empty(), "{wrong}");
}
