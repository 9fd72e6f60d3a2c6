//! Faults between a node that is well and one that is dead.

mod compared;
mod fail_slow;
mod reads;
mod services;

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::FileExt as _;
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::cluster::OwnCluster;
use bramble_tests::database::{Database, POSTGRESQL};
use bramble_tests::docker::{DockerHost, IMAGE, docker_cluster};
use bramble_tests::sys::MappedFile;
use bramble_tests::{
    Cluster, Options, assert_in_time, assert_success, brief_or_full, read_or_empty, sh, wait_for,
    wait_for_ok, wait_for_progress,
};

const PATIENCE: Duration = Duration::from_secs(90);

pub(crate) fn with_links(test: &str) -> OwnCluster {
    let options = Options {
        namespaces: true,
        ..Options::default()
    };
    let cluster = Cluster::own(test, options);
    cluster.wait_voters();
    // Known defect: a silent node loses its session if another daemon is younger than the absence and a quarter more,
    // because that daemon cannot tell which files were opened (docs/design/leases.md). So the daemons age first.
    sleep(Duration::from_secs(8));
    cluster
}

#[test]
fn an_upload_is_whole_if_a_later_row_was_synced() {
    let cluster = Cluster::own("uploads", Options::default());
    let victim = cluster.follower();
    let (node, survivor) = (cluster.node(victim), cluster.node((victim + 1) % 3));
    let (rows, upload) = (node.open("rows"), vec![7; 256 << 10]);
    // The close of a larger upload waits for its commit.
    let large = vec![8; 3 << 20];
    fs::write(node.path("large"), &large).unwrap();
    rows.sync_all().unwrap();
    for number in 0..5 {
        fs::write(node.mount.join(number.to_string()), &upload).unwrap();
        rows.write_all_at(b"x", number).unwrap();
        rows.sync_data().unwrap();
    }
    node.kill9();
    assert_eq!(fs::read(survivor.mount.join("rows")).unwrap(), b"xxxxx");
    for number in 0..5 {
        let found = fs::read(survivor.mount.join(number.to_string())).unwrap();
        assert!(found == upload, "upload {number} has {} bytes", found.len());
    }
    assert!(
        fs::read(survivor.path("large")).unwrap() == large,
        "the large upload is not whole"
    );
}

/// Cuts the link of `victim`, and returns once the other nodes have suspended or ended its session.
pub(crate) fn cut_until_suspended(cluster: &Cluster, victim: usize) {
    let suspensions = || -> usize {
        let logs = cluster.nodes().iter().map(|node| read_or_empty(&node.log));
        logs.map(|log| log.matches("the session of a silent node").count())
            .sum()
    };
    let before = suspensions();
    cluster.network().cut(victim);
    wait_for("a suspension", PATIENCE, || {
        (suspensions() > before).then_some(())
    });
}

#[test]
fn programs_go_on_after_a_pulled_cable() {
    let cluster = with_links("pulled_cable");
    for victim in [cluster.follower(), cluster.leader()] {
        let (node, other) = (cluster.node(victim), cluster.node((victim + 1) % 3));
        let elsewhere = other.path(format!("elsewhere{victim}"));
        fs::create_dir(&elsewhere).unwrap();
        other
            .open(&format!("elsewhere{victim}/first"))
            .sync_all()
            .unwrap();
        let log = node.open(&format!("log{victim}"));
        log.lock().unwrap();
        log.sync_all().unwrap();
        log.write_all_at(b"unsynced ", 0).unwrap();
        // The victim must not keep the exclusive lease of the root.
        fs::metadata(other.path("missing")).unwrap_err();
        cut_until_suspended(&cluster, victim);
        // This needs a new lease, and none that the victim has.
        other
            .open(&format!("elsewhere{victim}/second"))
            .sync_all()
            .unwrap();
        sleep(brief_or_full(Duration::ZERO, Duration::from_secs(114)));
        cluster.network().heal(victim);
        log.write_all_at(b"later", 9).unwrap();
        log.sync_all().unwrap();
        drop(log);
        assert_eq!(
            fs::read(other.path(format!("log{victim}"))).unwrap(),
            b"unsynced later"
        );
        cluster.wait_healthy();
    }
}

