//! One pass over all processes: kills those that could write beside a successor, and repairs the others.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftstore::clock::Moment;

use crate::containers::LostContainer;
use crate::copies::{MountCopy, copies_of};
use crate::ending::{hosts_others, is_protected, rivals};
use crate::helper::{Helper, HelperError, HelperRequest, Replacement};
use crate::owner::Supervised;
use crate::processes::{self, MountView, ProcessKey, SeenProcess, distinct_views};
use crate::record::{Casualty, KilledProcess, RecordedMount};
use crate::rescue::ProgramRescue;
use crate::runtimes::Bundle;
use crate::services::ServiceState;
use crate::{pods, services};

/// A process can fork between the scan and the signal, and needs a moment to end.
const ENDING_ROUNDS_MAX: u32 = 50;
const ENDING_INTERVAL: Duration = Duration::from_millis(20);

/// What the passes of one daemon remember. The oldest process stands for one run of a program.
#[derive(Default)]
pub(crate) struct SweepMemory {
    /// When Swarm was first asked about a task.
    pub(crate) asked_at: BTreeMap<ProcessKey, Moment>,
    /// When a program was told to stop.
    pub(crate) stopped_at: BTreeMap<ProcessKey, Moment>,
    /// When the machine's own mounts were replaced. A program that has started later gains nothing from a restart.
    machine_repaired_at: Option<Moment>,
    logged_refusals: BTreeSet<String>,
}

impl SweepMemory {
    pub(crate) fn may_gain_from_restart(&self, first: ProcessKey) -> bool {
        Some(first.started_at()) <= self.machine_repaired_at
    }

    pub(crate) fn log_refusal(&mut self, program: &str, error: &HelperError) {
        if self.logged_refusals.insert(error.to_string()) {
            tracing::warn!(program, %error, "cannot replace a dead mount");
        }
    }
}

pub(crate) struct Sweep<'a> {
    pub(crate) rescue: &'a ProgramRescue,
    dead: Mutex<Vec<RecordedMount>>,
    pub(crate) helper: Arc<Mutex<Helper>>,
    /// The programs that this pass has killed or stopped.
    ended: Mutex<BTreeSet<String>>,
}

impl Drop for Sweep<'_> {
    fn drop(&mut self) {
        // The status page shows events to everybody, so only the log has the names.
        let programs = match self.ended.lock().len() {
            0 => return,
            1 => "a program".to_owned(),
            count => format!("{count} programs"),
        };
        (self.rescue.settings.report)(&format!(
            "ended {programs} that had lost the filesystem (see `journalctl -u bramble`)"
        ));
    }
}

impl<'a> Sweep<'a> {
    pub(crate) fn new(rescue: &'a ProgramRescue, dead: Vec<RecordedMount>) -> Self {
        Self {
            rescue,
            dead: Mutex::new(dead),
            helper: Arc::default(),
            ended: Mutex::default(),
        }
    }

    fn dead_devices(&self) -> Vec<u64> {
        self.dead.lock().iter().map(|mount| mount.device).collect()
    }

