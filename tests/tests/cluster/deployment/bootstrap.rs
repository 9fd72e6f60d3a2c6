//! `bramble bootstrap` on machines with a real Docker. It creates a cluster and its Swarm, and replaces a
//! destroyed machine.

mod drill;
mod roles;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use bramble_tests::boot::{self, bootstrap_all, start_bootstrap};
use bramble_tests::docker::{DockerHost, IMAGE};
use bramble_tests::{Cluster, Options, OwnCluster, cluster, read_or_empty, run, sh, wait_for};

const PATIENCE: Duration = Duration::from_secs(60);

fn hosts(test: &str, nodes: usize, docker: bool) -> OwnCluster {
    let options = Options {
        nodes,
        namespaces: true,
        docker,
        blank: true,
        limit: Duration::from_secs(900),
        ..Options::default()
    };
    Cluster::own(test, options)
}

/// Returns a Swarm's nodes as one of its managers sees them: names, with id, state and role.
fn swarm_nodes(host: &DockerHost) -> BTreeMap<String, Vec<String>> {
    let format = "{{.Hostname}} {{.ID}} {{.Status}} {{.ManagerStatus}}";
    let listed = host.docker(&["node", "ls", "--format", format]);
    let mut nodes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in listed.lines() {
        let (name, rest) = line.split_once(' ').unwrap();
        nodes
            .entry(name.to_owned())
            .or_default()
            // A worker has no manager status, which leaves a space at the end.
            .push(rest.trim_end().replace("Leader", "Reachable"));
    }
    nodes
}

/// Returns each node's id, and whether it is reachable and has all its chunks.
fn members(cluster: &Cluster, index: usize) -> BTreeMap<String, (u64, bool)> {
    let status = cluster.node(index).status();
    let nodes = status.0["cluster"]["nodes"].as_array().unwrap().clone();
    let of = |node: &serde_json::Value| {
        let complete = node["chunks_complete"].as_bool().unwrap() && node["reachable"].as_bool().unwrap();
        (
            node["name"].as_str().unwrap().to_owned(),
            (node["id"].as_u64().unwrap(), complete),
        )
    };
    nodes.iter().map(of).collect()
}

