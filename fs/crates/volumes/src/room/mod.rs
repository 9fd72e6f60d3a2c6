//! Removes expiring snapshots early, when a write or the cleaner needs their room.
//!
//! **Problem.** Programs must not notice the snapshots that nobody has named. So `df` offers their space as free, and a
//! write must then get it.
//!
//! **Method.** Each device counts the bytes that only such snapshots hold, by the snapshots that must go to free them. A
//! node whose write lacks room chooses from these counts ([`choice`]). So does a node whose device is about to run out
//! while programs write, which spares most writes the wait. All nodes choose alike, so two of them remove the same
//! snapshots, and not twice as many.
//!
//! **Invariants.**
//! - Only this module removes a snapshot for its room, and never one that a person has named.
//! - A snapshot stays for a day after a program has opened or read one of its files. That call first commits a
//!   [note](notes), and a removal first catches up with the log.
//! - A removal that costs an undo or the last day's history has a note before it happens, which `status` shows.

mod choice;
mod notes;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bramble_backend::ClusterSpace;
use bramble_base::human::{DAY_S, HOUR_S};
use bramble_base::space::short_bytes;
use bramble_base::task;
use bramble_posix::RoomMaker;
use parking_lot::Mutex;
use raftstore::blocking;
use raftstore::meta::record_names::SNAPSHOT_NOTES;
use raftstore::meta::{OUTSIDE_NAME, ProjectId, Reader, SnapshotSpan, VolumeError};
use tokio::time::Instant;

use self::choice::{Candidate, Choice, Demand, Need, choose};
pub(crate) use self::notes::SnapshotNotes;
pub use self::notes::{KeptSnapshot, SnapshotLoss, SnapshotShortage};
use crate::schedule::{SnapshotLedger, SnapshotOrigin};
use crate::service::{Volumes, VolumesError};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// If no snapshot may go for the cleaner, the node searches again after this time.
const FAILED_SEARCH_PAUSE: Duration = Duration::from_secs(5);
/// Waiting writes ask again after this time, and share one answer meanwhile.
const ANSWER_LIFE: Duration = Duration::from_millis(250);
/// After this time, the reports of all devices show the garbage that a removed snapshot has left.
const REPORT_DELAY: Duration = Duration::from_secs(4);
/// After a removal, the cleaner has this time for the new garbage, before its shortage counts again.
const CLEANING_TIME: Duration = Duration::from_secs(180);
/// A node checks the note of a snapshot that programs keep reading after this time.
const READ_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// `df` sums up as many devices: twelve nodes with three copies.
const SUMMED_DEVICES_MAX: u64 = 4;

/// The room of this node's device, by its own counts.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeviceSpace {
    pub capacity_bytes: u64,
    /// With the garbage, also the part that is not measured yet.
    pub free_bytes: u64,
    /// What the removal of all expiring snapshots would add to that.
    pub expiring_bytes: u64,
    /// Expiring snapshots can hold this much without costing any room.
    pub history_bytes: u64,
    /// The free space that the cleaner needs in any case.
    pub working_bytes: u64,
    /// The cleaner has too little room to wait for cheap garbage.
    pub is_cleaner_short: bool,
    /// Programs outside of the cluster use the device.
    pub is_shared: bool,
    /// Repair waits for room.
    pub lacks_copies: bool,
    /// The index of the last log entry that has changed the contents of a file.
    pub written_at: u64,
}

/// The chunks of this node.
#[async_trait]
pub trait ChunkDevice: Send + Sync + 'static {
    /// `None` until the daemon has counted its chunks.
    fn space(&self) -> Option<DeviceSpace>;

    /// The bytes that only expiring snapshots hold, after all changes that this node has applied.
    async fn expiring_spans(&self) -> BTreeMap<SnapshotSpan, u64>;

    /// Lets the device count soon what a removed snapshot has left in chunks that several files share.
    fn hurry_count(&self);

    /// Lets the node with most chunks run [`Volumes::make_room_here`].
    async fn ask_for_room(&self, lacking_bytes: u64) -> bool;
}

/// What this node remembers between its searches for room.
#[derive(Default)]
pub(crate) struct RoomSearch {
    /// Lets one search run at a time. Has the last answer to a write.
    turn: tokio::sync::Mutex<Option<RoomAnswer>>,
    times: Mutex<RoomTimes>,
    /// When this node has last checked the note of each snapshot that its programs read.
    read_checks: Mutex<BTreeMap<ProjectId, Instant>>,
}

#[derive(Clone, Copy)]
struct RoomAnswer {
    at: Instant,
    lacking_bytes: u64,
    may_fit: bool,
}

