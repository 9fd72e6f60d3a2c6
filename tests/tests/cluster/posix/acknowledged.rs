//! Acknowledged changes that are not committed yet, beside volume commands and devices that fill up.

use std::fs::{self, File};
use std::io::Write as _;
use std::time::{Duration, Instant};

use bramble_tests::{Cluster, Options, assert_in_time, sh, wait_for};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

#[test]
fn commands_of_another_node_take_nothing_back() {
    let cluster = Cluster::own("acknowledged_commands", Options::default());
    let (one, other) = (cluster.node(0), cluster.node(1));
    sh(
        &one.mount,
        "mkdir -p site/in out; echo a >out/moved; echo b >out/linked; sync .",
    );
    let database = File::create(one.path("database")).unwrap();

    sh(&one.mount, "ln out/moved out/linked site/in; rm out/moved");
    let _ = other.cli_ok(&["volume", "create", "site", "--path", "site", "--size", "1M"]);
    database.sync_all().unwrap();
    assert_eq!(sh(&other.mount, "cat site/in/moved"), "a\n");

    sh(&one.mount, "chmod 600 site/in/moved; mkdir site/in/new");
    let _ = other.cli_ok(&["volume", "rm", "site", "--purge", "--force"]);
    database.sync_all().unwrap();
    sh(
        &one.mount,
        "chmod 600 out/linked; head -c 2M /dev/zero >>out/linked; sync .",
    );
    assert!(!one.path("site").exists());
}

#[test]
fn a_file_that_is_replaced_as_the_devices_fill_up_is_whole() {
    let options = Options {
        device_mib: Some(1024),
        limits: vec![("journal_bytes_max", 32 << 20)],
        ..Options::default()
    };
    let cluster = Cluster::own("acknowledged_rename", options);
    let node = cluster.node(0);
    sh(&node.mount, "echo old >file; sync .");
    // This amount waits in memory until its close, or for five seconds. No batch carries so much in the log.
    let new = vec![7; 600 << 10];
    let (mut open, written_at) = (File::create(node.path("new")).unwrap(), Instant::now());
    open.write_all(&new).unwrap();
    // Without a child process, because that would close the file.
    for full in [1, 2] {
        let others = File::create(cluster.node(full).store.with_file_name("others")).unwrap();
        let space = fstatvfs(&others).unwrap();
        let bytes = (space.f_bavail - space.f_blocks / 200) * space.f_frsize;
        fallocate(&others, FallocateFlags::empty(), 0, bytes).unwrap();
    }
    drop(open);
    assert_in_time!(
        written_at.elapsed() < Duration::from_secs(3),
        "filling the devices"
    );
    sh(&node.mount, "mv file old && mv new file");
    wait_for("the devices to refuse the chunk", Duration::from_secs(20), || {
        node.log_contains("too few devices take chunks").then_some(())
    });
    sh(&node.mount, "rm old");
    assert!(fs::read(cluster.node(1).path("file")).unwrap() == new);
    sh(&node.mount, "sync .");
}