    pub(crate) fn dead_copies<'v>(&self, view: &'v MountView) -> Vec<MountCopy<'v>> {
        copies_of(&view.table, &self.dead_devices())
    }

    pub(crate) async fn scan(&self) -> Vec<SeenProcess> {
        loop {
            let dead = self.dead.lock().clone();
            let scan = tokio::task::spawn_blocking(move || processes::scan(&dead));
            let all = scan.await.unwrap_or_default();
            // The number of a mount that has vanished meanwhile may belong to the filesystem of another program.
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

    /// Call this before the end, because the daemon can end, too. `status` names a casualty until it has run again.
    pub(crate) fn note_end(&self, name: &str, casualty: Option<&Supervised>, how: &str) {
        if self.ended.lock().insert(name.to_owned()) {
            tracing::warn!(program = name, "{how} a program that has lost the filesystem");
        }
        self.rescue.extend_outage();
        if let Some(program) = casualty {
            let casualty = Casualty {
                was_ended: true,
                ..Casualty::new(program.clone(), self.rescue.now_ms())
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

    /// Those of the services of `processes` that are one program each. Without an answer of systemd, none is.
    pub(crate) async fn whole_services<'p>(
        &self,
        processes: impl IntoIterator<Item = &'p SeenProcess>,
    ) -> BTreeMap<&'p Supervised, ServiceState> {
        let owners = processes.into_iter().filter(|process| !process.is_in_container());
        let owners = BTreeSet::from_iter(owners.filter_map(|process| process.owner.as_ref()));
        let names = owners.iter().map(|owner| owner.key());
        let names = Vec::from_iter(names.filter(|_| self.rescue.settings.includes_machine));
        let states = services::states(&names, self.rescue.now_ms())
            .await
            .unwrap_or_default();
        let state_of = |owner: &'p Supervised| {
            Some((
                owner,
                states.get(owner.key()).filter(|state| state.is_whole)?.clone(),
            ))
        };
        owners.into_iter().filter_map(state_of).collect()
    }

    /// Kills the programs outside of containers that could write beside a successor. Returns the other processes.
    pub(crate) async fn kill_rivals(&self) -> Vec<SeenProcess> {
        for round in (0..ENDING_ROUNDS_MAX).take_while(|_| self.rescue.settings.includes_machine) {
            let all = self.scan().await;
            let whole = self
                .whole_services(all.iter().filter(|process| process.is_rival))
                .await;
            let whole = whole.into_keys().filter(|service| !hosts_others(service, &all));
            let rivals = rivals(&all, &whole.collect());
            // A later round finds only the rest of these programs.
            for rival in rivals.iter().filter(|_| round == 0) {
                let first = rival.processes[0];
                let name = rival
                    .service
                    .map_or_else(|| first.describe(), |unit| unit.key().to_owned());
                self.note_end(&name, rival.service, "killing");
                let newest_start_ticks = all.last().map_or(0, |newest| newest.stat.key.start_ticks);
                let killed = rival.service.is_none().then(|| {
                    (
                        first.stat.key.command_sum(),
                        KilledProcess {
                            name,
                            newest_start_ticks,
                        },
                    )
                });
                self.rescue.change_record(|record| record.killed.extend(killed));
            }
            let doomed = Vec::from_iter(rivals.into_iter().flat_map(|rival| rival.processes));
            if doomed.is_empty() || !self.kill(&doomed).await {
                return all;
            }
            tokio::time::sleep(ENDING_INTERVAL).await;
        }
        self.scan().await
    }

    /// Whether a sandbox has lost mounts of its own, which only a restart brings back.
    pub(crate) fn needs_restart(&self, view: &MountView) -> bool {
        self.rescue
            .earlier_access(view)
            .is_some_and(|earlier| earlier.needs_restart)
    }

    pub(crate) async fn replace(
        &self,
        view: &MountView,
        new_device: u64,
        container: Option<&LostContainer<'_>>,
    ) -> Result<(), HelperError> {
        if self.needs_restart(view) {
            return Err(HelperError::Refused("it had a mount within the tree".into()));
        }
        let bundle = container.and_then(|container| container.bundle.as_ref());
        let exclusive = (self.rescue.settings.exclusive_volumes)().await;
        let exclusive = exclusive.ok_or_else(|| std::io::Error::other("the node has no quorum"))?;
        // Another node may have used the volume meanwhile. A container would go on with what it has read before that.
        let withheld = exclusive
            .into_iter()
            .filter(|(_, is_owned)| container.is_some() || !is_owned);
        self.ask(HelperRequest::Replace(Replacement {
            process: view.process,
            dead_devices: self.dead_devices(),
            mount_point: self.rescue.settings.mount_point.clone(),
            new_device,
            declared: bundle.map(Bundle::mount_points).unwrap_or_default(),
            withheld: withheld.map(|(path, _)| Path::new("/").join(path)).collect(),
        }))
        .await
    }

    /// Replaces the dead copies, and tells `status` what `all` have lost. Returns whether they have lost anything.
    pub(crate) async fn repair(
        &self,
        all: &[SeenProcess],
        new_device: u64,
        memory: &mut SweepMemory,
    ) -> bool {
        let outside = || all.iter().filter(|process| !process.is_in_container());
        // systemd and the runtimes watch and open files for others, and go on without them.
        let mut stuck =
            Vec::from_iter(outside().filter(|process| process.hold.is_some() && !is_protected(process)));
        let mut views = distinct_views(outside());
        views.retain(|view| !self.dead_copies(view).is_empty() || self.needs_restart(view));
        let mut others = BTreeSet::new();
        for view in &views {
            // A holder would reach the new mount through an absolute path, with what it has read from the old one.
            if !view.is_of_machine && stuck.iter().any(|holder| holder.view.process == view.process) {
                continue;
            }
            let replaced = self.replace(view, new_device, None).await;
            if view.is_of_machine {
                // A container can have a mount point of the machine below a prefix.
                let points = Vec::from_iter(self.dead_copies(view).iter().map(|copy| copy.entry.point()));
                self.restrict_sandboxes(Some(new_device), |point| {
                    points.iter().any(|new| point.ends_with(new))
                })
                .await;
            }
            let Err(error) = replaced else { continue };
            let first = all.iter().find(|process| process.stat.key == view.process);
            memory.log_refusal(&first.map(SeenProcess::describe).unwrap_or_default(), &error);
            match first.filter(|_| !view.is_of_machine) {
                Some(first) if matches!(error, HelperError::Refused(_)) => stuck.push(first),
                Some(first) => others.extend([first.describe()]),
                None => others.extend(self.dead_copies(view).iter().map(describe_copy)),
            }
        }
        memory
            .machine_repaired_at
            .get_or_insert(self.rescue.settings.clock.monotonic());
        let whole = self.whole_services(stuck.iter().copied()).await;
        for process in stuck {
            let service = process.owner.as_ref().filter(|service| {
                whole.get(service).is_some_and(|state| !state.run.is_job) && !hosts_others(service, all)
            });
            let first = all
                .iter()
                .find(|other| other.owner == process.owner)
                .unwrap_or(process);
            if let Some(service) = service {
                self.restart_service(service, first.stat.key, memory).await;
            }
            others.insert(service.map_or_else(|| process.describe(), |service| service.key().to_owned()));
        }
        let containers = self.repair_containers(all, new_device, memory).await;
        let has_lost = !(others.is_empty() && views.is_empty() && containers.is_none());
        for times in [&mut memory.asked_at, &mut memory.stopped_at] {
            times.retain(|first, _| first.stat().is_some());
        }
        *self.rescue.settings.shown.others.lock() = others;
        *self.rescue.settings.shown.containers.lock() = containers.unwrap_or_default();
        has_lost
    }

    /// systemd gives the service its own stop signal and grace period.
    pub(crate) async fn restart_service(
        &self,
        service: &Supervised,
        first: ProcessKey,
        memory: &mut SweepMemory,
    ) {
        if memory.may_gain_from_restart(first) && !memory.stopped_at.contains_key(&first) {
            memory
                .stopped_at
                .insert(first, self.rescue.settings.clock.monotonic());
            self.note_end(service.key(), Some(service), "restarting");
            if let Err(error) = services::restart(service.key()).await {
                tracing::warn!(program = service.key(), %error, "cannot restart a program");
                self.rescue
                    .change_record(|record| _ = record.casualties.remove(service.key()));
            }
        }
    }
}

fn describe_copy(copy: &MountCopy<'_>) -> String {
    let point = copy.entry.escaped_point;
    pods::owning(Path::new(point)).unwrap_or_else(|| format!("the mount {point}"))
}
