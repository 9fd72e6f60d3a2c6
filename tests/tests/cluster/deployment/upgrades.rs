//! Another program is installed while the cluster works.

mod minimum_level;
mod mixed_raft;
pub(crate) mod old_stores;

use std::mem::discriminant;
use std::path::Path;
use std::time::{Duration, Instant};

use bramble_tests::installation::Installation;
use bramble_tests::installation::previous_program;
use bramble_tests::load::Worker;
use bramble_tests::run::{bramble, describe};
use bramble_tests::sys::{RangeLock, lock_range, try_lock_range};
use bramble_tests::{Cluster, Node, Options, assert_in_time, brief_or_full, run, sh, try_run, wait_for_ok};
use rustix::process::{Flock, FlockType};
use serde_json::Value;

use crate::data::backups;
use crate::failures::successors::Tenant;

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn programs_go_on_while_all_nodes_are_upgraded() {
    let installed = Installation::new(&bramble());
    let options = Options {
        program: Some(installed.path()),
        parents: true,
        ..Options::default()
    };
    let cluster = Cluster::own("upgrades", options);
    let nodes = cluster.nodes();
    let tenants: Vec<_> = nodes
        .iter()
        .map(|node| Tenant::start(node, &format!("tenant-{}", node.name)))
        .collect();
    tenants.iter().for_each(|tenant| tenant.wait_steps(50));
    let daemons = || -> Vec<u32> { nodes.iter().map(|node| node.pid()).collect() };
    let before = daemons();
    let said = nodes[0].cli_ok(&["upgrade"]);
    assert!(said.contains("nothing was changed"), "{said}");
    assert_eq!(daemons(), before);

    installed.install(&bramble());
    let said = nodes[0].cli_ok(&["upgrade"]);
    eprintln!("{said}");
    assert_eq!(said.matches("runs the new program").count(), 3, "{said}");
    assert!(said.contains("done: the cluster is complete"), "{said}");
    assert!(daemons().iter().zip(&before).all(|(now, before)| now != before));
    tenants.iter().for_each(|tenant| tenant.wait_steps(50));
    for tenant in tenants {
        eprintln!("longest pause: {:?}", tenant.longest());
        tenant.end(nodes);
    }

    // Without one of its nodes, the cluster is not upgraded.
    installed.install(&bramble());
    nodes[2].kill9();
    let refused = nodes[0].cli(&["upgrade"]);
    let why = describe(&refused);
    assert!(!refused.status.success() && why.contains("node3"), "{why}");
}

fn run_volume_command(node: &Node, command: &str) {
    let _ = node.cli_ok(
        &["volume"]
            .into_iter()
            .chain(command.split(' '))
            .collect::<Vec<_>>(),
    );
}

/// Runs each volume command on `administrator`, on files that all nodes have written.
fn check_volume_commands(nodes: &[Node], administrator: &Node, name: &str) {
    let volume = |command: &str| run_volume_command(administrator, &command.replace("NAME", name));
    let on_all = |script: &str| {
        for node in nodes {
            sh(&node.mount, &script.replace("NAME", name));
        }
    };
    volume("create NAME-new --size 5M");
    on_all(
        "mkdir -p NAME/site NAME/limited; echo a | tee -a NAME/site/file NAME/limited/file volumes/NAME-new/file",
    );
    volume("quota NAME/limited --size 1M");
    volume("create NAME --path NAME/site");
    volume("set NAME --size 2M");
    volume("snapshot NAME s");
    on_all("echo b >>NAME/site/file; test $(df -k --output=size NAME/limited | tail -n 1) = 1024");
    volume("clone NAME@s NAME-clone");
    volume("restore NAME s --force");
    on_all(
        "for dir in NAME/* volumes/NAME-new volumes/NAME-clone; do printf 'a\\na\\na\\n' | cmp - $dir/file; done",
    );
    for removed in [
        "NAME@s",
        "NAME --force --purge",
        "NAME-new --force",
        "NAME-clone --force",
    ] {
        volume(&format!("rm {removed}"));
    }
    on_all("test ! -e NAME/site; test ! -e volumes/NAME-clone");
    // A newer node has kept a snapshot of each removed volume.
    for kept in sh(
        &administrator.mount,
        &format!("find .snapshots -mindepth 2 -maxdepth 2 -path '*/{name}*'"),
    )
    .lines()
    {
        let snapshot = kept.trim_start_matches(".snapshots/").replace('/', "@");
        volume(&format!("rm {snapshot}"));
    }
}

