//! Programs on all nodes, random faults, and a checker that knows what was synced. See
//! `bramble_tests::consistency`.

use std::time::{Duration, Instant};

use bramble_tests::consistency::checker::{Event, Verdict};
use bramble_tests::consistency::consequences::Consequences;
use bramble_tests::consistency::history::{Act, Call, Object, Outcome, RenameMode};
use bramble_tests::consistency::model::{DaemonRun, EventKind, Model};
use bramble_tests::consistency::programs;
use bramble_tests::consistency::round::{Plan, play};
use bramble_tests::{Cluster, Options, Seed, assert_in_time, full};

/// Rounds of a brief run, one for each kind of fault.
const ROUNDS: u64 = 4;
/// Length of a long run, unless `BRAMBLE_TEST_MINUTES` sets another.
const MINUTES: u64 = 60;
/// A long run continues after a failed round, until this many have failed.
const FAILED_MAX: usize = 10;

#[test]
fn whatever_fails_programs_see_what_they_were_promised() {
    let lasts = bramble_tests::duration_or(Duration::from_secs(if full() { MINUTES * 60 } else { 0 }));
    let options = Options {
        namespaces: true,
        device_mib: Some(768),
        parents: true,
        limit: Options::default().limit + lasts,
        ..Options::default()
    };
    let cluster = Cluster::own("consistency", options);
    let seed = Seed::new();
    // With 4, all rounds have the same group of faults as the first.
    let step = std::env::var("BRAMBLE_TEST_SEED_STEP").map_or(1, |text| text.parse().unwrap());
    let start = Instant::now();
    let (mut round, mut calls, mut faults, mut undecided) = (0, 0, 0, 0);
    let mut failed = Vec::new();
    while round < ROUNDS || start.elapsed() < lasts {
        // Each round has its own seed, so that it can be repeated as the first one.
        let seed = seed.value + round * step;
        let found = play(
            &cluster,
            "failures::consistency::programs_of_a_node",
            &Plan::new(seed),
        );
        round += 1;
        calls += found.calls;
        faults += found.faults;
        undecided += found.undecided;
        if !found.unexplained.is_empty() {
            bramble_tests::failure::report_defect(&found.unexplained);
            failed.push(seed);
        }
        eprintln!(
            "{:?}: {round} rounds, {faults} faults, {calls} calls explained",
            start.elapsed()
        );
        assert!(
            failed.len() < FAILED_MAX,
            "nothing explains what programs saw, with seeds {failed:?}"
        );
    }
    assert!(
        failed.is_empty(),
        "nothing explains what programs saw, with seeds {failed:?}"
    );
    // The checker limits its own time. Slow calls overlap more, and so need a longer search.
    assert_in_time!(
        undecided as u64 <= round / 10,
        "{undecided} objects had too many possible histories"
    );
}

#[test]
#[ignore = "not a test: the test above starts it as a process of its own"]
fn programs_of_a_node() {
    if let Ok(job) = std::env::var(programs::VARIABLE) {
        programs::run(&job);
    }
}

/// Consecutive events of one object, to check whether the model explains them.
struct History {
    object: Object,
    events: Vec<Event<EventKind>>,
    calls: Vec<Call>,
    faults: Consequences,
}

impl History {
    fn of(object: Object) -> Self {
        Self {
            object,
            events: Vec::new(),
            calls: Vec::new(),
            faults: Consequences::default(),
        }
    }

    fn add(mut self, is_certain: bool, what: EventKind) -> Self {
        let at = self.events.len() as u64 * 10;
        self.events.push(Event {
            start_us: at,
            end_us: if is_certain { at + 5 } else { u64::MAX },
            is_certain,
            what,
        });
        self
    }

    fn call(mut self, node: usize, act: Act, outcome: Outcome) -> Self {
        let call = Call {
            object: self.object,
            node,
            start_us: 0,
            end_us: 0,
            act,
            outcome,
            opened_us: 0,
        };
        self.calls.push(call.clone());
        self.add(true, EventKind::Call(DaemonRun { node, run: 0 }, call))
    }

    fn done(self, node: usize, act: Act) -> Self {
        self.call(node, act, Outcome::Done)
    }

    fn saw(self, node: usize, found: &[u64]) -> Self {
        self.call(node, Act::Read, Outcome::Saw(found.to_vec()))
    }

    fn crash(self, node: usize) -> Self {
        self.add(false, EventKind::Crash(DaemonRun { node, run: 0 }))
    }

    fn expiry(self, node: usize) -> Self {
        self.add(false, EventKind::Expiry(DaemonRun { node, run: 0 }, 1))
    }

    /// All calls here have the time 0.
    fn bypass(mut self, node: usize, time_us: std::ops::Range<u64>) -> Self {
        self.faults.may_have_been_bypassed(node, time_us);
        self
    }

