//! Starts the process of a program, and follows its calls.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use super::calls::{TwinAnswer, TwinCall, TwinRequest};
use crate::node::signal_process;

pub(super) const TWIN_VARIABLE: &str = "BRAMBLE_TEST_TWIN";
const CHECK_INTERVAL: Duration = Duration::from_millis(1);
const START_TIME_MAX: Duration = Duration::from_secs(120);

pub(super) struct TwinProcess {
    child: Child,
    /// The thread that makes the calls. Linux delivers a signal for this id to that thread.
    thread: u32,
    /// Stays open after a kill, because the children of the process end with it.
    requests: ChildStdin,
    answers: Receiver<TwinAnswer>,
}

impl TwinProcess {
    pub(super) fn start(directory: &Path) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([
                "--ignored",
                "--nocapture",
                "--exact",
                "posix::twins::program_process",
            ])
            .env(TWIN_VARIABLE, "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, answers) = channel();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        std::thread::spawn(move || {
            let answers = lines.map_while(Result::ok);
            answers
                .filter_map(|line| serde_json::from_str(&line).ok())
                .try_for_each(|answer| sender.send(answer))
        });
        let mut process = Self {
            requests: child.stdin.take().unwrap(),
            thread: 0,
            child,
            answers,
        };
        process.send(0, TwinCall::Enter(directory.into()), 0);
        let thread = process.answer_within(START_TIME_MAX).expect("the program starts");
        process.thread = thread.unwrap().parse().unwrap();
        process
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(super) fn send(&mut self, slot: usize, call: TwinCall, number: u64) {
        let line = serde_json::to_string(&TwinRequest { slot, call, number }).unwrap() + "\n";
        self.requests.write_all(line.as_bytes()).unwrap();
    }

    pub(super) fn answer_within(&self, time: Duration) -> Option<TwinAnswer> {
        match self.answers.recv_timeout(time) {
            Err(RecvTimeoutError::Disconnected) => panic!("a program has ended by itself"),
            answer => answer.ok(),
        }
    }

    /// Returns `None` as soon as the process sleeps in a lock call. On ext4, that means that it waits for a lock.
    pub(super) fn answer_unless_asleep(&self) -> Option<TwinAnswer> {
        loop {
            match self.answer_within(CHECK_INTERVAL) {
                None if !self.sleeps_in_lock_call() => {}
                answer => return answer,
            }
        }
    }

    fn sleeps_in_lock_call(&self) -> bool {
        let call = fs::read_to_string(format!("/proc/{}/syscall", self.thread)).unwrap();
        let number = call.split(' ').next().and_then(|number| number.parse().ok());
        matches!(number, Some(libc::SYS_flock | libc::SYS_fcntl)) && state_of(self.thread) == Some('S')
    }

    /// Sends signals until the call returns.
    pub(super) fn interrupt(&self, patience: Duration) -> Option<TwinAnswer> {
        let end = Instant::now() + patience;
        loop {
            signal_process(self.thread, "USR1");
            match self.answer_within(20 * CHECK_INTERVAL) {
                None if Instant::now() < end => {}
                answer => return answer,
            }
        }
    }

    pub(super) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for TwinProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

fn state_of(pid: u32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

/// Kills the child of a program, and waits until it has closed its files.
pub(super) fn end_child(pid: u32) {
    signal_process(pid, "KILL");
    while state_of(pid).is_some_and(|state| state != 'Z') {
        std::thread::sleep(CHECK_INTERVAL);
    }
}
