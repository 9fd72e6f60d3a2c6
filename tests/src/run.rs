//! Running programs.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::assert_in_time;

/// The exit status of timeout(1) when its limit has passed. A guard against a hang uses `timeout -s KILL`, which has
/// another status, and so gets no second attempt.
const TIMED_OUT: i32 = 124;
/// The words with which programs report their own time limits.
const TIME_LIMIT_MESSAGES: [&str; 8] = [
    // Bramble's commands.
    "did not answer within",
    "no answer within",
    "is not healthy after",
    "the filesystem does not answer",
    "no majority confirms a leader",
    "Programs that use the files wait",
    // scripts/demo.
    "not all are ready after",
    // Docker.
    "context deadline exceeded",
];

/// Whether a failed program has ended with the report of a time limit.
#[must_use]
pub fn reports_time_limit(printed: &str) -> bool {
    let last = printed.trim_end().lines().last().unwrap_or_default();
    TIME_LIMIT_MESSAGES.iter().any(|message| last.contains(message))
}

/// # Panics
/// If the program has failed: as a missed time limit if it says so itself. The message begins with `context`.
#[track_caller]
pub fn assert_success<C: std::fmt::Display>(output: &Output, context: impl FnOnce() -> C) {
    if output.status.success() {
        return;
    }
    let message = format!("{}: {}", context(), describe(output));
    let is_late = output.status.code() == Some(TIMED_OUT)
        || reports_time_limit(&String::from_utf8_lossy(&output.stderr));
    assert_in_time!(!is_late, "{message}");
    panic!("{message}");
}

/// Returns the standard output of a program that has succeeded.
///
/// # Errors
/// The exit status and the output of one that has failed.
pub fn outcome(output: &Output) -> Result<String, String> {
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(describe(output))
    }
}

/// The `bramble` program under test: `BRAMBLE`, or the one that cargo built beside this test.
///
/// # Panics
/// If there is none.
#[must_use]
pub fn bramble() -> PathBuf {
    std::env::var_os("BRAMBLE").map_or_else(|| built_program("bramble"), PathBuf::from)
}

/// A program that cargo built with the profile of this test. Cargo does not promise how deep below it a test lies.
///
/// # Panics
/// If there is none.
#[must_use]
pub fn built_program(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let found = test
        .ancestors()
        .map(|directory| directory.join(name))
        .find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("there is no {name}: run these tests with `scripts/test cluster`"))
}

/// One of the test programs that `scripts/test` installs with cargo.
///
/// # Panics
/// If it is not there.
#[must_use]
pub fn tool(name: &str) -> PathBuf {
    let dir = std::env::var_os("BRAMBLE_TEST_TOOLS").expect("run these tests with `scripts/test cluster`");
    let path = Path::new(&dir).join(name);
    assert!(
        path.exists(),
        "there is no {}: run these tests with `scripts/test cluster`",
        path.display()
    );
    path
}

/// Runs a program without standard input and returns its output, whatever its exit status.
///
/// # Panics
/// If it cannot be started.
pub fn try_run<I: AsRef<OsStr>>(program: impl AsRef<OsStr>, args: impl IntoIterator<Item = I>) -> Output {
    let mut command = Command::new(&program);
    command.args(args).stdin(Stdio::null());
    command
        .output()
        .unwrap_or_else(|e| panic!("cannot run {}: {e}", program.as_ref().display()))
}

/// Runs a program that must succeed; returns its standard output.
///
/// # Panics
/// If it fails, with what it printed.
pub fn run<I: AsRef<OsStr>>(program: impl AsRef<OsStr>, args: impl IntoIterator<Item = I>) -> String {
    let args: Vec<_> = args.into_iter().map(|arg| arg.as_ref().to_owned()).collect();
    let output = try_run(&program, &args);
    assert_success(&output, || format!("{} {args:?}", program.as_ref().display()));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs a shell script that must succeed, in `dir`; returns its standard output.
///
/// # Panics
/// If it fails, with what it printed.
pub fn sh(dir: &Path, script: &str) -> String {
    let output = try_sh(dir, script);
    assert_success(&output, || format!("`{script}`"));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs a shell script in `dir`, stopping at its first failing command.
///
/// # Panics
/// If there is no shell.
#[must_use]
pub fn try_sh(dir: &Path, script: &str) -> Output {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-euc", script])
        .current_dir(dir)
        .stdin(Stdio::null());
    command
        .output()
        .unwrap_or_else(|e| panic!("cannot run a shell in {}: {e}", dir.display()))
}

/// Returns the exit status and the end of a program's output.
#[must_use]
pub fn describe(output: &Output) -> String {
    let tail = |bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes);
        let lines: Vec<_> = text.lines().collect();
        lines[lines.len().saturating_sub(60)..].join("\n")
    };
    format!(
        "{}\n{}\n{}",
        output.status,
        tail(&output.stdout),
        tail(&output.stderr)
    )
}
