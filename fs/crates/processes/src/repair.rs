//! Gives the machine and its services the new mount, or restarts them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::containers::LostContainer;
use crate::copies::MountCopy;
use crate::ending::{hosts_others, is_protected};
use crate::helper::{HelperError, HelperRequest, Replacement};
use crate::process_scan::{ProcessScan, ScanMemory};
use crate::processes::{MountView, ProcessKey, SeenProcess, distinct_views};
use crate::runtimes::Bundle;
use crate::services::ServiceState;
use crate::supervised::Supervised;
use crate::{pods, services};

/// The service of a process, if a restart repeats no job and ends no other application. `whole` is from [`ProcessScan::whole_services`].
pub(crate) fn restartable_service<'p>(
    process: &'p SeenProcess,
    whole: &BTreeMap<&Supervised, ServiceState>,
    all: &[SeenProcess],
) -> Option<&'p Supervised> {
    let service = process.unit.as_ref()?;
    let state = whole.get(service)?;
    (!state.run.is_job && !hosts_others(service, all)).then_some(service)
}

impl ProcessScan<'_> {
    /// Replaces the dead copies, and tells `status` what `all` have lost. Returns whether they have lost anything.
    pub(crate) async fn repair(&self, all: &[SeenProcess], new_device: u64, memory: &mut ScanMemory) -> bool {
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
            let replaced = self.replace(view, new_device, None, None).await;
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
        others.extend(self.restart_services(stuck, all, memory).await);
        let containers = self.repair_containers(all, new_device, memory).await;
        let has_lost = !(others.is_empty() && views.is_empty() && containers.is_none());
        for times in [&mut memory.asked_at, &mut memory.stopped_at] {
            times.retain(|first, _| first.stat().is_some());
        }
        *self.rescue.settings.shown.others.lock() = others;
        *self.rescue.settings.shown.containers.lock() = containers.unwrap_or_default();
        has_lost
    }

    /// Restarts the services of the `stuck` processes. Returns the names of all their applications.
    pub(crate) async fn restart_services(
        &self,
        stuck: Vec<&SeenProcess>,
        all: &[SeenProcess],
        memory: &mut ScanMemory,
    ) -> BTreeSet<String> {
        let (whole, mut names) = (self.whole_services(stuck.iter().copied()).await, BTreeSet::new());
        for process in stuck {
            let service = restartable_service(process, &whole, all);
            let first = all
                .iter()
                .find(|other| other.unit == process.unit)
                .unwrap_or(process);
            if let Some(service) = service {
                self.restart_service(service, first.stat.key, memory).await;
            }
            names.insert(service.map_or_else(|| process.describe(), |service| service.key().to_owned()));
        }
        names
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
        restored: Option<Vec<String>>,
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
            .filter(|(_, is_held)| container.is_some() || !is_held);
        self.ask(HelperRequest::Replace(Replacement {
            process: view.process,
            dead_devices: self.dead_devices(),
            mount_point: self.rescue.settings.mount_point.clone(),
            new_device,
            restored,
            declared: bundle.map(Bundle::mount_points).unwrap_or_default(),
            withheld: withheld.map(|(path, _)| Path::new("/").join(path)).collect(),
        }))
        .await
    }

    /// systemd gives the service its own stop signal and grace period.
    pub(crate) async fn restart_service(
        &self,
        service: &Supervised,
        first: ProcessKey,
        memory: &mut ScanMemory,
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

pub(crate) fn describe_copy(copy: &MountCopy<'_>) -> String {
    let point = copy.entry.escaped_point;
    pods::owning(Path::new(point)).unwrap_or_else(|| format!("the mount {point}"))
}