#[test]
fn a_silent_reader_loses_only_its_leases() {
    let cluster = with_links("silent_reader");
    for victim in [cluster.follower(), cluster.leader()] {
        let (node, other) = (cluster.node(victim), cluster.node((victim + 1) % 3));
        // The victim has the exclusive lease of one file, and the shared lease of another.
        sh(
            &node.mount,
            "rm -rf site; mkdir site; echo old >site/own; touch $(seq -f site/%g 40); sync .",
        );
        sh(&other.mount, "echo old >site/read; sync .");
        let [own, read] = ["site/own", "site/read"].map(|name| fs::File::open(node.path(name)).unwrap());
        let mapping = MappedFile::read_only(&read, 3).unwrap();
        assert_eq!(mapping.read(0..3), b"old");
        let log = node.open(&format!("log{victim}"));
        log.lock().unwrap();
        log.sync_all().unwrap();
        log.write_all_at(b"unsynced ", 0).unwrap();
        cut_until_suspended(&cluster, victim);
        sh(
            &other.mount,
            "echo new | tee site/own site/read site/upload; stat $(seq -f site/%g 40); sync .",
        );
        cluster.network().heal(victim);
        log.write_all_at(b"later", 9).unwrap();
        log.sync_all().unwrap();
        assert_eq!(
            [own, read].map(|file| std::io::read_to_string(file).unwrap()),
            ["new\n"; 2]
        );
        assert_eq!(mapping.read(0..3), b"new");
        assert_eq!(
            sh(&node.mount, &format!("cat site/upload log{victim}")),
            "new\nunsynced later"
        );
        cluster.wait_healthy();
    }
}

#[test]
fn an_idle_postgresql_goes_on_unless_another_node_opens_its_files_for_writing() {
    let cluster = with_links("idle_database");
    let (victim, other) = (cluster.follower(), cluster.node(cluster.leader()));
    POSTGRESQL.install(&cluster, &cluster.node(victim).path("data"));
    let mut database = Database::start(&cluster, &POSTGRESQL);
    wait_for("PostgreSQL", PATIENCE, || {
        database
            .try_query("create table t (n int)")
            .status
            .success()
            .then_some(())
    });
    // Autovacuum would make the database busy.
    let setup = "alter system set autovacuum = off; select pg_reload_conf(); checkpoint";
    assert_success(&database.try_query(setup), || "the setup");
    let mut client = database.client().spawn().unwrap();
    let (mut statements, mut answers) = (
        client.stdin.take().unwrap(),
        BufReader::new(client.stdout.take().unwrap()).lines(),
    );
    let mut insert = |row: u32| {
        writeln!(statements, "insert into t values ({row}) returning n;").unwrap();
        answers
            .next()
            .is_some_and(|answer| answer.unwrap() == row.to_string())
    };
    let log = "data/pg_wal/000000010000000000000001";
    let read_log = || fs::read(other.path(log)).unwrap();
    assert!(insert(1));

    cut_until_suspended(&cluster, victim);
    read_log();
    cluster.network().heal(victim);
    assert!(insert(2), "another node has only read the files");

    // After this, the other node needs no new lease to read. It waits for the guard of the last absence.
    read_log();
    sleep(Duration::from_secs(4));
    read_log();
    cut_until_suspended(&cluster, victim);
    let seen = read_log();
    drop(other.open(log));
    cluster.network().heal(victim);
    let has_inserted = insert(3);
    wait_for("PostgreSQL to give its recovery up", PATIENCE, || {
        database.has_ended().then_some(())
    });
    let is_unchanged = read_log() == seen;
    assert!(!has_inserted && is_unchanged, "{has_inserted} {is_unchanged}");
    drop(statements);
    client.wait().unwrap();
}

