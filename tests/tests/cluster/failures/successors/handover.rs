//! Faults and commands between the end of one daemon and the start of the next, under `bramble run`.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bramble_tests::load::Worker;
use bramble_tests::node::signal_process;
use bramble_tests::run::describe;
use bramble_tests::{
    Cluster, Node, Options, OwnCluster, assert_in_time, brief_or_full, full, run, sh, try_run,
    wait_for_progress,
};

use crate::failures::broken_devices::memory_dir;

const PATIENCE: Duration = Duration::from_secs(60);

/// Moves the first failed start back by a minute. Runs in the store's directory in memory.
pub(crate) const SKIP_THE_MINUTE: &str = "echo $(($(cat failing-since) - 60)) >new; mv new failing-since";

fn with_parents(test: &str, nodes: usize) -> OwnCluster {
    Cluster::own(
        test,
        Options {
            nodes,
            parents: true,
            ..Options::default()
        },
    )
}

fn set_immutable(file: &File, is_immutable: bool) {
    let mut flags = rustix::fs::ioctl_getflags(file).unwrap();
    flags.set(rustix::fs::IFlags::IMMUTABLE, is_immutable);
    rustix::fs::ioctl_setflags(file, flags).unwrap();
}

/// Runs a shell script with `path` as `$0`, until it has printed a line. `Child::wait` ends its input.
fn start_script(command: &mut Command, script: &str, path: &Path) -> Child {
    command.args(["-c", script]).arg(path);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    BufReader::new(child.stdout.take().unwrap())
        .read_line(&mut String::new())
        .unwrap();
    child
}

/// Starts a program that writes to `file`, and again when its input ends.
fn start_writer(node: &Node) -> Child {
    let script = "exec 3>$0; printf un >&3; echo; read _; printf synced >&3";
    start_script(&mut Command::new("sh"), script, &node.path("file"))
}

/// Waits until a process has ended, even if its parent is stopped.
fn wait_ended(pid: u32) {
    wait_for_progress("the daemon to end", PATIENCE, || {
        fs::read_link(format!("/proc/{pid}/exe")).err()
    });
}

#[test]
fn a_refused_write_of_the_journal_gives_no_error_to_programs() {
    let cluster = with_parents("refused_write", 1);
    let node = cluster.node(0);
    let workers: Vec<_> = (0..6)
        .map(|number| Worker::start(&node.mount, &format!("worker-{number}")))
        .collect();
    workers
        .iter()
        .for_each(|worker| worker.wait_progress(5, PATIENCE));
    let daemon = node.pid();
    signal_process(node.started_pid(), "STOP");
    let files = fs::read_dir(node.store.join("journal")).unwrap();
    let files: Vec<_> = files
        .filter_map(|entry| File::open(entry.unwrap().path()).ok())
        .collect();
    files.iter().for_each(|file| set_immutable(file, true));
    // The janitor cannot remove immutable files.
    let ended = std::panic::catch_unwind(|| wait_ended(daemon));
    files.iter().for_each(|file| set_immutable(file, false));
    ended.unwrap();
    signal_process(node.started_pid(), "CONT");
    assert!(node.log_contains("its device failed to"), "{}", node.log_tail());
    for mut worker in workers {
        worker.wait_progress(5, PATIENCE);
        worker.stop();
        assert_eq!(worker.errors(), 0);
        worker.check(&node.mount);
    }
}

/// Kills the daemon, and the next one as soon as it logs `words`.
fn crash_twice(node: &Node, words: &str) {
    let count = || fs::read_to_string(&node.log).unwrap().matches(words).count();
    let (before, began) = (count(), Instant::now());
    let next = node.crash();
    while count() == before {
        assert_in_time!(began.elapsed() < PATIENCE, "{}", node.log_tail());
        std::thread::sleep(Duration::from_micros(200));
    }
    signal_process(next, "KILL");
}

