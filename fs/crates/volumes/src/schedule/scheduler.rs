//! Carries out the plans on the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bramble_backend::SpacePressure;
use bramble_base::backoff::next_backoff;
use bramble_base::human::HOUR_S;
use bramble_base::task;
use raftstore::clock::Clock;
use raftstore::meta::{
    Ino, OUTSIDE_NAME, ROOT_INO, Reader, RecordCopy, SNAPSHOTS_DIRECTORY, VOLUMES_DIRECTORY, VolumeError,
    record_names,
};

use super::ledger::{RunningClock, SnapshotLedger};
use super::plan::{PlanInput, ScheduledVolume, SnapshotAction, SnapshotPlan, SnapshotStep, plan};
use super::records::ScheduleTable;
use crate::automatic::HELD_BYTES_MIN;
use crate::{Volumes, VolumesError};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The space of a removed snapshot is free after about 40 seconds.
const GIVE_UP_INTERVAL_S: u64 = 60;
/// A shortage removes snapshots only after this time, because the cleaner may still make room.
const LASTING_PRESSURE_S: u64 = 180;
const RETRY_MIN_S: u64 = 60;
const RETRY_MAX_S: u64 = HOUR_S;

/// The pause after a failure. It doubles with each further failure.
#[derive(Debug, Clone, Copy, Default)]
struct SchedulePause {
    length_s: u64,
    until_s: u64,
}

impl SchedulePause {
    fn extend(&mut self, now_s: u64) -> u64 {
        self.length_s = next_backoff(self.length_s, RETRY_MIN_S, RETRY_MAX_S);
        self.until_s = now_s + self.length_s;
        self.length_s
    }
}

