//! Decides which snapshots to take and to remove. A pure function.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bramble_backend::SpacePressure;
use bramble_base::human::{DAY_S, HOUR_S};
use bramble_base::space::{AUTOMATIC_SUFFIX, is_undo_name};
use raftstore::meta::SNAPSHOTS_MAX;

use super::ledger::{LEDGER_ENTRIES_MAX, LedgerEntry, SnapshotLedger, SnapshotShortage, UNDO_ENTRIES_MAX};
use super::period::SnapshotPeriod;
use super::value::SnapshotSchedule;

/// The least time between two snapshots of one period, whatever the wall clock does.
const GAP_MIN_S: u64 = HOUR_S / 2;
/// A restart of all nodes loses at most this much running time.
const SAVE_INTERVAL_S: u64 = HOUR_S;
/// An entry without a snapshot stays this long, because the snapshot may still commit.
const UNUSED_ENTRY_S: u64 = HOUR_S;
/// An entry that is older belongs to an earlier pass of the wall clock through the same minute.
const SHARED_ENTRY_S: u64 = 60;
/// The status reports an early removal for this long.
const REPORT_S: u64 = 2 * DAY_S;

/// The life of the snapshot that a removal or a restore takes.
const UNDO_LIFE_S: u64 = 7 * DAY_S;

/// A volume, or the snapshots that a removed volume has left.
#[derive(Debug, Clone, Default)]
pub(super) struct ScheduledVolume {
    pub(super) is_removed: bool,
    pub(super) schedule: SnapshotSchedule,
    /// Nobody has chosen that schedule.
    pub(super) is_automatic: bool,
    /// The names of all its snapshots, also of those that the schedule has not taken.
    pub(super) snapshots: BTreeSet<String>,
    /// Those whose removal would free next to nothing.
    pub(super) small_snapshots: BTreeSet<String>,
}

pub(super) struct PlanInput<'a> {
    pub(super) volumes: &'a BTreeMap<String, ScheduledVolume>,
    pub(super) ledger: &'a SnapshotLedger,
    pub(super) wall_s: i64,
    pub(super) running_s: u64,
    pub(super) pressure: SpacePressure,
    /// The lowest pressure of the last minutes. Only this one removes snapshots.
    pub(super) lasting_pressure: SpacePressure,
    /// Whether the plan may contain this action for this volume.
    pub(super) is_allowed: &'a dyn Fn(&str, SnapshotAction) -> bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SnapshotAction {
    Take,
    /// Removes a snapshot that the schedule no longer keeps.
    Expire,
    /// Removes a snapshot before its time, because space is short.
    GiveUp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SnapshotStep {
    pub(super) action: SnapshotAction,
    pub(super) volume: String,
    pub(super) name: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SnapshotPlan {
    /// The ledger to commit before the steps, so that no crash leaves a snapshot without an entry.
    pub(super) ledger: Option<SnapshotLedger>,
    pub(super) steps: Vec<SnapshotStep>,
}

/// A snapshot that the schedule has taken.
#[derive(Clone, Copy)]
struct OwnSnapshot<'a> {
    name: &'a str,
    entry: LedgerEntry,
    age_s: u64,
}