#[derive(Clone, Copy, Default)]
struct RoomTimes {
    /// When expiring snapshots have last taken room from programs.
    held_at: Option<Instant>,
    /// When this node has last removed a snapshot, or has seen a removed one still hold bytes.
    freeing_at: Option<Instant>,
    /// What expiring snapshots held on this device just before that.
    expiring_bytes_then: u64,
}

fn is_within(at: Option<Instant>, time: Duration) -> bool {
    at.is_some_and(|at| at.elapsed() < time)
}

/// What the device needs of the expiring snapshots while programs write. `reserved_bytes` are those of the cluster.
fn device_demand(
    device: &DeviceSpace,
    cluster: &ClusterSpace,
    reserved_bytes: u64,
    is_cleaning_after_removal: bool,
) -> Option<Demand> {
    let share = (device.capacity_bytes as f64 / cluster.capacity_bytes.max(1) as f64).min(1.0);
    let own_reserved_bytes = (reserved_bytes as f64 * share) as u64;
    let free_bytes = device.free_bytes.saturating_sub(own_reserved_bytes);
    let cluster_free_bytes = cluster.free_bytes(reserved_bytes);

    let short_bytes = short_bytes(device.capacity_bytes);
    // The programs that share the device cannot wait for a removal.
    let kept_bytes = if device.is_shared {
        short_bytes
    } else {
        short_bytes / 4
    };
    let kept_bytes = kept_bytes.max(device.working_bytes);
    let lacking_bytes = (kept_bytes + own_reserved_bytes).saturating_sub(device.free_bytes);

    let (need, wanted_bytes, needed_bytes) = if free_bytes == 0 && cluster_free_bytes == 0 {
        // Small writes go on in the reserve of the devices, and so do not ask for room themselves.
        let overdrawn_bytes = own_reserved_bytes.saturating_sub(device.free_bytes);
        (Need::Write, overdrawn_bytes + 1, overdrawn_bytes + 1)
    } else if lacking_bytes > 0 && cluster_free_bytes < kept_bytes {
        (Need::Cleaner, lacking_bytes, 1)
    } else if lacking_bytes > 0 {
        // Writes can do without this device. If it stays full without the snapshots, too, it must not cost them.
        (Need::Cleaner, lacking_bytes, lacking_bytes)
    } else if device.is_cleaner_short && free_bytes < short_bytes && !is_cleaning_after_removal {
        (Need::Cleaner, 1, 1)
    } else {
        return None;
    };
    Some(Demand {
        need,
        wanted_bytes,
        needed_bytes,
        history_bytes: device.history_bytes,
    })
}

/// The expiring snapshots, by their numbers.
fn candidates(reader: &Reader) -> Result<BTreeMap<ProjectId, Candidate>, VolumesError> {
    let ledger = SnapshotLedger::read(reader)?;
    let notes = SnapshotNotes::read(reader)?;
    let copied = reader.copied_snapshots()?;

    let mut candidates = BTreeMap::new();
    for snapshot in reader.snapshots(None)? {
        let Some(origin) = ledger.origin_of(&snapshot.name) else {
            continue;
        };
        let number = snapshot.project;
        let candidate = Candidate {
            history: reader.snapshot_source(&snapshot)?.unwrap_or(number),
            origin,
            is_young: ledger.age_s(&snapshot.name) < DAY_S,
            is_read: notes.is_read(number) || copied.contains(&number),
            snapshot,
        };
        candidates.insert(number, candidate);
    }
    Ok(candidates)
}

/// Whether the removal of `gone` leaves its volume without an unbroken day of history.
fn costs_last_day(gone: &Candidate, left: &BTreeMap<ProjectId, Candidate>) -> bool {
    !left.values().any(|other| {
        other.origin == SnapshotOrigin::Schedule
            && other.snapshot.volume == gone.snapshot.volume
            && other.snapshot.log_index >= gone.snapshot.log_index
            && !other.is_young
    })
}