#[test]
fn three_machines_make_one_swarm_and_a_blank_one_takes_a_dead_ones_place() {
    let cluster = hosts("bootstrap", 3, true);
    let mut dockers = docker_on_all(&cluster);
    let node = |index: usize| cluster.node(index);
    let peer = node(0).listen.clone();
    let names: Vec<String> = cluster.nodes().iter().map(|node| node.name.clone()).collect();

    // Set up the first machine without Swarm. Then all three begin with Swarm at the same moment.
    let first = ["--listen", "10.77.0.1", "--name", &names[0]];
    let keepalived = cluster.local_dir("keepalived");
    let config = |index: usize| keepalived.join(format!("{index}.conf"));
    let said = start_bootstrap(&cluster, 0, &[&first[..], &["--no-swarm"]].concat())
        .end()
        .ok();
    assert!(
        said.contains("first node") && said.contains("Add two more") && said.contains("--token"),
        "{said}"
    );
    let tokens: Vec<String> = (0..2).map(|_| node(0).token(&[])).collect();
    let configs: Vec<String> = (0..3).map(|index| config(index).display().to_string()).collect();
    let options = |index: usize, token: Option<&str>| -> Vec<String> {
        let mut options: Vec<String> = [
            "--vip",
            "10.77.0.100/24",
            "--keepalived-config",
            &configs[index],
            "--name",
            &names[index],
        ]
        .map(str::to_owned)
        .to_vec();
        if let Some(token) = token {
            options.extend(["--peer", &peer, "--token", token].map(str::to_owned));
        }
        options
    };
    let runs = [
        (0, options(0, None)),
        (1, options(1, Some(&tokens[0]))),
        (2, options(2, Some(&tokens[1]))),
    ];
    let begun = Instant::now();
    for end in bootstrap_all(&cluster, &runs) {
        eprintln!("bootstrap: {:.1} s", end.took.as_secs_f64());
        let said = end.ok();
        assert!(said.contains("Swarm: this machine is a manager"), "{said}");
    }
    eprintln!(
        "bootstrap: two machines joined, one Swarm made: {:.1} s",
        begun.elapsed().as_secs_f64()
    );
    let before = swarm_nodes(&dockers[1]);
    assert_eq!(
        before.keys().collect::<Vec<_>>(),
        names.iter().collect::<Vec<_>>()
    );
    for (name, nodes) in &before {
        assert!(
            nodes.len() == 1 && nodes[0].ends_with("Ready Reachable"),
            "{name}: {nodes:?}"
        );
    }
    for docker in &dockers {
        assert_eq!(swarm_nodes(docker), before, "all are in the same");
    }
    for index in 0..3 {
        let text = fs::read_to_string(config(index)).unwrap();
        assert!(text.contains("10.77.0.100/24"), "{text}");
    }

    // Repeating it on all machines changes nothing. The token is already used, which does no harm.
    let members_before = members(&cluster, 0);
    let identities = || -> Vec<Vec<u8>> {
        let of = |index| fs::read(node(index).store.join("identity")).unwrap();
        (0..3).map(of).collect()
    };
    let (identities_before, begun) = (identities(), Instant::now());
    for end in bootstrap_all(&cluster, &runs) {
        let said = end.ok();
        assert!(
            said.contains("already") && !said.contains("joining the Swarm as") && !said.contains("making"),
            "{said}"
        );
    }
    eprintln!(
        "bootstrap: repeated on three machines: {:.1} s",
        begun.elapsed().as_secs_f64()
    );
    assert_eq!(swarm_nodes(&dockers[0]), before);
    assert_eq!(
        (members(&cluster, 0), identities()),
        (members_before.clone(), identities_before)
    );

    // Write data that is stored in chunks, and wait until all nodes have it.
    sh(
        &node(0).mount,
        "head -c 60000000 /dev/urandom >large; sync large; sha256sum large >sums; sync sums",
    );
    wait_for("all nodes to have all chunks", PATIENCE, || {
        members(&cluster, 0)
            .values()
            .all(|(_, complete)| *complete)
            .then_some(())
    });

    // Destroy the second machine, and replace it by a blank one with the same name.
    let dead = 1;
    dockers[dead].kill9();
    boot::destroy(&cluster, dead);
    dockers.remove(dead).wipe();
    fs::remove_file(config(dead)).unwrap();
    let token = node(0).token(&[]);
    let blank = DockerHost::start(&cluster, dead);
    dockers.insert(dead, blank);
    assert_eq!(
        dockers[dead].docker(&["info", "--format", "{{.Swarm.LocalNodeState}}"]),
        "inactive"
    );
    let end = start_bootstrap(&cluster, dead, &options(dead, Some(&token))).end();
    eprintln!(
        "bootstrap: a blank machine took a dead one's place: {:.1} s",
        end.took.as_secs_f64()
    );
    let said = end.ok();
    eprintln!("{said}");
    assert!(
        said.contains("removing the dead node2") && said.contains("complete and clean"),
        "{said}"
    );

    // `status` shows no problem, and all chunks are on three nodes.
    let after = members(&cluster, 0);
    assert_eq!(after.len(), 3, "{after:?}");
    assert!(after.values().all(|(_, complete)| *complete), "{after:?}");
    assert!(
        after["node2"].0 > members_before["node2"].0,
        "ids are never used again"
    );
    assert_eq!(
        (after["node1"], after["node3"]),
        (members_before["node1"], members_before["node3"])
    );
    let counts: Vec<u64> = cluster
        .nodes()
        .iter()
        .map(|node| node.status().chunks_count())
        .collect();
    assert!(
        counts[0] >= 50 && counts.iter().all(|count| *count == counts[0]),
        "{counts:?}"
    );
    assert_eq!(cluster.node(dead).status().voters(), 3);
    sh(&node(dead).mount, "sha256sum --quiet -c sums");
    // The Swarm no longer lists the dead machine, and has its quorum.
    let now = swarm_nodes(&dockers[0]);
    for (name, nodes) in &now {
        assert!(
            nodes.len() == 1 && nodes[0].ends_with("Ready Reachable"),
            "{name}: {nodes:?}"
        );
    }
    assert_eq!(now.len(), 3);
    assert_ne!(now["node2"], before["node2"]);
    assert_eq!(
        (&now["node1"], &now["node3"]),
        (&before["node1"], &before["node3"])
    );
    assert!(
        fs::read_to_string(config(dead))
            .unwrap()
            .contains("10.77.0.100/24")
    );
    // So any one of the three may fail again.
    cluster.node(0).kill9();
    sh(
        &node(dead).mount,
        "sha256sum --quiet -c sums; echo more >more; sync more",
    );
}

