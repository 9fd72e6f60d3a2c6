//! Plays an episode on both filesystems, and compares the answers.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::TwinSites;
use super::calls::{Access, LockCall, LockFamily, LockMode, SLOTS, Span, TwinAnswer, TwinCall};
use super::differences::{self, WaiterPair};
use super::episode::{Episode, FILES, LOCKED_BYTES, PROGRAMS, Step};
use super::process::{TwinProcess, end_child};

/// The program that only compares the held locks and the files.
const INSPECTOR: usize = PROGRAMS;
/// The test sees no wrong grant that takes longer, until a later step.
const GRANT_TIME: Duration = Duration::from_millis(15);
/// Calls that begin within this time after a close may find its locks.
const RELEASE_TIME: Duration = Duration::from_secs(2);
const FILE_BYTES_MAX: usize = 64 << 20;

pub(super) struct Mismatch {
    pub(super) step: usize,
    pub(super) text: String,
    /// Bramble gave no answer.
    pub(super) is_late: bool,
}

struct Twins {
    bramble: TwinProcess,
    ext4: TwinProcess,
    node: usize,
    slots: [Option<Access>; SLOTS],
}

#[derive(Clone, Copy)]
struct Waiter {
    program: usize,
    slot: usize,
    lock: LockCall,
    /// It was a part of a deadlock that only Bramble may see. Bramble can report that to either call.
    may_deadlock: bool,
}

/// A thread that writes and syncs a file until this is dropped.
struct Commits(Option<(Sender<()>, JoinHandle<()>)>);

impl Commits {
    fn start(path: &Path) -> Self {
        let (file, (running, ended)) = (File::create(path).unwrap(), channel());
        let thread = std::thread::spawn(move || {
            while ended.try_recv() == Err(TryRecvError::Empty) {
                file.write_all_at(b"x", 0)
                    .and_then(|()| file.sync_data())
                    .unwrap();
            }
        });
        Self(Some((running, thread)))
    }
}

impl Drop for Commits {
    fn drop(&mut self) {
        if let Some((running, thread)) = self.0.take() {
            drop(running);
            assert!(thread.join().is_ok() || std::thread::panicking());
        }
    }
}

pub(super) struct TwinRun<'a> {
    sites: &'a TwinSites<'a>,
    patience: Duration,
    directory: PathBuf,
    step: usize,
    programs: Vec<Twins>,
    killed: Vec<Twins>,
    children: VecDeque<[u32; 2]>,
    /// POSIX names no winner among several waiters, so at most one call waits between two steps.
    waiter: Option<Waiter>,
    closed_at: Option<Instant>,
    commits: Option<Commits>,
}

impl<'a> TwinRun<'a> {
    pub(super) fn play(
        sites: &'a TwinSites<'a>,
        episode: &Episode,
        patience: Duration,
    ) -> Result<(), Mismatch> {
        static RUNS: AtomicU64 = AtomicU64::new(0);
        let name = format!(
            "twins-{}-{}",
            std::process::id(),
            RUNS.fetch_add(1, Ordering::Relaxed)
        );
        let directories = [&sites.mounts[episode.nodes[0]], &sites.ext4].map(|site| site.join(&name));
        for directory in &directories {
            fs::create_dir(directory).unwrap();
            // The second file begins as a database, whose writes go through the page cache.
            for (file, len) in FILES.into_iter().zip([50_000, 1 << 20]) {
                fs::write(directory.join(file.to_string()), vec![7; len]).unwrap();
            }
        }
        let run = Self {
            sites,
            patience,
            directory: name.into(),
            step: 0,
            programs: Vec::new(),
            killed: Vec::new(),
            children: VecDeque::new(),
            waiter: None,
            closed_at: None,
            commits: None,
        };
        let outcome = run.take_steps(episode);
        for directory in directories {
            fs::remove_dir_all(directory).unwrap();
        }
        outcome
    }

    fn take_steps(mut self, episode: &Episode) -> Result<(), Mismatch> {
        for node in episode.nodes.into_iter().chain([episode.nodes[0]]) {
            self.programs.push(self.start(node));
        }
        for (number, step) in episode.steps.iter().enumerate() {
            self.step = number;
            self.take_step(step)?;
            self.follow_waiter()?;
        }
        self.compare_locks()?;
        // No lock may outlive its programs.
        self.take_step(&Step::Signal)?;
        (0..PROGRAMS).for_each(|program| self.kill(program));
        while !self.children.is_empty() {
            self.take_step(&Step::EndChild)?;
        }
        self.inspect_locks()?;
        for file in FILES {
            self.reopen(INSPECTOR, 0, file, Access::Read)?;
            let (offset, len) = (0, FILE_BYTES_MAX);
            self.call(INSPECTOR, 0, TwinCall::Read(Span { offset, len }))?;
            self.call(INSPECTOR, 0, TwinCall::Stat)?;
        }
        Ok(())
    }

    fn start(&self, node: usize) -> Twins {
        Twins {
            bramble: TwinProcess::start(&self.sites.mounts[node].join(&self.directory)),
            ext4: TwinProcess::start(&self.sites.ext4.join(&self.directory)),
            node,
            slots: [None; SLOTS],
        }
    }

