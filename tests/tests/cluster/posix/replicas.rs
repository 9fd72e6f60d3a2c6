//! Replicas on three nodes share files. The tests count log entries, which hardly depend on the machine's load.

use std::fs::{self, File, TryLockError};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use bramble_tests::{Cluster, Options, Seed, assert_in_time, sh, wait_for_ok};
use rand::RngExt as _;

pub(crate) fn log_index(cluster: &Cluster) -> u64 {
    cluster.node(cluster.leader()).status().applied_index()
}

fn use_session(path: &Path) {
    let mut file = File::options().read(true).write(true).open(path).unwrap();
    file.lock().unwrap();
    file.read_to_end(&mut Vec::new()).unwrap();
    file.write_all_at(&[1; 2000], 0).unwrap();
    file.unlock().unwrap();
}

#[test]
fn shared_flocks_need_no_log_entry_and_still_exclude_a_writer() {
    let cluster = Cluster::own("shared_flocks", Options::default());
    sh(&cluster.node(0).mount, "echo 1 >file; sync file");
    let open = |node| File::open(cluster.node(node).path("file")).unwrap();
    let (readers, writer) = ([0, 1, 2, 0, 1, 2].map(open), open(2));
    let first = log_index(&cluster);
    // The locks on each node overlap.
    for turn in 0..600 {
        readers[turn % 6].lock_shared().unwrap();
        readers[(turn + 3) % 6].unlock().unwrap();
    }
    readers.iter().for_each(|reader| reader.unlock().unwrap());
    sh(&cluster.node(0).mount, "touch other; sync other");
    let entries = log_index(&cluster) - first;
    assert!(entries < 10, "{entries} log entries");

    readers[0].lock_shared().unwrap();
    sh(&cluster.node(0).mount, "echo 1 >other; sync other");
    cluster.wait_caught_up(2);
    // The lock has committed, and its end has not.
    readers[0].unlock().unwrap();
    writer.try_lock().unwrap();
    assert!(matches!(
        readers[1].try_lock_shared(),
        Err(TryLockError::WouldBlock)
    ));
    writer.unlock().unwrap();

    readers[..2]
        .iter()
        .for_each(|reader| reader.lock_shared().unwrap());
    assert!(matches!(writer.try_lock(), Err(TryLockError::WouldBlock)));
    let waiter = thread::spawn(move || writer.lock().unwrap());
    for reader in &readers[..2] {
        thread::sleep(Duration::from_millis(300));
        assert!(!waiter.is_finished());
        reader.unlock().unwrap();
    }
    let freed = Instant::now();
    waiter.join().unwrap();
    assert_in_time!(freed.elapsed() < Duration::from_secs(2), "{:?}", freed.elapsed());
}

#[test]
fn one_commit_hands_many_files_over() {
    let (cluster, mut seed) = (Cluster::own("sessions", Options::default()), Seed::new());
    sh(&cluster.node(0).mount, "touch $(seq 0 59); sync .");
    let first = log_index(&cluster);
    for turn in 0..600 {
        use_session(&cluster.node(turn % 3).path(seed.random_range(0..60).to_string()));
    }
    let second = log_index(&cluster);
    assert!(
        second - first < 140,
        "{} log entries for 600 sessions",
        second - first
    );

    thread::scope(|scope| {
        for node in cluster.nodes() {
            scope.spawn(|| {
                (0..600).for_each(|number| {
                    fs::write(node.path(format!("{}-{number}", node.name)), "new").unwrap()
                })
            });
        }
    });
    let entries = log_index(&cluster) - second;
    // A program that waits for a processor ends its hold.
    assert_in_time!(entries < 900, "{entries} log entries for 1,800 files");
}

#[test]
fn top_names_what_the_nodes_fight_for() {
    let (cluster, mut seed) = (Cluster::own("fights", Options::default()), Seed::new());
    sh(
        &cluster.node(0).mount,
        "mkdir -p site/sessions site/cache; touch site/log; cd site/sessions; touch $(seq 0 19)",
    );
    type SiteCall = fn(&Path, u32);
    let fights: [(&str, SiteCall); 3] = [
        ("the file /site/log,", |site, _| {
            File::options()
                .append(true)
                .open(site.join("log"))
                .unwrap()
                .write_all(b"line")
                .unwrap()
        }),
        ("the files in /site/sessions,", |site, number| {
            use_session(&site.join(format!("sessions/{}", number % 20)))
        }),
        ("the directory /site/cache,", |site, number| {
            fs::write(site.join(format!("cache/{number}")), "page").unwrap()
        }),
    ];
    for (expected, call) in fights {
        wait_for_ok(expected, Duration::from_secs(60), || {
            thread::scope(|scope| {
                let top = scope.spawn(|| cluster.node(0).cli_ok(&["top"]));
                for node in cluster.nodes().iter().cycle().take_while(|_| !top.is_finished()) {
                    call(&node.path("site"), seed.random());
                    thread::sleep(Duration::from_millis(5));
                }
                let text = top.join().unwrap();
                if text.contains(&format!("Nodes fight for {expected}")) {
                    Ok(())
                } else {
                    Err(text)
                }
            })
        });
    }
}

#[test]
fn a_shared_directory_earns_the_kernels_cache_again() {
    let cluster = Cluster::own("earned_cache", Options::default());
    let node = cluster.node(0);
    sh(&node.mount, "mkdir site; cd site; touch $(seq 100)");
    sh(&cluster.node(1).mount, "touch site/update");
    let site = File::open(node.path("site")).unwrap();
    let requests_of_page = || {
        let before = node.io().read_calls;
        for name in 1..=100 {
            rustix::fs::statat(&site, name.to_string(), rustix::fs::AtFlags::empty()).unwrap();
        }
        node.io().read_calls - before
    };
    requests_of_page();
    // Without the other node's change, this time would earn a TTL of 250 ms.
    thread::sleep(Duration::from_secs(2));
    requests_of_page();
    assert!(requests_of_page() >= 100);

    // The lease earns the cache with 1,000 answers, and the page after them fills it.
    for _ in 0..10 {
        requests_of_page();
    }

    // The cached answers can expire once meanwhile, which costs the requests of one page.
    let requests = Vec::from_iter((0..20).map(|_| requests_of_page()));

    assert_in_time!(requests.iter().sum::<u64>() < 300, "{requests:?}");
}