#[test]
fn two_deaths_in_a_row_repeat_no_append() {
    let cluster = with_parents("two_deaths", 1);
    let node = cluster.node(0);
    let stop = Arc::<AtomicBool>::default();
    let append = |number| {
        let (path, stop) = (node.path(format!("log-{number}")), Arc::clone(&stop));
        std::thread::spawn(move || {
            let mut options = File::options();
            let mut file = options
                .append(true)
                .create(true)
                .custom_flags(libc::O_SYNC)
                .open(&path)
                .unwrap();
            let mut written = String::new();
            while !stop.load(Ordering::Relaxed) {
                let line = format!("{}\n", written.len());
                file.write_all(line.as_bytes()).unwrap();
                written += &line;
            }
            let found = fs::read_to_string(&path).unwrap();
            assert!(
                found == written,
                "{} bytes instead of {}",
                found.len(),
                written.len()
            );
        })
    };
    let appenders: Vec<_> = (0..6).map(append).collect();
    let goes_on = || {
        let len = || fs::metadata(node.path("log-0")).map_or(0, |file| file.len());
        let before = len();
        wait_for_progress("more lines", PATIENCE, || (len() > before + 50).then_some(()));
    };
    let moments = ["continuing what the last daemon did", "session continued"];
    for words in moments.iter().cycle().take(brief_or_full(1, 30)) {
        goes_on();
        crash_twice(node, words);
    }
    goes_on();
    stop.store(true, Ordering::Relaxed);
    appenders
        .into_iter()
        .for_each(|appender| appender.join().unwrap());
}

#[test]
fn a_signal_ends_the_node_at_once_while_another_namespace_has_the_mount() {
    let cluster = with_parents("other_namespace", 1);
    let node = cluster.node(0);
    // The namespace keeps no mount of another test.
    let script = "findmnt -ln -o TARGET | grep ^/tmp/bramble-test- | grep -v -x -F $0 | xargs -r umount -lc; echo; read _";
    for is_continued in [false, true] {
        if is_continued {
            node.restart();
            node.wait_healthy();
        }
        let namespace = ["--mount", "--propagation", "private", "sh"];
        let mut container = start_script(Command::new("unshare").args(namespace), script, &node.mount);
        fs::write(node.path("unsynced"), is_continued.to_string()).unwrap();
        let began = Instant::now();
        node.stop();
        eprintln!("the node ended after {:?}", began.elapsed());
        assert!(!node.log_contains("cannot unmount"), "{}", node.log_tail());
        let is_in_time = !node.log_contains("timed out");
        let inside = format!("/proc/{}/root{}", container.id(), node.mount.display());
        let error = || fs::read_dir(&inside).unwrap_err().kind();
        if is_in_time {
            // The kernel aborts a request that arrives while the last holder of the connection is still exiting.
            assert!(matches!(
                error(),
                ErrorKind::NotConnected | ErrorKind::ConnectionAborted
            ));
            assert_eq!(error(), ErrorKind::NotConnected);
        }

        container.wait().unwrap();
        cluster.start(0);
        node.wait_healthy();
        assert_eq!(
            fs::read_to_string(node.path("unsynced")).unwrap(),
            is_continued.to_string()
        );
        assert_in_time!(is_in_time, "the unmount");
    }
}

#[test]
fn a_daemon_that_waits_for_a_majority_has_not_failed_and_can_be_stopped() {
    let cluster = with_parents("waiting_successor", 2);
    let node = cluster.node(0);
    cluster.node(1).kill9();
    node.crash();
    let memory = memory_dir(node);
    sh(&memory, SKIP_THE_MINUTE);
    sh(
        &memory,
        "timeout 60 sh -c 'while [ path -ef last-path ]; do sleep 0.1; done'",
    );
    node.crash();
    wait_for_progress("the daemon to answer", PATIENCE, || node.try_status());
    assert!(node.is_mounted());
    node.stop();
}

#[test]
fn programs_get_errors_if_each_daemon_is_killed_at_its_start() {
    let cluster = with_parents("killed_starts", 1);
    let node = cluster.node(0);
    let (mut program, memory) = (start_writer(node), memory_dir(node));
    // A daemon waits for this file at its start, so the test is always in time to kill it.
    sh(&node.store, "rm lock; mkfifo lock");
    node.crash();
    // As if the first daemon had died before it copied its settings. The tests of the units keep the copy.
    sh(&memory, "rm -f config.json");
    drop(program.stdin.take());
    node.crash();
    if full() {
        std::thread::sleep(Duration::from_secs(60));
    } else {
        sh(&memory, SKIP_THE_MINUTE);
    }
    assert!(program.try_wait().unwrap().is_none());
    node.signal("KILL");
    assert!(!wait_for_progress("the parent to end", PATIENCE, || node.exited()).success());
    assert!(!program.wait().unwrap().success());
    assert!(!node.is_mounted());
    assert!(!memory.exists());
}

