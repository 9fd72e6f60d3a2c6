//! Without a majority, all commands give the same reason as `status`, and the administrator can still look around.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use bramble_tests::background::BackgroundScript;
use bramble_tests::node::signal_process;
use bramble_tests::run::try_sh;
use bramble_tests::{
    Cluster, HANG_TIME, Options, assert_in_time, figure, sh, wait_for, wait_for_progress, wait_for_value,
};

const REASON: &str = "Only 1 of 3 nodes answers, and 2 are needed.";

#[test]
fn each_command_names_the_missing_majority() {
    let cluster = Cluster::own("no_majority", Options::default());
    cluster.wait_voters();
    let leader = cluster.leader();
    for step in [1, 2] {
        cluster.node((leader + step) % 3).kill9();
    }
    let node = cluster.node(leader);
    wait_for("the reason", Duration::from_secs(30), || {
        node.status_text().contains(REASON).then_some(())
    });
    let printed = |command: &'static str| {
        let output = node.cli(&command.split(' ').collect::<Vec<_>>());
        assert_eq!(output.status.success(), command.starts_with("wait"), "{command}");
        (
            command,
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    };
    let mut answers = Vec::new();
    std::thread::scope(|scope| {
        let slow = [
            "volume ls",
            "volume create web",
            "backup ls",
            "backup now",
            "alert delay node_away 5m",
            "token",
            "token ls",
            "node rm node1 --dry-run",
        ];
        let threads = slow.map(|command| scope.spawn(move || printed(command)));
        answers.extend(["wait --limit 5s", "health", "health --vip --no-docker"].map(printed));
        answers.extend(threads.map(|thread| thread.join().unwrap()));
    });
    eprintln!("{answers:#?}");
    for (command, text) in &answers {
        assert!(!text.contains('{'), "{command}: {text}");
    }
    for (command, text) in &answers {
        let (waits, results): (Vec<_>, Vec<_>) = text.lines().partition(|line| line.starts_with("waiting:"));
        assert_in_time!(results.concat().contains(REASON), "{command}: {text}");
        if command.starts_with("volume") {
            assert_in_time!(waits.concat().contains(REASON), "{command}: {text}");
            assert_eq!(text.contains("can still take effect"), *command != "volume ls");
        }
    }
}

/// Changes a mapped page twice a second, as SQLite does in WAL mode.
const MAPPER: &str = "import mmap, time
file = open('mapped', 'w+b'); file.truncate(4096); pages = mmap.mmap(file.fileno(), 0)
while True: pages[0] = 1; pages[1] = 2; time.sleep(0.5)";

#[test]
fn tools_answer_and_a_killed_program_with_a_mapping_ends() {
    let options = Options {
        namespaces: true,
        ..Options::default()
    };
    let cluster = Cluster::own("no_majority_tools", options);
    let node = cluster.node(0);
    let mut mapper = Command::new("python3");
    let mut mapper = mapper
        .args(["-c", MAPPER])
        .current_dir(&node.mount)
        .spawn()
        .unwrap();
    cluster.janitor().add_pid(mapper.id());
    wait_for("the mapping", Duration::from_secs(30), || {
        let maps = std::fs::read_to_string(format!("/proc/{}/maps", mapper.id())).unwrap();
        maps.contains("/mapped").then_some(())
    });
    std::thread::sleep(Duration::from_secs(1));
    cluster.network().cut_all();
    // Leases stay valid for 4 s.
    std::thread::sleep(Duration::from_secs(6));
    mapper.kill().unwrap();
    let killed_at = Instant::now();
    let run = |tool: &str, limit: Duration| {
        let script = format!(
            "timeout -s KILL {} {tool} {}",
            limit.as_secs(),
            node.mount.display()
        );
        let status = try_sh(Path::new("/"), &script).status;
        // If the kernel passes syncfs on, the answer is an error.
        status.success() || (tool == "sync -f" && status.code() == Some(1))
    };
    let tools = ["df", "mountpoint", "ls -ld", "sync -f"];
    let answer_time_max = Duration::from_secs(8);
    let (answers, took, has_listed) = std::thread::scope(|scope| {
        let listing = scope.spawn(|| run("ls", answer_time_max));
        let threads = tools.map(|tool| scope.spawn(move || run(tool, HANG_TIME)));
        let answers = threads.map(|thread| thread.join().unwrap());
        (answers, killed_at.elapsed(), listing.join().unwrap())
    });
    assert_eq!(answers, [true; 4], "which of {tools:?} have answered");
    assert!(!has_listed, "a listing must wait for the majority");

    let has_ended_in_time = mapper.try_wait().unwrap().is_some();
    wait_for_value("the killed program to end", HANG_TIME, true, || {
        mapper.try_wait().unwrap().is_some()
    });
    cluster.network().heal_all();
    mapper.wait().unwrap();

    // An outage of all links loses nothing.
    assert_eq!(
        std::fs::read(cluster.node(1).path("mapped")).unwrap()[..3],
        [1, 2, 0]
    );
    assert_in_time!(has_ended_in_time, "the killed program has ended late");
    assert_in_time!(took < answer_time_max, "{tools:?} took {took:?}");
}