    fn is_explained(&self) -> bool {
        let model = Model::new(self.object, &self.calls, &self.faults);
        model.check(&self.events) == Verdict::Explained
    }
}

#[test]
fn the_checker_knows_what_may_be_lost() {
    let written = || {
        History::of(Object::Register(0))
            .done(0, Act::Write(1))
            .done(0, Act::Write(2))
    };
    assert!(written().saw(1, &[2]).is_explained());
    assert!(!written().saw(1, &[1]).is_explained(), "an old value");
    for (left, may_be) in [(0, true), (1, true), (2, true), (3, false)] {
        assert_eq!(
            written().crash(0).saw(1, &[left]).is_explained(),
            may_be,
            "{left} after a crash"
        );
    }
    assert!(
        !written().crash(1).saw(1, &[1]).is_explained(),
        "another node has crashed"
    );
    let synced = written().done(0, Act::Sync).crash(0).saw(1, &[1]);
    assert!(!synced.is_explained(), "synced, and lost");
    let seen = written().saw(1, &[2]).crash(0).saw(1, &[1]);
    assert!(!seen.is_explained(), "seen by another node, and lost");
    let expired = || written().expiry(0).saw(1, &[1]);
    assert!(
        !expired().done(0, Act::Sync).is_explained(),
        "the loss was not reported"
    );
    let reported = expired().call(0, Act::Sync, Outcome::Failed(libc::EIO));
    assert!(reported.done(0, Act::Sync).is_explained());
}

#[test]
fn the_checker_lets_only_a_read_miss_the_unsynced_changes_of_a_bypassed_node() {
    let written = || History::of(Object::Register(0)).done(0, Act::Write(1));
    let bypassed = || written().bypass(0, 0..1);
    assert!(
        bypassed()
            .saw(1, &[0])
            .done(0, Act::Sync)
            .saw(1, &[1])
            .is_explained()
    );
    for (why, history) in [
        ("it was synced", bypassed().done(0, Act::Sync).saw(1, &[0])),
        ("its own node misses it", bypassed().saw(0, &[0])),
        (
            "another node was bypassed",
            written().bypass(2, 0..1).saw(1, &[0]),
        ),
        ("the bypass came later", written().bypass(0, 1..2).saw(1, &[0])),
    ] {
        assert!(!history.is_explained(), "{why}");
    }
    let log = History::of(Object::Log(0))
        .bypass(0, 0..1)
        .done(0, Act::Append(1));
    let overtaken = log.done(1, Act::Append(2)).saw(1, &[2]);
    assert!(!overtaken.is_explained(), "a change has missed it");
}

#[test]
fn the_checker_knows_appends_names_and_locks() {
    let log = || {
        History::of(Object::Log(0))
            .done(0, Act::Append(1))
            .done(1, Act::Append(2))
    };
    assert!(log().saw(2, &[1, 2]).is_explained());
    for wrong in [&[1][..], &[2], &[2, 1], &[1, 2, 2]] {
        assert!(!log().saw(2, wrong).is_explained(), "{wrong:?}");
    }
    let create = |token| Act::Create { slot: 1, token };
    let names = || History::of(Object::Names(0)).done(0, create(7));
    assert!(names().call(1, create(8), Outcome::Refused).is_explained());
    assert!(!names().done(1, create(8)).is_explained(), "both have created it");
    let moved = |from, to, how| Act::Move { from, to, how };
    let rename = |from, to| moved(from, to, RenameMode::Replace);
    // Both nodes have found the file under its old name. The second one has also found it under its new name.
    let renamed = || names().done(0, rename(1, 2)).done(1, rename(1, 2));
    assert!(renamed().is_explained());
    assert!(!names().done(1, rename(3, 2)).is_explained(), "nothing to rename");
    // The second node has found the other file under its old name and under its new name.
    let two = || names().done(0, Act::Create { slot: 2, token: 8 });
    let lookup = |history: History, found| history.call(1, Act::Lookup(2), Outcome::Saw(vec![found]));
    let exchanged = two()
        .done(0, moved(1, 2, RenameMode::Exchange))
        .done(1, rename(2, 1));
    assert!(lookup(exchanged, 7).is_explained());
    assert!(
        !lookup(two().done(1, rename(2, 1)), 8).is_explained(),
        "nothing was renamed"
    );
    let lock = || History::of(Object::Lock(0)).done(0, Act::Lock);
    assert!(!lock().done(1, Act::Lock).is_explained(), "two have the lock");
    assert!(lock().crash(0).done(1, Act::Lock).is_explained());
    let fenced = lock().expiry(0).done(1, Act::Lock).done(0, Act::Guarded);
    assert!(!fenced.is_explained(), "written without the lock");
}
