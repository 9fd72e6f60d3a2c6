//! A silent node keeps its session until another node wants its files.
//!
//! The programs of a round share their files, so they cannot show this. Here one database has its files to itself.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile;
use bramble_tests::sys::RangeLock;
use rustix::fs::{AtFlags, OFlags};

use crate::cluster::RECOVERY_TIME_MAX;
use crate::faults::{Fault, FaultKind};
use crate::injector::{Injector, pick};
use crate::kernel::LockWait;
use crate::report::Report;
use crate::round::join_within;
use crate::tenant::{create, enter};
use crate::{os, trace};

/// The node is silent, and loses nothing by itself.
pub const KINDS: [FaultKind; 6] = [
    FaultKind::StalledStart,
    FaultKind::Pause,
    FaultKind::StalledDevice,
    FaultKind::LateSuccessor,
    FaultKind::CutOff,
    FaultKind::Firewall,
];
/// By then, the node has been silent for long enough to be suspended.
const RIVAL_DELAY: Duration = Duration::from_secs(28);
/// A second for the recall, and a commit.
const RIVAL_WAIT_MAX: Duration = Duration::from_secs(3);

/// So many turns play each rival once. The number has no common divisor with that of the faults.
pub const RIVALS: usize = 7;

/// The work of another node while the node is silent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rival {
    Absent,
    /// Changes files of which the silent node has leases without uncommitted changes.
    Neighbour,
    /// Creates files in a directory that the silent node has never used.
    Stranger,
    /// Creates a file in a directory that the silent node has read.
    Uploader,
    /// Reads a file that the database has open for writing. It has the lease already.
    Successor,
    WantsLease,
    WantsLock(LockWait),
}