impl Volumes {
    /// Frees room on this node's device before programs need it, until it is dropped.
    pub async fn watch_room(self: Arc<Self>) {
        let mut written_at = 0;
        loop {
            task::next_round(WATCH_INTERVAL).await;
            let Some(device) = self.parts.device.space() else {
                continue;
            };
            // Without writes, nobody needs the room.
            let is_written = std::mem::replace(&mut written_at, device.written_at) != device.written_at;
            if device.expiring_bytes == 0 || !(is_written || device.lacks_copies) {
                continue;
            }

            let will_have_room = self.check_device(&device).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot remove a snapshot whose room is needed");
                false
            });
            if !will_have_room {
                tokio::time::sleep(FAILED_SEARCH_PAUSE).await;
            }
        }
    }

    /// Returns false if the device lacks room that no snapshot can give.
    pub(crate) async fn check_device(&self, device: &DeviceSpace) -> Result<bool, VolumesError> {
        let cluster = self.parts.cluster.space().await?;
        let reserved_bytes = self.parts.cluster.reader().claimed_bytes()?;
        let is_cleaning = is_within(self.room.times.lock().freeing_at, CLEANING_TIME);
        self.room.times.lock().held_at = Some(Instant::now());

        let demand_of = |device: &DeviceSpace| device_demand(device, &cluster, reserved_bytes, is_cleaning);
        if demand_of(device).is_none() {
            return Ok(true);
        }
        let _turn = self.room.turn.lock().await;
        self.give_way(demand_of).await
    }

    /// Removes the snapshots whose room a write needs. Returns whether the write may fit soon.
    pub async fn make_room_here(&self, lacking_bytes: u64) -> bool {
        let mut last = self.room.turn.lock().await;
        if let Some(last) = *last
            && last.at.elapsed() < ANSWER_LIFE
            && (last.may_fit || lacking_bytes >= last.lacking_bytes)
        {
            return last.may_fit;
        }

        let may_fit = self
            .give_way_to_write(lacking_bytes)
            .await
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot remove a snapshot for a call that needs its room");
                false
            });
        *last = Some(RoomAnswer {
            at: Instant::now(),
            lacking_bytes,
            may_fit,
        });
        may_fit
    }

    async fn give_way_to_write(&self, lacking_bytes: u64) -> Result<bool, VolumesError> {
        let cluster = self.parts.cluster.space().await?;
        let times = *self.room.times.lock();
        let Some(device) = self.parts.device.space() else {
            return Ok(true);
        };
        // A removal frees nothing if a snapshot of another history has the same bytes. Then no report is worth the wait.
        let has_freed = device.expiring_bytes < times.expiring_bytes_then;
        if has_freed && is_within(times.freeing_at, REPORT_DELAY) {
            return Ok(true);
        }

        self.give_way(|device| {
            // In a large cluster, this device has only a share of the chunks.
            let share = device.expiring_bytes as f64 / cluster.expiring_bytes.max(1) as f64;
            let bytes = ((lacking_bytes as f64 * share) as u64).max(1);
            Some(Demand {
                need: Need::Write,
                wanted_bytes: bytes,
                needed_bytes: bytes,
                history_bytes: device.history_bytes,
            })
        })
        .await
    }

    /// Returns whether the room will follow.
    async fn give_way(
        &self,
        demand_of: impl Fn(&DeviceSpace) -> Option<Demand>,
    ) -> Result<bool, VolumesError> {
        // Another node may have removed snapshots, or noted a read.
        let reader = self.reader().await?;
        let spans = self.parts.device.expiring_spans().await;
        let device = self.parts.device.space();
        let Some(demand) = device.as_ref().and_then(demand_of) else {
            return Ok(true);
        };

        let mut candidates = blocking::in_place(|| candidates(&reader))?;
        let numbers = match choose(&spans, &candidates, demand) {
            Choice::Remove(numbers) => numbers,
            Choice::Refuse { read } => {
                if let Some(kept) = read.and_then(|number| candidates.get(&number))
                    && demand.need == Need::Write
                {
                    self.note_refusal(kept).await?;
                }
                return Ok(false);
            }
        };

        let gone: Vec<_> = numbers
            .iter()
            .filter_map(|number| candidates.remove(number))
            .collect();
        self.note_losses(&reader, &gone, &candidates).await?;
        for Candidate { snapshot, .. } in &gone {
            // A program may have begun to read it since the choice.
            if SnapshotNotes::read(&reader)?.is_read(snapshot.project) {
                break;
            }
            match self.remove_snapshot(&snapshot.volume, &snapshot.name).await {
                Ok(()) => tracing::info!(
                    volume = snapshot.volume,
                    name = snapshot.name,
                    "removed a snapshot early, because its room is needed"
                ),
                // Another node was faster, or a restore has just begun. The next search knows that.
                Err(VolumesError::Refused(
                    VolumeError::UnknownSnapshot { .. } | VolumeError::BeingCopied { .. },
                )) => {}
                Err(error) => return Err(error),
            }
        }
        self.parts.device.hurry_count();
        let mut times = self.room.times.lock();
        times.freeing_at = Some(Instant::now());
        times.expiring_bytes_then = device.map_or(0, |device| device.expiring_bytes);
        Ok(true)
    }

    async fn note_refusal(&self, kept: &Candidate) -> Result<(), VolumesError> {
        let kept = KeptSnapshot {
            volume: kept.snapshot.volume.clone(),
            name: kept.snapshot.name.clone(),
        };
        self.change_record(SNAPSHOT_NOTES, |notes: &mut SnapshotNotes| {
            notes.refused_for = Some(kept.clone())
        })
        .await
    }

    async fn note_losses(
        &self,
        reader: &Reader,
        gone: &[Candidate],
        left: &BTreeMap<ProjectId, Candidate>,
    ) -> Result<(), VolumesError> {
        let mut losses = Vec::new();
        let mut shortened = BTreeSet::new();
        // The newest one says how much of a volume's history is lost.
        for candidate in gone.iter().rev() {
            let snapshot = &candidate.snapshot;
            let is_loss = match candidate.origin {
                SnapshotOrigin::Undo => true,
                SnapshotOrigin::Schedule => {
                    costs_last_day(candidate, left) && shortened.insert(&snapshot.volume)
                }
                // The backup reports its own failure.
                SnapshotOrigin::Backup => false,
            };
            if !is_loss {
                continue;
            }
            let is_plain = snapshot.volume == OUTSIDE_NAME && candidate.origin == SnapshotOrigin::Schedule;
            let directory = if is_plain {
                let all = gone.iter().map(|candidate| &candidate.snapshot);
                blocking::in_place(|| writer::busiest_directory(reader, all))?
            } else {
                None
            };
            losses.push(SnapshotLoss {
                volume: snapshot.volume.clone(),
                name: snapshot.name.clone(),
                is_undo: candidate.origin == SnapshotOrigin::Undo,
                at_s: self.parts.clock.wall().sec,
                directory,
                repeats: 0,
            });
        }
        if losses.is_empty() {
            return Ok(());
        }

        self.change_record(SNAPSHOT_NOTES, |notes: &mut SnapshotNotes| {
            losses.iter().cloned().for_each(|loss| notes.add_loss(loss));
        })
        .await?;
        for loss in losses.iter().filter(|loss| loss.is_undo) {
            let SnapshotLoss { volume, name, .. } = loss;
            (self.parts.report)(&format!(
                "removed the snapshot {volume}@{name} early, because its room was needed"
            ));
        }
        Ok(())
    }

    /// The part of the free space in `df` that a large copy must leave, so that no snapshot goes for it.
    pub async fn snapshot_room(&self) -> Result<u64, VolumesError> {
        let cluster = self.parts.cluster.space().await?;
        if cluster.expiring_bytes == 0 {
            return Ok(0);
        }
        let short_bytes = SUMMED_DEVICES_MAX * short_bytes(cluster.capacity_bytes / SUMMED_DEVICES_MAX);
        let working_bytes = self.parts.device.space().map_or(0, |device| device.working_bytes);
        // The copy goes on between two checks, and so do the sites.
        let kept_bytes = short_bytes.max(working_bytes) / 2 * 3;
        Ok(cluster.expiring_bytes + kept_bytes)
    }

    async fn note_read(&self, number: ProjectId) -> Result<(), VolumesError> {
        let reader = self.parts.cluster.reader();
        let ledger = SnapshotLedger::read(&reader)?;
        if SnapshotNotes::read(&reader)?.is_read_since(number, ledger.running_s.saturating_sub(HOUR_S)) {
            return Ok(());
        }

        let snapshots = blocking::in_place(|| reader.snapshots(None))?;
        let origin = snapshots
            .iter()
            .find(|snapshot| snapshot.project == number)
            .and_then(|snapshot| ledger.origin_of(&snapshot.name));
        // Only the backup reads its own snapshot.
        if matches!(origin, None | Some(SnapshotOrigin::Backup)) {
            return Ok(());
        }
        self.change_record(SNAPSHOT_NOTES, |notes: &mut SnapshotNotes| notes.add_read(number))
            .await
    }
}

