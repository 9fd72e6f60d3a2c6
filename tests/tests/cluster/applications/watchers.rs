//! inotify watchers get the changes of other nodes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::thread;
use std::time::{Duration, Instant};

use bramble_tests::watcher::Watcher;
use bramble_tests::{
    Cluster, Node, Options, OwnCluster, assert_in_time, figure, run, sh, wait_for, wait_for_value,
};

const PATIENCE: Duration = Duration::from_secs(60);

fn with_parents(test: &str) -> OwnCluster {
    Cluster::own(
        test,
        Options {
            parents: true,
            ..Options::default()
        },
    )
}

#[test]
fn each_kind_of_change_has_its_event() {
    let cluster = Cluster::shared("events");
    let (there, here) = (cluster.dir(0).join("in"), cluster.dir(1).join("in"));
    sh(&cluster.dir(0), "mkdir in; echo 1 >in/old");
    let watcher = Watcher::of([&here]);
    let steps: [(&str, &[&str]); 15] = [
        ("echo 2 >>old", &["MODIFY old", "CLOSE_WRITE old"]),
        ("echo 1 >a", &["CREATE a", "MODIFY a", "CLOSE_WRITE a"]),
        ("touch a", &["ATTRIB a", "CLOSE_WRITE a"]),
        ("echo '#!' >a; chmod +x a", &["CLOSE_WRITE a"]),
        ("echo date >>a", &["MODIFY a", "CLOSE_WRITE a"]),
        ("touch -m a", &["MODIFY a"]),
        ("chmod 600 a", &["ATTRIB a"]),
        ("mv a b", &["MOVED_FROM a", "MOVED_TO b"]),
        (
            "mkdir ../x; echo 2 >../x/c; mv ../x/c b; rmdir ../x",
            &["MOVED_TO b"],
        ),
        ("mv b ..", &["MOVED_FROM b"]),
        ("ln -s /etc/hostname a", &["CREATE a"]),
        ("rm a", &["DELETE a"]),
        ("mkdir d", &["CREATE ISDIR d"]),
        ("mv d e", &["MOVED_FROM ISDIR d", "MOVED_TO ISDIR e"]),
        ("rmdir e", &["DELETE ISDIR e"]),
    ];
    let state = "stat -c '%n %i %s %a %y %z' . old a b d e 2>&1 || true";
    let mut delays = Vec::new();
    for reads_first in [false, true] {
        for (script, events) in steps {
            sh(&there, script);
            let (began, before) = (Instant::now(), sh(&there, state));
            // Then the kernel has cached the new state before the event.
            if reads_first {
                assert_eq!(sh(&here, state), before);
            }
            watcher.expect(events);
            delays.push(began.elapsed());
            assert_eq!(sh(&here, state), before, "{script}");
        }
    }
    delays.sort();
    eprintln!("delays: {delays:.1?}");
    assert_in_time!(
        delays.iter().all(|delay| *delay < Duration::from_secs(2)),
        "{delays:?}"
    );
}

#[test]
fn a_watched_file_or_directory_reports_its_own_end() {
    let cluster = Cluster::shared("self_events");
    let there = cluster.dir(0);
    sh(&there, "mkdir -p a/b; touch log a/b/file");
    let [file, directory] = ["log", "a/b"].map(|name| Watcher::of([cluster.dir(1).join(name)]));
    sh(&there, "echo 1 >>log");
    file.expect(&["MODIFY", "CLOSE_WRITE"]);
    sh(&there, "mv log log.1");
    file.expect(&["MOVE_SELF"]);
    sh(&there, "rm -r log.1 a");
    // This leaves the directory without a path in the kernel.
    assert!(!cluster.dir(1).join("a").exists());
    file.expect(&["DELETE_SELF"]);
    directory.expect(&["DELETE file", "DELETE_SELF"]);
}

#[test]
fn an_inbox_gets_each_document_once_it_is_whole() {
    const DOCUMENTS: usize = 1000;
    let cluster = Cluster::shared("inbox");
    let (there, here) = (cluster.dir(0), cluster.dir(1));
    let watcher = Watcher::of([&here]);
    let mut slow = File::create(there.join("slow")).unwrap();
    slow.write_all(b"half").unwrap();
    assert!(
        !watcher
            .expect(&["MODIFY slow"])
            .contains(&"CLOSE_WRITE slow".into())
    );
    let writer = thread::spawn(move || {
        for number in 1..DOCUMENTS {
            let mut file = File::create(there.join(number.to_string())).unwrap();
            file.write_all(b"half").unwrap();
            if number % 50 == 0 {
                file.sync_all().unwrap();
                thread::sleep(Duration::from_millis(150));
            }
            file.write_all(b"rest").unwrap();
        }
        slow.write_all(b"rest").unwrap();
    });
    let mut taken = BTreeSet::new();
    wait_for_value("all documents", PATIENCE, DOCUMENTS, || {
        for name in watcher
            .events()
            .iter()
            .filter_map(|event| event.strip_prefix("CLOSE_WRITE "))
        {
            assert_eq!(fs::read(here.join(name)).unwrap(), b"halfrest", "{name}");
            assert!(taken.insert(name.to_owned()), "{name} came twice");
        }
        taken.len()
    });
    writer.join().unwrap();
}

