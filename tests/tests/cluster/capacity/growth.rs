//! One program uses very many files or locks. The daemons must stay small, and other programs must not wait.
//!
//! Each test prints a table with `--nocapture`. `BRAMBLE_TEST_FILES`, `BRAMBLE_TEST_LOCKS` and
//! `BRAMBLE_TEST_OPEN_FILES` set the sizes.

mod chunks;
mod phases;

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bramble_tests::sys::{RangeLock, lock_range};
use bramble_tests::{Cluster, Node, assert_in_time, brief_or_full, full, sh, wait_for, wait_for_progress};
use rustix::process::{Resource, getrlimit};

use self::phases::Phases;

const DIR_FILES_MAX: usize = 1000;
/// A million creations or removals keep two cores busy. On slow ones, a listing beside them takes up to 0.7 seconds.
const BULK_LIST_TIME_MAX: Duration = Duration::from_secs(1);

fn size(variable: &str, brief: usize, full: usize) -> usize {
    std::env::var(variable).map_or(brief_or_full(brief, full), |text| text.parse().expect(variable))
}

/// Whether a test may need more than a few minutes.
fn is_large() -> bool {
    full() || std::env::var_os("BRAMBLE_TEST_FILES").is_some()
}

/// Writes `dir_files` files in each of the directories, and commits them.
fn write_files(phases: &Phases<'_>, node: &Node, dirs: Range<usize>, dir_files: usize, contents: &str) {
    for number in dirs {
        let dir = node.path(format!("tree/{number}"));
        fs::create_dir_all(&dir).unwrap();
        phases.shared_dir.store(number, Ordering::Relaxed);
        for file in 0..dir_files {
            fs::write(dir.join(format!("file{file}")), contents).unwrap();
        }
    }
    sh(&node.mount, "sync .");
}

/// Adds the sizes that `script` prints for the directories `$dirs`.
fn listed_bytes(node: &Node, dirs: Range<usize>, script: &str) -> usize {
    let script = format!("dirs=$(seq {} {}); {script}", dirs.start, dirs.end - 1);
    let sizes = sh(&node.path("tree"), &script);
    sizes.lines().map(|size| size.parse::<usize>().unwrap()).sum()
}

fn time_df(node: &Node, name: &str, outside_bytes_min: usize) {
    let began = Instant::now();
    let json = node.cli_ok(&["df", "--json"]);
    let time = began.elapsed();
    bramble_tests::figure::time(name, time);
    let report: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert!(
        report["files"][0]["bytes"].as_u64() >= Some(outside_bytes_min as u64),
        "{json}"
    );
    // The short version runs on busy machines.
    let has_all = (0..3).all(|index| report["devices"][index]["parts"].is_object());
    assert_in_time!(
        !is_large() || (has_all && time < Duration::from_secs(1)),
        "{time:?}: {json}"
    );
}

#[test]
fn many_files_are_created_listed_and_removed() {
    const FIND: &str = "find $dirs -type f -printf '%s\\n'";
    const LS: &str = "ls -l $dirs | awk '/^-/ { print $5 }'";
    let (first, second) = ("the first contents", "the contents after the change");
    let tenth_files = size("BRAMBLE_TEST_FILES", 400, 1_000_000).div_ceil(10);
    let tenth_dirs = tenth_files.div_ceil(DIR_FILES_MAX);
    let dir_files = tenth_files / tenth_dirs;
    let tenth_files = tenth_dirs * dir_files;
    let tenth = |index: usize| index * tenth_dirs..(index + 1) * tenth_dirs;
    let cluster = Cluster::own("growth_files", Phases::options());
    let phases = Phases::new(&cluster);
    let (node, other, away) = (cluster.node(0), cluster.node(1), cluster.node(2));

    let creation = format!("create {} files", 10 * tenth_files);
    phases.measure_with_list_limit(&creation, BULK_LIST_TIME_MAX, || {
        write_files(&phases, node, 0..10 * tenth_dirs, dir_files, first);
    });
    time_df(
        node,
        "`bramble df` with all files",
        10 * tenth_files * first.len(),
    );
    let listings = [
        ("`find -printf %s` of a tenth, same node", node, FIND),
        ("`ls -l` of a tenth, same node", node, LS),
        ("`find -printf %s` of a tenth, other node", other, FIND),
        ("`ls -l` of a tenth, other node", other, LS),
    ];
    // Each listing has its own tenth, so that it finds nothing that an earlier one has cached.
    for (index, (name, node, script)) in listings.into_iter().enumerate() {
        let bytes = phases.measure(name, || listed_bytes(node, tenth(index), script));
        assert_eq!(bytes, tenth_files * first.len(), "{name}");
    }

    away.stop();
    phases.measure("change a tenth while a node is away", || {
        write_files(&phases, node, tenth(4), dir_files, second);
    });
    let goal = node.status().applied_index();
    phases.measure("the node returns", || {
        cluster.start(2);
        wait_for_progress("the node to catch up", Duration::from_secs(300), || {
            (away.is_healthy() && away.try_status()?.applied_index() >= goal).then_some(())
        });
    });
    assert_eq!(listed_bytes(away, tenth(4), FIND), tenth_files * second.len());
    let changed = away.path(format!("tree/{}/file0", tenth(4).start));
    assert_eq!(fs::read_to_string(changed).unwrap(), second);

    phases.measure_with_list_limit("`rm -rf`", BULK_LIST_TIME_MAX, || {
        sh(&node.mount, "rm -rf tree; sync .")
    });
    assert!(!other.path("tree").exists());
    time_df(node, "`bramble df` after `rm -rf`", 0);
    phases.check_limits();
}

