//! How inodes begin and end, apart from their names.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::thread;
use std::time::Duration;

use bramble_tests::{Cluster, Options, brief_or_full, sh, wait_for_value};
use rustix::fs::{AtFlags, CWD, Mode, OFlags};

#[test]
fn a_removed_inode_lives_exactly_as_long_as_a_program_uses_it() {
    let cluster = Cluster::own(
        "used_inodes",
        Options {
            parents: true,
            ..Options::default()
        },
    );
    let (there, node) = (&cluster.node(0).mount, cluster.node(1));
    let used = || {
        let space = rustix::fs::statvfs(there).unwrap();
        space.f_files - space.f_ffree
    };
    let (before, patience) = (used(), Duration::from_secs(30));
    sh(
        &node.mount,
        "mkdir -p a/b dir; echo old | tee local remote cached a/b/deep; ln cached link; mkfifo pipe",
    );
    // Like a bind mount, these descriptors send the daemon no open.
    let held = ["local", "remote", "pipe", "dir"].map(|name| {
        rustix::fs::open(node.path(name), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).unwrap()
    });
    sh(&node.mount, "sed -i s/old/new/ local");
    sh(
        there,
        "sed -i s/old/new/ remote; mv cached renamed; mv a c; rm -r renamed link c/b/deep pipe dir; sync .",
    );
    wait_for_value("cached names to free their files", patience, before + 8, used);
    node.crash();
    assert_eq!(sh(&node.mount, "cat local remote; sleep 2"), "new\nnew\n");
    for file in &held {
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let attributes = fs::metadata(&path).unwrap();
        assert_eq!(attributes.nlink(), 0);
        assert!(!attributes.is_file() || fs::read(&path).unwrap() == b"old\n");
    }
    drop(held);
    wait_for_value("the end of the inodes", patience, before + 4, used);
}

#[test]
fn a_lock_file_opens_while_other_nodes_remove_it() {
    let cluster = Cluster::shared("removed_lock_file");
    thread::scope(|scope| {
        for worker in 0..6 {
            let path = cluster.dir(worker % 3).join("job.lock");
            scope.spawn(move || {
                for _ in 0..brief_or_full(250, 4000) {
                    let file = File::options().append(true).create(true).open(&path).unwrap();
                    file.lock().unwrap();
                    if fs::metadata(&path).is_ok_and(|named| named.ino() == file.metadata().unwrap().ino()) {
                        thread::sleep(Duration::from_millis(1));
                        fs::remove_file(&path).unwrap();
                    }
                }
            });
        }
    });
}

#[test]
fn a_file_begins_without_a_name_and_keeps_its_birth_time() {
    let cluster = Cluster::shared("unnamed");
    let mut file = File::options()
        .write(true)
        .custom_flags(libc::O_TMPFILE)
        .open(cluster.dir(0))
        .unwrap();
    let born = file.metadata().unwrap().modified().unwrap();
    file.write_all(b"synced ").and_then(|()| file.sync_all()).unwrap();
    // The leader looks for orphans meanwhile.
    assert_eq!(sh(&cluster.dir(1), "ls -A; sleep 1"), "");
    file.write_all(b"and not").unwrap();
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    rustix::fs::linkat(
        CWD,
        path,
        CWD,
        cluster.dir(0).join("named"),
        AtFlags::SYMLINK_FOLLOW,
    )
    .unwrap();
    drop(file);
    assert_eq!(sh(&cluster.dir(1), "sleep 1; cat named"), "synced and not");
    assert_eq!(
        fs::metadata(cluster.dir(1).join("named"))
            .unwrap()
            .created()
            .unwrap(),
        born
    );
}

#[test]
fn a_mount_maps_ids() {
    let cluster = Cluster::shared("mapped_ids");
    let script = r#"
import ctypes, os, struct, subprocess
libc = ctypes.CDLL(None, use_errno=True)
user = subprocess.Popen(["unshare", "-U", "sh", "-c", "echo; read x"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
user.stdout.readline()
for kind in "ug":
    with open(f"/proc/{user.pid}/{kind}id_map", "w") as ids:
        ids.write("1000 0 1")
OPEN_TREE, MOUNT_SETATTR, AT_EMPTY_PATH, IDMAP = 428, 442, 0x1000, 0x100000
tree = libc.syscall(OPEN_TREE, -100, b".", 1)
attributes = struct.pack("4Q", IDMAP, 0, 0, os.open(f"/proc/{user.pid}/ns/user", os.O_RDONLY))
assert libc.syscall(MOUNT_SETATTR, tree, b"", AT_EMPTY_PATH, attributes, 32) == 0, ctypes.get_errno()
print(os.fstat(os.open("file", os.O_CREAT, dir_fd=tree)).st_uid)
"#;
    assert_eq!(
        sh(
            &cluster.dir(0),
            &format!("chown 1000:1000 .; python3 -c '{script}'")
        )
        .trim(),
        "0"
    );
    assert_eq!(fs::metadata(cluster.dir(1).join("file")).unwrap().uid(), 1000);
}
