//! Decides which scheduled snapshots to take and to remove. [`plan`] is a pure function, which the leader
//! calls.
//!
//! When an hour, a day, a week or a month (a *period*) begins, a *round* gives all volumes their snapshots of
//! that period, under one name. The *ledger*, a record that all nodes share, has the last round of each
//! period and the names and ages of the scheduled snapshots. Because the ledger records the round itself, a
//! volume that has skipped it, or has lost its snapshot, waits for the next.
//!
//! A volume without changes skips a round. So a snapshot stands for its own round, and for all later ones in
//! which its volume had not changed. It therefore expires by the age of its successor, and the newest one
//! stays.
//!
//! The wall clock can jump. So ages are in *running time*, which monotonic clocks count, and these rules
//! hold:
//!
//! - A round is due if the current period has had none. Missed periods are skipped, so a jump ahead causes no
//!   burst of snapshots.
//! - Two rounds of one period are at least 30 minutes apart, and at least 1/24 of the period. So a clock that
//!   jumps often causes no burst either.
//! - A round is also due if the last one is 13/12 of a period old. So a jump back causes no long pause.
//! - With `daily:7`, a snapshot is removed only if it is 6.5 days old, and if seven newer ones exist or its
//!   successor is six days old. So extra snapshots cause no early removal.
//!
//! A plan never removes a snapshot that a person has named. In a volume that has [`SNAPSHOTS_MAX`], the
//! oldest scheduled one gives way to a new one. Plans also remove the *undo* snapshots of removals and
//! restores, after a week.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bramble_base::human::{DAY_S, HOUR_S};
use bramble_base::space::{AUTOMATIC_SUFFIX, is_undo_name};
use raftstore::meta::SNAPSHOTS_MAX;

use super::ledger::{LEDGER_ENTRIES_MAX, LedgerEntry, REMOVED_BYTES_MAX, SnapshotLedger, UNDO_ENTRIES_MAX};
use super::period::SnapshotPeriod;
use super::value::SnapshotSchedule;

/// The least time between two rounds of one period, whatever the wall clock does.
const GAP_MIN_S: u64 = HOUR_S / 2;
/// A restart of all nodes loses at most this much running time.
const SAVE_INTERVAL_S: u64 = HOUR_S;
/// An entry without a snapshot stays this long, because the snapshot may still commit.
const UNUSED_ENTRY_S: u64 = HOUR_S;
/// A name has the minute of its snapshot, and further volumes may use its entry for this long. An older entry
/// belongs to an earlier pass of the wall clock through the same minute, and would give a wrong age.
const SHARED_ENTRY_S: u64 = 60;
/// The life of the snapshot that a removal or a restore takes.
const UNDO_LIFE_S: u64 = 7 * DAY_S;
/// A snapshot that an application reads expires this much later. The delay has a limit, because a nightly
/// `grep -r` would otherwise keep all snapshots.
const READ_DELAY_S: u64 = DAY_S;
/// What a name takes in the ledger's JSON in addition to its own bytes.
const NAME_OVERHEAD_BYTES: usize = 16;

/// A volume, or the snapshots that a removed volume has left.
#[derive(Debug, Clone, Default)]
pub(super) struct ScheduledVolume {
    pub(super) is_removed: bool,
    pub(super) schedule: SnapshotSchedule,
    /// Nobody has chosen that schedule: it is the default of a new cluster.
    pub(super) is_automatic: bool,
    /// Each of its snapshots is a full copy of the metadata, for which all nodes wait. Usually a snapshot
    /// copies nothing.
    pub(super) is_copied: bool,
    /// The cluster has refused its last snapshot.
    pub(super) has_missed_round: bool,
    /// The names of all its snapshots, also of those that the schedule has not taken.
    pub(super) snapshots: BTreeSet<String>,
    /// Those that an application has read in the last day.
    pub(super) read_snapshots: BTreeSet<String>,
}

