//! A recursive watcher keeps a mirror from events alone, while all nodes make random calls.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use bramble_tests::mirror::{MIRROR_COMMAND, MirrorNodes, MirrorProcess, MirrorRun, serve_mirror};
use bramble_tests::{Cluster, Options, Seed, brief_or_full, sh};

pub(crate) struct MirrorCluster<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) kills_daemons: bool,
}

impl MirrorNodes for MirrorCluster<'_> {
    fn mount(&self, node: usize) -> PathBuf {
        self.cluster.node(node).mount.clone()
    }

    fn volume(&self, node: usize, args: &str) -> bool {
        let args: Vec<_> = ["volume"].into_iter().chain(args.split(' ')).collect();
        self.cluster.node(node).cli(&args).status.success()
    }

    fn disturb(&self, node: usize) {
        if self.kills_daemons {
            self.cluster.node(node).wait_healthy();
            self.cluster.node(node).crash();
        }
    }
}

struct LocalDisk<'a>(&'a Path);

impl MirrorNodes for LocalDisk<'_> {
    fn mount(&self, _node: usize) -> PathBuf {
        self.0.to_owned()
    }

    fn volume(&self, _node: usize, _args: &str) -> bool {
        false
    }
}

fn check_seeds(nodes: &dyn MirrorNodes, seeds: impl Iterator<Item = u64>) {
    let mut child = Command::new("sh")
        .args(["-c", MIRROR_COMMAND])
        .env("tests", std::env::current_exe().unwrap())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut watcher = MirrorProcess::connect(child.stdin.take().unwrap(), child.stdout.take().unwrap());
    for seed in seeds {
        MirrorRun {
            nodes,
            watcher: &mut watcher,
            patience: Duration::from_secs(40),
            seed,
        }
        .check();
    }
    drop(watcher);
    assert!(child.wait().unwrap().success());
}

#[test]
#[ignore = "not a test: the tests below start it as a process of its own"]
fn watcher_process() {
    if std::env::var_os("tests").is_some() {
        serve_mirror();
    }
}

#[test]
fn the_watcher_is_right_on_ext4() {
    let janitor = bramble_tests::janitor::Janitor::new(Options::default().limit);
    let disk = janitor.dir().join("disk");
    janitor.add_mount(&disk);
    sh(
        janitor.dir(),
        "mkdir disk; mkfs.ext4 -q -I 256 image 128M; mount -o loop image disk",
    );
    check_seeds(
        &LocalDisk(&disk),
        (Seed::new().value..).take(brief_or_full(1, 40)),
    );
}

#[test]
fn a_mirror_follows_all_nodes() {
    let cluster = &Cluster::own("mirror", Options::default());
    check_seeds(
        &MirrorCluster {
            cluster,
            kills_daemons: false,
        },
        (Seed::new().value..).take(brief_or_full(2, 40)),
    );
}

#[test]
fn a_mirror_follows_while_daemons_are_killed() {
    for seed in (Seed::new().value..).take(brief_or_full(1, 10)) {
        // A parent gives a daemon up that dies again and again.
        let cluster = &Cluster::own(
            "mirror_kills",
            Options {
                parents: true,
                ..Options::default()
            },
        );
        check_seeds(
            &MirrorCluster {
                cluster,
                kills_daemons: true,
            },
            seed..=seed,
        );
    }
}