/// Checks that `new` has each field of `old`, with the same type. Optional values and lists differ between nodes.
fn assert_keeps_fields(old: &Value, new: &Value, at: &str) {
    match (old, new) {
        (Value::Null, _) | (_, Value::Null) => {}
        (Value::Object(old), Value::Object(new)) => {
            for (name, value) in old {
                let at = format!("{at}/{name}");
                assert_keeps_fields(value, new.get(name).expect(&at), &at);
            }
        }
        (Value::Array(old), Value::Array(new)) => {
            for (old, new) in old.iter().zip(new) {
                assert_keeps_fields(old, new, at);
            }
        }
        _ => assert_eq!(discriminant(old), discriminant(new), "{at}"),
    }
}

/// Both releases judge the cluster alike, and each command line understands both daemons.
fn check_mixed_status(new: &Node, old: &Node) {
    let [of_old, of_new] = [old, new].map(|node| {
        wait_for_ok("only the versions to differ", PATIENCE, || {
            let status = node.status().0;
            let mut findings = status["findings"].as_array().unwrap().iter();
            let is_calm =
                findings.all(|finding| finding["name"] == "version_differs") && status["nodes_may_fail"] == 1;
            if is_calm {
                Ok(status)
            } else {
                Err(status["findings"].to_string())
            }
        })
    });
    assert_keeps_fields(&of_old, &of_new, "");
    for (program, node) in [(previous_program(), new), (bramble(), old)] {
        let store = node.store.to_str().unwrap();
        let said = describe(&try_run(&program, ["status", "--store", store]));
        assert!(said.contains("runs version"), "{said}");
        for command in ["df", "events", "volume ls", "drain --undo"] {
            run(&program, command.split(' ').chain(["--store", store]));
        }
    }
}

/// The backup by `worker` has the volume and the plain files, also those that their nodes have not synced.
fn check_nightly_backup(nodes: &[Node], worker: &Node, repository: &Path) {
    for node in nodes {
        sh(&node.mount, &format!("date +%s%N >nightly-{}", node.name));
    }

    backups::save_nightly(worker, repository);

    let checksum = |path: &str| sh(&worker.mount, &format!("cksum <{path}"));
    let plain = nodes.iter().map(|node| format!("nightly-{}", node.name));
    for path in plain.chain(["plain/old/large".into()]) {
        assert_eq!(
            backups::saved_checksum(repository, "/", &format!("/{path}")),
            checksum(&path),
            "{path}"
        );
    }
    assert_eq!(
        backups::saved_checksum(repository, "old", "/bramble-backup/data"),
        checksum("volumes/old/data")
    );
}