#[test]
fn after_a_lost_session_containers_restart_and_status_names_other_programs() {
    let cluster = docker_cluster("fenced_containers", 3);
    cluster.wait_voters();
    let victim = cluster.follower();
    let (node, other) = (cluster.node(victim), cluster.node((victim + 1) % 3));
    let host = DockerHost::start(&cluster, victim);
    host.wait_for_plugin();
    host.docker(&["volume", "create", "-d", "bramble", "site"]);
    host.sh("site", "touch /data/log; sync /data/log");
    let run = [
        "run",
        "-d",
        "--network",
        "none",
        "--restart",
        "always",
        "--stop-signal",
        "KILL",
        "-v",
        "site:/data",
    ];
    for (name, script) in [
        (
            "writer",
            "exec 3>>/data/log; while :; do echo line >&3; sleep 1; done",
        ),
        ("reader", "exec 3</data/log; sleep 1000"),
    ] {
        host.docker(&[&run[..], &["--name", name, IMAGE, "sh", "-c", script]].concat());
    }
    let starts =
        || ["writer", "reader"].map(|name| host.docker(&["inspect", "-f", "{{.State.StartedAt}}", name]));
    let (first_starts, kept) = (starts(), node.open("kept"));
    kept.write_all_at(b"x", 0).unwrap();
    kept.sync_all().unwrap();

    cluster.network().cut(victim);
    other.open("kept").write_all_at(b"y", 0).unwrap();
    // So the next daemon must mount without Docker, and restart the containers later.
    host.signal("STOP");
    cluster.network().heal(victim);
    assert!(kept.write_all_at(b"z", 0).is_err(), "the session has survived");
    wait_for_ok("the new mount", PATIENCE, || fs::write(node.path("later"), "x"));
    assert!(
        other.path("later").exists(),
        "the bare mount point has taken a write"
    );
    host.signal("CONT");

    let log_bytes = || fs::metadata(other.path("volumes/site/log")).unwrap().len();
    let old_bytes = log_bytes();
    wait_for_progress("the writer to go on", PATIENCE, || {
        (log_bytes() > old_bytes).then_some(())
    });
    wait_for("both containers to restart", PATIENCE, || {
        starts()
            .iter()
            .all(|start| !first_starts.contains(start))
            .then_some(())
    });
    let own = format!("(process {})", std::process::id());
    wait_for("status to name this test", PATIENCE, || {
        node.status_text().contains(&own).then_some(())
    });
    drop(kept);
    bramble_tests::findings::wait_end(node, "containers_cut_off");
    let events = node.cli_ok(&["events"]);
    assert!(events.contains("that had lost the filesystem"), "{events}");
    assert!(node.log_contains("cause=a program has the file open for writing"));
}

/// Docker restarts such a container at once, meets the dead mount, and does not try again.
#[test]
fn containers_that_end_with_their_mount_return() {
    let cluster = docker_cluster("fenced_exits", 3);
    cluster.wait_voters();
    let victim = cluster.follower();
    let (node, other) = (cluster.node(victim), cluster.node((victim + 1) % 3));
    let host = DockerHost::start(&cluster, victim);
    host.wait_for_plugin();
    host.docker(&["volume", "create", "-d", "bramble", "site"]);
    let path = node.path("volumes/site").display().to_string();
    let mounts = [
        "--volume=site:/data".to_owned(),
        format!("--volume={path}:/data"),
        format!("--mount=type=bind,source={path},target=/data"),
    ];
    let script = "exec 3>>/data/$(hostname); echo start >&3; while sync /data; do sleep 0.1; done";
    for mount in &mounts {
        host.docker(&[
            "run",
            "-d",
            "--network=none",
            "--restart=always",
            mount,
            IMAGE,
            "sh",
            "-c",
            script,
        ]);
    }
    let await_starts = || {
        wait_for("three starts", PATIENCE, || {
            (sh(&other.mount, "find volumes/site -type f -size +0")
                .lines()
                .count()
                == 3)
                .then_some(())
        })
    };
    await_starts();
    cluster.network().cut(victim);
    sh(&other.mount, "truncate -s 0 volumes/site/*");
    cluster.network().heal(victim);
    await_starts();
}

