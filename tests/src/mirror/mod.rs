//! The property of inotify across nodes: a recursive watcher can keep a mirror of a tree from events alone.
//!
//! A run has the watched directory `in`, and `out` beside it. The watcher is a process with its own mounts, like a container.

mod calls;
mod process;
mod tree;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use self::calls::TreeCall;
use self::process::MirrorRequest;
pub use self::process::{MIRROR_COMMAND, MirrorProcess, serve_mirror};
use self::tree::{TreeItem, TreeItems, read_tree};
use crate::wait_for_ok;

const BURST_CALLS: usize = 80;

/// The nodes of a run. The watcher is on node 2.
pub trait MirrorNodes {
    /// The mount of a node, as programs on that node see it.
    fn mount(&self, node: usize) -> PathBuf;

    /// Runs `bramble volume`. Returns whether the command has succeeded.
    fn volume(&self, node: usize, args: &str) -> bool;

    /// Called once in each burst of calls.
    fn disturb(&self, _node: usize) {}
}

pub struct MirrorRun<'a> {
    pub nodes: &'a dyn MirrorNodes,
    pub watcher: &'a mut MirrorProcess,
    pub patience: Duration,
    pub seed: u64,
}

impl MirrorRun<'_> {
    /// # Panics
    /// If the mirror differs from the tree, or a mount or working directory has lost its place.
    pub fn check(mut self) {
        eprintln!("mirror: BRAMBLE_TEST_SEED={}", self.seed);
        let rng = &mut StdRng::seed_from_u64(self.seed);
        for name in ["in", "out"] {
            fs::create_dir_all(self.top(0).join(name)).unwrap();
        }
        self.watcher.ask(&MirrorRequest::Watch(self.top(2)));
        for _ in 0..2 {
            self.burst(rng, 3);
            self.compare();
        }

        let tree = read_tree(&self.top(0));
        let directories: Vec<_> = tree
            .keys()
            .filter(|path| tree[*path] == TreeItem::Directory)
            .collect();
        let pins = ["pin-mount1", "pin-mount2", "pin-mount3", "pin-cwd1", "pin-cwd2"]
            .map(|name| directories.choose(rng).unwrap().join(name));
        // Known defect: a program's own lookup of an old name can drop a mount (docs/SEMANTICS.md). So the watcher only
        // collects its events for now.
        self.watcher.ask(&MirrorRequest::PinAndPause(pins.into()));
        self.burst(rng, 2);
        self.check_pins("end1");
        self.watcher.ask(&MirrorRequest::Resume);
        self.compare();
        self.check_pins("end2");
    }

    fn top(&self, node: usize) -> PathBuf {
        self.nodes.mount(node).join(self.seed.to_string())
    }

    /// Makes calls on the first `nodes` nodes. They come in series, so that several commit together.
    fn burst(&mut self, rng: &mut StdRng, nodes: usize) {
        let (mut node, mut done, disturbance) = (0, 0, rng.random_range(0..BURST_CALLS));
        for number in 0..BURST_CALLS {
            if number == disturbance {
                self.nodes.disturb(rng.random_range(0..6).min(2));
            }
            if rng.random_ratio(1, 4) {
                node = rng.random_range(0..nodes);
            }
            if rng.random_ratio(1, 16) {
                std::thread::sleep(Duration::from_millis(rng.random_range(0..300)));
            }
            let call = TreeCall(rng.random());
            let outcome = if nodes == 3 && rng.random_ratio(1, 10) {
                self.volume_command(rng, node)
            } else if node == 2 {
                self.watcher.ask(&MirrorRequest::Call(call)).call
            } else {
                call.make(&self.top(node))
            };
            if let Some(outcome) = outcome {
                done += 1;
                self.watcher.history.push(format!("node {node}: {outcome}"));
            }
        }
        assert!(done > BURST_CALLS / 8, "only {done} calls have succeeded");
    }

    fn volume_command(&self, rng: &mut StdRng, node: usize) -> Option<String> {
        let (seed, snapshot) = (self.seed, rng.random_range(0..2));
        let commands = [
            format!("create v{seed} --path {seed}/in/v"),
            format!("snapshot v{seed}@s{snapshot}"),
            format!("restore v{seed}@s{snapshot}"),
            format!("clone v{seed} w{seed} --path {seed}/in/w"),
            format!("rm w{seed}"),
        ];
        // The first one that is possible.
        let mut commands = commands.iter().cycle().skip(rng.random_range(1..5)).take(5);
        commands.find(|args| self.nodes.volume(node, args)).cloned()
    }

    fn compare(&mut self) {
        let mut tree = read_tree(&self.top(0));
        tree.retain(|path, _| path.starts_with("in"));
        wait_for_ok("the mirror to equal the tree", self.patience, || {
            std::thread::sleep(Duration::from_millis(200));
            let state = self.watcher.ask(&MirrorRequest::State);
            let only = |one: &TreeItems, other: &TreeItems| {
                format!(
                    "{:?}",
                    Vec::from_iter(one.iter().filter(|(path, item)| other.get(*path) != Some(item)))
                )
            };
            // A late event can spoil a mirror that was right.
            if state.is_quiet && state.mirror == tree {
                return Ok(());
            }
            Err(format!(
                "tree: {}, mirror: {}",
                only(&tree, &state.mirror),
                only(&state.mirror, &tree)
            ))
        });
    }

    /// The event of a new file shows that the watcher's node has replayed the earlier changes.
    fn check_pins(&mut self, marker: &str) {
        let tree = read_tree(&self.top(0));
        let expected: Vec<_> = tree
            .keys()
            .filter(|path| is_pin(path))
            .map(|path| self.top(2).join(path))
            .collect();
        fs::write(self.top(0).join("in").join(marker), "").unwrap();
        wait_for_ok(
            "mounts and working directories to be in their places",
            self.patience,
            || {
                std::thread::sleep(Duration::from_millis(100));
                let pins = self.watcher.ask(&MirrorRequest::State).pins;
                if pins == expected && self.watcher.history.iter().any(|event| event.contains(marker)) {
                    return Ok(());
                }
                Err(format!("{pins:?}, not {expected:?}"))
            },
        );
    }
}

/// Whether this directory is a mount point or a working directory.
fn is_pin(path: &Path) -> bool {
    path.to_str().unwrap().contains("/pin-")
}
