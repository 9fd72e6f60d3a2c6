use bramble_base::human::DAY_S;
use raftstore::meta::SHARED_RECORD_BYTES_MAX;

use super::super::ledger::RunningClock;
use super::*;

/// Tuesday, 22 December 2026, 13:37 UTC.
const START_S: i64 = 1_797_946_620;
const USUAL: &str = "hourly:24,daily:7,weekly:4";
const YEAR_S: i64 = 365 * 86_400;
const CHECK_S: u64 = 300;

/// A cluster whose volume `web` has just got its schedule, and in which each step succeeds if the volume has room.
struct World {
    volumes: BTreeMap<String, ScheduledVolume>,
    ledger: SnapshotLedger,
    version: u64,
    running: RunningClock,
    real_s: u64,
    wall_s: i64,
    /// Whether programs change the volumes between any two rounds.
    is_busy: bool,
    /// The steps so far, each with its real time.
    done: Vec<(u64, SnapshotStep)>,
}

impl World {
    fn new(schedule: &str) -> Self {
        let mut world = Self {
            volumes: BTreeMap::from([("web".into(), ScheduledVolume::default())]),
            ledger: SnapshotLedger::default(),
            version: 0,
            running: RunningClock::default(),
            real_s: 0,
            wall_s: START_S,
            is_busy: true,
            done: Vec::new(),
        };
        world.web().schedule = schedule.parse().unwrap();
        world
    }

    fn web(&mut self) -> &mut ScheduledVolume {
        self.volumes.get_mut("web").unwrap()
    }

    fn plan(&mut self) -> SnapshotPlan {
        let periods = self.volumes.values().flat_map(|volume| volume.schedule.periods());
        plan(&PlanInput {
            volumes: &self.volumes,
            periods: periods.collect(),
            choices: 1,
            has_notes: false,
            ledger: &self.ledger,
            wall_s: self.wall_s,
            running_s: self.running.read(&self.ledger, self.version, self.real_s),
            is_allowed: &|_, _| true,
        })
    }

    fn commit(&mut self, ledger: Option<SnapshotLedger>) {
        if let Some(ledger) = ledger {
            self.ledger = ledger;
            self.version += 1;
            self.running.read(&self.ledger, self.version, self.real_s);
        }
    }

    fn check(&mut self) -> Vec<SnapshotStep> {
        let plan = self.plan();
        self.commit(plan.ledger_before);
        for step in &plan.steps {
            let snapshots = &mut self.volumes.get_mut(&step.volume).unwrap().snapshots;
            match step.action {
                SnapshotAction::Take if snapshots.len() == SNAPSHOTS_MAX => continue,
                SnapshotAction::Take if !self.is_busy && step.previous.is_some() => continue,
                SnapshotAction::Take => assert!(snapshots.insert(step.name.clone())),
                SnapshotAction::Expire => assert!(snapshots.remove(&step.name)),
            }
            self.done.push((self.real_s, step.clone()));
        }
        self.commit(plan.ledger_after);
        plan.steps
    }

    fn pass(&mut self, time_s: u64) {
        self.real_s += time_s;
        self.wall_s += time_s.cast_signed();
    }

    fn run(&mut self, time_s: u64) {
        for _ in 0..time_s / CHECK_S {
            self.check();
            self.pass(CHECK_S);
        }
    }

    fn names(&self, prefix: &str) -> Vec<&str> {
        let names = self.volumes["web"].snapshots.iter().map(String::as_str);
        names.filter(|name| name.starts_with(prefix)).collect()
    }

    fn counts(&self) -> [usize; 3] {
        ["hourly", "daily", "weekly"].map(|prefix| self.names(prefix).len())
    }

    fn times(&self, action: SnapshotAction, prefix: &str) -> Vec<u64> {
        let matches = |step: &SnapshotStep| step.action == action && step.name.starts_with(prefix);
        let steps = self.done.iter().filter(|(_, step)| matches(step));
        steps.map(|(at_s, _)| *at_s).collect()
    }

