//! A process scan: one pass over all processes of the machine, to find and treat the users of a dead mount or
//! of replaced files.
//!
//! [`ProcessScan`] holds what the steps of one pass share: the dead mounts, the connection to the privileged
//! helper, and the applications that the pass has ended. `ending.rs`, `access.rs`, `repair.rs`,
//! `containers.rs` and `replaced.rs` add the steps as its methods. [`ScanMemory`] holds what lasts from one
//! pass to the next, so that no application is asked to stop twice.
//!
//! Invariants:
//!
//! - A reading of /proc counts only if all dead mounts have outlasted it. The kernel gives the device number
//!   of a vanished mount to the next filesystem, whose users must not be ended.
//! - A casualty, which is an application that may need a start, is recorded before it is ended. So the next
//!   daemon knows of it if this one dies in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use raftstore::clock::Moment;

use crate::copies::{MountCopy, copies_of};
use crate::helper::{Helper, HelperError, HelperRequest};
use crate::processes::{self, MountView, ProcessKey, SeenProcess};
use crate::record::{Casualty, RecordedMount};
use crate::replaced::{FileFate, FileFates};
use crate::rescue::ApplicationRescue;
use crate::services;
use crate::services::ServiceState;
use crate::supervised::Supervised;

/// What the passes of one daemon remember. The oldest process of an application stands for one run of it.
#[derive(Default)]
pub(crate) struct ScanMemory {
    /// When Swarm was first asked whether it still wants each task.
    pub(crate) asked_at: BTreeMap<ProcessKey, Moment>,
    /// When the daemon asked systemd or the container runtime to stop each application.
    pub(crate) stopped_at: BTreeMap<ProcessKey, Moment>,
    /// When the machine's own mounts were replaced. An application that has started later gains nothing from
    /// a restart.
    pub(crate) machine_repaired_at: Option<Moment>,
    logged_refusals: BTreeSet<String>,
}

impl ScanMemory {
    /// Whether the application with the oldest process `first` began before the machine's mounts were
    /// repaired. A later one would get the same mounts again, and restart without end.
    pub(crate) fn may_gain_from_restart(&self, first: ProcessKey) -> bool {
        Some(first.started_at()) <= self.machine_repaired_at
    }

    /// Logs each distinct error once, although each pass meets it again.
    pub(crate) fn log_refusal(&mut self, application: &str, error: &HelperError) {
        if self.logged_refusals.insert(error.to_string()) {
            tracing::warn!(program = application, %error, "cannot replace a dead mount");
        }
    }
}

/// One pass. Dropping it records one event for all applications that it has ended.
pub(crate) struct ProcessScan<'a> {
    pub(crate) rescue: &'a ApplicationRescue,
    dead: Mutex<Vec<RecordedMount>>,
    /// For a pass after a restore. `dead` is then the present mount, of which only the replaced files are
    /// lost.
    pub(crate) fates: Option<Arc<dyn FileFates>>,
    pub(crate) helper: Arc<Mutex<Helper>>,
    /// The applications that this pass has killed or stopped.
    ended: Mutex<BTreeSet<String>>,
}

impl Drop for ProcessScan<'_> {
    fn drop(&mut self) {
        // The status page shows events to everybody, so only the log has the names.
        let applications = match self.ended.lock().len() {
            0 => return,
            1 => "a program".to_owned(),
            count => format!("{count} programs"),
        };
        (self.rescue.settings.report)(&format!(
            "ended {applications} that had lost {} (see `journalctl -u bramble`)",
            self.loss()
        ));
    }
}

impl<'a> ProcessScan<'a> {
    pub(crate) fn new(rescue: &'a ApplicationRescue, dead: Vec<RecordedMount>) -> Self {
        Self {
            rescue,
            dead: Mutex::new(dead),
            fates: None,
            helper: Arc::default(),
            ended: Mutex::default(),
        }
    }

