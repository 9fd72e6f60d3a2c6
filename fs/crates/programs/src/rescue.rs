//! The life of a daemon's rescue: before its mount, beside it, and at its end.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_base::mount::mount_point;
use bramble_base::task;
use bramble_swarm::DockerSocket;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use raftstore::clock::Clock;
use tokio::task::JoinHandle;

use crate::processes;
use crate::record::{MountRecord, Outage, RecordedMount};
use crate::report::LostPrograms;
use crate::runtimes::{RuntimeKind, podman_beside};
use crate::sweep::{Sweep, SweepMemory};

/// Between two notes that the mount works. After a crash, the next daemon has only the last one.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
/// A program that fails this soon after the last repair may have met a dead mount.
const AFTERMATH_MS: i64 = 30_000;
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const CALM_INTERVAL: Duration = Duration::from_secs(5);
/// The files of a process can hang in /proc while it waits for another filesystem.
const BEFORE_MOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the inodes on which programs hold locks, or `None` once the mount has ended.
type LockedInodes = Box<dyn Fn() -> Option<BTreeSet<u64>> + Send + Sync>;

/// Returns the directories of the exclusive volumes, each with whether this node owns it. `None` without a quorum.
type ExclusiveVolumes = Box<dyn Fn() -> BoxFuture<'static, Option<Vec<(String, bool)>>> + Send + Sync>;

pub struct RescueSettings {
    pub mount_point: PathBuf,
    /// Where the record of the mounts lies until the next boot.
    pub record_directory: PathBuf,
    /// Otherwise regular notes would wear a device.
    pub is_record_in_memory: bool,
    /// Whether the daemon may end and start programs outside of containers.
    pub includes_machine: bool,
    pub docker: Option<DockerSocket>,
    pub exclusive_volumes: ExclusiveVolumes,
    pub clock: Arc<dyn Clock>,
    pub shown: Arc<LostPrograms>,
    /// Records an event.
    pub report: Box<dyn Fn(&str) + Send + Sync>,
}

pub struct ProgramRescue {
    pub(crate) settings: RescueSettings,
    pub(crate) record: Mutex<MountRecord>,
}

impl ProgramRescue {
    #[must_use]
    pub fn new(settings: RescueSettings) -> Self {
        let record = MountRecord::load(&settings.record_directory, &settings.mount_point);
        let record = record.unwrap_or_else(|| MountRecord {
            mount_point: settings.mount_point.clone(),
            ..MountRecord::default()
        });
        *settings.shown.fenced_s.lock() = record.fenced_s;
        Self {
            settings,
            record: Mutex::new(record),
        }
    }

    /// Ends the programs that must not reach the new mount. The daemon calls this unless it continues a mount.
    pub async fn before_mount(&self) {
        let ending = async {
            let mut devices = Vec::from_iter(self.device_on_mount_point());
            if self.record.lock().served_ms.is_none() {
                devices.extend(
                    tokio::task::spawn_blocking(processes::unrecorded_mounts)
                        .await
                        .unwrap_or_default(),
                );
            }
            self.change_record(|record| devices.into_iter().for_each(|device| record.add(device)));
            let dead = self.dead_mounts(None);
            if self.record.lock().served_ms.is_some() || !dead.is_empty() {
                self.extend_outage();
            }
            if !dead.is_empty() {
                let sweep = Sweep::new(self, dead);
                sweep.end_followers(&sweep.end_holders().await).await;
            }
        };
        if tokio::time::timeout(BEFORE_MOUNT_TIMEOUT, ending).await.is_err() {
            tracing::error!("cannot read all processes before the mount: their programs end later");
        }
    }

    /// Starts the task that runs beside the mount. `is_new` is false for the continued mount of an earlier daemon.
    pub fn start(self: Arc<Self>, is_new: bool, locked_inodes: LockedInodes) -> JoinHandle<()> {
        let mut memory = SweepMemory::default();
        memory.mounted_at = is_new.then(|| self.settings.clock.monotonic());
        task::spawn(self.run(memory, locked_inodes))
    }

