//! flock and fcntl locks across nodes.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bramble_tests::sys::{MappedFile, RangeLock, lock_range, try_lock_range};
use bramble_tests::{Cluster, Options, assert_in_time, brief_or_full, sh, wait_for_progress, wait_for_value};
use rustix::fs::{FlockOperation, flock};

/// Adds one to the number in a file. Without a lock, concurrent increments would be lost.
fn increment(file: &mut File) {
    let mut text = String::new();
    file.seek(SeekFrom::Start(0)).unwrap();
    file.read_to_string(&mut text).unwrap();
    let number: u64 = text.trim().parse().unwrap();
    file.seek(SeekFrom::Start(0)).unwrap();
    write!(file, "{}", number + 1).unwrap();
}

/// Lets three nodes count in one file, with a lock for each step.
fn count(cluster: &bramble_tests::SharedCluster, lock: fn(&File), unlock: fn(&File)) {
    let rounds = brief_or_full(60, 1000);
    fs::write(cluster.dir(0).join("count"), "0").unwrap();
    thread::scope(|scope| {
        for node in 0..3 {
            let dir = cluster.dir(node);
            scope.spawn(move || {
                let mut file = File::options()
                    .read(true)
                    .write(true)
                    .open(dir.join("count"))
                    .unwrap();
                for _ in 0..rounds {
                    lock(&file);
                    increment(&mut file);
                    unlock(&file);
                }
            });
        }
    });
    let text = fs::read_to_string(cluster.dir(1).join("count")).unwrap();
    assert_eq!(text, (3 * rounds).to_string());
}

#[test]
fn flock_excludes_across_nodes() {
    let cluster = Cluster::shared("flock");
    count(
        &cluster,
        |file| flock(file, FlockOperation::LockExclusive).unwrap(),
        |file| flock(file, FlockOperation::Unlock).unwrap(),
    );
}

#[test]
fn fcntl_locks_exclude_across_nodes() {
    let cluster = Cluster::shared("fcntl");
    count(
        &cluster,
        |file| lock_range(file, RangeLock::Write, 0, 0, true).unwrap(),
        |file| lock_range(file, RangeLock::Unlock, 0, 0, true).unwrap(),
    );
}

#[test]
fn byte_ranges_conflict_only_where_they_overlap() {
    let cluster = Cluster::shared("ranges");
    let [a, b] = [0, 1].map(|node| cluster.node(node).open("ranges/file"));
    let try_lock = |file: &File, kind, start, len| lock_range(file, kind, start, len, false).is_ok();
    assert!(try_lock(&a, RangeLock::Write, 100, 100));
    assert!(try_lock(&b, RangeLock::Write, 0, 100), "before");
    assert!(try_lock(&b, RangeLock::Write, 200, 0), "after");
    assert!(!try_lock(&b, RangeLock::Write, 199, 1), "the last byte");
    assert!(!try_lock(&b, RangeLock::Read, 100, 1), "the first byte");
    // Unlocking the middle splits the lock in two.
    assert!(try_lock(&a, RangeLock::Unlock, 140, 20));
    assert!(try_lock(&b, RangeLock::Write, 140, 20));
    assert!(!try_lock(&b, RangeLock::Write, 139, 1));
    assert!(!try_lock(&b, RangeLock::Write, 160, 1));
    // An exclusive lock becomes a shared one.
    assert!(try_lock(&a, RangeLock::Read, 100, 40));
    assert!(try_lock(&b, RangeLock::Read, 100, 40));
    assert!(!try_lock(&a, RangeLock::Write, 100, 40));
    // Closing any of a process's descriptors releases its locks.
    drop(a);
    assert!(try_lock(&b, RangeLock::Write, 0, 0));
}

#[test]
fn read_locks_go_with_the_last_descriptor_of_a_file_opened_for_reading_only() {
    let cluster = Cluster::shared("read_only");
    let writer = cluster.node(1).open("read_only/file");
    let try_write = || try_lock_range(&writer, RangeLock::Write, 0, 0);
    let reader = File::open(cluster.node(0).path("read_only/file")).unwrap();
    let copy = reader.try_clone().unwrap();
    lock_range(&reader, RangeLock::Read, 0, 10, false).unwrap();
    drop(reader);
    assert!(!try_write(), "a copy of the descriptor is still open");
    drop(copy);
    // The kernel does not wait for the daemon's reply to this close.
    wait_for_progress("the lock to be free", Duration::from_secs(10), || {
        try_write().then_some(())
    });
}

