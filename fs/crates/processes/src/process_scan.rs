//! A process scan: one pass over all processes, with what its steps share.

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

/// What the passes of one daemon remember. The oldest process stands for one run of an application.
#[derive(Default)]
pub(crate) struct ScanMemory {
    /// When Swarm was first asked about a task.
    pub(crate) asked_at: BTreeMap<ProcessKey, Moment>,
    /// When the daemon asked systemd or the container runtime to stop each application.
    pub(crate) stopped_at: BTreeMap<ProcessKey, Moment>,
    /// When the machine's own mounts were replaced. An application that has started later gains nothing from a restart.
    pub(crate) machine_repaired_at: Option<Moment>,
    logged_refusals: BTreeSet<String>,
}

impl ScanMemory {
    pub(crate) fn may_gain_from_restart(&self, first: ProcessKey) -> bool {
        Some(first.started_at()) <= self.machine_repaired_at
    }

    pub(crate) fn log_refusal(&mut self, application: &str, error: &HelperError) {
        if self.logged_refusals.insert(error.to_string()) {
            tracing::warn!(program = application, %error, "cannot replace a dead mount");
        }
    }
}

pub(crate) struct ProcessScan<'a> {
    pub(crate) rescue: &'a ApplicationRescue,
    dead: Mutex<Vec<RecordedMount>>,
    /// For a pass after a restore. `dead` is then the present mount, of which only the replaced files are lost.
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

    pub(crate) async fn read_processes(&self) -> Vec<SeenProcess> {
        loop {
            let (dead, fates) = (self.dead.lock().clone(), self.fates.clone());
            let is_lost = move |inode| {
                fates
                    .as_ref()
                    .is_none_or(|fates| fates.of_inode(inode) == FileFate::Replaced)
            };
            let scan = tokio::task::spawn_blocking(move || processes::scan(&dead, &is_lost));
            let all = scan.await.unwrap_or_default();
            // The number of a mount that has vanished meanwhile may belong to the filesystem of another process.
            let mut dead = self.dead.lock();
            if dead.iter().all(RecordedMount::exists) {
                return all;
            }
            dead.retain(RecordedMount::exists);
        }
    }

    pub(crate) async fn ask(&self, request: HelperRequest) -> Result<(), HelperError> {
        let helper = Arc::clone(&self.helper);
        let answer = tokio::task::spawn_blocking(move || helper.lock().ask(&request)).await;
        answer.map_err(std::io::Error::other)?
    }

    /// Call this before the end, because the daemon can end, too. `status` reports a casualty until it has run again.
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

    /// Returns whether that has worked.
    pub(crate) async fn kill(&self, processes: &[&SeenProcess]) -> bool {
        let ended = self.ask(HelperRequest::End(
            processes.iter().map(|process| process.stat.key).collect(),
        ));
        let failed = |error: &HelperError| tracing::error!(%error, "cannot end the programs of a dead mount");
        ended.await.inspect_err(failed).is_ok()
    }

    /// Those of the services of `processes` that are one application each. Without an answer of systemd, none is.
    pub(crate) async fn whole_services<'p>(
        &self,
        processes: impl IntoIterator<Item = &'p SeenProcess>,
    ) -> BTreeMap<&'p Supervised, ServiceState> {
        let units = processes.into_iter().filter(|process| !process.is_in_container());
        let units = BTreeSet::from_iter(units.filter_map(|process| process.unit.as_ref()));
        let names = units.iter().map(|unit| unit.key());
        let names = Vec::from_iter(names.filter(|_| self.rescue.settings.includes_machine));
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
