//! Which failures get a second attempt, and which log lines fail a test.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use bramble_tests::failure::{report_defect, wait_with_hang_time};
use bramble_tests::janitor::Janitor;
use bramble_tests::logs::FORBIDDEN;
use bramble_tests::machine::Machine;
use bramble_tests::{Cluster, Options, Seed, assert_in_time, sh, wait_for, wait_for_ok, wait_for_value};

const CASE_VARIABLE: &str = "BRAMBLE_TEST_FAILURE";

fn late() {
    wait_for("an event that never comes", Duration::ZERO, || None::<()>);
}

fn errno() {
    fs::read("/").unwrap();
}

fn append(path: &Path, line: &str) {
    writeln!(
        File::options().create(true).append(true).open(path).unwrap(),
        "{line}"
    )
    .unwrap();
}

/// Runs `rest` in a cluster whose node has logged `line`.
fn after_logging(line: &str, rest: fn()) {
    let cluster = Cluster::own(
        "repeats",
        Options {
            nodes: 1,
            blank: true,
            ..Options::default()
        },
    );
    append(&cluster.node(0).log, line);
    rest();
}

fn hang_after_logging(line: &str, before_hang: fn()) {
    let janitor = Janitor::new(Duration::from_secs(1));
    let log = janitor.dir().join("log");
    janitor.add_log(&log);
    append(&log, line);
    before_hang();
    wait_for("the janitor", Duration::from_secs(60), || {
        (!log.exists()).then_some(())
    });
    errno();
}

/// Fails in its first attempt, in the way that [`CASE_VARIABLE`] names.
#[test]
#[ignore = "not a test: the tests below start it as a process of its own"]
fn subject() {
    let Ok(case) = std::env::var(CASE_VARIABLE) else {
        return;
    };
    let is_second = Path::new("seeds").exists();
    append(Path::new("seeds"), &Seed::new().value.to_string());
    match &*case {
        "late twice" => after_logging(if is_second { "second" } else { "first" }, late),
        _ if is_second => {}
        "wait" => late(),
        "duration" => assert_in_time!(is_second, "too slow"),
        "command timeout" => drop(sh(Path::new("."), "timeout 0.01 sleep 60")),
        "late thread" => thread::spawn(late).join().unwrap(),
        "late scoped thread" => thread::scope(|scope| drop(scope.spawn(late))),
        "late progress" => {
            let mut answers = [None, Some(())].into_iter();
            wait_with_hang_time("a call", Duration::ZERO, Duration::ZERO, || answers.next()?);
        }
        "late, then hang" => hang_after_logging("harmless", || drop(thread::spawn(late).join())),
        "hang" => hang_after_logging("harmless", || ()),
        "no progress" => wait_with_hang_time("a call", Duration::ZERO, Duration::ZERO, || None),
        "command that hangs" => drop(sh(Path::new("."), "timeout -s KILL 0.01 sleep 60")),
        "errno" => errno(),
        "wrong bytes" => assert_eq!(fs::read("seeds").unwrap(), b"other"),
        "failed command" => drop(sh(Path::new("."), "echo 'missed time limit: only quoted'; false")),
        "lasting errno" => drop(wait_for_ok("a read", Duration::ZERO, || fs::read("/"))),
        "lasting wrong bytes" => wait_for_value("a read", Duration::ZERO, "new", || "old"),
        "abort" => std::process::exit(1),
        "errno in a thread, then late" => {
            thread::spawn(errno).join().unwrap_err();
            late();
        }
        "late thread, then errno" => {
            thread::spawn(late).join().unwrap_err();
            errno();
        }
        "defect, then late" => {
            report_defect("a lost write");
            late();
        }
        "daemon panic, then late" => after_logging("thread 'tasks' panicked at main.rs:1:1:", late),
        "own cluster" => after_logging(FORBIDDEN[0], || ()),
        "own cluster, then late" => after_logging(FORBIDDEN[1], late),
        "own cluster, then hang" => hang_after_logging(FORBIDDEN[0], || ()),
        "shared cluster" => append(&Cluster::shared("repeats").node(2).log, FORBIDDEN[1]),
        "machine" => {
            let janitor = Janitor::new(Duration::from_secs(900));
            let hardware = Machine::new(&janitor, "repeats");
            let machine = hardware.boot();
            machine.wait_state("systemd-journal-flush.service", "active");
            machine.run(&format!(
                "systemd-cat echo {}; until journalctl -q -g refused; do sleep 0.1; done",
                FORBIDDEN[0]
            ));
        }
        _ => {}
    }
}