    /// Asserts, by real time, that there was no burst, no long pause and no early removal.
    fn assert_regular(&self, case: &str) {
        for (period, count) in &self.volumes["web"].schedule.0 {
            let length_s = period.length_s();
            let mut taken = self.times(SnapshotAction::Take, period.word());
            let gaps = |times: &[u64]| times.windows(2).map(|pair| pair[1] - pair[0]).collect::<Vec<_>>();
            assert!(gaps(&taken).iter().all(|gap_s| *gap_s >= GAP_MIN_S), "{case}");
            // The oldest snapshot goes first.
            for (taken_s, removed_s) in taken
                .iter()
                .zip(self.times(SnapshotAction::Expire, period.word()))
            {
                assert!(
                    removed_s - taken_s + length_s / 2 >= length_s * *count as u64,
                    "{case}"
                );
            }
            taken.push(self.real_s);
            assert!(
                gaps(&taken).iter().all(|gap_s| *gap_s <= length_s * 5 / 4),
                "{case}"
            );
        }
    }
}

#[test]
fn a_week_and_a_month_leave_what_the_schedule_says() {
    let mut world = World::new(USUAL);
    world.run(7 * DAY_S);
    assert_eq!(world.counts(), [24, 7, 2]);
    assert_eq!(
        world.names("weekly"),
        ["weekly-2026-12-22T1337Z", "weekly-2026-12-28T0002Z"]
    );
    let hourly = world.names("hourly");
    assert_eq!(
        [hourly[0], hourly[23]],
        ["hourly-2026-12-28T1402Z", "hourly-2026-12-29T1302Z"]
    );
    assert_eq!(world.times(SnapshotAction::Take, "hourly").len(), 7 * 24 + 1);
    world.run(28 * DAY_S);
    assert_eq!(world.counts(), [24, 7, 4]);
    assert!(world.ledger.entries.len() <= 35 + 3);
    world.assert_regular("a good clock");
}

#[test]
fn a_monthly_snapshot_is_taken_on_the_first() {
    let mut world = World::new("monthly:2");
    for _ in 0..100 {
        world.check();
        world.pass(DAY_S);
    }
    assert_eq!(
        world.names(""),
        ["monthly-2027-02-01T1337Z", "monthly-2027-03-01T1337Z"]
    );
}

#[test]
fn a_clock_that_jumps_and_returns_does_no_harm() {
    for jump_s in [-START_S, 10 * YEAR_S, 7200, -3600, -2 * 86_400] {
        for wrong_s in [CHECK_S, 30 * HOUR_S] {
            let case = format!("{jump_s} s for {wrong_s} s");
            let mut world = World::new("hourly:6,daily:2,weekly:1");
            world.run(3 * DAY_S);
            world.wall_s += jump_s;
            world.run(wrong_s);
            world.wall_s -= jump_s;
            world.run(9 * DAY_S);
            world.assert_regular(&case);
            assert_eq!(world.counts(), [6, 2, 1], "{case}");
            let names = world.names("");
            assert!(
                names
                    .iter()
                    .all(|name| name.contains("ly-2027-01") || name.contains("ly-2026-12"))
            );
        }
    }
}

#[test]
fn a_clock_that_jumps_at_each_check_costs_no_old_snapshot() {
    let mut world = World::new(USUAL);
    world.run(8 * DAY_S);
    for _ in 0..2 * DAY_S / CHECK_S {
        world.wall_s += YEAR_S;
        world.run(CHECK_S);
    }
    world.assert_regular("a wild clock");
    assert_eq!(world.names("weekly-2026").len(), 2);
}

