//! The task that takes and removes the scheduled snapshots.
//!
//! It runs on each node, and checks every 10 seconds. A follower only counts the *running time*, the clock by
//! which snapshots age. The leader also gathers the volumes and their snapshots, lets the pure function
//! `plan` decide, and carries the plan out in this order:
//!
//! 1. It commits the new names to the *ledger*, the shared record of the scheduled snapshots. So no crash
//!    leaves a snapshot that the ledger does not know.
//! 2. It takes the snapshots, all of one moment.
//! 3. It commits the ledger again, with the *round* (the snapshots for this hour, day, week or month) marked
//!    as done. If it dies before that, the next leader repeats the round.
//! 4. It removes the expired snapshots.
//!
//! A write of the ledger fails if another leader has changed it, and that ends the plan. A step that fails
//! for one volume pauses only that action for that volume, for a time that doubles up to an hour.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bramble_base::backoff::next_backoff;
use bramble_base::human::HOUR_S;
use bramble_base::task;
use raftstore::blocking;
use raftstore::clock::Clock;
use raftstore::meta::{
    Ino, OUTSIDE_NAME, ROOT_INO, Reader, RecordCopy, SNAPSHOTS_DIRECTORY, VOLUMES_DIRECTORY, VolumeError,
    record_names,
};

use super::fast_clock::FastClock;
use super::ledger::{RunningClock, SnapshotLedger};
use super::plan::{
    PlanInput, ScheduledVolume, SnapshotAction, SnapshotPlan, SnapshotStep, is_round_due, plan,
};
use super::records::ScheduleTable;
use crate::free_space::SnapshotNotes;
use crate::moment::WantedSnapshot;
use crate::{Volumes, VolumesError};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The limit for a test that speeds the clock up.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// A plan reads all snapshots. After an empty one, the next follows after this time, unless a round or a
/// command comes first.
const IDLE_PLAN_INTERVAL_S: u64 = 300;
const RETRY_MIN_S: u64 = 60;
const RETRY_MAX_S: u64 = HOUR_S;

/// The pause after a failure. It doubles with each further failure.
#[derive(Debug, Clone, Copy, Default)]
struct SchedulePause {
    length_s: u64,
    until_s: u64,
}

impl SchedulePause {
    /// Begins the next pause, and returns its length.
    fn extend(&mut self, now_s: u64) -> u64 {
        self.length_s = next_backoff(self.length_s, RETRY_MIN_S, RETRY_MAX_S);
        self.until_s = now_s + self.length_s;
        self.length_s
    }
}

/// The last plan, if it had nothing to do.
#[derive(Debug, Clone, Copy)]
struct EmptyPlan {
    at_s: u64,
    /// The version of the record of the schedules.
    schedules_version: u64,
}

/// Runs on each node, and acts only on the leader. All that the next leader needs is in the replicated state.
pub struct SnapshotScheduler {
    volumes: Arc<Volumes>,
    clock: Arc<dyn Clock>,
    interval: Duration,
    leads: Box<dyn Fn() -> bool + Send + Sync>,
    running: RunningClock,
    /// After a failure that concerns all volumes.
    pause: SchedulePause,
    /// After a failed step, by its volume and its action.
    volume_pauses: BTreeMap<(String, SnapshotAction), SchedulePause>,
    empty_plan: Option<EmptyPlan>,
}

