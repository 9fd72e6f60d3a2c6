//! A silent node keeps its session until another node wants its files.
//!
//! The programs of a round share their files, so they cannot show this. Here one database has its files to itself.

mod contenders;
mod database;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use bramble_tests::consistency::mount::OpenFile as _;
use rustix::fs::OFlags;

pub use self::contenders::CONTENDERS;
use self::contenders::Contender;
use self::database::{Database, Habit};
use crate::cluster::{RECOVERY_TIME_MAX, must_work, wait_for};
use crate::faults::{Fault, FaultKind};
use crate::injector::{Injector, pick, poll};
use crate::kernel::KernelFile;
use crate::lease_rules::{self, SessionPhase};
use crate::report::Report;
use crate::round::join_within;
use crate::tenant::{create, read_file};
use crate::{os, trace};

/// The node is silent, and loses nothing by itself. Their number has no common divisor with that of the contenders.
pub const KINDS: [FaultKind; 6] = [
    FaultKind::CutOff,
    FaultKind::Pause,
    FaultKind::StalledStart,
    FaultKind::LateSuccessor,
    FaultKind::StalledDevice,
    FaultKind::Firewall,
];
/// A second for the recall, and a commit.
const CONTENDER_WAIT_MAX: Duration = Duration::from_secs(3);
/// Three minutes on the slowest clock, and a few seconds until the node falls silent.
const ENDLESS_SILENCE: Duration = Duration::from_secs(215);
/// Three minutes on the fastest clock, from the last keep-alive before the fault.
const KEPT_SILENCE: Duration = Duration::from_secs(165);
/// Enough for an election, and too short for a suspension.
const LEADER_PAUSE: Duration = Duration::from_millis(3500);
/// The next heartbeat tells a follower that an entry has committed.
const APPLY_DELAY_MAX: Duration = Duration::from_millis(800);
/// Of the 15 seconds, a few pass before the session has resumed.
const GUARD_TIME_MIN: Duration = Duration::from_secs(10);

/// What one turn plays.
#[derive(Debug)]
struct Silence {
    fault: Fault,
    contender: Contender,
    needed_habit: Habit,
    habits: Vec<Habit>,
    has_election: bool,
}

impl Silence {
    fn of_turn(mut fault: Fault, turn: usize) -> Self {
        let (contender, habit, has_election) = CONTENDERS[turn % CONTENDERS.len()];
        // A leader goes on without its own journal, so its programs keep their locks.
        let goes_on = fault.kind == FaultKind::StalledDevice && trace::newest_leader() == Some(fault.node);
        if contender == Contender::DeadSwitch {
            fault.kind = FaultKind::AllLinks;
        } else if goes_on || !contender.suits(habit, fault.kind) {
            fault.kind = FaultKind::CutOff;
        }
        let further_s = pick(0..47) >> pick(0..6);
        fault.lasts = match contender {
            Contender::Patient => ENDLESS_SILENCE,
            Contender::Reader if !has_election => Duration::from_secs(6 + pick(0..8) + further_s),
            _ => Self::suspended_within(fault.kind) + CONTENDER_WAIT_MAX + Duration::from_secs(further_s),
        };
        // In each second cycle, the session and the mount can each end for one reason only.
        let is_alone = contender.ends_session() == Some(true) && (turn / CONTENDERS.len()).is_multiple_of(2);
        // An fsync would commit the changes that the contender is meant to meet.
        let is_young = matches!(habit, Habit::HasDrafts | Habit::HasJustLocked);
        let may_join =
            |other: Habit| !(is_alone || is_young && matches!(other, Habit::Commits | Habit::Logs));
        let habits = Habit::ALL
            .into_iter()
            .filter(|other| *other == habit || (may_join(*other) && pick(0..2) == 0));
        Self {
            fault,
            contender,
            needed_habit: habit,
            habits: habits.collect(),
            has_election,
        }
    }

    fn suspended_within(kind: FaultKind) -> Duration {
        Duration::from_secs(if kind == FaultKind::StalledDevice { 28 } else { 12 })
    }