    fn loss(&self) -> &'static str {
        if self.fates.is_some() {
            "files to a restore"
        } else {
            "the filesystem"
        }
    }

    pub(crate) fn dead_devices(&self) -> Vec<u64> {
        self.dead.lock().iter().map(|mount| mount.device).collect()
    }

    pub(crate) fn dead_copies<'v>(&self, view: &'v MountView) -> Vec<MountCopy<'v>> {
        copies_of(&view.table, &self.dead_devices())
    }

    /// Returns all processes with their holds on the dead mounts, the oldest first.
    pub(crate) async fn read_processes(&self) -> Vec<SeenProcess> {
        loop {
            let dead = self.dead.lock().clone();
            let fates = self.fates.clone();
            let is_lost = move |inode| {
                fates
                    .as_ref()
                    .is_none_or(|fates| fates.of_inode(inode) == FileFate::Replaced)
            };
            let scan = tokio::task::spawn_blocking(move || processes::scan(&dead, &is_lost));
            let all = scan.await.unwrap_or_default();

            // If a mount has vanished meanwhile, its device number may belong to another filesystem now. Then
            // scan again without it.
            let mut dead = self.dead.lock();
            if dead.iter().all(RecordedMount::exists) {
                return all;
            }
            dead.retain(RecordedMount::exists);
        }
    }

    /// Sends a request to the privileged helper, on a thread that may block.
    pub(crate) async fn ask(&self, request: HelperRequest) -> Result<(), HelperError> {
        let helper = Arc::clone(&self.helper);
        let answer = tokio::task::spawn_blocking(move || helper.lock().ask(&request)).await;
        answer.map_err(std::io::Error::other)?
    }

    /// Logs that the application `name` is about to end, and extends the outage. `how` is the verb for the
    /// log. With a `casualty`, it also records the application for a later start, and `status` reports it
    /// until it has run again. Call this before ending the application, because the daemon can die too.
    pub(crate) fn note_end(&self, name: &str, casualty: Option<&Supervised>, how: &str) {
        if self.ended.lock().insert(name.to_owned()) {
            tracing::warn!(program = name, "{how} a program that has lost {}", self.loss());
        }
        self.rescue.extend_outage();

        if let Some(application) = casualty {
            let casualty = Casualty {
                was_ended: true,
                ..Casualty::new(application.clone(), self.rescue.now_ms())
            };
            self.rescue
                .change_record(|record| _ = record.casualties.insert(name.to_owned(), casualty));
        }
    }

    /// Sends SIGKILL through the helper. Returns whether that has worked.
    pub(crate) async fn kill(&self, processes: &[&SeenProcess]) -> bool {
        let ended = self.ask(HelperRequest::End(
            processes.iter().map(|process| process.stat.key).collect(),
        ));
        let failed = |error: &HelperError| tracing::error!(%error, "cannot end the programs of a dead mount");
        ended.await.inspect_err(failed).is_ok()
    }

    /// Returns those services of `processes` that are one application each, unlike cron. Empty if systemd
    /// does not answer, or if the daemon may only touch containers.
    pub(crate) async fn whole_services<'p>(
        &self,
        processes: impl IntoIterator<Item = &'p SeenProcess>,
    ) -> BTreeMap<&'p Supervised, ServiceState> {
        let units = processes.into_iter().filter(|process| !process.is_in_container());
        let units: BTreeSet<&Supervised> = units.filter_map(|process| process.unit.as_ref()).collect();
        let names: Vec<&str> = if self.rescue.settings.includes_machine {
            units.iter().map(|unit| unit.key()).collect()
        } else {
            Vec::new()
        };
        let states = services::states(&names, self.rescue.now_ms())
            .await
            .unwrap_or_default();
        let state_of = |unit: &'p Supervised| {
            Some((
                unit,
                states.get(unit.key()).filter(|state| state.is_whole)?.clone(),
            ))
        };
        units.into_iter().filter_map(state_of).collect()
    }
}