impl SnapshotScheduler {
    /// `leads` tells whether this node is the leader.
    pub fn new(
        volumes: Arc<Volumes>,
        clock: Arc<dyn Clock>,
        leads: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            volumes,
            clock,
            interval: CHECK_INTERVAL,
            leads: Box::new(leads),
            running: RunningClock::default(),
            pause: SchedulePause::default(),
            volume_pauses: BTreeMap::new(),
            empty_plan: None,
        }
    }

    /// Lets the time of the schedules pass `speed` times as fast, so that a test sees days go by.
    #[must_use]
    pub fn with_speed(self, speed: u32) -> Self {
        if speed <= 1 {
            return self;
        }
        Self {
            clock: Arc::new(FastClock::new(self.clock, speed)),
            interval: CHECK_INTERVAL_MIN.max(CHECK_INTERVAL / speed),
            ..self
        }
    }

    pub async fn run(mut self) {
        loop {
            task::next_round(self.interval).await;
            self.check().await;
        }
    }

    /// Makes one check, unless an earlier failure still pauses the scheduler.
    pub(crate) async fn check(&mut self) {
        if self.now_s() < self.pause.until_s {
            return;
        }
        match self.try_check().await {
            Ok(()) => self.pause = SchedulePause::default(),
            Err(error) => {
                let retry_s = self.pause.extend(self.now_s());
                tracing::warn!(%error, retry_s, "cannot run the snapshot schedules");
            }
        }
    }

    fn now_s(&self) -> u64 {
        self.clock.monotonic().since_start().as_secs()
    }

    async fn try_check(&mut self) -> Result<(), VolumesError> {
        // This node's own state, without catching up with the leader.
        let local = self.volumes.parts.cluster.reader();
        let schedules_version = local.shared_record(record_names::SNAPSHOT_SCHEDULES)?.version;
        // The cluster has never had a schedule or a snapshot.
        if schedules_version == 0 && local.lookup(ROOT_INO, SNAPSHOTS_DIRECTORY)?.is_none() {
            return Ok(());
        }

        // A follower counts the running time too, so that a change of the leader loses none.
        let (ledger, running_s) = self.read_ledger(&local)?;
        if !(self.leads)() {
            return Ok(());
        }

        self.volumes.renew_initial_schedule(&local).await?;

        // The notes about snapshots that were read or have gone early also age by the running time.
        let mut notes = local.record_copy::<SnapshotNotes>(record_names::SNAPSHOT_NOTES)?;
        notes.value.age(running_s);
        self.volumes.commit_record(&mut notes).await?;

        // A plan reads all snapshots, so skip it while nothing can have become due.
        let is_idle = self.empty_plan.is_some_and(|last| {
            last.schedules_version == schedules_version && self.now_s() < last.at_s + IDLE_PLAN_INTERVAL_S
        });
        let wall_s = self.clock.wall().sec;
        let mut rounds = ledger.value.rounds.values();
        let has_round = rounds.any(|last| is_round_due(last, wall_s, running_s));
        if is_idle && !has_round && self.volume_pauses.is_empty() {
            return Ok(());
        }

        // Plan on the local state first. Most plans are empty, and then need no message to other nodes.
        if self.plan(&local)?.0 == SnapshotPlan::default() {
            self.empty_plan = Some(EmptyPlan {
                at_s: self.now_s(),
                schedules_version,
            });
            return Ok(());
        }
        self.empty_plan = None;
        self.run_plan().await
    }

    /// Plans again on the newest state, and carries that plan out.
    async fn run_plan(&mut self) -> Result<(), VolumesError> {
        // A new leader may not have applied the last snapshots of its predecessor yet.
        let reader = self.volumes.reader().await?;
        let (plan, mut ledger) = self.plan(&reader)?;
        let (takes, removals): (Vec<_>, Vec<_>) = plan
            .steps
            .into_iter()
            .partition(|step| step.action == SnapshotAction::Take);

        if !takes.is_empty() {
            let missed = self.volumes.commit_before_copy().await?;
            // The cluster's first snapshot creates `.snapshots` in the root directory, in which a silent node
            // may have changes. So it waits until all nodes answer.
            let is_first = reader.lookup(ROOT_INO, SNAPSHOTS_DIRECTORY)?.is_none();
            if is_first && !missed.is_empty() {
                return Ok(());
            }
            self.volumes.flush().await?;

            let wanted: Vec<_> = takes.iter().map(wanted_snapshot).collect();
            let mut outcomes = vec![Ok(()); wanted.len()];
            // If nothing has changed, no application needs to pause.
            if wanted.iter().any(|snapshot| snapshot.is_needed(&reader)) {
                if !self.commit_ledger(&mut ledger, plan.ledger_before).await? || !(self.leads)() {
                    return Ok(());
                }
                (outcomes, _) = self.volumes.take_at_one_moment(&wanted, missed).await?;
            }

            for (step, outcome) in takes.into_iter().zip(outcomes) {
                self.note_outcome(step, outcome);
            }
        }
        if !self.commit_ledger(&mut ledger, plan.ledger_after).await? {
            return Ok(());
        }

        for step in removals {
            if (self.leads)() && self.is_allowed_for(&step.volume, step.action) {
                let outcome = self.volumes.remove_snapshot(&step.volume, &step.name).await;
                self.note_outcome(step, outcome);
            }
        }
        Ok(())
    }

    /// Commits the `planned` ledger, if there is one. Returns false if another leader has changed the ledger.
    async fn commit_ledger(
        &mut self,
        ledger: &mut RecordCopy<SnapshotLedger>,
        planned: Option<SnapshotLedger>,
    ) -> Result<bool, VolumesError> {
        let Some(planned) = planned else {
            return Ok(true);
        };
        ledger.value = planned;
        let is_committed = self.volumes.commit_record(ledger).await?;
        if is_committed {
            // Count on from the new version now, so that the time until the next check is not lost.
            self.running.read(&ledger.value, ledger.version(), self.now_s());
        }
        Ok(is_committed)
    }

    /// Returns the ledger and the running time.
    fn read_ledger(&mut self, reader: &Reader) -> Result<(RecordCopy<SnapshotLedger>, u64), VolumesError> {
        let ledger = reader.record_copy(record_names::SNAPSHOT_LEDGER)?;
        let running_s = self.running.read(&ledger.value, ledger.version(), self.now_s());
        Ok((ledger, running_s))
    }

    /// Returns the plan, and the ledger that it is based on.
    fn plan(&mut self, reader: &Reader) -> Result<(SnapshotPlan, RecordCopy<SnapshotLedger>), VolumesError> {
        let (ledger, running_s) = self.read_ledger(reader)?;
        let notes = SnapshotNotes::read(reader)?;
        let mut volumes = blocking::in_place(|| scheduled_volumes(reader, &notes))?;
        // Read the schedules after the volumes. A new volume has its schedule before it exists, so it is
        // never planned with the default by mistake.
        let table = ScheduleTable::read(reader)?;
        self.volume_pauses
            .retain(|(volume, _), _| volumes.contains_key(volume));
        for (name, volume) in &mut volumes {
            volume.is_automatic = table.is_initial && !table.volumes.contains_key(name);
            volume.schedule = table.schedule_of(name);
            volume.has_missed_round = self
                .volume_pauses
                .contains_key(&(name.clone(), SnapshotAction::Take));
        }

        let input = PlanInput {
            volumes: &volumes,
            periods: table.periods(),
            choices: table.choices,
            has_notes: !notes.is_empty(),
            ledger: &ledger.value,
            wall_s: self.clock.wall().sec,
            running_s,
            is_allowed: &|volume, action| self.is_allowed_for(volume, action),
        };
        Ok((plan(&input), ledger))
    }

    fn is_allowed_for(&self, volume: &str, action: SnapshotAction) -> bool {
        let pause = self.volume_pauses.get(&(volume.to_owned(), action));
        pause.is_none_or(|pause| self.now_s() >= pause.until_s)
    }

    /// Pauses the step's action for its volume after a failure, and ends such a pause otherwise.
    fn note_outcome(&mut self, step: SnapshotStep, outcome: Result<(), VolumesError>) {
        let SnapshotStep {
            action, volume, name, ..
        } = step;
        let now_s = self.now_s();
        match outcome {
            Ok(()) => tracing::debug!(volume, name, ?action, "the schedule has made a step"),
            // The previous leader or the administrator has already removed the volume or the snapshot.
            Err(VolumesError::Refused(VolumeError::Unknown(_) | VolumeError::UnknownSnapshot { .. })) => {}
            Err(error) => {
                let pause = self.volume_pauses.entry((volume.clone(), action)).or_default();
                let retry_s = pause.extend(now_s);
                let verb = if action == SnapshotAction::Take {
                    "take"
                } else {
                    "remove"
                };
                tracing::warn!(volume, name, %error, retry_s, "the schedule cannot {verb} a snapshot");
                return;
            }
        }
        self.volume_pauses.remove(&(volume, action));
    }
}