#[test]
fn a_node_without_its_device_mounts_again_after_a_lost_session() {
    let options = Options {
        parents: true,
        device_mib: Some(512),
        ..Options::default()
    };
    let cluster = Cluster::own("fenced_temporary", options);
    cluster.wait_voters();
    let victim = cluster.follower();
    let (node, other) = (cluster.node(victim), cluster.node((victim + 1) % 3));
    let (held, daemon) = (node.open("lock"), node.pid());
    held.lock().unwrap();
    let _ = cluster.break_device(victim);
    held.write_all_at(b"x", 0).and_then(|()| held.sync_all()).unwrap();
    wait_for("a temporary node", PATIENCE, || {
        (node.pid() != daemon).then_some(())
    });
    held.write_all_at(b"y", 0).and_then(|()| held.sync_all()).unwrap();
    node.signal("STOP");
    other.open("lock").lock().unwrap();
    node.signal("CONT");
    held.write_all_at(b"z", 0).unwrap_err();
    assert_eq!(
        wait_for_ok("the new mount", PATIENCE, || fs::read(node.path("lock"))),
        b"y"
    );
}

#[test]
fn the_log_names_a_failed_call_once_and_counts_its_repeats() {
    let cluster = Cluster::own("failed_calls", Options::one_node());
    let node = cluster.node(0);
    let _ = node.cli_ok(&["volume", "create", "small", "--size", "1M"]);
    let file = node.open("volumes/small/file");
    for _ in 0..100 {
        file.write_at(&[1; 1 << 19], 0)
            .and_then(|_| file.write_at(&[1; 1 << 19], 1 << 19))
            .unwrap_err();
    }
    let lines = wait_for("the count", PATIENCE, || {
        let log = read_or_empty(&node.log);
        let lines = Vec::from_iter(
            log.lines()
                .filter(|line| line.contains("EDQUOT"))
                .map(String::from),
        );
        let counts = lines
            .iter()
            .filter_map(|line| line.split_once("repeats=")?.1.parse::<u32>().ok());
        (counts.sum::<u32>() == 99).then_some(lines)
    });
    eprintln!("{}", lines.join("\n"));
    assert!(lines[0].contains(r#"call="write" file="/volumes/small/file" program="cluster-"#));
    assert!(lines.len() < 8);
}

#[test]
fn a_directory_becomes_plain_only_when_a_silent_node_is_back() {
    let cluster = with_links("silent_at_dissolution");
    let victim = cluster.follower();
    let (node, other) = (cluster.node(victim), cluster.node(cluster.leader()));
    sh(&other.mount, "mkdir plain; touch plain/file");
    let _ = other.cli_ok(&["volume", "create", "kept", "--keep"]);
    let mut log = node.open("plain/log");
    log.sync_all().unwrap();
    log.write_all(b"late").unwrap();
    // The command begins before the leader has suspended the node.
    cluster.network().cut(victim);
    let _ = other.cli_ok(&["volume", "rm", "kept"]);
    // Each node looks for unused projects twice in this time.
    sleep(Duration::from_secs(brief_or_full(0, 25)));
    let seen = fs::read(other.path("plain/log")).unwrap();
    cluster.network().heal(victim);
    log.sync_all().expect("a background step has ended the mount");
    wait_for_ok("the border to fall", PATIENCE, || {
        fs::hard_link(other.path("plain/file"), other.path("volumes/kept/link"))
    });
    assert_eq!(fs::read(other.path("plain/log")).unwrap(), b"late");
    assert!(seen.is_empty() || seen == b"late", "{seen:?}");
    assert_in_time!(seen.is_empty(), "the changes were committed before the cut");
}