pub(super) fn plan(input: &PlanInput<'_>) -> SnapshotPlan {
    let mut steps = Vec::new();
    let mut new_entries = BTreeMap::new();
    let mut dispensable = Vec::new();
    let mut is_skipping = false;
    for (volume_name, volume) in input.volumes {
        let own = input.own_snapshots(volume);
        let mut step = |action, name: &str| {
            let is_allowed = (input.is_allowed)(volume_name, action);
            if is_allowed {
                let (volume, name) = (volume_name.clone(), name.to_owned());
                steps.push(SnapshotStep { action, volume, name });
            }
            is_allowed
        };
        let expired = expired(volume, &own);
        for snapshot in &expired {
            step(SnapshotAction::Expire, snapshot.name);
        }
        for name in volume.snapshots.iter().filter(|name| input.is_expired_undo(name)) {
            step(SnapshotAction::Expire, name);
        }
        let mut room = SNAPSHOTS_MAX.saturating_sub(volume.snapshots.len());
        let due = input.due_periods(volume, &own, input.pressure);
        is_skipping |= !volume.is_automatic && due != input.due_periods(volume, &own, SpacePressure::Low);
        for period in due {
            if room == 0 && !expired.is_empty() {
                break;
            }
            if room == 0
                && let Some(snapshot) = displaced(volume, &own, period)
            {
                // The next plan has room.
                step(SnapshotAction::Expire, snapshot.name);
                break;
            }
            // Without room the cluster refuses the snapshot, and the log then tells the administrator.
            let name =
                period.snapshot_name(input.wall_s) + if volume.is_automatic { AUTOMATIC_SUFFIX } else { "" };
            if input.is_usable(volume, &name) && step(SnapshotAction::Take, &name) {
                new_entries.insert(name, period);
                room = room.saturating_sub(1);
            }
        }
        if expired.is_empty()
            && !volume.is_automatic
            && (input.is_allowed)(volume_name, SnapshotAction::GiveUp)
        {
            let oldest = input.oldest_dispensable(volume, &own);
            dispensable.extend(oldest.map(|snapshot| (volume_name, snapshot)));
        }
    }
    let oldest_s = dispensable.iter().map(|(_, snapshot)| snapshot.age_s).max();
    for (volume, snapshot) in dispensable {
        let name = snapshot.name;
        let is_planned = |step: &SnapshotStep| step.volume == *volume && step.name == name;
        if Some(snapshot.age_s) == oldest_s && !steps.iter().any(is_planned) {
            let (action, volume, name) = (SnapshotAction::GiveUp, volume.clone(), name.to_owned());
            steps.push(SnapshotStep { action, volume, name });
        }
    }
    let gives_up = steps.iter().any(|step| step.action == SnapshotAction::GiveUp);
    let ledger = input.next_ledger(new_entries, gives_up, is_skipping);
    SnapshotPlan { ledger, steps }
}

impl PlanInput<'_> {
    fn age_s(&self, entry: &LedgerEntry) -> u64 {
        self.running_s.saturating_sub(entry.running_s)
    }

    fn is_expired_undo(&self, name: &str) -> bool {
        self.ledger
            .undo
            .get(name)
            .is_some_and(|seen_s| self.running_s.saturating_sub(*seen_s) >= UNDO_LIFE_S)
    }

    fn undo_entries(&self) -> BTreeMap<String, u64> {
        let snapshots = self.volumes.values().flat_map(|volume| &volume.snapshots);
        let names = BTreeSet::from_iter(snapshots.filter(|name| is_undo_name(name)));
        let mut entries = self.ledger.undo.clone();
        entries.retain(|name, _| names.contains(name));
        for name in names {
            if entries.len() < UNDO_ENTRIES_MAX {
                entries.entry(name.clone()).or_insert(self.running_s);
            }
        }
        entries
    }

    /// The snapshots that the volume's schedule may remove, oldest first.
    fn own_snapshots<'a>(&self, volume: &'a ScheduledVolume) -> Vec<OwnSnapshot<'a>> {
        let own = volume.snapshots.iter().filter_map(|name| {
            let entry = *self.ledger.entries.get(name)?;
            let age_s = self.age_s(&entry);
            let is_scheduled = volume.schedule.0.contains_key(&entry.period);
            is_scheduled.then_some(OwnSnapshot { name, entry, age_s })
        });
        let mut own: Vec<_> = own.collect();
        own.sort_by_key(|snapshot| Reverse((snapshot.age_s, snapshot.entry.period)));
        own
    }

    fn due_periods(
        &self,
        volume: &ScheduledVolume,
        own: &[OwnSnapshot<'_>],
        pressure: SpacePressure,
    ) -> Vec<SnapshotPeriod> {
        let periods_max = match pressure {
            _ if volume.is_removed => 0,
            SpacePressure::Low => usize::MAX,
            _ if volume.is_automatic => 0,
            // Only the shortest period. The snapshots of the others would be given up, and then be due again.
            SpacePressure::Short => 1,
            SpacePressure::Critical => 0,
        };
        let kept = volume.schedule.0.iter().filter(|(_, count)| **count > 0);
        let periods = kept.map(|(period, _)| *period).take(periods_max);
        periods.filter(|period| self.is_due(*period, own)).collect()
    }

    fn is_due(&self, period: SnapshotPeriod, own: &[OwnSnapshot<'_>]) -> bool {
        let of_period = || own.iter().filter(|snapshot| snapshot.entry.period == period);
        let Some(newest) = of_period().next_back() else {
            return true;
        };
        let length_s = period.length_s();
        // A clock that was set back passes through periods that have their snapshot already.
        let is_overdue = newest.age_s >= length_s + length_s / 12;
        let is_missing =
            !of_period().any(|snapshot| period.contains_both(snapshot.entry.wall_s, self.wall_s));
        is_overdue || is_missing && newest.age_s >= GAP_MIN_S.max(length_s / 24)
    }

    /// Whether a new snapshot of the volume can get this name. If not, the next minute brings another name.
    fn is_usable(&self, volume: &ScheduledVolume, name: &str) -> bool {
        match self.ledger.entries.get(name) {
            Some(entry) => self.age_s(entry) <= SHARED_ENTRY_S && !volume.snapshots.contains(name),
            // An entry would claim the snapshot that a person has given this name.
            None => !self.is_in_use(name),
        }
    }

    fn is_in_use(&self, name: &str) -> bool {
        self.volumes
            .values()
            .any(|volume| volume.snapshots.contains(name))
    }

    fn oldest_dispensable<'a>(
        &self,
        volume: &ScheduledVolume,
        own: &[OwnSnapshot<'a>],
    ) -> Option<OwnSnapshot<'a>> {
        let ((SpacePressure::Short, [dispensable @ .., _]) | (SpacePressure::Critical, dispensable)) =
            (self.lasting_pressure, own)
        else {
            return None;
        };
        // A removed snapshot passes the data that an older one also shows on to that one, which then goes next.
        dispensable
            .iter()
            .find(|snapshot| !volume.small_snapshots.contains(snapshot.name))
            .copied()
    }

    fn next_ledger(
        &self,
        new_entries: BTreeMap<String, SnapshotPeriod>,
        gives_up: bool,
        is_skipping: bool,
    ) -> Option<SnapshotLedger> {
        let (wall_s, running_s) = (self.wall_s, self.running_s);
        let is_old = running_s.saturating_sub(self.ledger.running_s) >= SAVE_INTERVAL_S;
        let (removed_at_s, removed_running_s) = if gives_up {
            (Some(wall_s), running_s)
        } else {
            (self.ledger.shortage.removed_at_s, self.ledger.removed_running_s)
        };
        let removed_at_s = removed_at_s.filter(|_| running_s.saturating_sub(removed_running_s) < REPORT_S);
        let shortage = SnapshotShortage {
            removed_at_s,
            is_skipping,
        };
        let undo = self.undo_entries();
        let needs_time = !self.ledger.entries.is_empty() || !undo.is_empty() || removed_at_s.is_some();
        if new_entries.is_empty()
            && undo == self.ledger.undo
            && shortage == self.ledger.shortage
            && !(is_old && needs_time)
        {
            return None;
        }
        let mut entries = self.ledger.entries.clone();
        entries.retain(|name, entry| self.age_s(entry) < UNUSED_ENTRY_S || self.is_in_use(name));
        for (name, period) in new_entries {
            let entry = LedgerEntry {
                period,
                wall_s,
                running_s,
            };
            entries.entry(name).or_insert(entry);
        }
        // The snapshots of a forgotten entry stay until the administrator removes them.
        while entries.len() > LEDGER_ENTRIES_MAX {
            let oldest_s = entries.values().map(|entry| entry.running_s).min();
            entries.retain(|_, entry| Some(entry.running_s) != oldest_s);
        }
        Some(SnapshotLedger {
            running_s,
            entries,
            undo,
            shortage,
            removed_running_s,
        })
    }
}