/// Starts Docker on all hosts of a cluster.
fn docker_on_all(cluster: &Cluster) -> Vec<DockerHost> {
    // The first host builds the image for all.
    let mut dockers = vec![DockerHost::start(cluster, 0)];
    std::thread::scope(|scope| {
        let rest: Vec<_> = (1..cluster.nodes().len())
            .map(|index| scope.spawn(move || DockerHost::start(cluster, index)))
            .collect();
        dockers.extend(rest.into_iter().map(|host| host.join().unwrap()));
    });
    dockers
}

/// Runs `action` while asking a manager again and again for the Swarm's nodes. Returns the manager's answers,
/// too. A Swarm without a quorum does not answer, which fails the test.
fn ask_during<T>(
    manager: &DockerHost,
    action: impl FnOnce() -> T,
) -> (T, Vec<BTreeMap<String, Vec<String>>>) {
    let (watching, ended) = channel::<()>();
    std::thread::scope(|scope| {
        let watch = scope.spawn(move || {
            let mut answers = vec![swarm_nodes(manager)];
            while ended.recv_timeout(Duration::from_millis(200)) == Err(RecvTimeoutError::Timeout) {
                answers.push(swarm_nodes(manager));
            }
            answers
        });
        let outcome = action();
        drop(watching);
        (outcome, watch.join().unwrap())
    })
}

