//! Volume commands do not disturb the databases in other volumes.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, RecvTimeoutError, TryRecvError, channel};
use std::time::{Duration, Instant};

use bramble_tests::{Cluster, Node, Options, Seed, assert_in_time, brief_or_full};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{DatabaseServer, MARIADB, PATIENCE, POSTGRESQL, longest_pause};

const VOLUMES_PER_NODE: usize = 2;
const REQUIRED_COMMANDS: [&str; 7] = [
    "create",
    "create --path",
    "quota",
    "snapshot",
    "clone",
    "restore",
    "rm",
];
/// A program may get these errors when its directory goes away, becomes a volume, or is full.
const EXPECTED_ERRNOS: [i32; 6] = [
    libc::ENOENT,
    libc::ESTALE,
    libc::EROFS,
    libc::EXDEV,
    libc::EEXIST,
    libc::EDQUOT,
];

#[derive(Clone, Copy)]
enum TreeState {
    Missing,
    Directory,
    Volume,
}

/// Runs commands on the volumes of one node. No other node runs commands on them, so each command must succeed.
struct Administrator<'a> {
    node: &'a Node,
    trees: [TreeState; VOLUMES_PER_NODE],
    has_snapshot: [bool; VOLUMES_PER_NODE],
    counts: &'a Mutex<BTreeMap<&'static str, u64>>,
}

fn volume_name(node: &Node, index: usize) -> String {
    format!("{}-{index}", node.name)
}

impl Administrator<'_> {
    fn step(&mut self, rng: &mut StdRng) {
        use TreeState::{Directory, Missing, Volume};
        let [index, source] = [(); 2].map(|()| rng.random_range(0..VOLUMES_PER_NODE));
        let (name, size_mib) = (volume_name(self.node, index), rng.random_range(1..20));
        let path = format!("volumes/{name}");
        let (kind, command, next) = match (self.trees[index], rng.random_range(0..4)) {
            (Missing, 0 | 1) => {
                fs::create_dir(self.node.path(path)).unwrap();
                self.trees[index] = Directory;
                return;
            }
            (Missing, 2) if self.has_snapshot[source] => (
                "clone",
                format!("clone {}@s {name}", volume_name(self.node, source)),
                Volume,
            ),
            (Missing, _) => ("create", format!("create {name}"), Volume),
            (Directory, 0 | 1) => ("quota", format!("quota {path} --size {size_mib}M"), Directory),
            (Directory, _) => ("create --path", format!("create {name} --path {path}"), Volume),
            (Volume, 0 | 1) => ("rm", format!("rm {name} --force --purge"), Missing),
            (Volume, 2) if self.has_snapshot[index] => {
                ("restore", format!("restore {name} s --force"), Volume)
            }
            (Volume, _) => {
                if std::mem::replace(&mut self.has_snapshot[index], true) {
                    self.run("rm of a snapshot", &format!("rm {name}@s"));
                }
                ("snapshot", format!("snapshot {name} s"), Volume)
            }
        };
        self.run(kind, &command);
        self.trees[index] = next;
    }

    fn run(&self, kind: &'static str, command: &str) {
        let _ = self.node.cli_ok(
            &["volume"]
                .into_iter()
                .chain(command.split(' '))
                .collect::<Vec<_>>(),
        );
        *self.counts.lock().unwrap().entry(kind).or_default() += 1;
    }
}

/// Changes a file in `volume`, without fsync. Each node has its own directories, so no recall commits the change early.
fn change(node: &Node, volume: &str, rng: &mut StdRng) -> io::Result<()> {
    let inside = node.path(format!("volumes/{volume}/{}", node.name));
    if !inside.exists() {
        fs::create_dir(&inside)?;
    }
    let [file, other, outside] =
        [&inside, &inside, &node.path(&node.name)].map(|dir| dir.join(rng.random_range(0..3).to_string()));
    File::options()
        .create(true)
        .append(true)
        .open(&file)?
        .write_all(&vec![1; rng.random_range(1..5000)])?;
    match rng.random_range(0..8) {
        0 => fs::set_permissions(file, Permissions::from_mode(0o600)),
        1 => fs::write(file, "short"),
        2 => fs::remove_file(file),
        3 => fs::rename(file, other),
        4 => fs::hard_link(file, other),
        5 => fs::rename(file, outside),
        6 => fs::rename(outside, file),
        _ => fs::hard_link(&file, outside).and_then(|()| fs::remove_file(file)),
    }
}

/// Pauses. Returns false once the sender is gone.
fn continues_after(running: &Receiver<()>, pause_ms: u64) -> bool {
    running.recv_timeout(Duration::from_millis(pause_ms)) == Err(RecvTimeoutError::Timeout)
}

