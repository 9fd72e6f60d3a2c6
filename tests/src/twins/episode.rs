//! Random steps for three programs. Any part of an episode is an episode, too.

use std::fmt;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::calls::{Access, LockCall, LockFamily, LockMode, SLOTS, Span, TwinCall};

pub(super) const PROGRAMS: usize = 3;
/// Locks begin and end within these bytes, so that they meet often.
pub(super) const LOCKED_BYTES: i64 = 5;
pub(super) const FILES: [char; 2] = ['a', 'b'];
const LOCK_STEPS: usize = 120;
const DATA_STEPS: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DaemonFault {
    Crash,
    Restart,
}

#[derive(Debug, Clone)]
pub(super) enum Step {
    /// A program, its descriptor, and the call.
    Call(usize, usize, TwinCall),
    /// Interrupts the call that waits.
    Signal,
    /// Kills the program, and starts another one.
    Exit(usize),
    /// Kills the oldest child.
    EndChild,
    /// Starts or ends a thread that keeps commits in flight on the node of a program.
    Commits(Option<usize>),
    /// Ends the daemon of a program's node. Then the test compares all held locks.
    Fault(usize, DaemonFault),
}

#[derive(Debug, Clone)]
pub(super) struct Episode {
    /// The node of each program.
    pub(super) nodes: [usize; PROGRAMS],
    pub(super) steps: Vec<Step>,
}

impl Episode {
    pub(super) fn random(seed: u64, node_count: usize) -> Self {
        let rng = &mut StdRng::seed_from_u64(seed);
        let first = rng.random_range(0..node_count);
        // Each commit shortens the mount log. Only an episode on one node, without syncs, leaves a long one.
        let offsets = *[[0, 0, 0], [0, 0, 0], [0, 0, 1], [0, 1, 2]].choose(rng).unwrap();
        let mut steps = if seed.is_multiple_of(3) {
            data_steps(rng)
        } else {
            lock_steps(rng)
        };
        for _ in 0..rng.random_range(1..=2) {
            let fault = *[DaemonFault::Crash, DaemonFault::Crash, DaemonFault::Restart]
                .choose(rng)
                .unwrap();
            let at = rng.random_range(steps.len() / 3..=steps.len());
            steps.insert(at, Step::Fault(rng.random_range(0..PROGRAMS), fault));
        }
        Self {
            nodes: offsets.map(|offset| (first + offset) % node_count),
            steps,
        }
    }
}

impl fmt::Display for Episode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "the programs run on the nodes {:?}", self.nodes)?;
        self.steps.iter().try_for_each(|step| writeln!(out, "  {step:?}"))
    }
}

fn lock_steps(rng: &mut StdRng) -> Vec<Step> {
    use LockFamily::{Flock, OpenFile, Process};
    let families: [&[LockFamily]; 4] = [
        &[Flock],
        &[Process],
        &[Process, OpenFile],
        &[Flock, Process, OpenFile],
    ];
    let (families, commits) = (*families.choose(rng).unwrap(), rng.random_bool(0.4));
    let step = |_| {
        let (program, slot) = (rng.random_range(0..PROGRAMS), rng.random_range(0..SLOTS));
        let family = *families.choose(rng).unwrap();
        let (start, len) = (rng.random_range(0..LOCKED_BYTES - 1), rng.random_range(0..3));
        let mode = *[LockMode::Shared, LockMode::Exclusive].choose(rng).unwrap();
        let lock = |mode| LockCall {
            family,
            mode,
            start,
            len,
        };
        let call = match rng.random_range(0..100) {
            0..22 => TwinCall::TryLock(lock(mode)),
            22..46 => TwinCall::WaitForLock(lock(mode)),
            46..60 => TwinCall::TryLock(lock(LockMode::Unlock)),
            60..70 => TwinCall::TryLock(LockCall::whole(family, LockMode::Unlock)),
            70..76 if family != Flock => TwinCall::TestLock(LockCall { len: 1, ..lock(mode) }),
            76..81 => TwinCall::Open(FILES[0], *[Access::Read, Access::ReadWrite].choose(rng).unwrap()),
            81 => TwinCall::Fork,
            82..84 => return Step::EndChild,
            84..86 => return Step::Exit(program),
            86..90 if commits => return Step::Commits(rng.random_bool(0.6).then_some(program)),
            _ => return Step::Signal,
        };
        Step::Call(program, slot, call)
    };
    (0..LOCK_STEPS).map(step).collect()
}

fn span(rng: &mut StdRng) -> Span {
    let len_max = *[20, 5000, 70_000, 300_000, 2_500_000].choose(rng).unwrap();
    let unit: usize = *[1, 1, 512, 4096].choose(rng).unwrap();
    Span {
        offset: (rng.random_range(0..len_max.max(40_000)) / unit * unit) as u64,
        len: rng.random_range(1..len_max).next_multiple_of(unit),
    }
}

fn data_steps(rng: &mut StdRng) -> Vec<Step> {
    let accesses = [
        Access::Read,
        Access::Write,
        Access::ReadWrite,
        Access::ReadWrite,
        Access::Append,
    ];
    let step = |_| {
        let (program, slot) = (rng.random_range(0..PROGRAMS), rng.random_range(0..SLOTS));
        let (range, time_s) = (span(rng), rng.random_range(1..1_000_000));
        let call = match rng.random_range(0..100) {
            0..14 => TwinCall::Write(range, 1),
            14..20 => TwinCall::Write(range, rng.random_range(2..600)),
            20 => TwinCall::WriteInThreads(
                Span {
                    len: range.len.max(1 << 20),
                    ..range
                },
                16,
            ),
            21..30 => TwinCall::WriteMapped(range, rng.random_bool(0.5).then_some(time_s)),
            30..42 => TwinCall::Read(range),
            42..46 => TwinCall::ReadMapped(range),
            46..50 => TwinCall::Truncate(range.offset),
            50..54 => TwinCall::Punch(range),
            54..56 => TwinCall::Zero(range),
            56..58 => TwinCall::Allocate(range),
            58..66 => TwinCall::Copy(range, span(rng).offset),
            66..71 => TwinCall::SetTime(time_s),
            71..81 => TwinCall::Stat,
            81..85 => TwinCall::Seek,
            85..88 => TwinCall::Sync,
            88 => return Step::Exit(program),
            _ => TwinCall::Open(*FILES.choose(rng).unwrap(), *accesses.choose(rng).unwrap()),
        };
        Step::Call(program, slot, call)
    };
    let opens =
        (0..PROGRAMS).map(|program| Step::Call(program, 1, TwinCall::Open(FILES[1], Access::ReadWrite)));
    opens.chain((0..DATA_STEPS).map(step)).collect()
}
