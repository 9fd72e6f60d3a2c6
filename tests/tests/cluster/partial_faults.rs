//! Faults between a node that is well and one that is dead.

mod limping;
mod services;

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::FileExt as _;
use std::thread::sleep;
use std::time::Duration;

use bramble_tests::cluster::OwnCluster;
use bramble_tests::database::{Database, POSTGRESQL};
use bramble_tests::docker::{DockerHost, IMAGE, docker_cluster};
use bramble_tests::node::signal_process;
use bramble_tests::sys::MappedFile;
use bramble_tests::{
    Cluster, Options, assert_in_time, assert_success, brief_or_full, read_or_empty, sh, wait_for,
};

const PATIENCE: Duration = Duration::from_secs(90);

fn with_links(test: &str) -> OwnCluster {
    let options = Options {
        namespaces: true,
        ..Options::default()
    };
    let cluster = Cluster::own(test, options);
    cluster.wait_voters();
    // A daemon that has started during an absence cannot tell which files were opened. The absence counts a
    // quarter longer.
    sleep(Duration::from_secs(8));
    cluster
}

#[test]
fn an_upload_is_whole_if_a_later_row_was_synced() {
    let cluster = Cluster::own("uploads", Options::default());
    let victim = cluster.follower();
    let (node, survivor) = (cluster.node(victim), cluster.node((victim + 1) % 3));
    let (rows, upload) = (node.open("rows"), vec![7; 256 << 10]);
    // A larger upload needs a second. Without the sync, its bytes would wait for five.
    let large = vec![8; 3 << 20];
    fs::write(node.path("large"), &large).unwrap();
    rows.sync_all().unwrap();
    sleep(Duration::from_secs(1));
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
    assert_in_time!(
        fs::read(survivor.path("large")).unwrap() == large,
        "the large upload is not whole"
    );
}

/// Cuts the link of `victim`, and returns once the other nodes have suspended or ended its session.
fn cut_until_suspended(cluster: &Cluster, victim: usize) {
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
        sh(&node.mount, "rm -rf site; mkdir site; echo old >site/own; sync .");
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
            "echo new | tee site/own site/read site/upload; sync .",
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
fn an_idle_postgresql_goes_on_unless_another_node_has_read_its_files() {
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
    let read_log = || fs::read(other.path("data/pg_wal/000000010000000000000001")).unwrap();
    assert!(insert(1));

    cut_until_suspended(&cluster, victim);
    cluster.network().heal(victim);
    assert!(insert(2), "nobody has wanted the files");

    // After this, the other node needs no new lease to read. It waits for the guard of the last absence.
    read_log();
    sleep(Duration::from_secs(4));
    read_log();
    cut_until_suspended(&cluster, victim);
    let seen = read_log();
    cluster.network().heal(victim);
    let pid = database.pid();
    // PostgreSQL would recover from the refused write, as it does on any disk.
    signal_process(pid, "STOP");
    let has_inserted = insert(3);
    let is_unchanged = read_log() == seen;
    signal_process(pid, "CONT");
    assert!(!has_inserted && is_unchanged, "{has_inserted} {is_unchanged}");
    drop(statements);
    client.wait().unwrap();
}

#[test]
fn after_a_lost_session_containers_restart_and_status_names_other_programs() {
    let cluster = docker_cluster("refused_files", 3);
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
    // This write waits for the end of the victim's session.
    other.open("kept").write_all_at(b"y", 0).unwrap();
    cluster.network().heal(victim);
    assert!(kept.write_all_at(b"z", 0).is_err(), "the session has survived");

    let log_bytes = || fs::metadata(other.path("volumes/site/log")).unwrap().len();
    let old_bytes = log_bytes();
    wait_for("the writer to go on", PATIENCE, || {
        (log_bytes() > old_bytes).then_some(())
    });
    let last_starts = starts();
    assert_eq!(
        [0, 1].map(|index| last_starts[index] != first_starts[index]),
        [true, false]
    );
    let is_named = || {
        node.status_text()
            .contains(&format!("(process {})", std::process::id()))
    };
    wait_for("status to name this program", PATIENCE, || {
        is_named().then_some(())
    });
    drop(kept);
    wait_for("the warning to end", PATIENCE, || (!is_named()).then_some(()));
}
