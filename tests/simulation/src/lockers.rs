//! Two programs on each node take, convert and give up locks, and write under the exclusive ones, as PHP's sessions do.

use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use bramble_tests::sys::RangeLock;
use rustix::fs::OFlags;

use crate::cluster::Cluster;
use crate::injector::pick;
use crate::kernel::{KernelFile, LockWait};
use crate::node::Node;
use crate::os;
use crate::report::Report;
use crate::tenant::has_kept_session;

/// The first file gets flocks, and the second fcntl locks.
const LOCKED_FILES: u64 = 2;
/// All fcntl locks lie within these first bytes.
const LOCKED_BYTES: u64 = 4;
/// After this time, a signal can end a call that no lock has blocked: the daemon does not see the simulated programs.
const SIGNALLED_TIME_MAX: Duration = Duration::from_secs(25);
const TURNS_MAX: usize = 60;

#[derive(Debug)]
pub struct LockTurn {
    node: usize,
    /// Tells the open files of all programs apart.
    owner: u64,
    file: u64,
    bytes: RangeInclusive<u64>,
    /// The program has unlocked this byte at once, which splits or shortens its lock.
    freed_byte: Option<u64>,
    is_exclusive: bool,
    is_refused: bool,
    /// From the request until the lock is surely free. After an error, that time is unknown.
    claimed: Range<Duration>,
    /// While the program has surely held the lock.
    held: Option<Range<Duration>>,
}

impl LockTurn {
    fn common_bytes(&self, other: &Self) -> impl Iterator<Item = u64> {
        (0..LOCKED_BYTES).filter(|byte| self.bytes.contains(byte) && other.bytes.contains(byte))
    }
}

fn pause(time_ms_max: u64) {
    sleep(Duration::from_millis(pick(0..time_ms_max) >> pick(0..4)));
}

/// Requests the lock of `turn`. Returns whether the program has got it.
fn request(file: &KernelFile, turn: &mut LockTurn, wait: LockWait) -> io::Result<bool> {
    let kind = if turn.is_exclusive {
        RangeLock::Write
    } else {
        RangeLock::Read
    };
    let Err(error) = file.lock_bytes(is_flock(turn.file), turn.bytes.clone(), kind, wait) else {
        return Ok(true);
    };
    match error.raw_os_error() {
        Some(libc::EAGAIN) => assert_eq!(wait, LockWait::Never, "a waiting lock was refused"),
        Some(libc::EINTR) if os::now() < turn.claimed.start + SIGNALLED_TIME_MAX => {}
        _ => return Err(error),
    }
    (turn.is_refused, turn.claimed.end) = (true, os::now());
    Ok(false)
}

fn is_flock(file: u64) -> bool {
    file == 0
}

fn take_turn(node: &Node, round: &str, turns: &mut Vec<LockTurn>) -> io::Result<()> {
    let (number, owner, first) = (pick(0..LOCKED_FILES), pick(0..u64::MAX), turns.len());
    let open = |name| node.open(&format!("{round}-{name}"), OFlags::CREATE | OFlags::RDWR);
    let (probe, file) = (
        open(format!("locker{}", node.host))?,
        open(format!("locked{number}"))?,
    );
    let start = pick(0..LOCKED_BYTES) / 2;
    let bytes = if is_flock(number) {
        0..=i64::MAX as u64
    } else {
        start..=pick(start..LOCKED_BYTES)
    };
    let mut is_exclusive = pick(0..5) == 0;
    // Two conversions can wait for each other, so only a first request waits without a limit.
    for waits_max in [3, 2].into_iter().take(if pick(0..3) == 0 { 2 } else { 1 }) {
        let patience = LockWait::For(Duration::from_millis(pick(1..500)));
        let wait = [LockWait::Never, patience, LockWait::Forever][pick(0..waits_max) as usize];
        turns.push(LockTurn {
            node: node.host,
            owner,
            file: number,
            bytes: bytes.clone(),
            freed_byte: (!is_flock(number)).then(|| pick(0..LOCKED_BYTES)),
            is_exclusive,
            is_refused: false,
            claimed: os::now()..Duration::MAX,
            held: None,
        });
        let turn = turns.last_mut().unwrap();
        let granted_at = request(&file, turn, wait)?.then(os::now);
        if let Some(byte) = granted_at.and(turn.freed_byte) {
            file.lock_bytes(false, byte..=byte, RangeLock::Unlock, LockWait::Never)?;
        }
        // A full device can refuse both. The sync commits a lock that is held.
        if is_exclusive && granted_at.is_some() {
            let _ = file.write_at(&[1; 100], 0);
        } else if pick(0..4) == 0 && has_kept_session(&probe) {
            let _ = probe.sync();
        }
        // After a refusal, the file stays open. Its close would hide a lock that was granted all the same.
        pause(600);
        turn.held = granted_at
            .map(|at| at..os::now())
            .filter(|_| has_kept_session(&probe));
        is_exclusive = !is_exclusive;
    }
    file.lock_whole(is_flock(number), RangeLock::Unlock, LockWait::Never)?;
    let freed_at = os::now();
    if has_kept_session(&probe) {
        for turn in turns[first..].iter_mut().filter(|turn| !turn.is_refused) {
            turn.claimed.end = freed_at;
        }
    }
    Ok(())
}

/// Works until `stop` is set. It ends only if each waiting program gets its lock.
pub fn work(cluster: &Cluster, round: &str, stop: &AtomicBool) -> Vec<LockTurn> {
    scope(|scope| {
        let programs = Vec::from_iter(cluster.nodes.iter().chain(&cluster.nodes).map(|node| {
            scope.spawn(move || {
                let mut turns = Vec::new();
                while turns.len() < TURNS_MAX && !stop.load(Ordering::Relaxed) {
                    // The turn records what a failure leaves unknown.
                    let _ = take_turn(node, round, &mut turns);
                    pause(2000);
                }
                turns
            })
        }));
        programs
            .into_iter()
            .flat_map(|program| program.join().unwrap())
            .collect()
    })
}

pub fn check(turns: &[LockTurn], report: &mut Report) {
    let overlap =
        |one: &Range<Duration>, other: &Range<Duration>| one.start <= other.end && other.start <= one.end;
    for turn in turns {
        let mut contenders = turns.iter().filter(|other| {
            other.owner != turn.owner
                && !other.is_refused
                && other.file == turn.file
                && turn.common_bytes(other).next().is_some()
                && (turn.is_exclusive || other.is_exclusive)
        });
        if turn.is_refused {
            assert!(
                contenders.any(|other| overlap(&other.claimed, &turn.claimed)),
                "node{} has refused a free lock: {turn:?}",
                turn.node
            );
            report.count("lock refused");
        } else if let Some(held) = &turn.held {
            let contender = contenders.find(|other| {
                let is_kept = |byte| ![turn.freed_byte, other.freed_byte].contains(&Some(byte));
                turn.common_bytes(other).any(is_kept)
                    && other
                        .held
                        .as_ref()
                        .is_some_and(|other| other.start < held.end && held.start < other.end)
            });
            assert!(
                contender.is_none(),
                "two programs have held a lock: {turn:?} and {contender:?}"
            );
            report.count("lock held");
        }
    }
}