/// The snapshots that are both too many and too old. By number alone, each jump of the clock would cost an old one.
fn expired<'a>(volume: &ScheduledVolume, own: &[OwnSnapshot<'a>]) -> Vec<OwnSnapshot<'a>> {
    let mut expired = Vec::new();
    for (period, count) in &volume.schedule.0 {
        let length_s = period.length_s();
        // Half a period less, because running time is a little slow and months differ.
        let age_min_s = (length_s * *count as u64).saturating_sub(length_s / 2);
        // No newer snapshots follow those of a removed volume.
        let kept = if volume.is_removed { 0 } else { *count };
        let of_period = own.iter().filter(|snapshot| snapshot.entry.period == *period);
        let surplus = of_period.rev().skip(kept);
        expired.extend(surplus.filter(|snapshot| snapshot.age_s >= age_min_s));
    }
    expired
}

/// The snapshot that makes room for a new one of `period`, in a volume that has [`SNAPSHOTS_MAX`].
fn displaced<'a>(
    volume: &ScheduledVolume,
    own: &[OwnSnapshot<'a>],
    period: SnapshotPeriod,
) -> Option<OwnSnapshot<'a>> {
    let of_period = |period| own.iter().filter(move |snapshot| snapshot.entry.period == period);
    let mut counts = volume.schedule.0.iter();
    let crowded = counts.find(|(period, count)| of_period(**period).count() > **count);
    of_period(crowded.map_or(period, |(period, _)| *period))
        .next()
        .copied()
}

#[cfg(test)]
mod tests;