    fn kill(&mut self, program: usize) {
        self.programs[program].bramble.kill();
        self.programs[program].ext4.kill();
        self.waiter.take_if(|waiter| waiter.program == program);
        self.closed_at = Some(Instant::now());
    }

    fn waits(&self, program: usize) -> bool {
        self.waiter.is_some_and(|waiter| waiter.program == program)
    }

    fn take_step(&mut self, step: &Step) -> Result<(), Mismatch> {
        match step.clone() {
            Step::Call(program, ..) if self.waits(program) => {}
            Step::Call(program, slot, TwinCall::Open(file, access)) => {
                self.reopen(program, slot, file, access)?
            }
            Step::Call(program, slot, call) => {
                for slot in 0..SLOTS {
                    if self.programs[program].slots[slot].is_none() {
                        self.reopen(program, slot, FILES[0], Access::ReadWrite)?;
                    }
                }
                self.call(program, slot, call)?;
            }
            Step::Signal => {
                if let Some(waiter @ Waiter { program, lock, .. }) = self.waiter.take() {
                    let Twins { bramble, ext4, .. } = &self.programs[program];
                    let answers = [bramble, ext4].map(|process| process.interrupt(self.patience));
                    let answers = answers.map(|answer| as_interrupt(answer, waiter.may_deadlock));
                    self.expect_same(program, &TwinCall::WaitForLock(lock), answers)?;
                }
            }
            Step::Exit(program) => {
                self.kill(program);
                let next = self.start(self.programs[program].node);
                self.killed
                    .push(std::mem::replace(&mut self.programs[program], next));
            }
            Step::EndChild => {
                self.children
                    .pop_front()
                    .into_iter()
                    .flatten()
                    .for_each(end_child);
                self.closed_at = Some(Instant::now());
            }
            Step::Commits(program) => {
                self.commits = None;
                let mount = program.map(|program| &self.sites.mounts[self.programs[program].node]);
                self.commits = mount.map(|mount| Commits::start(&mount.join(&self.directory).join("synced")));
            }
            Step::Fault(program, fault) => {
                (self.sites.end_daemon)(self.programs[program].node, fault);
                self.compare_locks()?;
            }
        }
        Ok(())
    }

    fn reopen(&mut self, program: usize, slot: usize, file: char, access: Access) -> Result<(), Mismatch> {
        if let Some(earlier) = self.programs[program].slots[slot].replace(access) {
            for call in differences::read_only_close(earlier)
                .into_iter()
                .chain([TwinCall::Close])
            {
                self.call(program, slot, call)?;
                self.follow_waiter()?;
            }
            self.closed_at = Some(Instant::now());
        }
        self.call(program, slot, TwinCall::Open(file, access))
    }

    fn call(&mut self, program: usize, slot: usize, call: TwinCall) -> Result<(), Mismatch> {
        let (number, began) = (self.step as u64, Instant::now());
        let Twins { bramble, ext4, .. } = &mut self.programs[program];
        ext4.send(slot, call.clone(), number);
        bramble.send(slot, call.clone(), number);
        let expected = match call {
            TwinCall::WaitForLock(lock) => match ext4.answer_unless_asleep() {
                None => return self.begin_wait(program, slot, lock, None),
                deadlock @ Some(Err(libc::EDEADLK)) => return self.begin_wait(program, slot, lock, deadlock),
                answer => answer,
            },
            _ => ext4.answer_within(Duration::from_secs(600)),
        };
        let mut found = bramble.answer_within(self.patience);
        while found != expected
            && self.closed_at.is_some_and(|at| began < at + RELEASE_TIME)
            && began.elapsed() < self.patience
            && found
                .as_ref()
                .is_some_and(|found| differences::late_release(&call, found))
        {
            std::thread::sleep(GRANT_TIME);
            bramble.send(slot, call.clone(), number);
            found = bramble.answer_within(self.patience);
        }
        if let (TwinCall::Fork, Some(Ok(one)), Some(Ok(other))) = (&call, &found, &expected) {
            self.children
                .push_back([one, other].map(|pid| pid.parse().unwrap()));
            return Ok(());
        }
        self.expect_same(program, &call, [found, expected])
    }

    /// The lock is not free. `deadlock` is the answer of ext4, if it does not wait.
    fn begin_wait(
        &mut self,
        program: usize,
        slot: usize,
        lock: LockCall,
        deadlock: Option<TwinAnswer>,
    ) -> Result<(), Mismatch> {
        let (call, twins) = (TwinCall::WaitForLock(lock), &self.programs[program]);
        let Some(first) = self.waiter else {
            let found =
                (twins.bramble.answer_unless_asleep()).or_else(|| twins.bramble.answer_within(GRANT_TIME));
            self.waiter = Some(Waiter {
                program,
                slot,
                lock,
                may_deadlock: false,
            });
            return self.expect_same(program, &call, [found, deadlock]);
        };
        let pair = WaiterPair {
            families: [first.lock.family, lock.family],
            is_on_one_node: self.programs[first.program].node == twins.node,
            has_third_owner: self.has_third_owner([first.program, program]),
        };
        let may_differ = differences::deadlock(&pair);
        self.waiter = Some(Waiter {
            may_deadlock: first.may_deadlock || may_differ,
            ..first
        });
        let time = if deadlock.is_some() && !may_differ {
            self.patience
        } else {
            GRANT_TIME
        };
        let found = (twins.bramble.answer_within(time)).or_else(|| twins.bramble.interrupt(self.patience));
        let expected = deadlock.or_else(|| twins.ext4.interrupt(self.patience));
        let answers = [found, expected].map(|answer| as_interrupt(answer, may_differ));
        self.expect_same(program, &call, answers)
    }