/// Plays `fault` for at least half a minute, in the directory `top`. `turn` chooses the rival.
pub fn play(injector: &Injector<'_>, fault: Fault, top: &str, turn: usize, report: &mut Report) {
    let fault = Fault {
        lasts: Duration::from_secs(31 + (pick(0..120) >> pick(0..8))),
        ..fault
    };
    let cluster = injector.cluster;
    let leads = cluster.leader() == Some(fault.node);
    let rival = match (turn % RIVALS, fault.kind) {
        // A leader goes on without its own journal, so its programs keep their locks.
        (_, FaultKind::StalledDevice) if leads => Rival::Absent,
        (0, _) => Rival::Neighbour,
        (1, _) => Rival::WantsLease,
        // Here the kernel counts no I/O, so each start seems to make progress.
        (2, kind) if kind != FaultKind::StalledStart => Rival::WantsLock(LockWait::Never),
        (6, kind) if kind != FaultKind::StalledStart => {
            Rival::WantsLock(LockWait::For(Duration::from_millis(1)))
        }
        (3, _) if (turn / RIVALS).is_multiple_of(2) => Rival::Stranger,
        // A start that makes progress is not silent.
        (4, kind) if kind != FaultKind::StalledStart => Rival::Successor,
        (5, _) => Rival::Uploader,
        _ => Rival::Absent,
    };
    let [dir, other_dir] = [fault.node, fault.other].map(|node| {
        let top = injector.hosts[node].open(top, OFlags::DIRECTORY).unwrap();
        enter(&*top, "database").unwrap()
    });
    let elsewhere = enter(&*other_dir, "elsewhere").unwrap();
    let [table, lock, _idle] = ["table", "lock", "idle"].map(|name| create(&*dir, name).unwrap());
    lock.lock(RangeLock::Write).unwrap();
    let pages = Vec::from_iter((0..20).map(|page| format!("page{page}")));
    pages.iter().for_each(|page| drop(create(&*dir, page).unwrap()));
    let temporary = create(&*dir, "temporary").unwrap();
    dir.remove("temporary", AtFlags::empty()).unwrap();
    temporary.write_at(b"sorted", 0).unwrap();
    temporary.sync().unwrap();
    dir.sync().unwrap();
    let [other_table, other_lock] = ["table", "lock"].map(|name| {
        cluster.nodes[fault.other]
            .open(&format!("{top}/database/{name}"), OFlags::RDWR)
            .unwrap()
    });
    let read_idle = || other_dir.open("idle", OFlags::RDONLY, 0)?.read_all();
    read_idle().unwrap();
    dir.mode_of("upload").unwrap_err();
    // This leaves a lease with the other node, so its next attempt recalls nothing.
    other_lock.lock(RangeLock::Write).unwrap_err();
    // An absence counts a quarter longer, and the clocks drift. These opens must lie before it.
    sleep(fault.lasts / 2);

    let stop = AtomicBool::new(false);
    let outcome = scope(|scope| {
        let database = scope.spawn(|| commit_until(&*table, &stop));
        sleep(Duration::from_millis(pick(3000..5000)));
        trace::line(None, format_args!("begins: {fault:?} with {rival:?}"));
        let slowing = scope.spawn(|| injector.play(fault));
        sleep(RIVAL_DELAY);
        let begun = os::now();
        match rival {
            Rival::Absent => {}
            Rival::Neighbour => pages
                .iter()
                .for_each(|page| drop(create(&*other_dir, page).unwrap())),
            Rival::Stranger => create(&*elsewhere, "new").unwrap().sync().unwrap(),
            Rival::Uploader => create(&*other_dir, "upload").unwrap().sync().unwrap(),
            Rival::Successor => drop(read_idle().unwrap()),
            Rival::WantsLease => drop(other_table.write_at(b"rival", 0).unwrap()),

            Rival::WantsLock(wait) => {
                other_lock
                    .lock_whole(false, RangeLock::Write, wait)
                    .expect("a silent node keeps a wanted lock");
            }
        }
        let waited = os::now() - begun;
        // A start that makes progress has 5.5 s.
        let limit = RIVAL_WAIT_MAX
            * if fault.kind == FaultKind::StalledStart {
                3
            } else {
                1
            };
        assert!(
            waited <= limit,
            "{rival:?} has waited {waited:?} during {fault:?}"
        );
        if rival == Rival::Uploader {
            // This call must wait until the node is back.
            dir.mode_of("upload")
                .expect("invariant 4: the silent node misses a new file");
        }
        assert!(slowing.join().unwrap(), "{fault:?} has met nothing");
        cluster.wait_until_healthy(RECOVERY_TIME_MAX);
        stop.store(true, Ordering::Relaxed);
        let kind = format!("silent node, rival {rival:?}");
        report.note_wait(kind.clone(), waited);
        *report.faults.entry(kind).or_default() += 1;
        join_within(RECOVERY_TIME_MAX, "the database's calls", vec![database]).remove(0)
    });
    let outcome = outcome
        .and_then(|()| table.write_at(b"last", 0))
        .and_then(|_| table.sync());
    // PostgreSQL recovers from an error in this way.
    assert!(
        outcome.is_ok() || dir.open("table", OFlags::WRONLY, 0).is_err(),
        "invariant 5: the database has opened its file again"
    );
    match rival {
        Rival::Absent | Rival::Neighbour | Rival::Stranger | Rival::Uploader => {
            assert!(
                outcome.is_ok(),
                "invariant 16: nobody wanted the files, but {fault:?} gave {outcome:?}"
            );
            other_lock.lock(RangeLock::Write).unwrap_err();
            assert_eq!(
                temporary
                    .read_all()
                    .expect("invariant 16: a nameless file is gone"),
                b"sorted"
            );
            assert_eq!(dir.mode_of("upload").is_ok(), rival == Rival::Uploader);
        }
        Rival::WantsLock(_) => assert!(outcome.is_err(), "the database writes without its lock"),
        Rival::Successor => assert!(
            outcome.is_err(),
            "the database writes after its successor has read"
        ),
        // The node may have had no uncommitted change, and has then returned the lease.
        Rival::WantsLease => {}
    }
}

fn commit_until(table: &dyn OpenFile, stop: &AtomicBool) -> io::Result<()> {
    while !stop.load(Ordering::Relaxed) {
        table.write_at(b"row", pick(0..4096))?;
        sleep(Duration::from_millis(pick(0..400)));
        table.sync()?;
    }
    Ok(())
}