#[test]
fn after_a_month_without_power_one_snapshot_of_each_period_is_taken() {
    let mut world = World::new(USUAL);
    world.run(8 * DAY_S);
    world.done.clear();
    world.pass(30 * DAY_S);
    world.running = RunningClock::default();
    world.run(9 * CHECK_S);
    let taken = |prefix| world.times(SnapshotAction::Take, prefix).len();
    assert_eq!(["hourly", "daily", "weekly"].map(taken), [1, 1, 1]);
    assert_eq!(world.counts(), [24, 7, 3]);
}

#[test]
fn a_new_leader_repeats_nothing() {
    let mut world = World::new(USUAL);
    let plan = world.plan();
    assert_eq!(plan.steps.len(), 3);
    // The old leader dies before its last step.
    world.commit(plan.ledger_before);
    world
        .web()
        .snapshots
        .extend(plan.steps[..2].iter().map(|step| step.name.clone()));
    world.running = RunningClock::default();
    assert_eq!(world.check().len(), 1);
    world.pass(60);
    assert_eq!(world.check(), []);
    assert_eq!(world.counts(), [1, 1, 1]);
}

#[test]
fn snapshots_of_people_stay_whatever_their_names() {
    let mut world = World::new("hourly:1");
    let manual = [
        "before-update",
        "hourly-2020-01-01T0000Z",
        "hourly-2026-12-22T1337Z",
    ];
    world.web().snapshots.extend(manual.map(String::from));
    world.run(DAY_S);
    assert_eq!(world.names("").len(), 4);
    assert_eq!(manual.map(|name| world.ledger.origin_of(name)), [None; 3]);
    world.web().schedule = "hourly:0".parse().unwrap();
    world.run(DAY_S);
    assert_eq!(world.names(""), manual);
}

#[test]
fn only_a_period_that_the_schedule_names_is_removed() {
    let mut world = World::new(USUAL);
    world.run(3 * DAY_S);
    world.web().schedule = "none".parse().unwrap();
    world.run(9 * DAY_S);
    assert_eq!(world.counts(), [24, 4, 1]);
    world.web().schedule = "hourly:0".parse().unwrap();
    world.check();
    assert_eq!(world.counts(), [0, 4, 1]);
}

#[test]
fn the_snapshots_of_a_removed_volume_expire_at_their_time() {
    let mut world = World::new("hourly:24,daily:7");
    world.run(2 * DAY_S);
    world.web().is_removed = true;
    world.run(2 * DAY_S);
    assert_eq!(world.counts(), [0, 3, 0]);
    world.run(5 * DAY_S);
    assert_eq!(world.counts(), [0, 0, 0]);
    assert!(world.ledger.entries.is_empty());
}

#[test]
fn a_volume_at_the_limit_of_snapshots_keeps_the_newest() {
    let mut world = World::new("hourly:24");
    world
        .web()
        .snapshots
        .extend((3..SNAPSHOTS_MAX).map(|number| format!("manual-{number}")));
    world.run(DAY_S);
    assert_eq!(world.names("manual").len(), SNAPSHOTS_MAX - 3);
    assert_eq!(world.names("hourly").len(), 3);
    assert_eq!(world.names("hourly-2026-12-23T1").len(), 3);
}

#[test]
fn a_snapshot_that_has_gone_early_is_not_due_again() {
    let mut world = World::new(USUAL);
    world.run(2 * DAY_S);
    world.web().snapshots.clear();
    world.run(4 * CHECK_S);
    assert_eq!(world.counts(), [0, 0, 0]);
    world.run(2 * CHECK_S);
    assert_eq!(world.counts(), [1, 0, 0]);
}

#[test]
fn a_new_volume_waits_for_the_next_round() {
    let mut world = World::new(USUAL);
    world.run(DAY_S);
    let new = ScheduledVolume {
        schedule: USUAL.parse().unwrap(),
        ..ScheduledVolume::default()
    };
    world.volumes.insert("new".into(), new);
    world.run(6 * CHECK_S);
    let names: Vec<_> = world.volumes["new"].snapshots.iter().collect();
    assert_eq!(names, ["hourly-2026-12-23T1402Z"]);
}