#[test]
fn a_blank_machine_takes_a_dead_workers_place() {
    // The five voters become managers. The sixth becomes a worker.
    let cluster = hosts("bootstrap_worker", 6, true);
    let mut dockers = docker_on_all(&cluster);
    let node = |index: usize| cluster.node(index);
    let peer = node(0).listen.clone();
    let begun = Instant::now();
    let first = ["--listen", "10.77.0.1", "--name", &node(0).name];
    let said = start_bootstrap(&cluster, 0, &first).end().ok();
    assert!(said.contains("making a Swarm"), "{said}");
    let options = |index: usize| {
        let token = node(0).token(&[]);
        ["--name", &node(index).name, "--peer", &peer, "--token", &token]
            .map(str::to_owned)
            .to_vec()
    };
    let runs: Vec<_> = (1..6).map(|index| (index, options(index))).collect();
    let said: Vec<String> = bootstrap_all(&cluster, &runs)
        .into_iter()
        .map(boot::Bootstrapped::ok)
        .collect();
    eprintln!("bootstrap: six machines: {:.1} s", begun.elapsed().as_secs_f64());
    roles::wait_for_managers(&cluster, &dockers[0], 5);
    let before = swarm_nodes(&dockers[0]);
    let is_worker = |name: &str| before[name].len() == 1 && before[name][0].ends_with(" Ready");
    let workers: Vec<usize> = (0..6).filter(|index| is_worker(&node(*index).name)).collect();
    let [dead] = workers[..] else {
        panic!("five manage, and one works: {before:?}")
    };
    let name = node(dead).name.clone();
    let role = "Swarm: this machine is a worker";
    assert!(said[dead - 1].contains(role), "{}", said[dead - 1]);
    let managers: BTreeMap<_, _> = before.iter().filter(|(other, _)| **other != name).collect();
    assert_eq!(managers.len(), 5, "{before:?}");
    for (other, nodes) in &managers {
        assert!(
            nodes.len() == 1 && nodes[0].ends_with(" Ready Reachable"),
            "{other}: {nodes:?}"
        );
    }

    // Give the worker a service to run, and its share of the data.
    let script = "echo started >>/data/starts; sync /data/starts; exec sleep 100000";
    let mount = "type=volume,source=work,target=/data,volume-driver=bramble";
    let how = [
        "--detach",
        "--no-resolve-image",
        "--constraint",
        "node.role==worker",
    ];
    let service = ["--name", "work", "--mount", mount, IMAGE, "sh", "-euc", script];
    dockers[0].docker(&[&["service", "create"], &how[..], &service].concat());
    let starts = || read_or_empty(&node(0).path("volumes/work/starts"));
    wait_for("the service to run on the worker", PATIENCE, || {
        (starts().len() >= "started\n".len()).then_some(())
    });
    assert_eq!(starts(), "started\n");
    sh(
        &node(0).mount,
        "head -c 30000000 /dev/urandom >large; sync large; sha256sum large >sums; sync sums",
    );
    let clean = |what: &str| {
        wait_for(what, PATIENCE, || {
            let members = members(&cluster, 0);
            let complete = members.len() == 6 && members.values().all(|(_, complete)| *complete);
            let counts: Vec<u64> = cluster
                .nodes()
                .iter()
                .map(|node| node.status().chunks_count())
                .collect();
            // Each chunk is on three nodes. A node keeps a chunk that has moved away for half a minute.
            let copies: u64 = counts.iter().sum();
            (complete && copies >= 3 * 29 && copies.is_multiple_of(3)).then_some((members, counts))
        })
    };
    let (members_before, counts) = clean("all chunks to be on the nodes of their groups");
    assert!(counts[dead] > 0, "{counts:?}");

    // Destroy the worker. The Swarm's managers notice it, and so do the other nodes.
    dockers[dead].kill9();
    boot::destroy(&cluster, dead);
    dockers.remove(dead).wipe();
    dockers.insert(dead, DockerHost::start(&cluster, dead));
    let state = ["info", "--format", "{{.Swarm.LocalNodeState}}"];
    assert_eq!(dockers[dead].docker(&state), "inactive");
    let (old, _) = before[&name][0].split_once(' ').unwrap();
    wait_for("the Swarm to give the worker up", PATIENCE, || {
        (swarm_nodes(&dockers[0])[&name] == [format!("{old} Down")]).then_some(())
    });
    assert!(!members(&cluster, 0)[&name].1);
    assert_eq!(starts(), "started\n", "no other machine works");

    // Replace it by a blank machine with the same name. There are five managers, so it becomes a worker, too.
    let options = options(dead);
    let (end, answers) = ask_during(&dockers[0], || start_bootstrap(&cluster, dead, &options).end());
    eprintln!(
        "bootstrap: a blank machine took a dead worker's place: {:.1} s",
        end.took.as_secs_f64()
    );
    let said = end.ok();
    eprintln!("{said}");
    for words in [
        &format!("removing the dead {name} ({old}) from the Swarm"),
        role,
        "6 machines, 5 of them managers",
        "complete and clean",
    ] {
        assert!(said.contains(words), "it does not say {words:?}: {said}");
    }

    // The Swarm no longer lists the dead worker. The managers were the same all the time.
    let now = swarm_nodes(&dockers[0]);
    assert!(
        now[&name].len() == 1 && now[&name][0].ends_with(" Ready"),
        "{now:?}"
    );
    assert!(!now[&name][0].starts_with(old), "{now:?}");
    for answer in answers.iter().chain([&now]) {
        // A machine that is joining has no name for a moment.
        let (managing, rest): (Vec<_>, Vec<_>) =
            answer.iter().partition(|(other, _)| managers.contains_key(other));
        assert!(managing.into_iter().eq(managers.clone()), "{answer:?}");
        let rest: Vec<&String> = rest.into_iter().flat_map(|(_, nodes)| nodes).collect();
        assert!(rest.iter().all(|node| !node.ends_with("Reachable")), "{answer:?}");
        assert!(rest.len() <= 1, "the dead one was to go first: {answer:?}");
    }
    assert_eq!(now.len(), 6, "{now:?}");
    let removals = |index: usize| {
        let log = fs::read_to_string(&node(index).log).unwrap();
        let told = log
            .lines()
            .filter(|line| line.contains("removing a dead machine"));
        told.map(str::to_owned).collect::<Vec<_>>()
    };
    let removals: Vec<String> = (0..6).flat_map(removals).collect();
    assert!(removals.len() == 1 && removals[0].contains(old), "{removals:?}");

    // The service runs on the new worker, with its old data.
    wait_for("the service to run on the new worker", PATIENCE, || {
        (starts().len() >= "started\nstarted\n".len()).then_some(())
    });
    assert_eq!(starts(), "started\nstarted\n");
    let tasks = [
        "service",
        "ps",
        "--filter",
        "desired-state=running",
        "--format",
        "{{.Node}}",
        "work",
    ];
    assert_eq!(dockers[0].docker(&tasks), name);

    // Repeating it changes nothing.
    let said = start_bootstrap(&cluster, dead, &options).end().ok();
    assert!(
        said.contains("already") && said.contains(role) && !said.contains("removing"),
        "{said}"
    );
    assert_eq!(swarm_nodes(&dockers[0]), now);

    // `status` shows no problem: the old id is retired, and all chunks are where they belong.
    let (after, counts) = clean("all chunks to be on the nodes of their groups again");
    assert!(counts[dead] > 0, "{counts:?}");
    for (other, (id, _)) in &members_before {
        let is_new = after[other].0 > members_before.values().map(|(id, _)| *id).max().unwrap();
        assert!(
            is_new == (*other == name) && (is_new || after[other].0 == *id),
            "{after:?}"
        );
    }
    let status = node(dead).status();
    assert_eq!(status.voters(), 5);
    assert_eq!(status.0["warnings"], serde_json::json!([]));
    sh(&node(dead).mount, "sha256sum --quiet -c sums");
}