/// A failed run of [`subject`], after `scripts/repeat-late-tests` has judged it.
#[derive(Debug)]
struct JudgedRun {
    passes: bool,
    /// One for each attempt.
    seeds: Vec<String>,
    first_output: String,
    dir: tempfile::TempDir,
}

fn judge(case: &str) -> JudgedRun {
    let dir = tempfile::tempdir().unwrap();
    let script = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../scripts/repeat-late-tests");
    let judged = Command::new("sh")
        .args([
            "-c",
            r#""$@" --exact failures::repeats::subject >output 2>&1; "$0" output "$@""#,
        ])
        .args([script, std::env::current_exe().unwrap()])
        .args(["--ignored", "--test-threads=1"])
        .env(CASE_VARIABLE, case)
        .env("BRAMBLE_TEST_LOGS", dir.path().join("logs"))
        .env_remove("BRAMBLE_TEST_SEED")
        .current_dir(&dir)
        .output()
        .unwrap();
    let read = |name| fs::read_to_string(dir.path().join(name)).unwrap();
    let first_output = read("output");
    assert!(!first_output.contains("test result: ok"), "{case} has passed");
    JudgedRun {
        passes: judged.status.success(),
        seeds: read("seeds").lines().map(str::to_owned).collect(),
        first_output,
        dir,
    }
}

#[test]
fn a_missed_time_limit_is_repeated_with_the_same_seed() {
    for case in [
        "wait",
        "duration",
        "command timeout",
        "late thread",
        "late scoped thread",
        "late progress",
        "late, then hang",
    ] {
        let run = judge(case);
        assert!(run.passes && run.seeds == [&*run.seeds[0]; 2], "{case}: {run:?}");
    }
}

#[test]
fn a_test_gets_no_third_attempt_and_both_logs_stay() {
    let run = judge("late twice");
    assert!(!run.passes && run.seeds.len() == 2, "{run:?}");
    let logs = "cat logs/failures.repeats.subject/*/node1.log logs/second-attempt/failures.repeats.subject/*/node1.log";
    assert_eq!(sh(run.dir.path(), logs), "first\nsecond\n");
}

#[test]
fn no_other_failure_is_repeated() {
    for case in [
        "hang",
        "no progress",
        "command that hangs",
        "errno",
        "wrong bytes",
        "failed command",
        "lasting errno",
        "lasting wrong bytes",
        "abort",
        "errno in a thread, then late",
        "late thread, then errno",
        "defect, then late",
        "daemon panic, then late",
    ] {
        let run = judge(case);
        assert!(!run.passes && run.seeds.len() == 1, "{case}: {run:?}");
    }
}

#[test]
fn a_forbidden_log_line_fails_every_kind_of_cluster() {
    for case in [
        "own cluster",
        "own cluster, then late",
        "own cluster, then hang",
        "shared cluster",
        "machine",
    ] {
        let run = judge(case);
        let is_quoted = FORBIDDEN.iter().any(|message| run.first_output.contains(message));
        // Only these two start programs that a busy machine can delay.
        let may_be_late = matches!(case, "shared cluster" | "machine");
        assert_in_time!(is_quoted || !may_be_late || !run.passes, "{case}: {run:?}");
        assert!(
            is_quoted && !run.passes && run.seeds.len() == 1,
            "{case}: {run:?}"
        );
    }
}

#[test]
fn the_daemon_has_the_forbidden_messages() {
    let program = bramble_tests::bramble();
    for message in FORBIDDEN {
        bramble_tests::run("grep", ["-qF", message, program.to_str().unwrap()]);
    }
}
