//! [`ApplicationRescue`] runs the steps that bring applications back after a mount has ended.
//!
//! The kernel keeps a *dead copy* of an ended mount in each container and bind mount, and behind each open
//! file. Another node may already run *successors* of the applications that used it. The daemon calls these
//! methods, in this order:
//!
//! 1. [`before_mount`](ApplicationRescue::before_mount) kills the processes that could write beside a
//!    successor.
//! 2. [`before_first_request`](ApplicationRescue::before_first_request) restricts the new mount in each
//!    sandbox, while all calls to it still wait.
//! 3. [`start`](ApplicationRescue::start) runs three loops beside the mount. One notes the mount's locks, one
//!    replaces dead copies, and one starts the applications that are down.
//! 4. [`note_end`](ApplicationRescue::note_end) takes a *survey* just before the mount ends: which services
//!    use it, and with which access.
//!
//! A daemon that continues its predecessor's mount skips the first two. What one daemon learns reaches the
//! next through a record in /run (`record.rs`).
//!
//! An *outage* lasts from the last moment at which the old mount worked until 30 seconds after the new mount,
//! or after the last application that the daemon has ended. A user of the filesystem that fails in that time
//! counts as a victim of the dead mount, and the loops run more often.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bramble_base::mount::mount_point;
use bramble_base::task;
use bramble_swarm::DockerSocket;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use raftstore::clock::Clock;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::access::{self, EarlierAccess};
use crate::helper::{Helper, HelperRequest};
use crate::process_scan::{ProcessScan, ScanMemory};
use crate::processes::{self, MountView, ProcessStat};
use crate::record::{MountRecord, Outage, RecordedMount};
use crate::report::LostApplications;
use crate::restarts::LeftAlone;
use crate::runtimes::{RuntimeKind, podman_beside};
use crate::supervised::Supervised;

/// Between two notes of the mount's locks, and of the time at which it still worked. After a crash, the next
/// daemon has only the last note.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
/// An application that fails this soon after the last repair may have met a dead mount.
const AFTERMATH_MS: i64 = 30_000;
/// The pause of the loops during an outage.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// Their pause at other times.
const CALM_INTERVAL: Duration = Duration::from_secs(10);
/// Limits each step that delays the mount. Reading a process's files in /proc can hang while that process
/// waits for another filesystem.
const BEFORE_MOUNT_TIMEOUT: Duration = Duration::from_secs(30);
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);

/// The locks that applications hold on the mount.
pub struct MountLocks {
    pub inodes: BTreeSet<u64>,
    /// The processes whose lock needs no open file.
    pub process_ids: Vec<u32>,
}

/// Returns the present locks, or `None` once the mount has ended.
type ReadLocks = Box<dyn Fn() -> Option<MountLocks> + Send + Sync>;

/// Returns the directories of the exclusive volumes, each with whether this node is its holder. `None`
/// without a quorum.
type ExclusiveVolumes = Box<dyn Fn() -> BoxFuture<'static, Option<Vec<(String, bool)>>> + Send + Sync>;

/// Whether other nodes may start successors of a mount's applications if the mount ends now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Successors {
    /// After a fence or a crash.
    Possible,
    /// After a clean stop.
    RuledOut,
}

/// What the rescue needs from the daemon.
pub struct RescueSettings {
    pub node_name: String,
    pub mount_point: PathBuf,
    /// Where the record of the mounts lies until the next boot.
    pub record_directory: PathBuf,
    /// Whether that directory is in memory. If not, the locks are noted only at the mount's start and end,
    /// because regular notes would wear the device.
    pub is_record_in_memory: bool,
    /// Whether the daemon may end and start applications outside of containers.
    pub includes_machine: bool,
    pub docker: Option<DockerSocket>,
    pub exclusive_volumes: ExclusiveVolumes,
    pub clock: Arc<dyn Clock>,
    /// Where the rescue leaves its findings for `bramble status`.
    pub shown: Arc<LostApplications>,
    /// Records an event.
    pub report: Box<dyn Fn(&str) + Send + Sync>,
}

/// The state that all steps of one daemon share.
pub struct ApplicationRescue {
    pub(crate) settings: RescueSettings,
    pub(crate) record: Mutex<MountRecord>,
    record_path: PathBuf,
    /// The connection to the privileged helper, kept from before the mount until its first request.
    early_helper: Mutex<Arc<Mutex<Helper>>>,
    /// Ends the pause of the loop that starts applications.
    pub(crate) has_ended_applications: Notify,
}

