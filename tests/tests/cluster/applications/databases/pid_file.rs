//! The creator of a `postmaster.pid` keeps it. `swarm.rs` has real servers.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use bramble_tests::{Cluster, Options, sh, wait_for_ok};

use super::PATIENCE;

/// Creates the file as PostgreSQL does, and runs until its input ends.
fn start_server(path: &Path) -> Child {
    let script = "import sys; open(sys.argv[1], 'x+').write('1'); print(flush=True); sys.stdin.read()";
    let mut command = Command::new("/usr/bin/python3");
    command
        .args(["-c", script])
        .arg(path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut server = command.spawn().unwrap();
    server.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    server
}

#[test]
fn only_its_running_creator_removes_the_file() {
    let cluster = Cluster::own(
        "pid_file",
        Options {
            parents: true,
            ..Options::default()
        },
    );
    let (node, other) = (cluster.node(1), cluster.node(2));
    let _ = node.cli_ok(&["volume", "create", "db"]);
    let [here, there] = [node, other].map(|node| node.path("volumes/db/postmaster.pid"));
    let mut server = start_server(&here);
    for _ in 0..2 {
        for path in [&here, &there] {
            assert_eq!(
                fs::remove_file(path).unwrap_err().kind(),
                io::ErrorKind::ResourceBusy
            );
        }
        node.crash();
        cluster.wait_healthy();
    }
    // The lock stays with its file, and programs do not see it.
    let _ = node.cli_ok(&["volume", "snapshot", "db", "running"]);
    let _ = node.cli_ok(&["volume", "clone", "db@running", "clone"]);
    File::options()
        .write(true)
        .create_new(true)
        .open(node.path("postmaster.pid"))
        .unwrap();
    sh(
        &other.mount,
        "rm postmaster.pid volumes/clone/postmaster.pid; flock -n volumes/db/postmaster.pid true",
    );
    server.wait().unwrap();
    wait_for_ok("the end of the lock", PATIENCE, || fs::remove_file(&there));

    for _ in 0..10 {
        start_server(&here).wait().unwrap();
        fs::remove_file(&here).expect("a start after a crash must not wait");
    }
    File::create_new(&here).unwrap();
    fs::remove_file(&here).expect("this process has created the file");

    let mut server = start_server(&here);
    File::open(&here).unwrap().sync_all().unwrap();
    node.kill9();
    fs::remove_file(&there).expect("the first attempt waits for the end of the session");
    server.wait().unwrap();
}