    /// Plays the contender's part while the fault lasts. Returns how long its calls have waited.
    fn act(
        &self,
        session: u64,
        database: &Database,
        other_dir: &KernelFile,
        prepared: Option<&KernelFile>,
    ) -> Duration {
        let (Self { fault, contender, .. }, phase) = (self, || lease_rules::phase_of(session));
        match contender {
            Contender::Reader | Contender::DeadSwitch => return Duration::ZERO,
            Contender::Patient => {
                sleep(KEPT_SILENCE);
                assert!(
                    phase() != SessionPhase::Ended,
                    "invariant 16: a session has ended before 3 minutes"
                );
            }
            // This open has its lease, and counts from the first moment of the absence on.
            Contender::Opens("idle") if fault.kind != FaultKind::StalledDevice => {
                sleep(Duration::from_millis(pick(0..2000)))
            }
            _ if fault.kind == FaultKind::StalledStart => sleep(Duration::from_secs(5)),
            _ => assert!(
                poll(Self::suspended_within(fault.kind), || phase()
                    != SessionPhase::Running),
                "the leader does not suspend a silent session: {self:?}"
            ),
        }
        if matches!(contender, Contender::WantsLock(_)) {
            // A dead leader's silence counts from the election. So only the suspension makes a refused lock wait, and the
            // contender's node applies it after the first node.
            sleep(APPLY_DELAY_MAX);
        }
        // A start that makes progress has 5.5 s, and an early open can meet an election.
        let is_early = fault.kind == FaultKind::StalledStart || *contender == Contender::Opens("idle");
        let (begun, limit) = (os::now(), CONTENDER_WAIT_MAX * if is_early { 3 } else { 1 });
        // The assertions below run only after the contender's system calls have returned, so a timeout catches a hang.
        let (acted, waited) = must_work("the contender's call", || {
            Ok((contender.act(other_dir, prepared), os::now() - begun))
        });
        assert!(
            acted.is_ok(),
            "a silent node keeps what another one wants: {acted:?} in {self:?}"
        );
        assert!(waited <= limit, "a contender has waited {waited:?}: {self:?}");
        if *contender == Contender::Uploader {
            // This call must wait until the node is back.
            database
                .dir
                .mode_of("upload")
                .expect("invariant 4: the silent node misses a new file");
        }
        waited
    }

    /// Judges the session and the mount, once the node is back.
    fn check_outcome(&self, has_ended: bool, database: &Database) {
        match self.contender.ends_session() {
            Some(true) => assert!(
                has_ended,
                "invariant 16: a session goes on beside its contender: {self:?}"
            ),
            Some(false) => assert!(
                !has_ended,
                "invariant 16: a session has ended that nobody wanted: {self:?}"
            ),
            None => {}
        }
        // PostgreSQL recovers from an error in this way.
        let is_fenced = must_work("an open after the silence", || {
            Ok(read_file(&database.dir, "table").is_err())
        });
        let habits = || self.habits.iter().filter(|habit| **habit != Habit::Sorts);
        // An fsync or the node's own timer may have committed drafts that the contender did not need.
        let is_certain = |habit: &Habit| *habit != Habit::HasDrafts || self.needed_habit == Habit::HasDrafts;
        if has_ended && habits().any(is_certain) {
            assert!(
                is_fenced,
                "invariant 5: a mount outlives the session of its writers: {self:?}"
            );
        } else if !has_ended || habits().next().is_none() {
            assert!(
                !is_fenced,
                "invariant 16: a mount has ended without a cause: {self:?}"
            );
        }
    }
}

