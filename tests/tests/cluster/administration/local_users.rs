//! Commands that run as root keep their files from the other users of the machine.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bramble_tests::run::{bramble, describe};
use bramble_tests::{Cluster, Options, run, sh, wait_for};

const PATIENCE: Duration = Duration::from_secs(60);

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

fn nodes(nodes: usize) -> Options {
    Options {
        nodes,
        ..Options::default()
    }
}

#[test]
fn the_demo_refuses_directories_that_others_can_change() {
    let cluster = Cluster::own("demo_directory", nodes(0));
    let base = cluster.local_dir("demo");
    sh(
        &base,
        "mkdir theirs theirs/ours ours; mkdir -m 777 open; mkdir -m 1777 sticky
         ln -s ../ours sticky/link; ln -s theirs/ours detour; chown -h 54321 theirs sticky/link",
    );
    let before = sh(&base, "find . | sort");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/demo");
    for dir in [
        "theirs",
        "theirs/ours",
        "theirs/new",
        "open/new",
        "sticky",
        "sticky/link",
        "detour/new",
    ] {
        for (program, action) in [(&bramble(), "demo"), (&script, "start"), (&script, "stop")] {
            let mut command = Command::new("timeout");
            command.arg("20").arg(program).arg(action).arg(base.join(dir));
            let said = describe(&command.env("BRAMBLE", bramble()).output().unwrap());
            assert!(said.contains("another user can change"), "{action} {dir}: {said}");
        }
    }
    assert_eq!(sh(&base, "find . | sort"), before);
}

#[test]
fn the_demo_leaves_no_keys_in_memory() {
    let cluster = Cluster::own("demo_keys", nodes(0));
    let dir = cluster.local_dir("demo");
    (1..=3).for_each(|node| cluster.janitor().add_mount(&dir.join(format!("node{node}"))));
    let mut demo = Command::new(bramble()).arg("demo").arg(&dir).spawn().unwrap();
    cluster.janitor().add_pid(demo.id());
    let copies = || {
        sh(
            &dir,
            &format!("grep -lsF {}/ /run/bramble/*/path || true", dir.display()),
        )
    };
    wait_for("a copy of a key", PATIENCE, || {
        copies()
            .lines()
            .any(|path| Path::new(path).with_file_name("tls/ca.key").exists())
            .then_some(())
    });
    (1..=3).for_each(|node| cluster.janitor().add_log_copy(&dir.join(format!("log{node}"))));
    // A killed node cannot remove its copies.
    sh(
        &dir,
        &format!("kill -9 $(cat /proc/{0}/task/*/children); kill {0}", demo.id()),
    );
    demo.wait().unwrap();
    assert_eq!(copies(), "");
}

#[test]
fn only_root_can_open_the_lock_of_the_virtual_address() {
    let cluster = Cluster::own("vip_lock", nodes(1));
    let script = format!(
        "mount -t tmpfs none /run
         check() {{ {} health --vip --no-docker --store {} >&2; stat -c %a /run/bramble /run/bramble/*; }}
         check; chmod -R go+rX /run/bramble; check",
        bramble().display(),
        cluster.node(0).store.display()
    );
    assert_eq!(
        run("unshare", ["-m", "/bin/sh", "-ec", &script]),
        "700\n600\n".repeat(2)
    );
}

#[test]
fn an_export_is_private_until_it_is_complete() {
    let cluster = Cluster::own("private_export", nodes(1));
    let node = cluster.node(0);
    sh(&node.mount, "umask 077; echo secret >file; sync file");
    node.stop();
    let target = cluster.local_dir("export");
    // The command's output is full, so it waits at its first line, before it copies the files.
    let (mut reader, mut output) = UnixStream::pair().unwrap();
    output.set_nonblocking(true).unwrap();
    while output.write(&[0; 4096]).is_ok() {}
    output.set_nonblocking(false).unwrap();
    let args = [
        "export",
        "--store",
        node.store.to_str().unwrap(),
        "--to",
        target.to_str().unwrap(),
    ];
    let mut export = node
        .command(&args)
        .stdout(std::os::fd::OwnedFd::from(output))
        .spawn()
        .unwrap();
    cluster.janitor().add_pid(export.id());
    let scratch = target.join(".bramble-export");
    wait_for("the copy of the metadata", PATIENCE, || {
        scratch.exists().then_some(())
    });
    assert_eq!(mode(&scratch), 0o700);
    wait_for("a private target", PATIENCE, || {
        (mode(&target) == 0o700).then_some(())
    });
    std::io::copy(&mut reader, &mut std::io::sink()).unwrap();
    assert!(export.wait().unwrap().success());
    assert_eq!((mode(&target), mode(&target.join("file"))), (0o755, 0o600));
}
