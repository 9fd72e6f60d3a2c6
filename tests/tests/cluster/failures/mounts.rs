//! The mount is removed while the daemon runs.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use bramble_tests::run::{run, try_run};
use bramble_tests::{Cluster, HANG_TIME, Options, sh, wait_for_ok, wait_for_progress};

#[test]
fn a_filesystem_that_someone_unmounts_is_mounted_again() {
    let cluster = Cluster::own("unmounted", Options::default());
    let node = cluster.node(0);
    fs::write(node.path("file"), b"text").unwrap();
    let mount = node.mount.to_str().unwrap();
    for arguments in [vec![mount], vec!["-l", mount]] {
        let pid = node.pid();
        run("umount", arguments);
        wait_for_progress("the mount", Duration::from_secs(60), || {
            node.is_mounted().then_some(())
        });
        node.wait_healthy();
        assert_eq!(fs::read(node.path("file")).unwrap(), b"text");
        assert_eq!(node.pid(), pid);
    }
}

#[test]
fn a_forced_unmount_of_a_bind_mount_is_followed_by_a_new_mount() {
    let options = Options {
        parents: true,
        ..Options::one_node()
    };
    let cluster = Cluster::own("aborted", options);
    let (node, bound) = (cluster.node(0), cluster.local_dir("bound"));
    cluster.janitor().add_mount(&bound);
    sh(
        &node.mount,
        &format!("mkdir site; mount --bind site {}", bound.display()),
    );
    let reader = fs::File::open(&node.mount).unwrap();
    fs::write(bound.join("unsynced"), b"text").unwrap();
    try_run("umount", ["-f", bound.to_str().unwrap()]);
    assert_eq!(
        reader.sync_all().unwrap_err().raw_os_error(),
        Some(libc::ENOTCONN)
    );
    drop(reader);
    let text = wait_for_ok("the mount", HANG_TIME, || fs::read(node.path("site/unsynced")));
    assert_eq!(text, b"text");
    node.wait_healthy();
    let events = node.cli_ok(&["events"]);
    assert!(
        events.contains("a program had unmounted it") && !events.contains("error"),
        "{events}"
    );
}

#[test]
fn a_program_on_a_stopped_node_reads_no_old_contents() {
    let cluster = Cluster::own("stopped-reader", Options::default());
    let (reader, writer) = (cluster.node(1), cluster.node(0));
    fs::write(reader.path("page"), b"old").unwrap();
    // The kernel may cache an answer for an eighth of the age of its lease.
    std::thread::sleep(Duration::from_secs(16));
    let file = fs::File::open(reader.path("page")).unwrap();
    let read = || {
        let mut bytes = [0; 3];
        file.read_exact_at(&mut bytes, 0).map(|()| bytes).ok()
    };
    assert_eq!([read(), read()], [Some(*b"old"); 2]);
    reader.stop();
    fs::write(writer.path("page"), b"new").unwrap();
    assert_eq!(read(), None);
}