/// Plays a fault of that kind in the directory `top`. `turn` chooses the contender.
pub fn play(injector: &Injector<'_>, fault: Fault, top: &str, turn: usize, report: &mut Report) {
    let (cluster, silence) = (injector.cluster, Silence::of_turn(fault, turn));
    let Silence { fault, contender, .. } = silence;
    let open = |node: usize, path: &str| cluster.nodes[node].open(path, OFlags::DIRECTORY).unwrap();
    let database = Database::create(open(fault.node, top), silence.habits.clone()).unwrap();
    let (other_dir, other_root) = (open(fault.other, top), open(fault.other, ""));
    let prepared = contender.prepare(&other_dir).unwrap();
    if contender != Contender::Patient {
        // An absence counts a quarter longer, and the clocks drift. The last start of each daemon must lie before it.
        sleep(fault.lasts / 2 + LEADER_PAUSE);
    }
    let (session, suspensions) = (
        lease_rules::session_of(fault.node).unwrap(),
        lease_rules::suspensions(),
    );
    let (stop, phase) = (AtomicBool::new(false), || lease_rules::phase_of(session));
    let outcome = scope(|scope| {
        let working = scope.spawn(|| database.work_until(&stop));
        sleep(Duration::from_millis(pick(2000..4000)));
        trace::line(None, format_args!("begins: {silence:?}"));
        database.make_last_changes().unwrap();
        let silencing = scope.spawn(|| injector.play(fault));
        let election = silence
            .has_election
            .then(|| scope.spawn(|| pause_leader(injector, fault)));
        sleep(Duration::from_millis(10));
        if fault.kind == FaultKind::StalledDevice {
            // A node notices the stall only if it has something to write.
            create(&other_root, &format!("{top}-beside"))
                .unwrap()
                .sync()
                .unwrap();
        }
        let reader = (contender == Contender::Reader)
            .then(|| scope.spawn(|| contenders::read_until(&stop, &other_dir, &database, fault.node)));
        let waited = silence.act(session, &database, &other_dir, prepared.as_ref());
        assert!(silencing.join().unwrap(), "{fault:?} has met nothing");
        if election.is_some_and(|election| election.join().unwrap()) {
            report.count("new leader beside a silent node");
        }
        let is_decided = || matches!(phase(), SessionPhase::Running | SessionPhase::Ended);
        if contender == Contender::LateSuccessor
            && poll(RECOVERY_TIME_MAX, is_decided)
            && phase() == SessionPhase::Running
        {
            let begun = os::now();
            read_file(&other_dir, "idle").unwrap();
            let waited = os::now() - begun;
            assert!(
                waited >= GUARD_TIME_MIN,
                "a successor waits only {waited:?} for a node that has just returned"
            );
        }
        cluster.wait_until_healthy(RECOVERY_TIME_MAX);
        // The leader can suspend a session just after its node has returned. An open needs a confirmed keep-alive.
        must_work("an open after the silence", || {
            Ok(read_file(&database.dir, "table").is_ok())
        });
        wait_for(RECOVERY_TIME_MAX, "a session stays suspended", is_decided);
        stop.store(true, Ordering::Relaxed);
        for misses in join_within(RECOVERY_TIME_MAX, "the reads", Vec::from_iter(reader)) {
            *report
                .situations
                .entry("reads without late changes".into())
                .or_default() += misses.unwrap();
        }
        let kind = format!("silent node, contender {contender:?}");
        report.note_wait(kind.clone(), waited);
        *report.faults.entry(kind).or_default() += 1;
        join_within(RECOVERY_TIME_MAX, "the database's calls", vec![working]).remove(0)
    });
    assert!(
        contender != Contender::DeadSwitch || lease_rules::suspensions() == suspensions,
        "a leader suspends a session that could not reach it: {silence:?}"
    );
    let has_ended = phase() == SessionPhase::Ended;
    silence.check_outcome(has_ended, &database);
    if !has_ended {
        let outcome = outcome.and_then(|()| database.verify(&other_dir));
        assert!(
            outcome.is_ok(),
            "invariant 16: a program of a session that goes on has got {outcome:?}: {silence:?}"
        );
    }
}

/// Pauses the leader around the end of `fault`. Returns whether another node has begun to lead.
fn pause_leader(injector: &Injector<'_>, fault: Fault) -> bool {
    sleep(fault.lasts - Duration::from_millis(200));
    let Some(node) = trace::newest_leader().filter(|leader| *leader != fault.node) else {
        return false;
    };
    injector.play(Fault {
        kind: FaultKind::Pause,
        node,
        lasts: LEADER_PAUSE,
        ..fault
    });
    trace::newest_leader() != Some(node)
}