impl ScheduledVolume {
    fn read_delay_s(&self, snapshot: &str) -> u64 {
        if self.read_snapshots.contains(snapshot) {
            READ_DELAY_S
        } else {
            0
        }
    }

    /// Whether the volume gets new snapshots of this period.
    fn takes(&self, period: SnapshotPeriod) -> bool {
        // Nobody has agreed to wait for a copy each hour.
        let is_too_often = self.is_automatic && self.is_copied && period == SnapshotPeriod::Hourly;
        !self.is_removed && !is_too_often && self.schedule.periods().any(|kept| kept == period)
    }
}

/// Everything that a plan depends on.
pub(super) struct PlanInput<'a> {
    pub(super) volumes: &'a BTreeMap<String, ScheduledVolume>,
    /// The periods of all schedules, also of a default that no volume follows yet.
    pub(super) periods: BTreeSet<SnapshotPeriod>,
    /// How often the administrator has changed a schedule.
    pub(super) choices: u64,
    /// Whether there are notes about read or lost snapshots. They age by the ledger's running time, so that
    /// must be saved.
    pub(super) has_notes: bool,
    pub(super) ledger: &'a SnapshotLedger,
    pub(super) wall_s: i64,
    pub(super) running_s: u64,
    /// Whether the plan may contain this action for this volume. The scheduler pauses an action that has
    /// failed.
    pub(super) is_allowed: &'a dyn Fn(&str, SnapshotAction) -> bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SnapshotAction {
    Take,
    /// Removes a snapshot that the schedule no longer keeps.
    Expire,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SnapshotStep {
    pub(super) action: SnapshotAction,
    pub(super) volume: String,
    pub(super) name: String,
    /// For a new snapshot: the last one of its period. If the volume has not changed since, it needs no new
    /// one.
    pub(super) previous: Option<String>,
}

/// What the leader must do. The default value means nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SnapshotPlan {
    /// The ledger to commit before new snapshots, so that no crash leaves a snapshot without an entry.
    pub(super) ledger_before: Option<SnapshotLedger>,
    pub(super) steps: Vec<SnapshotStep>,
    /// The ledger to commit after the new snapshots. Only this one records the rounds as done, so the next
    /// leader repeats a round that a crash has interrupted.
    pub(super) ledger_after: Option<SnapshotLedger>,
}

/// A snapshot that the schedule has taken.
#[derive(Clone, Copy)]
struct OwnSnapshot<'a> {
    name: &'a str,
    entry: LedgerEntry,
    age_s: u64,
}

/// Whether the round after `last` is due.
pub(super) fn is_round_due(last: &LedgerEntry, wall_s: i64, running_s: u64) -> bool {
    let length_s = last.period.length_s();
    let age_s = running_s.saturating_sub(last.running_s);
    // A clock that was set back passes through periods that have had their round already.
    let is_overdue = age_s >= length_s + length_s / 12;
    let has_begun = !last.period.contains_both(last.wall_s, wall_s);
    is_overdue || has_begun && age_s >= GAP_MIN_S.max(length_s / 24)
}

pub(super) fn plan(input: &PlanInput<'_>) -> SnapshotPlan {
    let mut ledger = input.tidy_ledger();
    let mut due_rounds = BTreeSet::new();
    for last in ledger.rounds.values() {
        if is_round_due(last, input.wall_s, input.running_s) {
            due_rounds.insert(last.period);
        }
    }

    let mut steps = Vec::new();
    let mut is_complete = true;
    for (name, volume) in input.volumes {
        let removed_for_s = ledger
            .removed
            .get(name)
            .map(|seen_s| input.running_s.saturating_sub(*seen_s));
        let mut volume_plan = VolumePlan {
            input,
            name,
            volume,
            own: input.own_snapshots(volume),
            steps: &mut steps,
        };
        let has_expired = volume_plan.expire(removed_for_s);
        is_complete &= volume_plan.take(&due_rounds, has_expired, &mut ledger);
    }
    ledger.forget_oldest(LEDGER_ENTRIES_MAX);

    let has_takes = steps.iter().any(|step| step.action == SnapshotAction::Take);
    let ledger_before = has_takes.then(|| ledger.clone());

    // If a volume's snapshot had to wait, the rounds stay due for the next plan.
    if is_complete {
        ledger.served_choices = input.choices;
        for period in due_rounds {
            ledger.rounds.insert(period, input.entry_now(period));
        }
    }
    SnapshotPlan {
        ledger_before,
        steps,
        ledger_after: input.is_worth_saving(&ledger).then_some(ledger),
    }
}

