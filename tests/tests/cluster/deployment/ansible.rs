//! The Ansible playbook, with hosts in network namespaces. It creates a cluster, changes nothing when
//! repeated, and replaces a dead node.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use bramble_tests::run::{bramble, describe};
use bramble_tests::{Cluster, Options, OwnCluster, boot, sh};
use serde_json::json;

/// Writes an inventory of the cluster's hosts. Ansible connects locally, with a shell that enters the host's
/// network namespace.
fn inventory(cluster: &Cluster) -> std::path::PathBuf {
    let dir = cluster.local_dir("ansible");
    let host = |index: usize| {
        let node = cluster.node(index);
        let shell = dir.join(format!("shell{index}"));
        let enter = format!(
            "#!/bin/sh\nexec nsenter --net=/run/netns/{} /bin/sh \"$@\"\n",
            node.netns.as_ref().unwrap()
        );
        fs::write(&shell, enter).unwrap();
        fs::set_permissions(&shell, fs::Permissions::from_mode(0o755)).unwrap();
        let mut variables = json!({
            "ansible_connection": "local",
            "ansible_shell_executable": shell,
            "ansible_python_interpreter": "/usr/bin/python3",
            "ansible_become": false,
            "bramble_address": node.listen.split(':').next().unwrap(),
            "bramble_program": bramble(),
            "bramble_store": node.store,
            "bramble_options": ["--mount", node.mount, "--start", "background", "--docker-plugin", "off"],
        });
        // The first machine of the inventory is a witness, so it must join last.
        if index == 0 {
            variables["bramble_data"] = "none".into();
        }
        (node.name.clone(), variables)
    };
    let hosts: serde_json::Map<_, _> = (0..cluster.nodes().len()).map(host).collect();
    let path = dir.join("inventory.yml");
    fs::write(&path, json!({"bramble": {"hosts": hosts}}).to_string()).unwrap();
    path
}

fn playbook(inventory: &Path) -> Command {
    let mut command = Command::new("ansible-playbook");
    command
        .args(["-vv", "-i"])
        .arg(inventory)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/ansible/bramble.yml"))
        .env("ANSIBLE_NOCOLOR", "1")
        .env("ANSIBLE_LOCAL_TEMP", inventory.with_file_name("temp"))
        .env("ANSIBLE_REMOTE_TEMP", inventory.with_file_name("temp"))
        .env("ANSIBLE_HOME", inventory.with_file_name("home"));
    command
}

/// Runs the playbook. Returns the number of changes on each host, and the output.
fn play(cluster: &Cluster, inventory: &Path) -> (Vec<u32>, String) {
    let begun = Instant::now();
    let output = playbook(inventory).output().unwrap();
    for node in cluster.nodes() {
        let pid = fs::read_to_string(node.store.join("run.pid")).unwrap_or_default();
        if let Ok(pid) = pid.trim().parse() {
            cluster.janitor().add_pid(pid);
        }
    }
    eprintln!("playbook: {:.1} s", begun.elapsed().as_secs_f64());
    assert!(output.status.success(), "{}", describe(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(!text.contains("BRAMBLE-1-"), "a token was printed:\n{text}");
    let recap = text.split("PLAY RECAP").nth(1).unwrap();
    let changed = |node: &bramble_tests::Node| {
        let line = recap.lines().find(|line| line.starts_with(&node.name)).unwrap();
        let count = line
            .split("changed=")
            .nth(1)
            .unwrap()
            .split_whitespace()
            .next()
            .unwrap();
        count.parse().unwrap()
    };
    (cluster.nodes().iter().map(changed).collect(), text)
}

#[test]
fn the_playbook_begins_repeats_and_replaces() {
    let options = Options {
        namespaces: true,
        blank: true,
        ..Options::default()
    };
    let cluster: OwnCluster = Cluster::own("ansible", options);
    let inventory = inventory(&cluster);
    let (changed, _) = play(&cluster, &inventory);
    assert_eq!(changed, [1, 1, 1]);
    sh(
        &cluster.node(2).mount,
        "head -c 5000000 /dev/urandom >large; sha256sum large >sums; sync large sums",
    );
    let before = cluster.node(0).status().0["cluster"]["nodes"].clone();
    let (changed, _) = play(&cluster, &inventory);
    assert_eq!(changed, [0, 0, 0], "the second time nothing is left to do");

    // Replace the node that created the cluster.
    boot::destroy_background(&cluster, 1);
    let (changed, text) = play(&cluster, &inventory);
    assert_eq!(changed, [0, 1, 0]);
    assert!(text.contains("Any one node may fail"), "{text}");
    sh(&cluster.node(1).mount, "sha256sum --quiet -c sums");
    let status = cluster.node(1).status();
    let nodes = status.0["cluster"]["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 3);
    assert!(
        nodes
            .iter()
            .all(|node| node["without_data"] == (node["name"] == "node1")),
        "{nodes:?}"
    );
    assert!(
        nodes.iter().all(|node| node["chunks_complete"] == true),
        "{nodes:?}"
    );
    assert!(
        nodes.iter().all(|node| node["id"] != before[0]["id"]),
        "the dead node is still there"
    );
    bramble_tests::wait_for("the nodes to be healthy", Duration::from_secs(30), || {
        let healthy = |node: &bramble_tests::Node| node.cli(&["health"]).status.success();
        cluster.nodes().iter().all(healthy).then_some(())
    });
}

#[test]
fn inventories_as_people_write_them() {
    for (first, peer) in [
        (json!(null), "a.invalid"),
        (json!({"ansible_host": "2001:db8::11"}), "2001:db8::11"),
        (json!({"bramble_address": "192.0.2.1:7500 "}), "192.0.2.1:7500"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let [program, calls, store, inventory] =
            ["program", "program.calls", "store", "inventory.yml"].map(|name| dir.path().join(name));
        fs::write(&program, "#!/bin/sh\necho \"$*\" >>\"$0.calls\"\n").unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let variables = json!({
            "ansible_connection": "local",
            "ansible_python_interpreter": "/usr/bin/python3",
            "ansible_become": false,
            "bramble_program": program,
            "bramble_store": store,
            "bramble_vip": null,
            "bramble_disk": "",
            "bramble_options": "--no-swarm",
        });
        let group = json!({"bramble": {"hosts": {"a.invalid": first, "b.invalid": null}, "vars": variables}});
        fs::write(&inventory, group.to_string()).unwrap();
        let output = playbook(&inventory).output().unwrap();
        assert!(output.status.success(), "{}", describe(&output));
        let calls = fs::read_to_string(calls).unwrap();
        let join = format!("/store --no-swarm --listen b.invalid --peer {peer} --token-file -\n");
        assert!(calls.contains(&join), "{calls}");
    }
}