impl ApplicationRescue {
    #[must_use]
    pub fn new(settings: RescueSettings) -> Self {
        let record_path = MountRecord::path(
            &settings.record_directory,
            &settings.node_name,
            &settings.mount_point,
        );
        let record = MountRecord::load(&record_path, &settings.mount_point);
        *settings.shown.fenced_s.lock() = record.fenced_s;

        // Report the applications that are down from the first moment. If their warnings vanished for a
        // while, the administrator's acknowledgements of them would end.
        *settings.shown.down.lock() = record.down().cloned().collect();
        Self {
            settings,
            record: Mutex::new(record),
            record_path,
            early_helper: Mutex::default(),
            has_ended_applications: Notify::new(),
        }
    }

    /// Kills the applications that must not reach the new mount. The daemon calls this unless it continues a
    /// mount.
    pub async fn before_mount(&self) {
        self.change_record(MountRecord::renew_starts);

        let ending = async {
            if let Some(device) = self.device_on_mount_point() {
                self.change_record(|record| record.add(device));

                // A crashed daemon has taken no survey, so take it from the dead mount. An existing survey
                // stays, because it has seen more than is left now.
                if !self.record.lock().is_surveyed {
                    self.survey().await;
                }
            }

            let dead = self.dead_mounts(None);
            let is_remount = self.record.lock().served_ms.is_some() || !dead.is_empty();
            let scan = ProcessScan::new(self, dead);
            if is_remount {
                self.extend_outage();
                let all = scan.kill_stale_writers().await;
                scan.kill_followers(&all).await;
                scan.note_unsurveyed_services().await;
            }

            // Start the helper now, with a request that does nothing. Once the mount exists and does not
            // answer yet, systemd itself may wait for it, as for an `EnvironmentFile=`, and could not start
            // the helper.
            if Helper::comes_from_systemd() {
                let _ = scan.ask(HelperRequest::End(Vec::new())).await;
            }
            *self.early_helper.lock() = Arc::clone(&scan.helper);

            // A sandbox that must not see the tree needs a *cover*, an empty mount over the mount point,
            // before the new mount arrives. The removal of the dead mount would remove the covers too, so it
            // must come first. It happens this early only for a cover, because applications see the bare
            // directory from then until the mount. If it fails, the mount reports the same error.
            if self.record.lock().access.iter().any(EarlierAccess::has_cover) {
                let path = self.settings.mount_point.clone();
                let _ = tokio::task::spawn_blocking(move || mount_point::prepare(&path)).await;
                scan.restrict_sandboxes(None, |_| true).await;
            }
        };

        if tokio::time::timeout(BEFORE_MOUNT_TIMEOUT, ending).await.is_err() {
            tracing::error!("cannot read all processes before the mount: their programs end later");
        }
    }

    /// Gives the new mount its earlier restrictions in each sandbox. The daemon calls this after a new mount,
    /// and answers no request meanwhile.
    pub async fn before_first_request(&self) {
        let Some(device) = self.device_on_mount_point() else {
            return;
        };

        let mut scan = ProcessScan::new(self, Vec::new());
        scan.helper = std::mem::take(&mut self.early_helper.lock());

        let restricting = scan.restrict_sandboxes(Some(device), |_| true);
        if tokio::time::timeout(BEFORE_MOUNT_TIMEOUT, restricting)
            .await
            .is_err()
        {
            tracing::error!("cannot restrict the mounts of all sandboxes");
        }
    }

    /// Starts the task that runs beside the mount.
    pub fn start(self: Arc<Self>, read_locks: ReadLocks) -> JoinHandle<()> {
        task::spawn(self.run(read_locks))
    }

    async fn run(self: Arc<Self>, read_locks: ReadLocks) {
        let Some(device) = self.device_on_mount_point() else {
            return;
        };
        self.change_record(|record| {
            record.add(device);
            record.is_surveyed = false;
        });

        let notes = async {
            while let Some(locks) = read_locks() {
                // If this note is the last one, the daemon has crashed.
                self.note_served(locks, Successors::Possible);
                if !self.settings.is_record_in_memory {
                    break;
                }
                task::next_round(NOTE_INTERVAL).await;
            }
        };

        let repairs = async {
            // Repair the machine's own bind mounts before starting any container, or it would inherit the
            // dead ones. The scans go on afterwards, because a later start can still bring a dead copy into a
            // container.
            let mut memory = ScanMemory::default();
            let mut has_lost = self.scan_once(device, &mut memory).await;

            let scans = async {
                while has_lost || self.is_in_outage() {
                    self.pause().await;
                    has_lost = self.scan_once(device, &mut memory).await;
                }
            };
            let restarts = async {
                let mut left_alone = LeftAlone::new();
                loop {
                    self.restart_round(&mut left_alone).await;
                    tokio::select! {
                        () = self.pause() => {}
                        () = self.has_ended_applications.notified() => {}
                    }
                }
            };
            tokio::join!(scans, restarts)
        };

        tokio::join!(notes, repairs);
    }