#[test]
fn bad_input_changes_nothing() {
    let cluster = hosts("bootstrap_bad", 3, false);
    let (first, second) = (cluster.node(0), cluster.node(1));
    let peer = first.listen.clone();
    start_bootstrap(&cluster, 0, &["--listen", "10.77.0.1", "--name", "a"])
        .end()
        .ok();
    let used = first.token(&[]);
    let good = first.token(&[]);
    let try_second = |options: &[&str]| start_bootstrap(&cluster, 1, options).end();

    // Names are checked before a disk is touched.
    for name in ["a/b", "..x/", "", "a b"] {
        try_second(&["--peer", &peer, "--token", &good, "--name", name]).refused(&["name", "not usable"]);
    }
    try_second(&["--peer", &peer, "--token", "BRAMBLE-1-old", "--name", "b"]).refused(&["not a join token"]);
    try_second(&["--name", "b"]).refused(&["--listen"]);
    try_second(&["--listen", "10.77.0.2", "--data", "none"]).refused(&["first node", "must keep data"]);
    try_second(&["--peer", &peer, "--token", &good, "--data", "none"]).refused(&["two other nodes"]);
    // No other node can take the name of a running one.
    try_second(&["--peer", &peer, "--token", &good, "--name", "a"])
        .refused(&["in use by a node that is running"]);
    assert!(!second.store.exists());

    // A token can be used once.
    let joined = start_bootstrap(&cluster, 1, &["--peer", &peer, "--token", &used, "--name", "b"])
        .end()
        .ok();
    assert!(joined.contains("b joined"), "{joined}");
    let third = cluster.node(2);
    start_bootstrap(&cluster, 2, &["--peer", &peer, "--token", &used, "--name", "c"])
        .end()
        .refused(&["token"]);
    assert!(!third.store.exists(), "a refused join left something");

    // An existing store with another name, address or cluster stays as it is.
    let identity = fs::read(second.store.join("identity")).unwrap();
    try_second(&["--name", "z"]).refused(&["name b, not z", "left alone"]);
    try_second(&["--listen", "10.77.0.9"]).refused(&["10.77.0.9", "left alone"]);
    let other = cluster::second(
        "bootstrap_bad_2",
        Options {
            nodes: 1,
            ..Options::default()
        },
    );
    let other_token = other.node(0).token(&[]);
    try_second(&["--peer", &peer, "--token", &other_token])
        .refused(&["another cluster than the token", "left alone"]);
    assert_eq!(fs::read(second.store.join("identity")).unwrap(), identity);
    try_second(&[]).ok();
}

