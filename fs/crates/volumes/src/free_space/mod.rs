//! Removes expiring snapshots early, when a write or the cleaner needs their space.
//!
//! **Problem.** A snapshot that no person has named *expires*: it is one of a schedule, of a backup, or the
//! undo of a removal or a restore. Applications must not notice such snapshots. A recorder that deletes old
//! files until `df` shows free space would otherwise delete everything, because the snapshots keep the bytes.
//! So `df` offers their space as free, and a write must then get it.
//!
//! **Method.** Each device counts the bytes that only such snapshots hold, grouped by the snapshots that must
//! go to free them. A node chooses from these counts ([`choice`]) in two cases:
//!
//! - A write lacks free space. The filesystem calls `SpaceReclaimer::free_up_space`, and tries again for as
//!   long as the answer is that the write may fit soon.
//! - The node's device is about to run out while applications write ([`demand`]), or its cleaner, which frees
//!   the garbage in packs, lacks working space. `watch_free_space` checks that each second, which spares most
//!   writes the wait.
//!
//! All nodes choose alike, so two of them remove the same snapshots, and not twice as many. A removal frees
//! its bytes only a little later, and the devices then still have to report them. Most timers here bridge
//! that delay.
//!
//! **Invariants.**
//! - Only this module removes a snapshot for its space, and never one that a person has named.
//! - A snapshot stays for a day after an application has opened or read one of its files ([`readers`]). That
//!   call first commits a [note](notes), and a removal first catches up with the log.
//! - A removal that costs an undo or the last day's history has a note before it happens, which `status`
//!   shows ([`losses`]).

mod choice;
mod demand;
mod losses;
mod notes;
mod readers;
mod writer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bramble_base::human::DAY_S;
use bramble_base::task;
use bramble_posix::SpaceReclaimer;
use parking_lot::Mutex;
use raftstore::blocking;
use raftstore::meta::{ProjectId, Reader, SnapshotSpan, VolumeError};
use tokio::time::Instant;

use self::choice::{Candidate, Choice, Demand, Need, choose};
use self::demand::{device_demand, undisturbed_bytes};
pub(crate) use self::notes::SnapshotNotes;
pub use self::notes::{KeptSnapshot, SnapshotLoss, SnapshotShortage};
use self::readers::ReadChecks;
use crate::schedule::SnapshotLedger;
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

/// The free space of this node's device, by its own counts.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeviceSpace {
    pub capacity_bytes: u64,
    /// Includes the garbage that the cleaner can free, also the part that is not measured yet.
    pub free_bytes: u64,
    /// What the removal of all expiring snapshots would add to `free_bytes`.
    pub expiring_bytes: u64,
    /// Expiring snapshots can hold this much without costing any space.
    pub history_bytes: u64,
    /// The free space that the cleaner needs in any case.
    pub working_bytes: u64,
    /// The cleaner has too little free space to wait until packs are mostly garbage, and so cheap to clean.
    pub is_cleaner_short: bool,
    /// Processes outside of the cluster use the device.
    pub is_shared: bool,
    /// The repair of missing copies of chunks waits for free space.
    pub lacks_copies: bool,
    /// The index of the last log entry that has changed the contents of a file.
    pub written_at: u64,
}

/// The store for file data on this node. The daemon implements it.
#[async_trait]
pub trait ChunkDevice: Send + Sync + 'static {
    /// `None` until the daemon has counted its chunks.
    fn space(&self) -> Option<DeviceSpace>;

    /// The bytes that only expiring snapshots hold, after all changes that this node has applied. They are
    /// grouped by span: the consecutive snapshots that must all go to free them.
    async fn expiring_spans(&self) -> BTreeMap<SnapshotSpan, u64>;

    /// Lets the device count soon what a removed snapshot has left in chunks that several files share.
    fn hurry_count(&self);

    /// Lets the node with most chunks run [`Volumes::free_up_space_here`], and returns its answer.
    async fn ask_for_space(&self, lacking_bytes: u64) -> bool;
}

