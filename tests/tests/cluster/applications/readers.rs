//! Programs that only read a database cost no commits, use the kernel's cache, and let a writer in.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bramble_tests::sys::{RangeLock, lock_range};
use bramble_tests::{Cluster, Options, assert_in_time, sh, wait_for_ok};

use crate::posix::replicas::log_index;

#[test]
fn three_nodes_query_a_sqlite_file_without_log_entries() {
    let cluster = Cluster::own("sqlite_readers", Options::default());
    sh(
        &cluster.node(0).mount,
        "sqlite3 db 'create table t(x); insert into t values(7)'; cp /bin/true .; sync .",
    );
    let first = log_index(&cluster);
    thread::scope(|scope| {
        for node in cluster.nodes() {
            let script =
                "yes 'select x from t;' | head -n 500 | sqlite3 db; for n in $(seq 30); do ./true; done";
            scope.spawn(move || assert_eq!(sh(&node.mount, script), "7\n".repeat(500)));
        }
    });
    // The leader's own work can add a few.
    let entries = log_index(&cluster) - first;
    assert!(entries < 10, "{entries} log entries");
}

#[test]
fn short_readers_on_all_nodes_let_a_writer_in() {
    let cluster = Cluster::own("short_readers", Options::default());
    let writer = cluster.node(0).open("file");
    writer.sync_all().unwrap();
    let (first, stop) = (log_index(&cluster), &AtomicBool::new(false));
    let longest = thread::scope(|scope| {
        for node in cluster.nodes().iter().cycle().take(12) {
            let file = node.open("file");
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    file.lock_shared().unwrap();
                    thread::sleep(Duration::from_millis(1));
                    file.unlock().unwrap();
                    thread::sleep(Duration::from_millis(5));
                }
            });
        }
        let waits = (0..20).map(|_| {
            thread::sleep(Duration::from_millis(100));
            let began = Instant::now();
            writer
                .lock()
                .and_then(|()| writer.unlock())
                .map(|()| began.elapsed())
        });
        let waits: Result<Vec<_>, _> = waits.collect();
        stop.store(true, Ordering::Relaxed);
        waits.unwrap().into_iter().max().unwrap()
    });
    let entries = log_index(&cluster) - first;
    // A reader that waits for a processor holds its lock for longer.
    assert_in_time!(
        entries < 20 && longest < Duration::from_secs(2),
        "{entries} log entries, and a wait of {longest:?}"
    );
}

#[test]
fn a_read_only_descriptor_uses_the_kernels_cache_and_sees_all_writers() {
    const PAGES: u64 = 512;
    let cluster = Cluster::shared("warm_database");
    sh(
        &cluster.dir(0),
        &format!("head -c {} /dev/zero >db; sync db", PAGES * 4096),
    );
    let writer = |node| cluster.node(node).open("warm_database/db");
    let other = writer(1);
    let reader = File::open(cluster.dir(0).join("db")).unwrap();
    let sum = |file: &File| -> u64 {
        let mut page = [0; 4096];
        let firsts = (0..PAGES).map(|number| file.read_exact_at(&mut page, number * 4096).map(|()| page[0]));
        firsts.map(|first| u64::from(first.unwrap())).sum()
    };
    for round in 0..3 {
        wait_for_ok("a scan from the cache", Duration::from_secs(30), || {
            let before = cluster.node(0).io().read_calls;
            assert_eq!(sum(&reader), 2 * round);
            let requests = cluster.node(0).io().read_calls - before;
            if requests < PAGES / 10 {
                Ok(())
            } else {
                Err(format!("{requests} requests"))
            }
        });
        // While this node has a writer, the kernel asks for the attributes before each read.
        for (file, page) in [(&writer(0), 2 * round), (&other, 2 * round + 1)] {
            lock_range(file, RangeLock::Write, 0, 0, true).unwrap();
            file.write_all_at(&[1; 4096], page * 4096).unwrap();
            lock_range(file, RangeLock::Unlock, 0, 0, true).unwrap();
        }
    }
    assert_eq!([&reader, &writer(0), &other].map(sum), [6; 3]);
}