/// Returns the number of successful changes.
fn change_all_volumes(cluster: &Cluster, node: &Node, mut rng: StdRng, running: &Receiver<()>) -> u64 {
    fs::create_dir(node.path(&node.name)).unwrap();
    let mut changes = 0;
    while continues_after(running, 5) {
        let volume = volume_name(
            cluster.node(rng.random_range(0..3)),
            rng.random_range(0..VOLUMES_PER_NODE),
        );
        match change(node, &volume, &mut rng) {
            Ok(()) => changes += 1,
            Err(error) => assert!(
                error
                    .raw_os_error()
                    .is_some_and(|errno| EXPECTED_ERRNOS.contains(&errno)),
                "{volume} on {}: {error}",
                node.name
            ),
        }
    }
    changes
}

/// Counts the transactions since the last call.
fn new_transactions<T>(server: &DatabaseServer, client: &Receiver<T>) -> usize {
    let next = || match client.try_recv() {
        Err(TryRecvError::Disconnected) => {
            panic!("the client of {} has got an error", server.database.product.name)
        }
        report => report.ok(),
    };
    std::iter::from_fn(next).count()
}

#[test]
fn no_client_sees_an_error_while_all_nodes_run_volume_commands() {
    let lasts = bramble_tests::duration_or(Duration::from_secs(brief_or_full(20, 600)));
    let cluster = Cluster::own(
        "volume_commands",
        Options {
            limit: Options::default().limit + lasts,
            ..Options::default()
        },
    );
    let (cluster, mut seed) = (&*cluster, Seed::new());
    let servers = std::thread::scope(|scope| {
        [(0, &POSTGRESQL), (1, &MARIADB)]
            .map(|(node, product)| {
                let _ =
                    cluster
                        .node(node)
                        .cli_ok(&["volume", "create", product.name, "--path", product.name]);
                scope.spawn(move || DatabaseServer::start(cluster, node, product))
            })
            .map(|starting| starting.join().unwrap())
    });
    fs::create_dir_all(cluster.node(0).path("volumes")).unwrap();
    let clients = servers.each_ref().map(DatabaseServer::connect);
    let (counts, mut transactions, start) = (Mutex::default(), [0; 2], Instant::now());
    let changes: Vec<u64> = std::thread::scope(|scope| {
        // The threads end when their senders are dropped, also after a panic.
        let (mut senders, mut administrators, mut programs) = (Vec::new(), Vec::new(), Vec::new());
        let mut for_thread = || {
            let (sender, running) = channel();
            senders.push(sender);
            (StdRng::from_rng(&mut *seed), running)
        };
        for node in cluster.nodes() {
            let (rng, running) = for_thread();
            programs.push(scope.spawn(move || change_all_volumes(cluster, node, rng, &running)));
            let (mut rng, running) = for_thread();
            let mut administrator = Administrator {
                node,
                trees: [TreeState::Missing; VOLUMES_PER_NODE],
                has_snapshot: [false; VOLUMES_PER_NODE],
                counts: &counts,
            };
            administrators.push(scope.spawn(move || {
                while continues_after(&running, rng.random_range(0..300)) {
                    administrator.step(&mut rng);
                }
            }));
        }
        let has_run_all = || {
            REQUIRED_COMMANDS
                .iter()
                .all(|kind| counts.lock().unwrap().contains_key(kind))
        };
        while (start.elapsed() < lasts || !has_run_all())
            && !administrators.iter().any(|thread| thread.is_finished())
            && !programs.iter().any(|thread| thread.is_finished())
        {
            std::thread::sleep(Duration::from_millis(100));
            for (index, count) in transactions.iter_mut().enumerate() {
                *count += new_transactions(&servers[index], &clients[index]);
            }
            assert_in_time!(start.elapsed() < lasts + PATIENCE, "too few commands: {counts:?}");
        }
        drop(senders);
        programs
            .into_iter()
            .map(|program| program.join().unwrap())
            .collect()
    });
    eprintln!(
        "in {:.0?}: {} transactions of PostgreSQL, {} of MariaDB; changes of each node: {changes:?}; commands: {:?}",
        start.elapsed(),
        transactions[0],
        transactions[1],
        counts.lock().unwrap()
    );
    // Only a later fsync would report a loss that the last commands have caused.
    for client in &clients {
        longest_pause(client);
    }
    for node in cluster.nodes() {
        File::open(&node.mount).unwrap().sync_all().unwrap();
    }
    assert_in_time!(
        !changes.contains(&0) && !transactions.contains(&0),
        "a program has made no progress"
    );
}