    /// Whether ext4 has an fcntl lock on the file that belongs to neither of these processes.
    fn has_third_owner(&self, programs: [usize; 2]) -> bool {
        let pids = programs.map(|program| self.programs[program].ext4.pid().to_string());
        let file = self.sites.ext4.join(&self.directory).join(FILES[0].to_string());
        let inode = format!(":{}", rustix::fs::stat(file).unwrap().st_ino);
        let table = fs::read_to_string("/proc/locks").unwrap();
        table.lines().any(|line| {
            matches!(Vec::from_iter(line.split_whitespace())[..], [_, "POSIX" | "OFDLCK", _, _, pid, file, ..]
                if file.ends_with(&inode) && !pids.iter().any(|own| own == pid))
        })
    }

    /// The waiting call must return on Bramble exactly if it has returned on ext4.
    fn follow_waiter(&mut self) -> Result<(), Mismatch> {
        let Some(Waiter {
            program,
            slot,
            lock,
            may_deadlock,
        }) = self.waiter
        else {
            return Ok(());
        };
        let twins = &mut self.programs[program];
        let expected = twins.ext4.answer_unless_asleep();
        let time = if expected.is_some() {
            self.patience
        } else {
            Duration::ZERO
        };
        let mut found = twins.bramble.answer_within(time);
        if may_deadlock && found == Some(Err(libc::EDEADLK)) {
            twins.bramble.send(slot, TwinCall::WaitForLock(lock), 0);
            found = twins.bramble.answer_within(time);
        }
        self.waiter.take_if(|_| expected.is_some());
        self.expect_same(program, &TwinCall::WaitForLock(lock), [found, expected])
    }

    fn expect_same(
        &self,
        program: usize,
        call: &TwinCall,
        answers: [Option<TwinAnswer>; 2],
    ) -> Result<(), Mismatch> {
        if answers[0] == answers[1] {
            return Ok(());
        }
        let is_late = answers[0].is_none();
        let [found, expected] = answers.map(|answer| match answer {
            None => "waits".to_owned(),
            Some(Ok(text)) => format!("returns {text:?}"),
            Some(Err(errno)) => format!("fails: {}", std::io::Error::from_raw_os_error(errno)),
        });
        Err(Mismatch {
            step: self.step,
            text: format!("{call:?} of program {program}: Bramble {found}, and ext4 {expected}"),
            is_late,
        })
    }

    /// Each lock owner sees the locks of all others. So the answers of all lock owners also show who holds each lock.
    fn compare_locks(&mut self) -> Result<(), Mismatch> {
        self.inspect_locks()?;
        for (program, slot) in (0..PROGRAMS).flat_map(|program| (0..SLOTS).map(move |slot| (program, slot))) {
            if self.programs[program].slots[slot].is_some() && !self.waits(program) {
                let families = [LockFamily::OpenFile, LockFamily::Process];
                for family in &families[..families.len() - slot] {
                    self.test_bytes(program, slot, *family)?;
                }
            }
        }
        self.follow_waiter()
    }

    fn inspect_locks(&mut self) -> Result<(), Mismatch> {
        if self.programs[INSPECTOR].slots[0].is_none() {
            self.reopen(INSPECTOR, 0, FILES[0], Access::ReadWrite)?;
        }
        // flock has no call that only tests.
        for mode in [LockMode::Shared, LockMode::Exclusive, LockMode::Unlock] {
            self.call(
                INSPECTOR,
                0,
                TwinCall::TryLock(LockCall::whole(LockFamily::Flock, mode)),
            )?;
        }
        self.test_bytes(INSPECTOR, 0, LockFamily::Process)
    }

    fn test_bytes(&mut self, program: usize, slot: usize, family: LockFamily) -> Result<(), Mismatch> {
        (0..=LOCKED_BYTES).try_for_each(|start| {
            let whole = LockCall::whole(family, LockMode::Exclusive);
            self.call(
                program,
                slot,
                TwinCall::TestLock(LockCall {
                    start,
                    len: 1,
                    ..whole
                }),
            )
        })
    }
}

/// A call that may report a deadlock ends either with that, or with the test's signal.
fn as_interrupt(answer: Option<TwinAnswer>, may_deadlock: bool) -> Option<TwinAnswer> {
    match answer {
        Some(Err(libc::EDEADLK)) if may_deadlock => Some(Err(libc::EINTR)),
        answer => answer,
    }
}