    /// Kills the stale writers, and repairs what it can. Returns whether anything still lacked the mount.
    async fn scan_once(&self, device: u64, memory: &mut ScanMemory) -> bool {
        let scan = ProcessScan::new(self, self.dead_mounts(Some(device)));
        scan.repair(&scan.kill_stale_writers().await, device, memory)
            .await
    }

    /// Notes the last state of the mount for the next daemon.
    pub async fn note_end(&self, locks: MountLocks, is_fenced: bool) {
        if is_fenced {
            self.change_record(|record| {
                record.fenced_s = Some(self.settings.clock.monotonic().since_start().as_secs())
            });
        }

        let successors = if is_fenced {
            Successors::Possible
        } else {
            Successors::RuledOut
        };
        self.note_served(locks, successors);
        self.survey().await;
    }

    /// Notes who uses the newest mount, and with which access.
    async fn survey(&self) {
        let Some(mount) = self.record.lock().mounts.last().cloned() else {
            return;
        };

        let device = mount.device;
        let scan = tokio::task::spawn_blocking(|| processes::scan(&[mount], &|_| true));
        let Ok(Ok(all)) = tokio::time::timeout(SURVEY_TIMEOUT, scan).await else {
            return tracing::warn!("cannot read all processes at the end of the mount");
        };

        let holders = all
            .iter()
            .filter(|process| process.hold.is_some() && !process.is_in_container());
        let users = holders.filter_map(|process| process.unit.as_ref().map(Supervised::key));
        self.change_record(|record| {
            record.users = users.map(String::from).collect();
            record.is_surveyed = true;
            if let Some(access) = access::survey(&all, device) {
                // Keep the notes of living sandboxes that still wait for a restart. They have lost their own
                // mounts with an earlier mount, so this survey cannot see that any more.
                record
                    .access
                    .retain(|earlier| earlier.needs_restart && earlier.process.stat().is_some());
                record.access.extend(access);
            }
        });
    }

    /// What the last survey has noted about a mount table.
    pub(crate) fn earlier_access(&self, view: &MountView) -> Option<EarlierAccess> {
        let record = self.record.lock();
        record
            .access
            .iter()
            .find(|earlier| earlier.process == view.process)
            .cloned()
    }

    /// Notes that the present mount has worked until just now, and which locks it has.
    fn note_served(&self, locks: MountLocks, successors: Successors) {
        // Date the note back, because applications fail a moment before the daemon ends its mount.
        let served_ms = self.now_ms() - 1000 * NOTE_INTERVAL.as_secs().cast_signed();
        self.change_record(|record| {
            record.served_ms = Some(served_ms);
            if let Some(present) = record.mounts.last_mut() {
                present.locked = locks.inodes;
                present.may_have_successors = successors == Successors::Possible;

                // An earlier locker stays listed as long as it runs. If its lock is gone, the end of the
                // session may have taken it, and the process does not know that.
                present.lockers.retain(|locker| locker.stat().is_some());
                let lockers = locks.process_ids.into_iter().filter_map(ProcessStat::read);
                present.lockers.extend(lockers.map(|stat| stat.key));
            }
        });
    }

    /// Applies `change` under the record's lock, and saves the record if it has changed.
    pub(crate) fn change_record(&self, change: impl FnOnce(&mut MountRecord)) {
        let mut record = self.record.lock();
        let before = record.clone();
        change(&mut record);
        if *record != before
            && let Err(error) = record.save(&self.record_path)
        {
            tracing::debug!(%error, "cannot record the mounts for the next daemon");
        }
    }

    /// Begins an outage, or makes the present one last for [`AFTERMATH_MS`] from now.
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

    pub(crate) fn is_in_outage(&self) -> bool {
        let record = self.record.lock();
        let outage = record.outage;
        let now_ms = self.now_ms();
        drop(record);

        // The lower bound is the time of the last extension. Without it, a wall clock that jumps back would
        // prolong the outage.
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

    pub(crate) fn device_on_mount_point(&self) -> Option<u64> {
        mount_point::device(&self.settings.mount_point).ok().flatten()
    }

    /// The recorded mounts that still exist, except for the one with the device `present`.
    fn dead_mounts(&self, present: Option<u64>) -> Vec<RecordedMount> {
        let mut mounts = self.record.lock().mounts.clone();
        mounts.retain(|mount| Some(mount.device) != present && mount.exists());
        mounts
    }

    /// The API of a runtime of containers. `None` for a stopped Docker, because a request would make systemd
    /// start it.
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