#[test]
fn one_file_has_many_locks() {
    let locks = i64::try_from(size("BRAMBLE_TEST_LOCKS", 300, 10_000)).unwrap();
    let cluster = Cluster::own("growth_locks", Phases::options());
    let phases = Phases::new(&cluster);
    let file = cluster.node(0).open("locked");
    // Adjacent locks would be joined.
    let set_every_second = |file: &File, kind, first: i64, count: i64| {
        for number in 0..count {
            lock_range(file, kind, first + 2 * number, 1, false).unwrap();
        }
    };

    phases.measure(&format!("take {locks} locks"), || {
        set_every_second(&file, RangeLock::Write, 0, locks)
    });
    let other = phases.measure("another node takes a tenth as many", || {
        let other = cluster.node(1).open("locked");
        set_every_second(&other, RangeLock::Write, 1, locks / 10);
        other
    });
    for start in [0, 2 * (locks - 1)] {
        let refused = lock_range(&other, RangeLock::Read, start, 1, false).unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(libc::EAGAIN));
    }
    lock_range(&other, RangeLock::Unlock, 0, 0, false).unwrap();
    phases.measure("release them one by one", || {
        set_every_second(&file, RangeLock::Unlock, 0, locks)
    });
    phases.measure("take them again", || {
        set_every_second(&file, RangeLock::Write, 0, locks)
    });
    phases.measure("close the file, and lock it on another node", || {
        drop(file);
        lock_range(&other, RangeLock::Write, 0, 0, false).unwrap();
    });
    phases.check_limits();
}

/// Starts a process that creates these files in `dir`. It keeps them open until its input ends.
fn hold_open(dir: &Path, files: Range<usize>) -> Child {
    let script = format!(
        "ulimit -n hard; for ((i = {}; i < {}; i++)); do exec {{fd}}<>file$i; done; echo open; read -r || true",
        files.start, files.end
    );
    let mut child = Command::new("bash")
        .args(["-ec", &script])
        .current_dir(dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    assert_eq!(line, "open\n");
    child
}

#[test]
fn many_files_are_open() {
    let files = size("BRAMBLE_TEST_OPEN_FILES", 400, 100_000);
    let descriptors_max = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    // The shell needs some descriptors for itself.
    let process_files = usize::try_from(descriptors_max.min(20_000)).unwrap() - 100;
    let cluster = Cluster::own("growth_open", Phases::options());
    let phases = Phases::new(&cluster);
    let node = cluster.node(0);
    let open_all = || -> Vec<Child> {
        let hold = |first| hold_open(&node.path("tree/0"), first..files.min(first + process_files));
        (0..files).step_by(process_files).map(hold).collect()
    };
    let close_all = |mut holders: Vec<Child>| {
        holders.iter_mut().for_each(|holder| drop(holder.stdin.take()));
        for mut holder in holders {
            assert!(holder.wait().unwrap().success());
        }
        // The kernel reports closed files in the background, in order. The last one here has a lock.
        sh(&node.mount, "flock last true; flock last true");
    };

    let holders = phases.measure(&format!("create {files} files and keep them open"), open_all);
    phases.measure("close them", || close_all(holders));
    let holders = phases.measure("open them again", open_all);
    let removed = phases.measure("remove them while they are open", || {
        sh(&node.mount, "find tree/0 -type f -delete -print | wc -l; sync .")
    });
    assert_eq!(removed.trim(), files.to_string());
    let used_inodes = || {
        let counts = rustix::fs::statvfs(&node.mount).unwrap();
        counts.f_files - counts.f_ffree
    };
    let with_orphans = used_inodes();
    phases.measure("close them, until half of them are freed", || {
        close_all(holders);
        // The probes create files meanwhile.
        wait_for("the files to be freed", Duration::from_secs(300), || {
            (used_inodes() + files as u64 / 2 < with_orphans).then_some(())
        });
    });
    phases.check_limits();
}