#[async_trait]
impl RoomMaker for Volumes {
    async fn make_room(&self, lacking_bytes: u64) -> bool {
        let expiring_bytes = self
            .parts
            .cluster
            .space()
            .await
            .map_or(0, |space| space.expiring_bytes);
        let may_fit = if expiring_bytes == 0 {
            // The last snapshot may just have gone, and the devices have not reported its garbage yet.
            is_within(self.room.times.lock().held_at, REPORT_DELAY)
        } else {
            self.room.times.lock().held_at = Some(Instant::now());
            match self.parts.device.space() {
                Some(device) if device.expiring_bytes == 0 => {
                    self.parts.device.ask_for_room(lacking_bytes).await
                }
                _ => self.make_room_here(lacking_bytes).await,
            }
        };
        if may_fit {
            tokio::time::sleep(ANSWER_LIFE).await;
        }
        may_fit
    }

    async fn keep_snapshot(&self, snapshot: ProjectId) {
        let checked_at = self.room.read_checks.lock().get(&snapshot).copied();
        if is_within(checked_at, READ_CHECK_INTERVAL) {
            return;
        }
        if let Err(error) = self.note_read(snapshot).await {
            tracing::warn!(%error, "cannot protect a snapshot that a program reads");
            return;
        }

        let mut checks = self.room.read_checks.lock();
        checks.retain(|_, at| at.elapsed() < READ_CHECK_INTERVAL);
        checks.insert(snapshot, Instant::now());
    }
}