    async fn run(self: Arc<Self>, mut memory: SweepMemory, locked_inodes: LockedInodes) {
        let Some(device) = self.device_on_mount_point() else {
            return;
        };
        self.change_record(|record| record.add(device));
        let notes = async {
            while let Some(locked) = locked_inodes() {
                self.note_served(locked);
                if !self.settings.is_record_in_memory {
                    break;
                }
                task::next_round(NOTE_INTERVAL).await;
            }
        };
        let repairs = async {
            // The first restarts must not meet the dead copies of the machine. A later one can still bring such a copy into
            // a container, and a later sweep can end a program. So each of the two goes on as long as the other.
            let has_lost = AtomicBool::new(self.sweep_once(device, &mut memory).await);
            let restarts = async {
                while self.restart_round().await || has_lost.load(Ordering::Relaxed) {
                    self.pause().await;
                }
            };
            let sweeps = async {
                while has_lost.load(Ordering::Relaxed) || self.is_in_outage() {
                    self.pause().await;
                    has_lost.store(self.sweep_once(device, &mut memory).await, Ordering::Relaxed);
                }
            };
            tokio::join!(restarts, sweeps);
        };
        tokio::join!(notes, repairs);
    }

    /// Returns whether anything still had a dead mount.
    async fn sweep_once(&self, device: u64, memory: &mut SweepMemory) -> bool {
        let dead = self.dead_mounts(Some(device));
        let is_needed = !dead.is_empty();
        let sweep = Sweep::new(self, dead);
        let remaining = if is_needed {
            sweep.end_holders().await
        } else {
            Vec::new()
        };
        sweep.repair(&remaining, device, memory).await
    }

    /// Notes the last state of the mount for the next daemon.
    pub fn note_end(&self, locked_inodes: BTreeSet<u64>, is_fenced: bool) {
        if is_fenced {
            self.change_record(|record| {
                record.fenced_s = Some(self.settings.clock.monotonic().since_start().as_secs())
            });
        }
        self.note_served(locked_inodes);
    }

    fn note_served(&self, locked_inodes: BTreeSet<u64>) {
        // Programs fail a moment before the daemon ends its mount.
        let served_ms = self.now_ms() - 1000 * NOTE_INTERVAL.as_secs().cast_signed();
        self.change_record(|record| {
            record.served_ms = Some(served_ms);
            if let Some(present) = record.mounts.last_mut() {
                present.locked = locked_inodes;
            }
        });
    }

    pub(crate) fn change_record(&self, change: impl FnOnce(&mut MountRecord)) {
        let mut record = self.record.lock();
        let before = record.clone();
        change(&mut record);
        if *record != before
            && let Err(error) = record.save(&self.settings.record_directory)
        {
            tracing::debug!(%error, "cannot record the mounts for the next daemon");
        }
    }

    pub(crate) fn extend_outage(&self) {
        let now_ms = self.now_ms();
        self.change_record(|record| {
            // An earlier outage counts on only if it has lasted until the last mount ended.
            let served_ms = record.served_ms.unwrap_or(now_ms);
            let earlier = record.outage.filter(|outage| outage.until_ms >= served_ms);
            record.outage = Some(Outage {
                from_ms: earlier.map_or(served_ms, |outage| outage.from_ms),
                until_ms: now_ms + AFTERMATH_MS,
            });
        });
    }

    fn is_in_outage(&self) -> bool {
        let (outage, now_ms) = (self.record.lock().outage, self.now_ms());
        // The wall clock can jump back.
        outage.is_some_and(|outage| (outage.until_ms - AFTERMATH_MS..=outage.until_ms).contains(&now_ms))
    }

    async fn pause(&self) {
        task::next_round(if self.is_in_outage() {
            BUSY_INTERVAL
        } else {
            CALM_INTERVAL
        })
        .await;
    }

    fn device_on_mount_point(&self) -> Option<u64> {
        mount_point::device(&self.settings.mount_point).ok().flatten()
    }

    fn dead_mounts(&self, present: Option<u64>) -> Vec<RecordedMount> {
        let mut mounts = self.record.lock().mounts.clone();
        mounts.retain(|mount| Some(mount.device) != present && mount.exists());
        mounts
    }

    /// `None` for a stopped Docker, because a request would make systemd start it.
    pub(crate) fn socket_of(&self, runtime: RuntimeKind) -> Option<DockerSocket> {
        let docker = self.settings.docker.as_ref()?;
        match runtime {
            RuntimeKind::Docker => docker.is_running().then(|| docker.clone()),
            RuntimeKind::Podman => podman_beside(docker),
            RuntimeKind::Other => None,
        }
    }

    pub(crate) fn running_runtimes(&self) -> Vec<DockerSocket> {
        let sockets = [RuntimeKind::Docker, RuntimeKind::Podman].map(|runtime| self.socket_of(runtime));
        sockets.into_iter().flatten().collect()
    }

    pub(crate) fn now_ms(&self) -> i64 {
        let now = self.settings.clock.wall();
        now.sec * 1000 + i64::from(now.nsec / 1_000_000)
    }
}