#[test]
#[ignore = "needs the program of the previous release in BRAMBLE_PREVIOUS"]
fn nodes_of_two_releases_work_together() {
    let installed = Installation::new(&previous_program());
    let options = Options {
        program: Some(installed.path()),
        ..Options::default()
    };
    let cluster = Cluster::own("releases", options);
    let nodes = cluster.nodes();
    old_stores::fill(&nodes[0], "old");
    let expected = old_stores::listing(&nodes[0]);
    let repository = backups::switch_on(&cluster, &nodes[0]);

    let mut workers = Worker::start_on_each(nodes, "load");
    installed.install(&bramble());
    for (index, node) in nodes.iter().enumerate() {
        let errors: Vec<u64> = workers.iter().map(Worker::errors).collect();
        node.stop();
        cluster.start(index);
        node.wait_healthy();
        // The programs of two releases share the work for a while.
        workers
            .iter()
            .for_each(|worker| worker.wait_progress(brief_or_full(30, 200), PATIENCE));
        for (other, worker) in workers.iter().enumerate().filter(|(other, _)| *other != index) {
            assert_eq!(worker.errors(), errors[other], "{}", nodes[other].name);
        }
        for (other, administrator) in nodes.iter().enumerate() {
            // A node with an old daemon also gets the old command line.
            installed.install(&if other > index {
                previous_program()
            } else {
                bramble()
            });
            check_volume_commands(nodes, administrator, &format!("mixed{index}-{other}"));
        }
        installed.install(&bramble());
        if index < 2 {
            check_mixed_status(node, &nodes[2]);
            // First the only new node makes the backup, and then the only old one.
            check_nightly_backup(nodes, &nodes[2 * index], &repository);
        }
        crate::applications::sqlite_wal::check_second_node_waits(
            &nodes[(index + 1) % 3],
            node,
            &format!("mixed{index}.db"),
        );
        for node in nodes {
            workers.iter().for_each(|worker| worker.check(&node.mount));
            assert_eq!(old_stores::listing(node), expected, "{}", node.name);
        }
    }
    workers.iter_mut().for_each(Worker::stop);
    old_stores::check_upgraded(&cluster, &expected, "old");
}

#[test]
#[ignore = "needs the program of the previous release in BRAMBLE_PREVIOUS"]
fn nodes_of_two_releases_share_locks() {
    let installed = Installation::new(&previous_program());
    let options = Options {
        program: Some(installed.path()),
        parents: true,
        ..Options::default()
    };
    let cluster = Cluster::own("mixed_locks", options);
    installed.install(&bramble());
    for node in &cluster.nodes()[..2] {
        node.restart();
        cluster.wait_healthy();
        // A new daemon keeps the leases of the last one until the kernel's cache has expired. That is no wait for a lock.
        std::fs::write(cluster.node(2).path("file"), b"text").unwrap();
        check_lock_handovers(cluster.nodes());
    }
}

/// Each kind of lock excludes, shows in `F_GETLK`, and wakes its waiter, between any two nodes.
fn check_lock_handovers(nodes: &[Node]) {
    let pairs = nodes
        .iter()
        .flat_map(|one| nodes.iter().map(move |other| [one, other]));
    for pair in pairs.filter(|[one, other]| one.name != other.name) {
        let [held, wanted] = pair.map(|node| node.open("file"));
        for (kind, conflicting) in [
            (RangeLock::Read, RangeLock::Write),
            (RangeLock::Write, RangeLock::Read),
        ] {
            assert!(try_lock_range(&held, kind, 0, 1));
            assert!(
                rustix::process::fcntl_getlk(&wanted, &Flock::from(FlockType::WriteLock))
                    .unwrap()
                    .is_some()
            );
            assert!(!try_lock_range(&wanted, conflicting, 0, 1));
            held.try_lock_shared().unwrap();
            assert!(wanted.try_lock().is_err());
            std::thread::scope(|scope| {
                let waiter =
                    scope.spawn(|| lock_range(&wanted, conflicting, 0, 1, true).and_then(|()| wanted.lock()));
                let began = Instant::now();
                for unlock in [&|| lock_range(&held, RangeLock::Unlock, 0, 0, false), &|| {
                    held.unlock()
                }] as [&dyn Fn() -> _; 2]
                {
                    std::thread::sleep(Duration::from_millis(200));
                    assert!(!waiter.is_finished());
                    unlock().unwrap();
                }
                waiter.join().unwrap().unwrap();
                assert_in_time!(began.elapsed() < Duration::from_secs(3), "the waiter woke late");
            });
            wanted.unlock().unwrap();
            assert!(try_lock_range(&wanted, RangeLock::Unlock, 0, 0));
        }
    }
}
