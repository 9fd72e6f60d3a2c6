//! The kernel answers from its cache for seconds, and still never shows an old state.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bramble_tests::run::{run, try_run};
use bramble_tests::{Cluster, Options, Seed, assert_in_time, brief_or_full, sh};
use rand::RngExt as _;
use rustix::fs::{Mode, OFlags};

const FILES: usize = 12;
/// A node may keep the kernel's answers for 4 s. A change that conflicts with them takes no longer.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(5);

/// Size and mode of a file after its `step`th change. `None` if it does not exist.
fn expected(step: u64) -> Option<(u64, u32)> {
    match step % 4 {
        0 => None,
        1 => Some((step, 0o644)),
        2 => Some((step - 1, 0o600)),
        _ => Some((step, 0o600)),
    }
}

fn change(path: &Path, step: u64) {
    match step % 4 {
        0 => fs::remove_file(path).unwrap(),
        1 => {
            let file = File::create(path).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
            file.set_len(step).unwrap();
        }
        2 => fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap(),
        _ => File::options()
            .write(true)
            .open(path)
            .unwrap()
            .set_len(step)
            .unwrap(),
    }
}

fn seen(path: &Path) -> Option<(u64, u32)> {
    let found = fs::metadata(path).ok()?;
    Some((found.len(), found.mode() & 0o777))
}

/// One node changes files in one directory, and threads on another node read them without pause.
#[test]
fn an_answer_is_never_older_than_its_question() {
    let cluster = Cluster::shared("answers");
    let (here, there) = (cluster.dir(0), cluster.dir(1));
    let mut seed = Seed::new();
    // For each file, twice the number of its changes. Odd while a change is on its way.
    let changes: [AtomicU64; FILES] = Default::default();
    let (ended, asked) = (AtomicBool::new(false), AtomicU64::new(0));
    let read_files = |seed: u64| {
        let mut place = usize::try_from(seed).unwrap();
        while !ended.load(Ordering::Relaxed) {
            place = (place * 5 + 1) % FILES;
            let before = changes[place].load(Ordering::SeqCst);
            let found = seen(&here.join(place.to_string()));
            let after = changes[place].load(Ordering::SeqCst);
            asked.fetch_add(1, Ordering::Relaxed);
            if before == after && before.is_multiple_of(2) {
                assert_eq!(
                    found,
                    expected(before / 2),
                    "file {place} after change {}",
                    before / 2
                );
            }
        }
    };
    let requests = cluster.node(0).io().read_calls;
    std::thread::scope(|scope| {
        let readers: Vec<_> = (0..2).map(|seed| scope.spawn(move || read_files(seed))).collect();
        for _ in 0..brief_or_full(80, 10_000) {
            // The longer nobody changes the directory, the longer the kernel may use an answer.
            std::thread::sleep(Duration::from_millis(seed.random_range(0..3_u64).pow(2) * 100));
            let place = seed.random_range(0..FILES);
            let step = changes[place].fetch_add(1, Ordering::SeqCst) / 2 + 1;
            change(&there.join(place.to_string()), step);
            changes[place].fetch_add(1, Ordering::SeqCst);
            if readers.iter().any(|reader| reader.is_finished()) {
                break;
            }
        }
        // The threads see the last state for a moment, too.
        std::thread::sleep(Duration::from_millis(100));
        ended.store(true, Ordering::Relaxed);
    });
    let requests = cluster.node(0).io().read_calls - requests;
    let asked = asked.into_inner();
    assert_in_time!(
        requests < asked,
        "{requests} requests for {asked} calls: the kernel cached nothing"
    );
}

/// The daemon reads each request with one call.
fn requests_of(cluster: &Cluster, node: usize, work: impl FnOnce()) -> u64 {
    let before = cluster.node(node).io().read_calls;
    work();
    cluster.node(node).io().read_calls - before
}