#[test]
fn a_mistake_can_be_undone_for_three_weeks_however_long_the_volume_was_idle() {
    for is_removal in [false, true] {
        let mut world = World::new(USUAL);
        world.is_busy = false;
        world.run(60 * DAY_S);
        assert_eq!(world.counts(), [1, 1, 1]);

        world.web().is_removed = is_removal;
        world.is_busy = true;
        let oldest = "weekly-2026-12-22T1337Z";
        world.run(21 * DAY_S);
        assert!(world.names("").contains(&oldest), "{:?}", world.names(""));
        world.run(8 * DAY_S);
        assert!(!world.names("").contains(&oldest), "{:?}", world.names(""));
    }
}

#[test]
fn old_snapshots_of_a_volume_that_has_become_idle_expire() {
    let mut world = World::new(USUAL);
    world.run(30 * DAY_S);
    world.is_busy = false;
    world.run(22 * DAY_S);
    assert_eq!(world.counts(), [1, 1, 1]);
}

#[test]
fn a_reader_of_all_snapshots_delays_their_expiry_by_one_day() {
    let mut world = World::new("hourly:2");
    world.check();
    let first = "hourly-2026-12-22T1337Z";
    let mut read_all_for = |hours| {
        for _ in 0..hours * HOUR_S / CHECK_S {
            world.web().read_snapshots = world.web().snapshots.clone();
            world.run(CHECK_S);
        }
        world.names("").contains(&first)
    };
    assert!(read_all_for(24));
    assert!(!read_all_for(2));
}

#[test]
fn the_default_schedule_copies_a_volume_only_once_a_day() {
    for (is_automatic, hourly) in [(true, 0), (false, 24)] {
        let mut world = World::new(USUAL);
        world.web().is_copied = true;
        world.web().is_automatic = is_automatic;
        world.run(2 * DAY_S);
        assert_eq!(world.counts(), [hourly, 3, 1]);
    }
}

#[test]
fn a_forgotten_snapshot_of_the_default_schedule_expires() {
    let mut world = World::new("hourly:2");
    world.web().is_automatic = true;
    world.run(DAY_S);
    world.ledger.forget_oldest(0);
    world.run(DAY_S);
    assert_eq!(world.names("hourly-2026-12-24").len(), 2);
    assert_eq!(world.counts(), [2, 0, 0]);
}

#[test]
fn the_ledger_fits_into_its_record() {
    let mut world = World::new("hourly:1");
    world.web().is_automatic = true;
    world.ledger.running_s = 1_000_000_000;
    for number in 0..=UNDO_ENTRIES_MAX {
        let undo = format!("before-removal-2027-01-02T{number:06}Z-auto");
        let removed = ScheduledVolume {
            is_removed: true,
            snapshots: [undo, "hourly-2026-01-01T0000Z-auto".into()].into(),
            ..world.web().clone()
        };
        world.volumes.insert(format!("removed-{number}"), removed);
    }
    for number in 0..LEDGER_ENTRIES_MAX as u64 {
        let (period, wall_s) = (SnapshotPeriod::Monthly, START_S - 60 * number.cast_signed());
        let running_s = 1_000_000_000 + number;
        let entry = LedgerEntry {
            period,
            wall_s,
            running_s,
        };
        world
            .ledger
            .entries
            .insert(period.snapshot_name(wall_s) + AUTOMATIC_SUFFIX, entry);
        world.ledger.running_s = running_s;
    }
    world.check();
    assert_eq!(world.ledger.entries.len(), LEDGER_ENTRIES_MAX);
    assert_eq!(world.ledger.undo.len(), UNDO_ENTRIES_MAX);
    assert!((100..UNDO_ENTRIES_MAX).contains(&world.ledger.removed.len()));
    assert!(world.ledger.entries.contains_key(world.names("")[0]));
    assert!(serde_json::to_vec(&world.ledger).unwrap().len() <= SHARED_RECORD_BYTES_MAX);
}
