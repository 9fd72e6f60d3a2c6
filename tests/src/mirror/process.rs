//! The watcher's process, which can also run in a guest. Requests and answers are lines of JSON.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use rustix::mount::{MountFlags, mount};
use serde::{Deserialize, Serialize};

use super::calls::TreeCall;
use super::tree::{TreeItems, TreeMirror};

/// A shell command that starts the process. `$tests` is the program of the cluster tests.
pub const MIRROR_COMMAND: &str =
    r#"exec unshare -m "$tests" --ignored --nocapture --exact applications::mirror::watcher_process"#;
const MIRROR_QUIET_TIME: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(super) enum MirrorRequest {
    /// Begins a run in this directory.
    Watch(PathBuf),
    Call(TreeCall),
    /// Makes these directories, and starts a program in each. Some get a mount first.
    PinAndPause(Vec<PathBuf>),
    Resume,
    State,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct MirrorAnswer {
    pub(super) call: Option<String>,
    pub(super) mirror: TreeItems,
    /// The working directories of the programs, as the kernel has cached them. A detached mount has the path `/`.
    pub(super) pins: Vec<PathBuf>,
    pub(super) is_quiet: bool,
    events: Vec<String>,
}

pub struct MirrorProcess {
    requests: Box<dyn Write>,
    answers: BufReader<Box<dyn Read>>,
    /// The calls and events of this run.
    pub(super) history: Vec<String>,
}

impl MirrorProcess {
    /// The process ends with its input.
    pub fn connect(requests: impl Write + 'static, answers: impl Read + 'static) -> Self {
        Self {
            requests: Box::new(requests),
            answers: BufReader::new(Box::new(answers)),
            history: Vec::new(),
        }
    }

    pub(super) fn ask(&mut self, request: &MirrorRequest) -> MirrorAnswer {
        if matches!(request, MirrorRequest::Watch(_)) {
            self.history.clear();
        }
        self.requests
            .write_all((serde_json::to_string(request).unwrap() + "\n").as_bytes())
            .unwrap();
        for line in (&mut self.answers).lines().map(Result::unwrap) {
            match serde_json::from_str::<MirrorAnswer>(&line) {
                Ok(mut answer) => {
                    self.history.append(&mut answer.events);
                    return answer;
                }
                Err(_) => self.history.push(line),
            }
        }
        panic!("the watcher has ended")
    }
}

impl Drop for MirrorProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.history.join("\n"));
        }
    }
}

/// The body of the process.
pub fn serve_mirror() {
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        io::stdin()
            .lines()
            .map(Result::unwrap)
            .try_for_each(|line| sender.send(line))
    });
    let (mut mirror, mut programs) = (None::<TreeMirror>, Vec::<Child>::new());
    let (mut answer, mut is_paused, mut last_event) = (MirrorAnswer::default(), false, Instant::now());
    // The test harness has begun a line.
    println!();
    loop {
        let line = requests.recv_timeout(Duration::from_millis(5));
        if let Some(mirror) = &mut mirror {
            for event in mirror.receive() {
                answer.events.push(event);
                last_event = Instant::now();
            }
            if !is_paused {
                mirror.follow_events();
            }
        }
        let request = match line {
            Ok(line) => serde_json::from_str(&line).unwrap(),
            Err(RecvTimeoutError::Timeout) => continue,
            // The harness could not print its result any more.
            Err(RecvTimeoutError::Disconnected) => std::process::exit(0),
        };
        match (request, &mut mirror) {
            (MirrorRequest::Watch(top), mirror) => {
                for mut program in programs.drain(..) {
                    program.wait().unwrap();
                }
                answer.events.clear();
                *mirror = Some(TreeMirror::new(top));
            }
            (_, None) => panic!("no run has begun"),
            (MirrorRequest::Call(call), Some(mirror)) => answer.call = call.make(&mirror.top),
            (MirrorRequest::PinAndPause(paths), Some(mirror)) => {
                programs.extend(paths.iter().map(|path| pin(mirror.top.join(path))));
                is_paused = true;
            }
            (MirrorRequest::Resume, _) => is_paused = false,
            (MirrorRequest::State, Some(mirror)) => {
                answer.mirror = mirror.items();
                answer.is_quiet = last_event.elapsed() > MIRROR_QUIET_TIME;
                answer.pins.extend(
                    programs
                        .iter()
                        .map(|program| fs::read_link(format!("/proc/{}/cwd", program.id())).unwrap()),
                );
                answer.pins.sort();
            }
        }
        println!("{}", serde_json::to_string(&std::mem::take(&mut answer)).unwrap());
    }
}

/// The program ends with its input.
fn pin(path: PathBuf) -> Child {
    fs::create_dir(&path).unwrap();
    if path.to_str().unwrap().contains("pin-mount") {
        mount("none", &path, "tmpfs", MountFlags::empty(), None).unwrap();
    }
    Command::new("cat")
        .current_dir(path)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap()
}
