//! `bramble import` from real GlusterFS volumes. These tests need glusterfs-server.

use std::fs::{self, File};
use std::path::Path;

use bramble_tests::gluster::{GlusterPool, beside};
use bramble_tests::sys::{MappedFile, RangeLock, lock_range};
use bramble_tests::{Cluster, Options, run, sh, wait_for};

use super::{
    ALL_CHANGES, ALL_KINDS, Dialogue, PATIENCE, SETTLED, assert_equal, assert_refused, import, text,
};

#[test]
#[ignore = "needs glusterfs-server"]
fn no_cache_of_glusterfs_hides_a_change() {
    let cluster = Cluster::own("import-gluster", Options::with_servers());
    let (node, mut pool) = (cluster.node(0), GlusterPool::start(&cluster));
    pool.create("gv0", "replica 3");
    pool.gluster("volume set gv0 features.cache-invalidation off");
    pool.gluster("volume set gv0 performance.md-cache-timeout 60");
    // The administrator's mount shows no ACLs. The stack runs on another machine.
    let (here, there) = (pool.mount("gv0", 0, false), pool.mount("gv0", 1, true));
    sh(
        &there,
        "mkdir site; head -c 4096 /dev/urandom | tee site/database >site/mapped",
    );
    let (source, site) = (here.join("site"), there.join("site"));
    sh(&site, ALL_KINDS);
    let open = |name| {
        File::options()
            .read(true)
            .write(true)
            .open(site.join(name))
            .unwrap()
    };
    let (database, mut mapping) = (
        open("database"),
        MappedFile::new(&open("mapped"), 4096, true).unwrap(),
    );
    lock_range(&database, RangeLock::Write, 0, 0, false).unwrap();
    std::thread::sleep(SETTLED);
    let by_name = format!("{}:/gv0/site", pool.ip(2));
    import(node, Path::new(&by_name), &["--volume", "site", "--prepare"]);

    // In its own process namespace, the import cannot see the stack's processes.
    let mut command = beside(node, "unshare");
    command.args([
        "--pid",
        "--kill-child",
        "--mount-proc",
        text(&node.program),
        "import",
        text(&source),
    ]);
    command.args(["--store", text(&node.store), "--volume", "site", "--stop", "true"]);
    let mut moving = Dialogue::start(&cluster, command);
    moving.read_until("still has a lock on");
    assert_eq!(sh(&source, "cat plain/text"), "hello\n");
    let ctime = sh(&site, "stat -c %z shared/without-acl");
    sh(&site, ALL_CHANGES);
    mapping.write(0, b"later");
    assert_eq!(
        sh(&source, "cat plain/text"),
        "hello\n",
        "the mount in use must show old bytes"
    );
    drop(mapping);
    drop(database);
    let output = moving.finish();
    let (fresh, copy) = (pool.mount("gv0", 2, true).join("site"), node.path("volumes/site"));
    assert_equal(&fresh, &copy);
    assert_eq!(sh(&copy, "cat plain/text; head -c 5 mapped"), "HELLO\nlater");
    assert_eq!(
        sh(&fresh, "stat -c %z shared/without-acl"),
        ctime,
        "setfacl must leave no trace"
    );
    assert!(output.contains("Copied newer ACLs"), "{output}");

    let stopped = ["--volume", "never", "--stopped"];
    assert_refused(node, &pool.brick("gv0", 0), &stopped, "is a brick");
    assert_refused(
        node,
        Path::new(&format!("{}:/none", pool.ip(0))),
        &stopped,
        "cannot mount",
    );
    pool.create("spread", "");
    let spread = pool.mount("spread", 0, false);
    sh(&spread, "touch $(seq 30)");
    import(node, &spread, &["--volume", "spread", "--prepare"]);
    pool.sh("kill -9 $(cat /run/gluster/vols/spread/*.pid)");
    assert_refused(node, &spread, &["--volume", "spread", "--stopped"], "is offline");
    assert_eq!(fs::read_dir(node.path("volumes/spread")).unwrap().count(), 30);

    wait_for("the import's GlusterFS clients to end", PATIENCE, || {
        let pids = run("ip", ["netns", "pids", node.netns.as_ref().unwrap()]);
        let command = |pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        (!pids
            .lines()
            .any(|pid| command(pid).contains("/run/bramble-import-")))
        .then_some(())
    });
}

#[test]
#[ignore = "needs glusterfs-server"]
fn a_volume_with_shards_and_the_times_of_its_bricks_arrives() {
    let cluster = Cluster::own("import-shards", Options::with_servers());
    let (node, mut pool) = (cluster.node(0), GlusterPool::start(&cluster));
    pool.create("gv0", "replica 3");
    pool.gluster("volume set gv0 features.ctime off");
    pool.gluster("volume set gv0 features.shard on");
    let source = pool.mount("gv0", 0, true).join("site");
    fs::create_dir(&source).unwrap();
    sh(&source, ALL_KINDS);
    assert!(pool.brick("gv0", 0).join(".shard").exists());
    // A hash of each directory selects the brick that lists it, so these links can show different times.
    sh(
        &source,
        "for _ in $(seq 12); do mkdir below; ln one below; cd below; done",
    );
    for index in 0..3 {
        sh(
            &pool.brick("gv0", index),
            &format!("touch -d @1000000000.{index} site/one"),
        );
    }
    import(node, &source, &["--volume", "site", "--prepare"]);
    let stop = format!(
        "echo later | dd of={}/sparse bs=1M seek=140 conv=notrunc",
        source.display()
    );
    import(node, &source, &["--volume", "site", "--stop", &stop]);
    // With shards, the mount that wrote a file can show a wrong mtime.
    let source = pool.mount("gv0", 1, true).join("site");
    // The bricks disagree about the fractions of a second.
    let (from, to) = (format!("{}/", source.display()), node.path("volumes/site/"));
    let options = [
        "-naHAXi",
        "--checksum",
        "--delete",
        "--modify-window=5",
        &from,
        text(&to),
    ];
    assert_eq!(run("rsync", options), "");
}