fn wanted_snapshot(step: &SnapshotStep) -> WantedSnapshot {
    WantedSnapshot {
        volume: step.volume.clone(),
        name: step.name.clone(),
        previous: step.previous.clone(),
    }
}

/// Whether there are files outside of volumes, which then get scheduled snapshots too. It looks only at the
/// top of the tree and into the usual directory of the volumes. `roots` are the volumes' directories.
fn has_plain_files(reader: &Reader, roots: &BTreeSet<Ino>) -> Result<bool, VolumesError> {
    let own = [SNAPSHOTS_DIRECTORY, VOLUMES_DIRECTORY.as_bytes(), b".bramble"];
    // One name more than the known ones is enough to find an unknown one.
    let mut items = reader.list(ROOT_INO, 0, roots.len() + own.len() + 1)?;
    items.retain(|item| !own.contains(&&item.name[..]));
    if let Some(volumes) = reader.lookup(ROOT_INO, VOLUMES_DIRECTORY.as_bytes())? {
        items.extend(reader.list(volumes.ino, 0, roots.len() + 1)?);
    }
    Ok(items.iter().any(|item| !roots.contains(&item.entry.ino)))
}

/// All volumes, the files outside of volumes, and the removed volumes that have left snapshots. The caller
/// adds their schedules.
fn scheduled_volumes(
    reader: &Reader,
    notes: &SnapshotNotes,
) -> Result<BTreeMap<String, ScheduledVolume>, VolumesError> {
    let mut volumes = BTreeMap::new();
    let mut roots = BTreeSet::new();
    for volume in reader.volumes()? {
        roots.insert(volume.root);
        let scheduled = ScheduledVolume {
            is_copied: !reader.has_instant_snapshots(&volume)?,
            ..ScheduledVolume::default()
        };
        volumes.insert(volume.name, scheduled);
    }
    if reader.has_outside_snapshots()? && has_plain_files(reader, &roots)? {
        volumes.insert(OUTSIDE_NAME.into(), ScheduledVolume::default());
    }

    for snapshot in reader.snapshots(None)? {
        let volume = volumes.entry(snapshot.volume).or_insert_with(|| ScheduledVolume {
            is_removed: true,
            ..ScheduledVolume::default()
        });
        if notes.is_read(snapshot.project) {
            volume.read_snapshots.insert(snapshot.name.clone());
        }
        volume.snapshots.insert(snapshot.name);
    }
    Ok(volumes)
}