#[test]
fn a_disk_with_data_is_refused_and_a_confirmed_one_is_used() {
    let cluster = hosts("bootstrap_disk", 1, false);
    let node = cluster.node(0);
    let dir = cluster.local_dir("disk");
    let image = dir.join("image");
    fs::File::create(&image).unwrap().set_len(256 << 20).unwrap();
    let device = bramble_hosts::device::attach_image(&cluster.janitor().process, &image).unwrap();
    cluster.janitor().add_mount(node.store.parent().unwrap());
    let fstab = dir.join("fstab").display().to_string();
    let base = ["--listen", "10.77.0.1", "--disk", &device, "--fstab", &fstab];
    let attempt = |options: &[&str]| start_bootstrap(&cluster, 0, &[&base[..], options].concat()).end();
    let sum = || sh(&dir, "sha256sum image");

    // A blank disk needs a confirmation, because it is a whole disk.
    let before = sum();
    attempt(&[]).refused(&[&device, "whole disk", "--yes-erase"]);
    // A disk with photos on it.
    let at = dir.join("photos");
    sh(
        &dir,
        &format!(
            "mkfs.ext4 -q -F -L PHOTOS {device}; mkdir {0}; mount {device} {0}; echo me >{0}/me.jpg",
            at.display()
        ),
    );
    cluster.janitor().add_mount(&at);
    attempt(&["--yes-erase", &device]).refused(&["in use", at.to_str().unwrap(), "left alone"]);
    sh(&dir, "umount photos");
    let with_photos = sum();
    assert_ne!(before, with_photos);
    attempt(&[]).refused(&[&device, "PHOTOS", "me.jpg", "Nothing was written"]);
    attempt(&["--yes-erase", "/dev/null"]).refused(&["nothing was written"]);
    attempt(&["--name", "a/b", "--yes-erase", &device]).refused(&["not usable"]);
    assert_eq!(sum(), with_photos, "the disk was written to");
    assert!(!Path::new(&fstab).exists() && !node.store.exists());

    // A confirmed disk is erased.
    let said = attempt(&["--yes-erase", &device]).ok();
    assert!(
        said.contains("making a filesystem") && said.contains("this node is ready"),
        "{said}"
    );
    assert!(
        said.contains(&format!("the store is on {device}\n")) && said.contains(" --disk DISK --token "),
        "{said}"
    );
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    assert!(mounts.contains(&format!("{device} {}", node.store.parent().unwrap().display())));
    sh(&node.mount, "echo kept >file; sync file");
    // After a reboot, nobody has mounted the disk. The command finds the store on it.
    node.stop();
    run("umount", [node.store.parent().unwrap()]);
    let said = attempt(&[]).ok();
    assert!(
        said.contains("holds a store") && said.contains("already"),
        "{said}"
    );
    assert_eq!(fs::read_to_string(node.path("file")).unwrap(), "kept\n");
    assert_eq!(fs::read_to_string(&fstab).unwrap().lines().count(), 1);
    attempt(&[]).ok();
}