#[test]
fn the_target_of_a_link_costs_one_request_and_is_never_old() {
    const CALLS: u64 = 2000;
    let cluster = Cluster::shared("linked");
    let link = cluster.dir(0).join("current");
    // Older kernels cut a cached target at the link's size.
    for target in ["short", &"x".repeat(4095), "other"] {
        sh(&cluster.dir(1), &format!("ln -sfn {target} current"));
        assert_eq!(fs::symlink_metadata(&link).unwrap().len(), target.len() as u64);
        // This descriptor spares the lookups.
        let opened = rustix::fs::open(&link, OFlags::PATH | OFlags::NOFOLLOW, Mode::empty()).unwrap();
        let requests = requests_of(&cluster, 0, || {
            for _ in 0..CALLS {
                let read = rustix::fs::readlinkat(&opened, "", []).unwrap();
                assert_eq!(read.as_bytes(), target.as_bytes());
            }
        });
        assert_in_time!(requests < CALLS / 2, "{requests} requests");
    }
}

#[test]
fn a_first_walk_through_the_files_of_another_node_is_cached() {
    const FILES: u64 = 2000;
    let cluster = Cluster::shared("walked");
    let fill = format!(
        "for dir in $(seq {}); do mkdir $dir; (cd $dir; touch $(seq 50)); done; sync .",
        FILES / 50
    );
    sh(&cluster.dir(0), &fill);
    let requests = requests_of(&cluster, 1, || drop(sh(&cluster.dir(1), "du -s")));
    eprintln!("{requests} requests walk through {FILES} files");
    // Without the cache, each file costs three. A lost lease of an earlier test can cost a thousand.
    assert_in_time!(requests < 2 * FILES, "{requests} requests");
}

#[test]
fn a_later_walk_renews_the_names_by_the_directory() {
    const FILES: u64 = 2000;
    let cluster = Cluster::shared("walked_again");
    let fill = format!(
        "for dir in $(seq 20); do mkdir $dir; (cd $dir; touch $(seq 50)); done
         mkdir large; (cd large; touch $(seq {})); du -s",
        FILES / 2
    );
    sh(&cluster.dir(0), &fill);

    // No name stays in the kernel's cache for this long.
    std::thread::sleep(Duration::from_secs(5));
    let requests = requests_of(&cluster, 0, || drop(sh(&cluster.dir(0), "du -s")));
    eprintln!("{requests} requests walk through {FILES} files again");
    // If `du` waits for a core between a listing and its calls of stat, the listed names expire.
    assert_in_time!(requests < FILES / 5, "{requests} requests");
}

#[test]
fn nodes_that_take_turns_in_new_directories_do_not_wait_for_the_kernel() {
    let cluster = Cluster::shared("turns");
    let mut times = Vec::from_iter((0..21).map(|job| {
        let (begun, [here, there]) = (
            Instant::now(),
            [0, 1].map(|node| cluster.dir(node).join(job.to_string())),
        );
        fs::create_dir(&here).unwrap();
        fs::write(here.join("in"), "job").unwrap();
        fs::write(there.join("out"), fs::read(there.join("in")).unwrap()).unwrap();
        fs::remove_file(here.join("out")).unwrap();
        begun.elapsed()
    }));
    times.sort();
    // The recall of a cached answer takes 120 ms.
    assert_in_time!(times[10] < Duration::from_millis(120), "{times:?}");
}

#[test]
fn a_listing_brings_attributes_that_are_never_old() {
    const ENTRIES: u64 = 2000;
    let cluster = Cluster::shared("listed");
    let (here, there) = (cluster.dir(0), cluster.dir(1));
    for name in 0..ENTRIES {
        File::create(here.join(name.to_string())).unwrap();
    }
    let total_bytes = || -> u64 {
        let entries = fs::read_dir(&here).unwrap();
        // `metadata` would also ask for the birth time, which no listing has.
        entries
            .map(|entry| {
                rustix::fs::lstat(entry.unwrap().path())
                    .unwrap()
                    .st_size
                    .cast_unsigned()
            })
            .sum()
    };
    // The kernel may cache an entry for an eighth of this time.
    std::thread::sleep(Duration::from_secs(3));
    let requests = requests_of(&cluster, 0, || assert_eq!(total_bytes(), 0));
    eprintln!("{requests} requests list {ENTRIES} files with their attributes");

    fs::write(there.join("1999"), "four").unwrap();
    assert_eq!(seen(&here.join("1999")).unwrap().0, 4);
    fs::remove_file(there.join("1998")).unwrap();
    assert_eq!(seen(&here.join("1998")), None);
    assert_eq!(total_bytes(), 4);
    // Kernels that ask for one page at a time need 80.
    assert_in_time!(requests < ENTRIES / 4, "{requests} requests");
}

