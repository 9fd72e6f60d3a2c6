//! Snapshots and backups cut through volumes and plain directories at one moment, while programs on several nodes write.

use std::fs;
use std::io::Write as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bramble_tests::background::BackgroundScript;
use bramble_tests::commands::admin;
use bramble_tests::devices::{throttle, with_devices};
use bramble_tests::{Cluster, Options, brief_or_full, figure, sh, wait_for};

use super::PATIENCE;
use crate::data::backups::switch_on;

const STICK_REQUESTS_PER_S: u32 = 60;

/// Ends the writers, also after a failed assertion.
struct Finish<'a>(&'a AtomicBool);

impl Drop for Finish<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn no_row_lacks_its_upload() {
    let cluster = Cluster::own(
        "one_moment",
        brief_or_full(Options::default(), with_devices(3, 1024)),
    );
    let [web, database, third] = cluster.nodes() else {
        panic!("three nodes")
    };
    for volume in ["html", "db"] {
        admin(third, &format!("volume create {volume}"), true);
    }
    sh(&web.mount, "mkdir uploads");
    if bramble_tests::full() {
        cluster
            .nodes()
            .iter()
            .for_each(|node| drop(throttle(&cluster, node, STICK_REQUESTS_PER_S)));
    }
    let longest = Mutex::new(Duration::ZERO);
    let show_longest = |when: &str| {
        figure::time(
            format!("longest commit {when}"),
            std::mem::take(&mut longest.lock().unwrap()),
        )
    };
    let (is_finished, rounds) = (AtomicBool::new(false), brief_or_full(10, 50));
    std::thread::scope(|scope| {
        let _finish = Finish(&is_finished);
        // As PHP does, the web server syncs nothing.
        scope.spawn(|| {
            let mut rows = database.open("volumes/db/rows");
            for number in (0..).take_while(|_| !is_finished.load(Ordering::Relaxed)) {
                fs::write(web.path(format!("uploads/{number}")), [1; 3000]).unwrap();
                fs::write(web.path(format!("volumes/html/{number}")), "preview").unwrap();
                let began = Instant::now();
                writeln!(rows, "{number}").unwrap();
                rows.sync_data().unwrap();
                let (time, mut longest) = (began.elapsed(), longest.lock().unwrap());
                *longest = longest.max(time);
                drop(longest);
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        std::thread::sleep(Duration::from_secs(brief_or_full(1, 20)));
        show_longest("before the snapshots");
        for round in 0..rounds {
            std::thread::sleep(Duration::from_millis(150));
            let said = admin(
                cluster.node(round % 3),
                &format!("volume snapshot html db / s{round}"),
                true,
            );
            assert!(!said.contains("WARNING"));
        }
        show_longest("beside the snapshots");
    });
    let counts = Vec::from_iter((0..rounds).map(|round| {
        let count = |part: &str| fs::read_dir(third.path(part)).map_or(0, Iterator::count);
        let rows = fs::read_to_string(third.path(format!(".snapshots/db/s{round}/rows"))).unwrap_or_default();
        let uploads = count(&format!(".snapshots/_outside/s{round}/uploads"));
        let counts = [
            rows.lines().count(),
            count(&format!(".snapshots/html/s{round}")),
            uploads,
        ];
        assert!(
            counts.is_sorted() && uploads - counts[0] <= 1,
            "snapshot {round} has rows, previews and uploads: {counts:?}"
        );
        uploads
    }));
    assert!(counts[0] < counts[rounds - 1], "nobody has written: {counts:?}");
}

#[test]
fn a_backup_tears_no_database_in_a_plain_directory() {
    let cluster = Cluster::own("plain_backup", Options::default());
    let (node, writer) = (cluster.node(0), cluster.node(1));
    sh(&writer.mount, "mkdir plain limited");
    admin(writer, "volume quota limited --size 100M", true);
    // Each transaction changes rows all over the file, and keeps their sum.
    let transfers = "sqlite3 db 'create table t(id integer primary key, money, pad);
            with recursive n(i) as (select 1 union all select i + 1 from n where i < 2000) insert into t select i, 0, randomblob(2000) from n'
        touch ready
        yes 'begin; update t set money = money + 1 where id % 200 = 1; update t set money = money - 1 where id % 200 = 2; commit;' | sqlite3 db";
    let _writers = ["plain", "limited"].map(|dir| {
        let program = BackgroundScript::start(&cluster, &writer.path(dir), transfers);
        wait_for("the database", PATIENCE, || {
            writer.path(dir).join("ready").exists().then_some(())
        });
        program
    });
    switch_on(&cluster, node);
    let mut seen = Vec::new();
    for _ in 0..brief_or_full(2, 20) {
        admin(node, "backup now", true);
        admin(node, "backup restore / --as copy", true);
        for dir in ["plain", "limited"] {
            let ask = |sql: &str| {
                sh(
                    &node.path("volumes/copy").join(dir),
                    &format!("sqlite3 db '{sql}'"),
                )
            };
            assert_eq!(
                ask("pragma integrity_check; select sum(money), count(distinct abs(money)) <= 2 from t"),
                "ok\n0|1\n"
            );
            seen.push(ask("select max(money) from t"));
        }
        admin(node, "volume rm --with-snapshots copy", true);
    }
    assert!(
        seen[0] != seen[2] && seen[1] != seen[3],
        "nobody has written: {seen:?}"
    );
}