/// Adds the steps of one volume.
struct VolumePlan<'a> {
    input: &'a PlanInput<'a>,
    name: &'a str,
    volume: &'a ScheduledVolume,
    /// The snapshots that its schedule may remove, the oldest first.
    own: Vec<OwnSnapshot<'a>>,
    steps: &'a mut Vec<SnapshotStep>,
}

impl<'a> VolumePlan<'a> {
    /// Adds a step. Returns false instead if this action is paused for the volume.
    fn add(&mut self, action: SnapshotAction, name: &str, previous: Option<&str>) -> bool {
        let is_allowed = (self.input.is_allowed)(self.name, action);
        if is_allowed {
            self.steps.push(SnapshotStep {
                action,
                volume: self.name.to_owned(),
                name: name.to_owned(),
                previous: previous.map(String::from),
            });
        }
        is_allowed
    }

    /// The oldest first.
    fn of_period(&self, period: SnapshotPeriod) -> Vec<OwnSnapshot<'a>> {
        let own = self.own.iter().copied();
        own.filter(|snapshot| snapshot.entry.period == period).collect()
    }

    /// Adds the removals of old scheduled snapshots and of old undo snapshots. Returns whether there are any.
    /// `removed_for_s` is the time since the volume's removal.
    fn expire(&mut self, removed_for_s: Option<u64>) -> bool {
        let volume = self.volume;
        let mut expired = Vec::new();
        for (period, count) in &volume.schedule.0 {
            expired.extend(self.expired(*period, *count, removed_for_s));
        }
        for name in &volume.snapshots {
            if let Some(seen_s) = self.input.ledger.undo.get(name)
                && self.input.running_s.saturating_sub(*seen_s) >= UNDO_LIFE_S + volume.read_delay_s(name)
            {
                expired.push(name);
            }
        }

        let mut has_expired = false;
        for name in expired {
            has_expired |= self.add(SnapshotAction::Expire, name, None);
        }
        has_expired
    }

    /// The snapshots of a period that are old, and stand for none of the last `count` rounds.
    fn expired(&self, period: SnapshotPeriod, count: usize, removed_for_s: Option<u64>) -> Vec<&'a str> {
        let snapshots = self.of_period(period);
        // A count of 0, as in `hourly:0`, removes all snapshots of the period.
        let Some(earlier_rounds) = (count as u64).checked_sub(1) else {
            return snapshots.iter().map(|snapshot| snapshot.name).collect();
        };
        let length_s = period.length_s();
        // How far the last `count` rounds reach back.
        let span_s = length_s * earlier_rounds;

        let mut expired = Vec::new();
        for (index, snapshot) in snapshots.iter().enumerate() {
            let newer = &snapshots[index + 1..];
            // For how long the snapshot has not stood for the volume's present state.
            let replaced_for_s = match newer.first() {
                Some(successor) => Some(successor.age_s),
                // If the ledger has had no capacity for the removal, the snapshot's own age counts.
                None if self.volume.is_removed => removed_for_s.or(Some(snapshot.age_s)),
                None => None,
            };
            let delay_s = self.volume.read_delay_s(snapshot.name);
            let is_replaced = replaced_for_s.is_some_and(|time_s| time_s >= span_s + delay_s)
                || newer.len() >= count && delay_s == 0;
            // Being replaced is not enough, because each jump of the clock adds a snapshot, and would cost an
            // old one. The snapshot must also be nearly `count` periods old. Running time is a little slow,
            // and months differ, so half of the last period is enough.
            if is_replaced && snapshot.age_s >= span_s + length_s / 2 {
                expired.push(snapshot.name);
            }
        }
        expired
    }

    /// Whether the volume needs a snapshot of this period now: in a round, or to make up for one that was
    /// refused.
    fn is_due(&self, period: SnapshotPeriod, due_rounds: &BTreeSet<SnapshotPeriod>) -> bool {
        let Some(newest) = self.of_period(period).pop() else {
            // The administrator should not wait a week for the first snapshot of a schedule that he has just
            // chosen.
            let is_chosen = self.input.choices != self.input.ledger.served_choices;
            return is_chosen || due_rounds.contains(&period) || self.volume.has_missed_round;
        };
        let is_of_this_period =
            period.contains_both(newest.entry.wall_s, self.input.wall_s) && newest.age_s < period.length_s();
        !is_of_this_period && (due_rounds.contains(&period) || self.volume.has_missed_round)
    }

    /// Adds the snapshots that are due, and their names to the ledger. Returns false if a snapshot must wait
    /// for the next plan.
    fn take(
        &mut self,
        due_rounds: &BTreeSet<SnapshotPeriod>,
        has_expired: bool,
        ledger: &mut SnapshotLedger,
    ) -> bool {
        let volume = self.volume;
        let mut capacity_left = SNAPSHOTS_MAX.saturating_sub(volume.snapshots.len());
        let mut is_complete = true;
        for period in SnapshotPeriod::ALL {
            if !volume.takes(period) || !self.is_due(period, due_rounds) {
                continue;
            }

            // A plan's removals run after its new snapshots. So a full volume gets its snapshot in the next
            // plan.
            if capacity_left == 0 && (has_expired || self.displace(period)) {
                return false;
            }

            // If the volume is still full, the cluster refuses the snapshot, and the log tells the
            // administrator.
            let suffix = if volume.is_automatic { AUTOMATIC_SUFFIX } else { "" };
            let name = period.snapshot_name(self.input.wall_s) + suffix;
            let previous = self.of_period(period).pop().map(|snapshot| snapshot.name);
            if !self.input.is_usable(volume, &name) {
                is_complete = false;
            } else if self.add(SnapshotAction::Take, &name, previous) {
                ledger.entries.entry(name).or_insert(self.input.entry_now(period));
                capacity_left = capacity_left.saturating_sub(1);
            }
        }
        is_complete
    }

    /// Removes a snapshot for a new one of `period`, in a volume that has [`SNAPSHOTS_MAX`]. It takes the
    /// oldest of a period that has more than its count, or else of `period`. Returns whether it has added a
    /// removal.
    fn displace(&mut self, period: SnapshotPeriod) -> bool {
        let mut counts = self.volume.schedule.0.iter();
        let crowded = counts.find(|(period, count)| self.of_period(**period).len() > **count);
        let snapshots = self.of_period(crowded.map_or(period, |(period, _)| *period));
        snapshots
            .first()
            .is_some_and(|oldest| self.add(SnapshotAction::Expire, oldest.name, None))
    }
}

