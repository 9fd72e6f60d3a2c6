//! Leaders die and the power fails while snapshots are made, removed, cloned and restored.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bramble_tests::{Cluster, Node, Options, Seed, brief_or_full, outcome, sh, wait_for, wait_for_ok};
use rand::RngExt as _;
use serde_json::Value;

use super::{Changes, PATIENCE, check_files, fill, volume};

/// A copy of so many files takes several log entries.
const FILES: usize = 1000;

/// The commands of one turn. A restore brings back the files that the removal before it has deleted.
fn commands(turn: usize) -> [String; 6] {
    [
        format!("snapshot v s{turn}"),
        format!("clone v@s{turn} of-snapshot{turn}"),
        format!("clone v of-volume{turn}"),
        "rm v --force".into(),
        "restore v first --force".into(),
        format!("rm v@s{turn}"),
    ]
}

/// Runs commands until one fails or `stop` is set. Returns those that have succeeded.
fn administer(node: &Node, turn: usize, (done, stop): (&AtomicUsize, &AtomicBool)) -> Vec<String> {
    let mut confirmed = Vec::new();
    for command in (turn..).flat_map(commands) {
        let args: Vec<&str> = ["volume"].into_iter().chain(command.split(' ')).collect();
        if stop.load(Ordering::Relaxed) || !node.cli(&args).status.success() {
            break;
        }
        confirmed.push(command);
        done.fetch_add(1, Ordering::Relaxed);
    }
    confirmed
}

/// The paths of all volumes and snapshots.
fn trees(node: &Node) -> Vec<String> {
    let list: Value = serde_json::from_str(&volume(node, &["ls", "--json"])).unwrap();
    let volumes = list["volumes"].as_array().unwrap();
    let snapshots = volumes
        .iter()
        .flat_map(|volume| volume["snapshots"].as_array().unwrap());
    let all = volumes
        .iter()
        .chain(snapshots)
        .chain(list["left_over"].as_array().unwrap());
    all.map(|tree| tree["path"].as_str().unwrap().to_owned())
        .collect()
}

/// Checks that confirmed clones exist, and that whatever exists is whole. Then removes all but the first snapshot.
fn check_and_clear(node: &Node, confirmed: &[String]) {
    let paths = trees(node);
    for command in confirmed {
        match command.split(' ').collect::<Vec<_>>()[..] {
            ["clone", _, name] => assert!(paths.contains(&format!("volumes/{name}")), "{command}: {paths:?}"),
            ["rm", name] => assert!(
                !paths.contains(&format!(".snapshots/{}", name.replace('@', "/"))),
                "{command}"
            ),
            _ => {}
        }
    }
    if let Some(name) = confirmed.last().and_then(|last| last.strip_prefix("snapshot v ")) {
        assert!(
            paths.contains(&format!(".snapshots/v/{name}")),
            "{name}: {paths:?}"
        );
    }
    for path in &paths {
        let root = node.path(path);
        assert_eq!(
            sh(&root, "find . -type f | wc -l").trim(),
            FILES.to_string(),
            "{path}"
        );
        check_files(&root, &Changes::new(), (0..FILES).step_by(brief_or_full(50, 1)));
    }
    let remove = |path: &String| {
        let name = path.split_once('/').unwrap().1.replace('/', "@");
        // A snapshot stays until the cluster has dropped an interrupted copy of it.
        wait_for_ok(&format!("the removal of {name}"), PATIENCE, || {
            outcome(&node.cli(&["volume", "rm", &name, "--force"]))
        });
    };
    // The removal of a volume leaves a snapshot.
    for _ in 0..2 {
        trees(node)
            .iter()
            .filter(|path| !path.ends_with("/first"))
            .for_each(remove);
    }
}

#[test]
fn no_fault_leaves_half_a_volume_or_a_copy_that_stays() {
    let options = Options {
        device_mib: Some(1024),
        ..Options::default()
    };
    let cluster = Cluster::own("snapshot_faults", options);
    let (mut seed, nodes) = (Seed::new(), cluster.nodes());
    volume(&nodes[0], &["create", "v"]);
    fill(&nodes[0].path("volumes/v"), FILES);
    volume(&nodes[0], &["snapshot", "v", "first"]);
    for round in 0..brief_or_full(3, 36) {
        volume(&nodes[0], &["restore", "v", "first", "--force"]);
        let leader = cluster.leader();
        let (fault, administrator) = [
            ("power cut", 0),
            ("leader killed", 1),
            ("leader killed with its command", 0),
        ][round % 3];
        let node = &nodes[(leader + administrator) % 3];
        let (done, stop) = (AtomicUsize::new(0), AtomicBool::new(false));
        let confirmed = std::thread::scope(|scope| {
            let commands = scope.spawn(|| administer(node, 1000 * round, (&done, &stop)));
            let (goal, delay_ms) = (seed.random_range(0..8), seed.random_range(0..80));
            while done.load(Ordering::Relaxed) < goal && !commands.is_finished() {
                std::thread::sleep(Duration::from_millis(1));
            }
            std::thread::sleep(Duration::from_millis(delay_ms));
            assert!(!commands.is_finished(), "a command failed before the fault");
            let stopper = StopOnDrop(&stop);
            if fault == "power cut" {
                cluster.cut_power();
            } else {
                nodes[leader].kill9();
            }
            drop(stopper);
            commands.join().unwrap()
        });
        eprintln!("round {round}: {fault} after {:?}", confirmed.last());
        (0..3)
            .filter(|index| !nodes[*index].is_started())
            .for_each(|index| cluster.start(index));
        cluster.wait_healthy();
        check_and_clear(&nodes[(leader + 2) % 3], &confirmed);
    }
    volume(&nodes[0], &["rm", "v@first"]);
    // The root directory, `volumes` and `.snapshots` stay.
    wait_for("all inodes to be free", PATIENCE, || {
        (nodes[0].status().number("/cluster/inodes") == 3).then_some(())
    });
}

/// Ends the commands, also if the fault cannot be made.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
