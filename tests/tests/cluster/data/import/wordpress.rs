//! Moves a running WordPress with MariaDB from GlusterFS to Bramble and back, and prints the time without the site.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bramble_tests::gluster::GlusterPool;
use bramble_tests::{Cluster, Options, brief_or_full, figure, run, sh};

use super::{Dialogue, assert_equal, import_command};
use bramble_tests::wordpress::{SITE_NODE, Site, packages, publish};

#[test]
#[ignore = "takes minutes, and needs glusterfs-server, php-cli, php-mysql and the packages of WordPress"]
fn a_wordpress_moves_from_glusterfs_and_back() {
    let packages = packages();
    let cluster = Cluster::own("import-wordpress", Options::with_servers());
    let mut pool = GlusterPool::start(&cluster);
    pool.create("gv0", "replica 3");
    let old = pool.mount("gv0", SITE_NODE, true);
    let new = cluster.node(SITE_NODE).path("volumes/web");
    let site = Site::install(&cluster, &old, &packages, brief_or_full(10, 100));
    // Each new post changes this table, so the last pass reads all of it.
    let rows = brief_or_full(10_000, 50_000);
    site.sql(&format!(
        "insert into wp_postmeta (post_id, meta_key, meta_value) \
         select 100000 + seq, 'filler', repeat(md5(seq), 50) from seq_1_to_{rows}"
    ));
    site.wait_for_page();
    let site = site.restart("GlusterFS");
    let contents = sh(&old, "find . | wc -l; du -sm --apparent-size html db");
    println!(
        "names, and MiB: {}",
        contents.split_whitespace().collect::<Vec<_>>().join(" ")
    );

    let args = ["--volume", "web", "--stop", "read line"];
    // docs/GLUSTERFS.md advises the node that runs the site.
    let mut moving = Dialogue::start(&cluster, import_command(cluster.node(SITE_NODE), &old, &args));
    let (is_stopped, running): (_, &Cluster) = (AtomicBool::new(false), &cluster);
    let (mut posts, stopped_at) = std::thread::scope(|scope| {
        let author = scope.spawn(|| {
            let numbers = (1..5000).take_while(|_| !is_stopped.load(Ordering::Relaxed));
            let slowly = numbers.inspect(|_| std::thread::sleep(Duration::from_millis(500)));
            slowly
                .filter(|number| publish(running, *number))
                .collect::<Vec<_>>()
        });
        // The author must also end if the import fails.
        let asked = scope.spawn(|| moving.read_until("Running: ")).join();
        is_stopped.store(true, Ordering::Relaxed);
        asked.unwrap();
        let posts = author.join().unwrap();
        (posts, Instant::now())
    });
    drop(site);
    let stop_s = stopped_at.elapsed().as_secs_f64();
    moving.press_enter();
    moving.read_until("Start the stack now");
    let import_s = stopped_at.elapsed().as_secs_f64() - stop_s;
    let site = Site::start(&cluster, &new);
    let start_s = stopped_at.elapsed().as_secs_f64() - stop_s - import_s;
    site.wait_for_page();
    let away_s = stopped_at.elapsed().as_secs_f64();
    println!("{}", moving.finish());
    figure::value("time without the site", format!("{away_s:.1} s"));
    println!(
        "stop {stop_s:.1} s, import {import_s:.1} s, start {start_s:.1} s, first page {:.1} s; \
         {} posts during the passes",
        away_s - stop_s - import_s - start_s,
        posts.len()
    );
    let site = site.restart("Bramble");
    assert!(!posts.is_empty());
    site.assert_has(&posts);
    let rsync_at = Instant::now();
    let (from, to) = (
        format!("{}/html/", old.display()),
        format!("{}/html/", new.display()),
    );
    assert_eq!(run("rsync", ["-naHAXi", "--delete", &from, &to]), "");
    println!(
        "rsync needs {:.1} s to compare only the attributes of html",
        rsync_at.elapsed().as_secs_f64()
    );
    assert_equal(&old.join("html"), &new.join("html"));

    // The way back, with what has happened since: the command of docs/GLUSTERFS.md.
    assert!(publish(&cluster, 9999));
    posts.push(9999);
    let stopped_at = Instant::now();
    drop(site);
    let (from, to) = (format!("{}/", new.display()), format!("{}/", old.display()));
    run(
        "rsync",
        ["-aHAX", "--numeric-ids", "--checksum", "--delete", &from, &to],
    );
    let site = Site::start(&cluster, &old);
    site.wait_for_page();
    println!(
        "the way back: {:.1} s without the site",
        stopped_at.elapsed().as_secs_f64()
    );
    site.assert_has(&posts);
}
