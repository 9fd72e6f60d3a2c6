//! A daemon ends, and another one continues its mount. Programs notice a pause, and nothing else.

pub(crate) mod handover;

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bramble_tests::sys::{MappedFile, RangeLock, lock_range};
use bramble_tests::{Cluster, Node, Options, assert_in_time, brief_or_full, wait_for_progress};

/// Programs may have to wait this long for the next daemon, on a busy machine.
const PAUSE_MAX: Duration = Duration::from_secs(20);
const PATIENCE: Duration = Duration::from_secs(60);
const PAGE: usize = 4096;

/// A program that uses everything that a daemon keeps for it: open files, a working file without a name, locks, a
/// mapping, and changes that nobody has synced. It fails if a call fails, or if it sees anything that it did not write.
pub(crate) struct Tenant {
    name: String,
    steps: Arc<AtomicU64>,
    longest_ms: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<u64>,
}

impl Tenant {
    pub(crate) fn start(node: &Node, name: &str) -> Self {
        let (steps, longest_ms) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        let stop = Arc::<AtomicBool>::default();
        let dir = node.path(name);
        fs::create_dir(&dir).unwrap();
        let shared = (Arc::clone(&steps), Arc::clone(&longest_ms), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            let (steps, longest_ms, stop) = shared;
            let open = |name: &str| {
                let mut options = OpenOptions::new();
                options.read(true).write(true).create(true).truncate(false);
                options.open(dir.join(name)).unwrap()
            };
            let held = open("held");
            held.set_len(4 * PAGE as u64).unwrap();
            held.lock().unwrap();
            let mut mapped = MappedFile::new(&held, 4 * PAGE, true).unwrap();
            let ranges = open("ranges");
            lock_range(&ranges, RangeLock::Write, 10, 5, false).unwrap();
            let unnamed = open("unnamed");
            fs::remove_file(dir.join("unnamed")).unwrap();
            let mut log = OpenOptions::new()
                .append(true)
                .create(true)
                .open(dir.join("log"))
                .unwrap();
            let mut step = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                let began = Instant::now();
                let record = format!("{step:015}\n");
                log.write_all(record.as_bytes()).unwrap();
                held.write_all_at(record.as_bytes(), 0).unwrap();
                mapped.write(2 * PAGE, record.as_bytes());
                unnamed.write_all_at(record.as_bytes(), 16 * (step % 64)).unwrap();
                let mut found = [0; 16];
                unnamed.read_exact_at(&mut found, 16 * (step % 64)).unwrap();
                assert_eq!(found, record.as_bytes());
                // A new file takes the place of the last one, as editors do it.
                fs::write(dir.join("new"), &record).unwrap();
                fs::rename(dir.join("new"), dir.join("current")).unwrap();
                File::create_new(dir.join(format!("name-{step}"))).unwrap();
                if step >= 50 {
                    fs::remove_file(dir.join(format!("name-{}", step - 50))).unwrap();
                }
                if step.is_multiple_of(25) {
                    log.sync_data().unwrap();
                }
                step += 1;
                steps.store(step, Ordering::Release);
                let ms = u64::try_from(began.elapsed().as_millis()).unwrap();
                longest_ms.fetch_max(ms, Ordering::Relaxed);
            }
            mapped.sync().unwrap();
            step
        });
        Self {
            name: name.to_owned(),
            steps,
            longest_ms,
            stop,
            thread,
        }
    }

    pub(crate) fn wait_steps(&self, more: u64) {
        let goal = self.steps.load(Ordering::Acquire) + more;
        wait_for_progress(&format!("{} to continue", self.name), PATIENCE, || {
            assert!(!self.thread.is_finished(), "{} has failed", self.name);
            (self.steps.load(Ordering::Acquire) >= goal).then_some(())
        });
    }

    pub(crate) fn longest(&self) -> Duration {
        Duration::from_millis(self.longest_ms.load(Ordering::Relaxed))
    }

    /// Ends the program, and checks on `node` that everything is there that it has done.
    pub(crate) fn end(self, nodes: &[Node]) {
        self.stop.store(true, Ordering::Relaxed);
        let steps = self.thread.join().unwrap();
        let expected: String = (0..steps).map(|step| format!("{step:015}\n")).collect();
        let last = format!("{:015}\n", steps - 1);
        for node in nodes {
            let dir = node.path(&self.name);
            assert!(
                fs::read_to_string(dir.join("log")).unwrap() == expected,
                "{}",
                node.name
            );
            assert_eq!(fs::read_to_string(dir.join("current")).unwrap(), last);
            let held = fs::read(dir.join("held")).unwrap();
            assert_eq!(held[..16], *last.as_bytes());
            assert_eq!(held[2 * PAGE..2 * PAGE + 16], *last.as_bytes());
            let names: BTreeSet<String> = fs::read_dir(&dir)
                .unwrap()
                .map(|entry| entry.unwrap().file_name().into_string().unwrap())
                .filter(|name| name.starts_with("name-"))
                .collect();
            let left = (steps.saturating_sub(50)..steps).map(|step| format!("name-{step}"));
            assert_eq!(names, left.collect());
        }
    }

    /// Checks the files of all tenants, and then their pauses.
    pub(crate) fn end_all(tenants: impl IntoIterator<Item = Self>, nodes: &[Node], pause_max: Duration) {
        let mut longest = Duration::ZERO;
        for tenant in tenants {
            longest = longest.max(tenant.longest());
            tenant.end(nodes);
        }
        assert_in_time!(longest < pause_max, "a tenant waited {longest:?}");
    }
}

/// Checks from another node that the program still has its locks.
fn check_locks(node: &Node, name: &str) {
    let held = node.open(&format!("{name}/held"));
    assert!(matches!(held.try_lock(), Err(TryLockError::WouldBlock)));
    let ranges = node.open(&format!("{name}/ranges"));
    assert!(lock_range(&ranges, RangeLock::Read, 12, 1, false).is_err());
}

#[test]
fn programs_go_on_when_a_daemon_crashes_or_restarts() {
    let options = Options {
        parents: true,
        ..Options::default()
    };
    let cluster = Cluster::own("successors", options);
    let tenants: Vec<_> = cluster
        .nodes()
        .iter()
        .flat_map(|node| (0..2).map(|number| Tenant::start(node, &format!("{}-{number}", node.name))))
        .collect();
    for round in 0..brief_or_full(6, 60) {
        tenants.iter().for_each(|tenant| tenant.wait_steps(20));
        let node = cluster.node(round % 3);
        let (leads, what) = (
            cluster.leader() == round % 3,
            if round % 2 == 0 { "crash" } else { "restart" },
        );
        let before = node.pid();
        let after = if round % 2 == 0 {
            node.crash()
        } else {
            node.restart()
        };
        assert_ne!(before, after);
        tenants.iter().for_each(|tenant| tenant.wait_steps(20));
        check_locks(cluster.node((round + 1) % 3), &format!("{}-0", node.name));
        let longest = tenants.iter().map(Tenant::longest).max().unwrap();
        eprintln!(
            "{what} of {} (leader: {leads}): longest pause so far {longest:?}",
            node.name
        );
    }

    for node in cluster.nodes() {
        assert!(
            !node.log_contains("have lost their file locks"),
            "{}",
            node.log_tail()
        );
    }
    Tenant::end_all(tenants, cluster.nodes(), PAUSE_MAX);
}