/// What this node remembers between its searches for free space.
#[derive(Default)]
pub(crate) struct SpaceSearch {
    /// Lets one search run at a time. It guards the last answer to a write, which other waiting writes share.
    turn: tokio::sync::Mutex<Option<SpaceAnswer>>,
    times: Mutex<SpaceTimes>,
    read_checks: ReadChecks,
}

/// Whether a write that lacked `lacking_bytes` was told at the time `at` that it may fit soon.
#[derive(Clone, Copy)]
struct SpaceAnswer {
    at: Instant,
    lacking_bytes: u64,
    may_fit: bool,
}

/// Recent events after which the reports of the devices are out of date for a while.
#[derive(Clone, Copy, Default)]
struct SpaceTimes {
    /// When this node has last seen expiring snapshots hold space while applications wrote.
    held_at: Option<Instant>,
    /// When this node has last removed a snapshot, or has seen a removed one still hold bytes.
    freeing_at: Option<Instant>,
    /// When another node has last answered that a write may fit soon.
    promised_at: Option<Instant>,
    /// What expiring snapshots held on this device just before `freeing_at`.
    expiring_bytes_then: u64,
}

/// Whether the event `at` has happened, less than `time` ago.
fn is_within(at: Option<Instant>, time: Duration) -> bool {
    at.is_some_and(|at| at.elapsed() < time)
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

impl Volumes {
    /// The background task that frees space on this node's device before applications need it. It never
    /// returns.
    pub async fn watch_free_space(self: Arc<Self>) {
        let mut written_at = 0;
        loop {
            task::next_round(WATCH_INTERVAL).await;
            let Some(device) = self.parts.device.space() else {
                continue;
            };

            // Without writes or repairs, nobody needs the space.
            let is_written = std::mem::replace(&mut written_at, device.written_at) != device.written_at;
            if device.expiring_bytes == 0 || !(is_written || device.lacks_copies) {
                continue;
            }

            let will_have_space = self.check_device(&device).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot remove a snapshot whose room is needed");
                false
            });
            if !will_have_space {
                tokio::time::sleep(FAILED_SEARCH_PAUSE).await;
            }
        }
    }

    /// Removes snapshots if the device is about to run out. Returns false if it lacks free space that no
    /// snapshot can give.
    pub(crate) async fn check_device(&self, device: &DeviceSpace) -> Result<bool, VolumesError> {
        let cluster = self.parts.cluster.space().await?;
        let reserved_bytes = self.parts.cluster.reader().claimed_bytes()?;
        let is_cleaning = is_within(self.space_search.times.lock().freeing_at, CLEANING_TIME);
        self.space_search.times.lock().held_at = Some(Instant::now());

        let demand_of = |device: &DeviceSpace| device_demand(device, &cluster, reserved_bytes, is_cleaning);
        if demand_of(device).is_none() {
            return Ok(true);
        }
        let _turn = self.space_search.turn.lock().await;
        self.give_way(demand_of).await
    }

    /// Removes the snapshots whose space a write needs, by the counts of this node's device. Returns whether
    /// the write may fit soon.
    pub async fn free_up_space_here(&self, lacking_bytes: u64) -> bool {
        let mut last = self.space_search.turn.lock().await;
        // A recent yes holds for any write. A recent no holds only for a write that lacks at least as much.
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
        *last = Some(SpaceAnswer {
            at: Instant::now(),
            lacking_bytes,
            may_fit,
        });
        may_fit
    }

    async fn give_way_to_write(&self, lacking_bytes: u64) -> Result<bool, VolumesError> {
        let cluster = self.parts.cluster.space().await?;
        let times = *self.space_search.times.lock();
        let Some(device) = self.parts.device.space() else {
            // The daemon has not counted its chunks yet, so the write must ask again.
            return Ok(true);
        };

        // After a removal, let the write wait for the next reports before more snapshots go. But a removal
        // frees nothing if a snapshot of another history, such as a clone's, has the same bytes. Then no
        // report is worth the wait.
        let has_freed = device.expiring_bytes < times.expiring_bytes_then;
        if has_freed && is_within(times.freeing_at, REPORT_DELAY) {
            return Ok(true);
        }

        self.give_way(|device| {
            // The snapshots are gone already, and the caller has an older report. The next report shows their
            // bytes as garbage.
            if device.expiring_bytes == 0 {
                return None;
            }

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

    /// For a node whose own device has nothing of the snapshots, such as a witness.
    ///
    /// Only the node that has removed a snapshot knows that its space will follow, and the next question can
    /// go to another node. So a yes stays valid until the devices have reported.
    async fn ask_others(&self, lacking_bytes: u64) -> bool {
        let may_fit = self.parts.device.ask_for_space(lacking_bytes).await;

        let mut times = self.space_search.times.lock();
        if may_fit {
            times.promised_at = Some(Instant::now());
        }
        is_within(times.promised_at, REPORT_DELAY)
    }

    /// Chooses and removes the snapshots that meet a demand. Returns whether the space will follow.
    ///
    /// `demand_of` gets the newest counts of the device, because the caller may have waited for its turn.
    async fn give_way(
        &self,
        demand_of: impl Fn(&DeviceSpace) -> Option<Demand>,
    ) -> Result<bool, VolumesError> {
        // Catch up with the log, because another node may have removed snapshots, or noted a read.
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
            // An application may have begun to read it since the choice.
            if SnapshotNotes::read(&reader)?.is_read(snapshot.project) {
                break;
            }
            match self.remove_snapshot(&snapshot.volume, &snapshot.name).await {
                Ok(()) => tracing::info!(
                    volume = snapshot.volume,
                    name = snapshot.name,
                    "removed a snapshot early, because its room is needed"
                ),
                // Another node has removed it first, or a restore has just begun to copy it. The next search
                // sees that.
                Err(VolumesError::Refused(
                    VolumeError::UnknownSnapshot { .. } | VolumeError::BeingCopied { .. },
                )) => {}
                Err(error) => return Err(error),
            }
        }

        self.parts.device.hurry_count();
        let mut times = self.space_search.times.lock();
        times.freeing_at = Some(Instant::now());
        times.expiring_bytes_then = device.map_or(0, |device| device.expiring_bytes);
        Ok(true)
    }

    /// The part of the free space in `df` that a large copy must leave, so that no snapshot goes for it.
    pub async fn snapshot_space(&self) -> Result<u64, VolumesError> {
        let cluster = self.parts.cluster.space().await?;
        if cluster.expiring_bytes == 0 {
            return Ok(0);
        }

        let working_bytes = self.parts.device.space().map_or(0, |device| device.working_bytes);
        Ok(cluster.expiring_bytes + undisturbed_bytes(cluster.capacity_bytes, working_bytes))
    }
}

#[async_trait]
impl SpaceReclaimer for Volumes {
    /// Returns whether the write may fit soon. It then has paused, so the caller can try again at once.
    async fn free_up_space(&self, lacking_bytes: u64) -> bool {
        let expiring_bytes = self
            .parts
            .cluster
            .space()
            .await
            .map_or(0, |space| space.expiring_bytes);
        let may_fit = if expiring_bytes == 0 {
            // The last snapshot may just have gone, and the devices have not reported its garbage yet.
            is_within(self.space_search.times.lock().held_at, REPORT_DELAY)
        } else {
            self.space_search.times.lock().held_at = Some(Instant::now());
            match self.parts.device.space() {
                Some(device) if device.expiring_bytes == 0 => self.ask_others(lacking_bytes).await,
                _ => self.free_up_space_here(lacking_bytes).await,
            }
        };

        if may_fit {
            tokio::time::sleep(ANSWER_LIFE).await;
        }
        may_fit
    }

    /// An application opens or reads a file of this snapshot.
    async fn keep_snapshot(&self, snapshot: ProjectId) {
        self.protect_read(snapshot).await;
    }
}