#[test]
fn flock_and_fcntl_do_not_conflict() {
    let cluster = Cluster::shared("families");
    let [a, b] = [0, 1].map(|node| cluster.node(node).open("families/file"));
    flock(&a, FlockOperation::NonBlockingLockExclusive).unwrap();
    lock_range(&b, RangeLock::Write, 0, 0, false).unwrap();
    assert!(flock(&b, FlockOperation::NonBlockingLockExclusive).is_err());
    assert!(lock_range(&a, RangeLock::Read, 0, 1, false).is_err());
}

#[test]
fn a_waiting_lock_wakes_when_the_holder_lets_go() {
    let cluster = Cluster::shared("wake");
    for release in ["unlock", "close"] {
        let [a, b] = [0, 1].map(|node| cluster.node(node).open("wake/file"));
        flock(&a, FlockOperation::LockExclusive).unwrap();
        let had = AtomicBool::new(false);
        thread::scope(|scope| {
            let waiter = scope.spawn(|| {
                flock(&b, FlockOperation::LockExclusive).unwrap();
                had.store(true, Ordering::Release);
            });
            thread::sleep(Duration::from_millis(500));
            assert!(!had.load(Ordering::Acquire), "two nodes have the lock");
            if release == "unlock" {
                flock(&a, FlockOperation::Unlock).unwrap();
            } else {
                drop(a);
            }
            waiter.join().unwrap();
        });
    }
}

#[test]
fn the_locks_of_a_killed_node_go_to_those_who_wait() {
    let cluster = Cluster::own("lock_holder_killed", Options::default());
    let victim = cluster.follower();
    let other = (victim + 1) % 3;
    let held = cluster.node(victim).open("file");
    flock(&held, FlockOperation::LockExclusive).unwrap();
    let ranges = cluster.node(victim).open("ranges");
    lock_range(&ranges, RangeLock::Write, 10, 10, false).unwrap();
    let waiting = cluster.node(other).open("file");
    let waiting_range = cluster.node(other).open("ranges");
    assert!(flock(&waiting, FlockOperation::NonBlockingLockExclusive).is_err());
    let had = AtomicBool::new(false);
    thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            flock(&waiting, FlockOperation::LockExclusive).unwrap();
            lock_range(&waiting_range, RangeLock::Write, 0, 0, true).unwrap();
            had.store(true, Ordering::Release);
        });
        thread::sleep(Duration::from_millis(500));
        assert!(!had.load(Ordering::Acquire));
        let killed = Instant::now();
        cluster.node(victim).kill9();
        waiter.join().unwrap();
        eprintln!(
            "the locks of a killed node were free after {:?}",
            killed.elapsed()
        );
    });
    drop(held);
    // The node restarts without its locks.
    cluster.start(victim);
    cluster.wait_healthy();
    let again = cluster.node(victim).open("file");
    assert!(flock(&again, FlockOperation::NonBlockingLockExclusive).is_err());
}

#[test]
fn fsync_fails_after_its_lock_is_lost_although_nothing_is_pending() {
    let cluster = Cluster::own("lost_lock", Options::default());
    let victim = cluster.follower();
    let [held, wanted] = [victim, (victim + 1) % 3].map(|node| cluster.node(node).open("file"));
    flock(&held, FlockOperation::LockExclusive).unwrap();
    held.sync_all().unwrap();
    cluster.node(victim).signal("STOP");
    flock(&wanted, FlockOperation::LockExclusive).unwrap();
    let synced = thread::spawn(move || held.sync_all());
    // The daemon finds this request before it learns of the end of its session.
    thread::sleep(Duration::from_millis(200));
    cluster.node(victim).signal("CONT");
    let error = synced.join().unwrap().expect_err("fsync has succeeded");
    assert!(bramble_tests::sys::is_fenced(&error), "{error}");
}