#[test]
fn the_next_daemon_applies_new_mount_options() {
    let cluster = with_parents("continued_options", 1);
    let node = cluster.node(0);
    let file = node.open("file");
    sh(&node.mount, "mknod null c 1 3");
    for options in [vec!["nosuid", "nodev"], vec![]] {
        node.edit_json("config.json", |config| {
            config["mount_options"] = options.clone().into()
        });
        node.restart();
        file.sync_all().unwrap();
        let shown = run(
            "findmnt",
            ["-n", "-o", "VFS-OPTIONS", node.mount.to_str().unwrap()],
        );
        assert_eq!(
            shown.trim(),
            [&["rw"], &options[..], &["noatime"]].concat().join(",")
        );
        assert_eq!(File::open(node.path("null")).is_ok(), options.is_empty());
    }
}

#[test]
fn the_mount_point_of_a_stopped_node_takes_no_writes() {
    let cluster = with_parents("stopped_mount_point", 1);
    let node = cluster.node(0);
    let stop_and_check = || {
        node.stop();
        for made in [
            fs::create_dir(node.path("data")),
            fs::write(node.path("file"), ""),
        ] {
            assert_eq!(made.unwrap_err().kind(), ErrorKind::PermissionDenied);
        }
    };
    stop_and_check();
    // A daemon also protects the directory below a mount that an older one has made.
    let below = File::open(&node.mount).unwrap();
    cluster.start(0);
    node.wait_healthy();
    set_immutable(&below, false);
    node.restart();
    node.wait_healthy();
    stop_and_check();
}

#[test]
fn a_second_daemon_for_a_store_or_a_mount_point_does_no_harm() {
    let cluster = with_parents("second_daemon", 1);
    let (node, other) = (cluster.node(0), cluster.prepare());
    assert!(other.init().status.success());
    other.edit_json("config.json", |config| {
        config["mount"] = node.mount.to_str().into()
    });
    let mut program = start_writer(node);
    // Between two daemons, the store is free and the mount does not answer.
    signal_process(node.started_pid(), "STOP");
    node.signal("KILL");
    wait_ended(node.pid());
    let as_service = format!("NOTIFY_SOCKET={}", other.notify_socket().display());
    std::thread::scope(|scope| {
        for (store, variable) in [
            (&node.store, "A="),
            (&node.store, &*as_service),
            (&other.store, "A="),
        ] {
            scope.spawn(move || {
                let (program, store) = (node.program.to_str().unwrap(), store.to_str().unwrap());
                let command = [
                    "20",
                    "env",
                    variable,
                    program,
                    "run",
                    "--docker-plugin",
                    "off",
                    "--store",
                    store,
                ];
                let said = describe(&try_run("timeout", command));
                assert!(said.contains("another bramble daemon"), "{said}");
            });
        }
    });
    signal_process(node.started_pid(), "CONT");
    assert!(program.wait().unwrap().success());
    node.stop();

    let start = |_| {
        let mut command = node.command(&["run", "--docker-plugin", "off", "--store"]);
        let child = command.arg(&node.store).stderr(node.open_log()).spawn().unwrap();
        cluster.janitor().add_pid(child.id());
        child
    };
    let mut parents: Vec<_> = (0..4).map(start).collect();
    wait_for_progress("all but one to end", PATIENCE, || {
        parents.retain_mut(|parent| parent.try_wait().unwrap().is_none());
        (parents.len() == 1).then_some(())
    });
    node.wait_healthy();
    assert!(memory_dir(node).join("parent.sock").exists());
    assert_eq!(fs::read(node.path("file")).unwrap(), b"unsynced");
    signal_process(parents[0].id(), "TERM");
    assert!(parents[0].wait().unwrap().success());
}