/// Has 40 logs whose close waits, and locks every second one. SIGTERM lets it exit without a close of its own.
const LOG_SERVER: &str = "import fcntl, os, signal, sys, time
name, marks = sys.argv[1:]
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
logs = [os.open(f'{name}{number}', os.O_WRONLY | os.O_CREAT) for number in range(40)]
for log in logs: os.write(log, bytes(300_000))
for log in logs[::2]: fcntl.lockf(log, fcntl.LOCK_EX)
for log in logs: os.fsync(log)
os.symlink(str(os.getpid()), f'{marks}/{name}')
while True:
    time.sleep(0.05)
    if os.path.exists(f'{marks}/last lines'): break
for log in logs: os.write(log, b'last line')
os.mkdir(f'{marks}/{name} has written')
time.sleep(1000)";

#[test]
fn a_process_with_many_open_files_ends_at_once() {
    const PATIENCE: Duration = Duration::from_secs(60);
    let options = Options {
        namespaces: true,
        ..Options::default()
    };
    let cluster = Cluster::own("no_majority_exits", options);
    let marks = cluster.local_dir("marks");
    let signals = ["KILL", "TERM"];
    let mut servers = signals.map(|name| {
        let script = format!("exec python3 -c \"{LOG_SERVER}\" {name} {}", marks.display());
        BackgroundScript::start(&cluster, &cluster.node(0).mount, &script)
    });
    let ids: [u32; 2] = signals.map(|name| {
        let id = wait_for("the logs", PATIENCE, || std::fs::read_link(marks.join(name)).ok());
        id.to_str().unwrap().parse().unwrap()
    });

    // The leases outlast the cut, so the last lines stay uncommitted.
    cluster.network().cut_all();
    std::fs::create_dir(marks.join("last lines")).unwrap();
    wait_for_progress("the last lines", PATIENCE, || {
        let has_written = |name| marks.join(format!("{name} has written")).exists();
        signals.into_iter().all(has_written).then_some(())
    });
    let times = [0, 1].map(|index| {
        let begun = Instant::now();
        signal_process(ids[index], signals[index]);
        servers[index].output_within(PATIENCE).map(|_| begun.elapsed())
    });
    cluster.network().heal_all();
    let [Some(killed), Some(exited)] = times else {
        panic!("a process waits for the majority: {times:?}")
    };
    figure::time("the end of a killed process", killed);
    figure::time("the exit of a process, soon after the cut", exited);

    // An outage of all links loses nothing, and the locks end.
    let check = "import fcntl
for name in 'KILL', 'TERM':
    for number in range(40):
        log = open(f'{name}{number}', 'r+b'); fcntl.lockf(log, fcntl.LOCK_EX); assert log.read().endswith(b'last line')";
    sh(&cluster.node(1).mount, &format!("python3 -c \"{check}\""));
    assert_in_time!(
        killed < Duration::from_secs(3) && exited < Duration::from_secs(12),
        "{times:?}"
    );
}