impl PlanInput<'_> {
    fn age_s(&self, entry: &LedgerEntry) -> u64 {
        self.running_s.saturating_sub(entry.running_s)
    }

    fn entry_now(&self, period: SnapshotPeriod) -> LedgerEntry {
        LedgerEntry {
            period,
            wall_s: self.wall_s,
            running_s: self.running_s,
        }
    }

    /// The snapshots that the volume's schedule may remove, oldest first.
    fn own_snapshots<'a>(&self, volume: &'a ScheduledVolume) -> Vec<OwnSnapshot<'a>> {
        let own = volume.snapshots.iter().filter_map(|name| {
            let entry = self.ledger.entry_of(name)?;
            let age_s = self.age_s(&entry);
            let is_scheduled = volume.schedule.0.contains_key(&entry.period);
            is_scheduled.then_some(OwnSnapshot { name, entry, age_s })
        });
        let mut own: Vec<_> = own.collect();
        own.sort_by_key(|snapshot| Reverse((snapshot.age_s, snapshot.entry.period)));
        own
    }

    /// Whether a new snapshot of the volume can get this name. If not, the next minute brings another name.
    fn is_usable(&self, volume: &ScheduledVolume, name: &str) -> bool {
        match self.ledger.entries.get(name) {
            Some(entry) => self.age_s(entry) <= SHARED_ENTRY_S && !volume.snapshots.contains(name),
            // A person may have given a snapshot of any volume this name. An entry would make that one
            // expire.
            None => self
                .volumes
                .values()
                .all(|volume| !volume.snapshots.contains(name)),
        }
    }

    /// The ledger with the present running time, periods, undo snapshots and removed volumes.
    fn tidy_ledger(&self) -> SnapshotLedger {
        let names: BTreeSet<_> = self
            .volumes
            .values()
            .flat_map(|volume| &volume.snapshots)
            .collect();
        let mut ledger = self.ledger.clone();
        ledger.running_s = self.running_s;

        ledger.rounds.retain(|period, _| self.periods.contains(period));
        for period in &self.periods {
            // A period without a recorded round continues from its newest snapshot. Without one, its round
            // counts as done now. Otherwise a new cluster would get snapshots of empty volumes.
            let entries = self
                .ledger
                .entries
                .values()
                .filter(|entry| entry.period == *period);
            let newest = entries.max_by_key(|entry| entry.running_s).copied();
            ledger
                .rounds
                .entry(*period)
                .or_insert(newest.unwrap_or(self.entry_now(*period)));
        }

        // Drop the names that no snapshot has any more.
        ledger
            .entries
            .retain(|name, entry| self.age_s(entry) < UNUSED_ENTRY_S || names.contains(name));

        // An undo snapshot begins to age when a leader first sees it.
        ledger.undo.retain(|name, _| names.contains(name));
        for name in names.iter().filter(|name| is_undo_name(name)) {
            if ledger.undo.len() < UNDO_ENTRIES_MAX {
                ledger.undo.entry((*name).clone()).or_insert(self.running_s);
            }
        }

        // The same holds for the removal of a volume that has left scheduled snapshots.
        let is_removed =
            |volume: &ScheduledVolume| volume.is_removed && !self.own_snapshots(volume).is_empty();
        ledger
            .removed
            .retain(|name, _| self.volumes.get(name).is_some_and(is_removed));
        let mut removed_bytes: usize = ledger
            .removed
            .keys()
            .map(|name| name.len() + NAME_OVERHEAD_BYTES)
            .sum();
        for (name, volume) in self.volumes {
            if is_removed(volume) && !ledger.removed.contains_key(name) {
                removed_bytes += name.len() + NAME_OVERHEAD_BYTES;
                if removed_bytes <= REMOVED_BYTES_MAX {
                    ledger.removed.insert(name.clone(), self.running_s);
                }
            }
        }
        ledger
    }

    /// Whether `ledger` differs enough from the stored one. Dropped entries and a running time that is nearly
    /// right are not worth a write.
    fn is_worth_saving(&self, ledger: &SnapshotLedger) -> bool {
        let stored = self.ledger;
        let is_old = self.running_s.saturating_sub(stored.running_s) >= SAVE_INTERVAL_S;
        let needs_time = self.has_notes
            || !stored.entries.is_empty()
            || !stored.undo.is_empty()
            || !stored.rounds.is_empty();
        is_old && needs_time
            || ledger.rounds != stored.rounds
            || ledger.undo != stored.undo
            || ledger.removed != stored.removed
            || ledger.served_choices != stored.served_choices
    }
}

#[cfg(test)]
mod tests;