/// Runs on each node, and acts only on the leader. All that the next leader needs is in the replicated state.
pub struct SnapshotScheduler {
    volumes: Arc<Volumes>,
    clock: Arc<dyn Clock>,
    leads: Box<dyn Fn() -> bool + Send + Sync>,
    running: RunningClock,
    /// After a failure that concerns all volumes.
    pause: SchedulePause,
    volume_pauses: BTreeMap<(String, SnapshotAction), SchedulePause>,
    give_up_from_s: u64,
    /// Since when this node, as the leader, has seen at least each pressure.
    pressure_since_s: BTreeMap<SpacePressure, u64>,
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
            leads: Box::new(leads),
            running: RunningClock::default(),
            pause: SchedulePause::default(),
            volume_pauses: BTreeMap::new(),
            give_up_from_s: 0,
            pressure_since_s: BTreeMap::new(),
        }
    }

    pub async fn run(mut self) {
        loop {
            task::next_round(CHECK_INTERVAL).await;
            self.check().await;
        }
    }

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
        // A check that does not see the pressure ends its time.
        let earlier_since_s = std::mem::take(&mut self.pressure_since_s);
        let cluster = Arc::clone(&self.volumes.parts.cluster);
        let has_schedules = cluster
            .reader()
            .shared_record(record_names::SNAPSHOT_SCHEDULES)?
            .version
            > 0;
        if !has_schedules && cluster.reader().lookup(ROOT_INO, SNAPSHOTS_DIRECTORY)?.is_none() {
            return Ok(());
        }
        if !(self.leads)() {
            // A follower counts the running time too, so that a change of the leader loses none.
            return self.read_ledger(&cluster.reader()).map(drop);
        }
        let space = cluster.space().await?;
        let pressure = space.pressure;
        for level in [SpacePressure::Short, SpacePressure::Critical] {
            if level <= space.proven_pressure {
                let since_s = earlier_since_s.get(&level).copied().unwrap_or(self.now_s());
                self.pressure_since_s.insert(level, since_s);
            }
        }
        if self.lasting_pressure() > SpacePressure::Low
            && self.now_s() >= self.give_up_from_s
            && self.volumes.give_up_automatic(0).await?
        {
            self.give_up_from_s = self.now_s() + GIVE_UP_INTERVAL_S;
        }
        // Most checks find nothing to do, and need no message to other nodes for that.
        if self.plan(&cluster.reader(), pressure)?.0 == SnapshotPlan::default() {
            return Ok(());
        }
        // A new leader may not have applied the last snapshots of its predecessor yet.
        let reader = self.volumes.reader().await?;
        let (plan, mut ledger) = self.plan(&reader, pressure)?;
        let is_first = reader.lookup(ROOT_INO, SNAPSHOTS_DIRECTORY)?.is_none();
        drop(reader);
        let (takes, removals): (Vec<_>, Vec<_>) = plan
            .steps
            .into_iter()
            .partition(|step| step.action == SnapshotAction::Take);
        let missed = if takes.is_empty() {
            Vec::new()
        } else {
            self.volumes.commit_before_copy().await?
        };
        // The cluster's first snapshot changes the root directory, in which a silent node may have changes.
        if is_first && !missed.is_empty() {
            return Ok(());
        }
        if let Some(planned) = plan.ledger {
            ledger.value = planned;
            if !self.volumes.commit_record(&mut ledger).await? {
                return Ok(());
            }
            self.running.read(&ledger.value, ledger.version(), self.now_s());
        }
        if !takes.is_empty() && (self.leads)() {
            let wanted = Vec::from_iter(takes.iter().map(|step| (step.volume.clone(), step.name.clone())));
            let (outcomes, _) = self.volumes.take_at_one_moment(&wanted, missed).await?;
            takes
                .into_iter()
                .zip(outcomes)
                .for_each(|(step, outcome)| self.note_outcome(step, outcome));
        }
        for step in removals {
            if (self.leads)() && self.is_allowed_for(&step.volume, step.action) {
                let outcome = self.volumes.remove_snapshot(&step.volume, &step.name).await;
                self.note_outcome(step, outcome);
            }
        }
        Ok(())
    }

    /// Returns the ledger and the running time.
    fn read_ledger(&mut self, reader: &Reader) -> Result<(RecordCopy<SnapshotLedger>, u64), VolumesError> {
        let ledger = reader.record_copy(record_names::SNAPSHOT_LEDGER)?;
        let running_s = self.running.read(&ledger.value, ledger.version(), self.now_s());
        Ok((ledger, running_s))
    }

    /// Returns the plan, and the ledger that it is based on.
    fn plan(
        &mut self,
        reader: &Reader,
        pressure: SpacePressure,
    ) -> Result<(SnapshotPlan, RecordCopy<SnapshotLedger>), VolumesError> {
        let (ledger, running_s) = self.read_ledger(reader)?;
        let volumes = scheduled_volumes(reader)?;
        self.volume_pauses
            .retain(|(volume, _), _| volumes.contains_key(volume));
        let may_give_up = self.now_s() >= self.give_up_from_s;
        let input = PlanInput {
            volumes: &volumes,
            ledger: &ledger.value,
            wall_s: self.clock.wall().sec,
            running_s,
            pressure,
            lasting_pressure: self.lasting_pressure(),
            is_allowed: &|volume, action| {
                self.is_allowed_for(volume, action) && (may_give_up || action != SnapshotAction::GiveUp)
            },
        };
        Ok((plan(&input), ledger))
    }

    fn lasting_pressure(&self) -> SpacePressure {
        let mut levels = self.pressure_since_s.iter();
        let highest = levels.rfind(|(_, since_s)| self.now_s() >= **since_s + LASTING_PRESSURE_S);
        highest.map_or(SpacePressure::Low, |(level, _)| *level)
    }

    fn is_allowed_for(&self, volume: &str, action: SnapshotAction) -> bool {
        let pause = self.volume_pauses.get(&(volume.to_owned(), action));
        pause.is_none_or(|pause| self.now_s() >= pause.until_s)
    }

    fn note_outcome(&mut self, step: SnapshotStep, outcome: Result<(), VolumesError>) {
        let SnapshotStep { action, volume, name } = step;
        let now_s = self.now_s();
        match (outcome, action) {
            (Ok(()), SnapshotAction::Take) => tracing::debug!(volume, name, "the schedule took a snapshot"),
            (Ok(()), SnapshotAction::Expire) => {
                tracing::debug!(volume, name, "the schedule removed a snapshot")
            }
            (Ok(()), SnapshotAction::GiveUp) => {
                self.give_up_from_s = now_s + GIVE_UP_INTERVAL_S;
                tracing::warn!(
                    volume,
                    name,
                    "the devices are nearly full: the schedule removed a snapshot early"
                );
            }
            // The previous leader or the administrator was faster.
            (
                Err(VolumesError::Refused(VolumeError::Unknown(_) | VolumeError::UnknownSnapshot { .. })),
                _,
            ) => {}
            (Err(error), _) => {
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

/// Whether the top of the tree or the directory of the volumes has more than volumes. `roots` are their directories.
fn has_plain_files(reader: &Reader, roots: &BTreeSet<Ino>) -> Result<bool, VolumesError> {
    let own = [SNAPSHOTS_DIRECTORY, VOLUMES_DIRECTORY.as_bytes(), b".bramble"];
    let mut items = reader.list(ROOT_INO, 0, roots.len() + own.len() + 1)?;
    items.retain(|item| !own.contains(&&item.name[..]));
    if let Some(volumes) = reader.lookup(ROOT_INO, VOLUMES_DIRECTORY.as_bytes())? {
        items.extend(reader.list(volumes.ino, 0, roots.len() + 1)?);
    }
    Ok(items.iter().any(|item| !roots.contains(&item.entry.ino)))
}

fn scheduled_volumes(reader: &Reader) -> Result<BTreeMap<String, ScheduledVolume>, VolumesError> {
    let mut volumes = BTreeMap::new();
    let mut roots = BTreeSet::new();
    for volume in reader.volumes()? {
        roots.insert(volume.root);
        volumes.insert(volume.name, ScheduledVolume::default());
    }
    if reader.has_outside_snapshots()? && has_plain_files(reader, &roots)? {
        volumes.insert(OUTSIDE_NAME.into(), ScheduledVolume::default());
    }
    for snapshot in reader.snapshots(None)? {
        let held_bytes = reader.snapshot_saved_bytes(&snapshot)?;
        let volume = volumes.entry(snapshot.volume).or_insert_with(|| ScheduledVolume {
            is_removed: true,
            ..ScheduledVolume::default()
        });
        if held_bytes.is_some_and(|bytes| bytes < HELD_BYTES_MIN) {
            volume.small_snapshots.insert(snapshot.name.clone());
        }
        volume.snapshots.insert(snapshot.name);
    }
    let table = ScheduleTable::read(reader)?;
    for (name, volume) in &mut volumes {
        volume.is_automatic = table.is_initial && !table.volumes.contains_key(name);
        // Only a later version can have written a schedule that this one cannot parse.
        volume.schedule = table
            .of(name)
            .and_then(|text| text.parse().ok())
            .unwrap_or_default();
    }
    Ok(volumes)
}