#[test]
fn a_container_gets_events_and_keeps_its_mounts() {
    let cluster = Cluster::shared("watching_container");
    let (there, here) = (cluster.dir(0), cluster.dir(1));
    let script = format!(
        "mkdir site; mount --bind -o ro {here} site
        inotifywait -q -t 40 -e close_write --format %f site & sleep 1
        mkdir -p {there}/new/cache; touch {there}/new/old; cat site/new/old
        mount -t tmpfs none site/new/cache; echo kept >site/new/cache/file; sleep 1
        mv {there}/new {there}/moved; rm {there}/moved/old; echo 1 >{there}/rule
        wait; sleep 1; cat site/moved/cache/file",
        here = here.display(),
        there = there.display(),
    );
    let printed = sh(
        &cluster.local_dir("container"),
        &format!("unshare -mpf sh -ec '{script}'"),
    );
    assert_eq!(printed.trim(), "rule\nkept");
}

#[test]
fn an_inner_mount_stays_when_another_directory_takes_the_name() {
    let cluster = Cluster::shared("inner_mount");
    for (number, change) in [
        "mv site bad; mv old site",
        "mv site bad; mkdir site",
        "mv site bad; mkdir site; mv bad site/bad",
    ]
    .iter()
    .enumerate()
    {
        let [there, here] = [0, 1].map(|node| cluster.dir(node).join(number.to_string()));
        sh(
            &cluster.dir(0),
            &format!("mkdir -p {number}/old {number}/site/uploads"),
        );
        let _watcher = (number > 0).then(|| Watcher::of([&here]));
        let script = format!("mkdir {number}; mount --bind {here:?}/site {number}; mount -t tmpfs none {number}/uploads
            touch {number}/uploads/kept; ls -l {here:?}; (cd {there:?}; {change}; sync .)
            until grep -q /{number}/.*bad /proc/self/mountinfo; do sleep 0.1; done; sleep 1; ls {number}/uploads/kept");
        sh(
            &cluster.local_dir("inner_mount"),
            &format!("timeout -s KILL 120 unshare -m sh -ec '{script}'"),
        );
    }
}

#[test]
fn a_recursive_watcher_gets_the_files_of_new_directories() {
    let cluster = Cluster::shared("new_directories");
    let top = Watcher::of([cluster.dir(1)]);
    sh(
        &cluster.dir(0),
        "mkdir -p a/b; echo scan >a/b/file; sync a/b/file",
    );
    top.expect(&["CREATE ISDIR a"]);
    let middle = Watcher::of([cluster.dir(1).join("a")]);
    middle.expect(&["CREATE ISDIR b"]);
    Watcher::of([cluster.dir(1).join("a/b")]).expect(&["CREATE file", "CLOSE_WRITE file"]);
}

#[test]
fn a_watcher_hardly_adds_commits_to_a_growing_log() {
    let cluster = Cluster::own("watched_log", Options::default());
    let watcher = Watcher::of([&cluster.node(1).mount]);
    let mut log = File::create(cluster.node(0).path("log")).unwrap();
    let mut append = |seconds| {
        let (began, first) = (Instant::now(), cluster.node(0).status().applied_index());
        while began.elapsed().as_secs() < seconds {
            log.write_all(b"line\n").unwrap();
            assert!(cluster.node(1).mount.exists());
            thread::sleep(Duration::from_millis(30));
        }
        cluster.node(0).status().applied_index() - first
    };
    append(4);
    watcher.expect(&["MODIFY log"]);
    // Without a watcher, this time has up to three batches.
    let entries = append(12);

    assert!(
        !watcher
            .expect(&["MODIFY log"])
            .contains(&"CLOSE_WRITE log".into())
    );
    drop(log);
    let closed = Instant::now();
    watcher.expect(&["CLOSE_WRITE log"]);
    assert_in_time!(entries <= 6, "{entries} log entries");
    assert_in_time!(
        closed.elapsed() < Duration::from_secs(2),
        "{:?}",
        closed.elapsed()
    );
}

#[test]
fn a_new_cluster_hides_its_snapshots_from_listings_and_watchers() {
    let cluster = Cluster::own("hidden_snapshots", Options::default());
    let (node, top) = (cluster.node(0), &cluster.node(1).mount);
    let watcher = Watcher::of([&node.mount]);
    assert_eq!(
        sh(top, "mkdir .snapshots; ls -A; rmdir .snapshots"),
        ".snapshots\n"
    );
    watcher.expect(&["DELETE ISDIR .snapshots"]);
    let _ = node.cli_ok(&["volume", "create", "v"]);
    let _ = node.cli_ok(&["volume", "snapshot", "v@s"]);
    assert_eq!(
        sh(top, "mkdir z; ls -A; cd .snapshots/v/s; /bin/pwd"),
        format!("volumes\nz\n{}/.snapshots/v/s\n", top.display())
    );
    assert_eq!(
        watcher.expect(&["CREATE ISDIR z"]),
        ["CREATE ISDIR volumes", "CREATE ISDIR z"]
    );
    for (setting, is_listed) in [("visible", true), ("Hidden", false)] {
        let _ = node.cli_ok(&["volume", "snapdir", setting]);
        wait_for_value(setting, PATIENCE, is_listed, || {
            sh(top, "ls -A").contains(".snapshots")
        });
    }
}

fn replay_process(node: &Node) -> String {
    run("pgrep", ["-P", &node.pid().to_string(), "-x", "bramble-replay"])
        .trim()
        .to_owned()
}

#[test]
fn watchers_get_the_last_state_after_each_end_of_a_daemon() {
    let cluster = with_parents("watched_restarts");
    let node = cluster.node(cluster.follower());
    let there = &cluster.node(cluster.leader()).mount;
    let watcher = Watcher::of([&node.mount]);
    sh(there, "echo 1 >rule; echo 1 >old; sync rule old");
    watcher.expect(&["CLOSE_WRITE old"]);
    run("kill", ["-9", &replay_process(node)]);
    sh(there, "touch after_kill; sync .");
    watcher.expect(&["CLOSE_WRITE after_kill"]);

    node.signal("STOP");
    sh(there, "rm old; echo 2 >rule; sync rule");
    node.crash();
    watcher.expect(&["DELETE old", "CLOSE_WRITE rule"]);

    node.edit_json("config.json", |config| {
        config["mount_options"] = vec!["noinotify"].into()
    });
    node.restart();
    sh(there, "touch unseen; sync .");
    assert!(node.path("unseen").exists());
    thread::sleep(Duration::from_secs(2));
    assert!(!watcher.events().iter().any(|event| event.ends_with("unseen")));
}

#[test]
fn a_replay_changes_nothing_when_its_daemon_dies() {
    let cluster = with_parents("interrupted_replays");
    let node = cluster.node(cluster.follower());
    let there = &cluster.node(cluster.leader()).mount;
    let watcher = Watcher::of([&node.mount]);
    let mut interrupted = 0;
    wait_for("three daemons to die during a replay", 3 * PATIENCE, || {
        watcher.events();
        for _ in 0..1000 {
            fs::write(there.join("new"), "kept").unwrap();
            let _ = fs::remove_file(there.join("file"));
            fs::rename(there.join("new"), there.join("file")).unwrap();
        }
        let state = "sync file; ls -A; stat -c '%i %s %y %z' . file; test ! -e new";
        let before = sh(there, state);
        watcher.expect(&["DELETE file"]);
        assert_eq!(sh(&node.mount, state), before);
        let process = replay_process(node);
        node.signal("STOP");
        thread::sleep(Duration::from_millis(50));
        let waits_in = fs::read_to_string(format!("/proc/{process}/wchan")).unwrap();
        interrupted += usize::from(waits_in.contains("request") || waits_in.contains("fuse"));
        node.crash();
        watcher.events();
        assert_eq!(sh(&node.mount, state), before);
        (interrupted == 3).then_some(())
    });
}

#[test]
#[ignore = "a measurement"]
fn fifty_thousand_watched_directories() {
    let cluster = Cluster::own("many_watches", Options::default());
    let (there, node) = (&cluster.node(0).mount, cluster.node(1));
    let directories: Vec<String> = (0..50_000)
        .map(|number| format!("{}/{}", number / 250, number % 250))
        .collect();
    directories
        .iter()
        .for_each(|path| fs::create_dir_all(there.join(path)).unwrap());
    for round in 0..6 {
        let paths = directories.iter().map(|path| node.path(path));
        // Both kinds of round leave the same leases on the watcher's node.
        let watcher = Watcher::of(paths);
        let watcher = (round % 2 == 1).then_some(watcher);
        thread::sleep(Duration::from_secs(8));
        let began = Instant::now();
        for number in 0..5000 {
            let directory = there.join(&directories[round * 500 + number / 10]);
            fs::write(directory.join(format!("{round}-{number}")), [7; 4096]).unwrap();
        }
        sh(there, "sync .");
        figure::time(
            ["writing without watches", "writing with watches"][round % 2],
            began.elapsed(),
        );
        let mut closed = 0;
        if let Some(watcher) = watcher {
            wait_for_value("all events", PATIENCE, 5000, || {
                closed += watcher
                    .events()
                    .iter()
                    .filter(|event| event.starts_with(&format!("CLOSE_WRITE {round}-")))
                    .count();
                closed
            });
            figure::time("until the last event", began.elapsed());
        }
    }
    figure::memory("the watching daemon", node.rss_peak_bytes());
}