/// A filesystem on a directory of the tree, until this is dropped.
struct Tmpfs(PathBuf);

impl Tmpfs {
    fn mount(at: PathBuf) -> Self {
        run("mount", ["-t", "tmpfs", "tmpfs", at.to_str().unwrap()]);
        Self(at)
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        try_run("umount", ["-l", self.0.to_str().unwrap()]);
    }
}

/// After a long rest, the kernels of two nodes know the same directory. Both then change it at the same moment,
/// so each needs the other's lease while the kernel has locked the directory.
#[test]
fn two_nodes_change_a_directory_that_both_kernels_know() {
    let cluster = Cluster::shared("both_know");
    let dirs = [cluster.dir(0), cluster.dir(1)];
    for name in ["a", "b", "c"] {
        fs::create_dir(dirs[0].join(name)).unwrap();
    }
    // The node's notifications must not make the kernel unmount this filesystem.
    let mounted = Tmpfs::mount(dirs[0].join("a"));
    fs::write(mounted.0.join("inside"), b"").unwrap();
    for round in 0..brief_or_full(2, 20) {
        let rest = Instant::now();
        while rest.elapsed() < Duration::from_secs(8) {
            for dir in &dirs {
                for name in ["a", "b", "c", "missing"] {
                    let _ = fs::metadata(dir.join(name));
                }
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let make_files = |node: usize| {
            let times = (0..20).map(|count| {
                let began = Instant::now();
                fs::write(dirs[node].join(format!("{round}-{node}-{count}")), b"").unwrap();
                began.elapsed()
            });
            times.max().unwrap()
        };
        let longest = std::thread::scope(|scope| {
            let threads = [0, 1].map(|node| scope.spawn(move || make_files(node)));
            threads.map(|thread| thread.join().unwrap())
        });

        let count = |dir: &Path| fs::read_dir(dir).unwrap().count();
        assert_eq!(count(&dirs[0]), 3 + 40 * (round + 1));
        assert_eq!(count(&dirs[0]), count(&dirs[1]));
        assert!(
            mounted.0.join("inside").exists(),
            "the kernel unmounted a directory"
        );
        assert_in_time!(
            longest.iter().all(|time| *time < CHANGE_TIME_MAX),
            "the nodes made a file in {longest:?}"
        );
    }
}

/// When a node returns the lease of a directory, the kernel makes the sender of its notifications wait for programs
/// that change the directory. The daemon must end all the same when it is killed.
#[test]
fn a_daemon_ends_that_is_killed_while_its_kernel_waits() {
    let cluster = Cluster::own("killed_waiting", Options::default());
    let mut seed = Seed::new();
    fs::create_dir(cluster.node(0).path("dir")).unwrap();
    for round in 0..brief_or_full(3, 30) {
        let dirs = [0, 1].map(|node| cluster.node(node).path("dir"));
        // The longer nobody changes the directory, the longer the kernels may use its names.
        let rest = Instant::now();
        while rest.elapsed() < Duration::from_secs(6) {
            for dir in &dirs {
                let _ = fs::metadata(dir.join("missing"));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        let ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for (node, dir) in dirs.iter().enumerate() {
                let ended = &ended;
                scope.spawn(move || {
                    for count in 0.. {
                        if ended.load(Ordering::Relaxed) {
                            break;
                        }
                        let _ = fs::create_dir(dir.join(format!("{round}-{node}-{count}")));
                    }
                });
            }
            std::thread::sleep(Duration::from_millis(seed.random_range(1..200)));
            // Returns once the process has ended.
            cluster.node(0).kill9();
            ended.store(true, Ordering::Relaxed);
            cluster.start(0);
        });
        cluster.wait_healthy();
    }
}
