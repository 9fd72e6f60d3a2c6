//! Two programs on each node take shared and exclusive flocks, and write under the exclusive ones, as PHP's sessions do.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use bramble_tests::sys::RangeLock;
use rustix::fs::OFlags;

use crate::cluster::Cluster;
use crate::injector::pick;
use crate::node::Node;
use crate::os;
use crate::report::Report;
use crate::tenant::has_kept_session;

const LOCKED_FILES: u64 = 2;
const TURNS_MAX: usize = 60;

#[derive(Debug)]
pub struct LockTurn {
    node: usize,
    file: u64,
    is_exclusive: bool,
    is_refused: bool,
    /// From the request until the lock is surely free. After an error, that time is unknown.
    claimed: Range<Duration>,
    /// While the program has surely held the lock.
    held: Option<Range<Duration>>,
}

fn pause(time_ms_max: u64) {
    sleep(Duration::from_millis(pick(0..time_ms_max) >> pick(0..4)));
}

fn take_turn(node: &Node, round: &str, turns: &mut Vec<LockTurn>) -> io::Result<()> {
    let (number, is_exclusive, waits) = (pick(0..LOCKED_FILES), pick(0..5) == 0, pick(0..3) == 0);
    let open = |name| node.open(&format!("{round}-{name}"), OFlags::CREATE | OFlags::RDWR);
    let (probe, file) = (
        open(format!("locker{}", node.host))?,
        open(format!("locked{number}"))?,
    );
    turns.push(LockTurn {
        node: node.host,
        file: number,
        is_exclusive,
        is_refused: false,
        claimed: os::now()..Duration::MAX,
        held: None,
    });
    let turn = turns.last_mut().unwrap();
    if let Err(error) = file.flock(
        if is_exclusive {
            RangeLock::Write
        } else {
            RangeLock::Read
        },
        waits,
    ) {
        if error.kind() == ErrorKind::WouldBlock {
            assert!(!waits, "a waiting flock was refused");
            (turn.is_refused, turn.claimed.end) = (true, os::now());
        }
        return Err(error);
    }
    let granted_at = os::now();
    // A full device can refuse both. The sync commits a lock that is held.
    if is_exclusive {
        let _ = file.write_at(&[1; 100], 0);
    } else if pick(0..4) == 0 && has_kept_session(&probe) {
        let _ = probe.sync();
    }
    pause(600);
    turn.held = Some(granted_at..os::now()).filter(|_| has_kept_session(&probe));
    file.flock(RangeLock::Unlock, false)?;
    let freed_at = os::now();
    if has_kept_session(&probe) {
        turn.claimed.end = freed_at;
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
        let mut rivals = turns.iter().filter(|other| {
            !std::ptr::eq(*other, turn)
                && !other.is_refused
                && other.file == turn.file
                && (turn.is_exclusive || other.is_exclusive)
        });
        if turn.is_refused {
            assert!(
                rivals.any(|other| overlap(&other.claimed, &turn.claimed)),
                "node{} has refused a free flock: {turn:?}",
                turn.node
            );
            report.count("flock refused");
        } else if let Some(held) = &turn.held {
            let rival = rivals.find(|other| {
                other
                    .held
                    .as_ref()
                    .is_some_and(|other| other.start < held.end && held.start < other.end)
            });
            assert!(
                rival.is_none(),
                "two programs have held a flock: {turn:?} and {rival:?}"
            );
            report.count("flock held");
        }
    }
}