#[test]
fn a_waiting_lock_can_be_interrupted() {
    let cluster = Cluster::shared("interrupt");
    let held = cluster.node(0).open("interrupt/file");
    flock(&held, FlockOperation::LockExclusive).unwrap();
    let start = Instant::now();
    // `timeout` sends SIGTERM. flock(1) ends only if the signal interrupts its system call.
    let output = bramble_tests::run::try_run(
        "timeout",
        [
            "2".as_ref(),
            "flock".as_ref(),
            cluster.dir(1).join("file").as_os_str(),
            "true".as_ref(),
        ],
    );
    assert_eq!(output.status.code(), Some(124), "{output:?}");
    let took = start.elapsed();
    flock(&held, FlockOperation::Unlock).unwrap();
    let next = cluster.node(1).open("interrupt/file");
    flock(&next, FlockOperation::NonBlockingLockExclusive).expect("no lock is left of the interrupted one");
    assert_in_time!(took < Duration::from_secs(20), "flock ended after {took:?}");
}

#[test]
fn a_lock_is_free_after_its_close_while_mapped_pages_are_written() {
    const MAPPED_BYTES: usize = 8 << 20;
    const JOBS: u32 = 30;
    let cluster = Cluster::shared("closed_lock");
    let (dir, mapped) = (cluster.dir(0), cluster.node(0).open("closed_lock/mapped"));
    mapped.set_len(MAPPED_BYTES as u64).unwrap();
    fs::write(dir.join("job"), "").unwrap();
    let count_here = |writes| {
        let open = || {
            File::options()
                .read(true)
                .write(writes)
                .open(dir.join("job"))
                .unwrap()
        };
        let mut file = open();
        let refused = (0..JOBS).filter(|_| {
            thread::sleep(Duration::from_millis(10));
            // Opens before it closes. Otherwise the kernel reuses the lock owner's token, and the locks do not conflict.
            file = open();
            flock(&file, FlockOperation::NonBlockingLockExclusive).is_err()
        });
        refused.count()
    };
    let refusals = thread::scope(|scope| {
        let jobs = scope.spawn(|| {
            // One shell for all jobs, because each child of this process waits for the pages when it closes their file.
            let script =
                format!("for i in $(seq {JOBS}); do sleep 0.01; flock -n job true || echo refused; done");
            [
                sh(&dir, &script).lines().count(),
                count_here(false),
                count_here(true),
            ]
        });
        let mut pages = MappedFile::new(&mapped, MAPPED_BYTES, true).unwrap();
        while !jobs.is_finished() {
            // With gaps, so that each page is a request.
            (0..MAPPED_BYTES)
                .step_by(8192)
                .for_each(|at| pages.write(at, &[1]));
            pages.sync().unwrap();
        }
        jobs.join().unwrap()
    });
    assert_eq!(
        refusals, [0; 3],
        "after an exit, a reader's close, and a writer's close"
    );

    // The process that took this lock has ended, but the shell has the file open.
    let start = Instant::now();
    sh(&dir, "exec 9>job; flock 9; if flock -n job true; then exit 1; fi");
    let took = start.elapsed();
    assert_in_time!(took < Duration::from_secs(4), "the refusal took {took:?}");
}

#[test]
fn status_names_a_directory_that_two_nodes_have_locked() {
    let cluster = Cluster::own(
        "directory_locks",
        Options {
            parents: true,
            ..Options::default()
        },
    );
    let lock = |node: usize, name: &str, operation| {
        let path = cluster.node(node).path(name);
        fs::create_dir_all(&path).unwrap();
        let directory = File::open(path).unwrap();
        flock(&directory, operation).unwrap();
        directory
    };
    let expect_warnings = |expected: [usize; 4]| {
        wait_for_value("the warnings", Duration::from_secs(60), expected, || {
            let status = cluster.node(2).status_text();
            ["both", "mixed", "shared", "alone"].map(|name| status.matches(&format!("\"/{name}/\"")).count())
        });
    };
    let _alone = lock(0, "alone", FlockOperation::LockExclusive);
    let _shared = [0, 1].map(|node| lock(node, "shared", FlockOperation::LockShared));
    let [closed, _second] = [0, 1].map(|node| lock(node, "both", FlockOperation::LockExclusive));
    let unlocked = lock(0, "mixed", FlockOperation::LockShared);
    let _writer = lock(1, "mixed", FlockOperation::LockExclusive);
    expect_warnings([2, 2, 0, 0]);

    // The next daemon must withdraw one lock of its predecessor, and find the other.
    drop(closed);
    cluster.node(0).crash();
    cluster.wait_healthy();
    expect_warnings([0, 2, 0, 0]);
    flock(&unlocked, FlockOperation::Unlock).unwrap();
    expect_warnings([0; 4]);
}
