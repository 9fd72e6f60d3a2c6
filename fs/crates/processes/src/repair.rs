//! Gives the machine and its services the new mount, or restarts them. This is step 3 of the rescue.
//!
//! When a mount ends, each bind mount of it stays behind as a *dead copy*, on which all calls fail. After the
//! daemon has mounted again, it calls [`ProcessScan::repair`] until no application lacks the mount. One pass
//! does this:
//!
//! 1. In each mount table outside of containers, the privileged helper puts the new mount in the place of the
//!    dead copies. The machine's own table comes first, because services and new containers inherit from it.
//! 2. A process that *holds* the dead mount, with an open file or a working directory, cannot be repaired in
//!    place. Its service is restarted, as is one whose table the helper has refused. A process without such a
//!    service is only reported.
//! 3. `containers.rs` does the same for the containers.
//!
//! A sandbox with a holder keeps its dead copy until it restarts. The holder could otherwise reach the new
//! mount through an absolute path, and write there what it has read from the old one.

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

/// Returns the service of a process, if a restart would repeat no job and end no other application. `whole`
/// comes from [`ProcessScan::whole_services`].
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
    /// Makes one pass over `all` processes, and tells `status` what they still lack. `new_device` is the
    /// device number of the new mount. Returns whether anything lacked the mount when the pass began.
    pub(crate) async fn repair(&self, all: &[SeenProcess], new_device: u64, memory: &mut ScanMemory) -> bool {
        let outside = || all.iter().filter(|process| !process.is_in_container());

        // Only a restart helps these processes. Protected ones, such as systemd and the runtimes, do not
        // count: they watch and open files for others, and go on without them.
        let mut stuck: Vec<&SeenProcess> = outside()
            .filter(|process| process.hold.is_some() && !is_protected(process))
            .collect();
        let mut views = distinct_views(outside());
        views.retain(|view| !self.dead_copies(view).is_empty() || self.needs_restart(view));

        // The names that `status` reports outside of containers.
        let mut others = BTreeSet::new();
        for view in &views {
            // A sandbox with a holder keeps its dead copy.
            if !view.is_of_machine && stuck.iter().any(|holder| holder.view.process == view.process) {
                continue;
            }

            let replaced = self.replace(view, new_device, None, None).await;
            if view.is_of_machine {
                // The kernel has passed the machine's new bind mounts on to the sandboxes, without their
                // restrictions. A container can have such a mount point below a prefix, so only the end of
                // the path is compared.
                let points: Vec<String> = self
                    .dead_copies(view)
                    .iter()
                    .map(|copy| copy.entry.point())
                    .collect();
                self.restrict_sandboxes(Some(new_device), |point| {
                    points.iter().any(|new| point.ends_with(new))
                })
                .await;
            }

            let Err(error) = replaced else { continue };
            let first = all.iter().find(|process| process.stat.key == view.process);
            memory.log_refusal(&first.map(SeenProcess::describe).unwrap_or_default(), &error);
            match first {
                Some(first) if !view.is_of_machine => {
                    if matches!(error, HelperError::Refused(_)) {
                        stuck.push(first);
                    } else {
                        // The helper has not answered, so the next pass tries again.
                        others.insert(first.describe());
                    }
                }
                _ => others.extend(self.dead_copies(view).iter().map(describe_copy)),
            }
        }

        memory
            .machine_repaired_at
            .get_or_insert(self.rescue.settings.clock.monotonic());
        others.extend(self.restart_services(stuck, all, memory).await);

        let containers = self.repair_containers(all, new_device, memory).await;
        let has_lost = !(others.is_empty() && views.is_empty() && containers.is_none());

        // Forget the applications that have ended.
        for times in [&mut memory.asked_at, &mut memory.stopped_at] {
            times.retain(|first, _| first.stat().is_some());
        }

        *self.rescue.settings.shown.others.lock() = others;
        *self.rescue.settings.shown.containers.lock() = containers.unwrap_or_default();
        has_lost
    }

    /// Restarts the services of the `stuck` processes, where that is allowed. Returns a name for each stuck
    /// application, whether it restarts or not.
    pub(crate) async fn restart_services(
        &self,
        stuck: Vec<&SeenProcess>,
        all: &[SeenProcess],
        memory: &mut ScanMemory,
    ) -> BTreeSet<String> {
        let whole = self.whole_services(stuck.iter().copied()).await;
        let mut names = BTreeSet::new();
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

    /// Asks the helper to replace the dead copies in one mount table. `container` is the one that has the
    /// table, if any. After a restore, `restored` has the ids of the only copies to replace.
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

        // One node at a time may write to an exclusive volume, and another one may have done so meanwhile. A
        // container would go on with what it had read before, so it never gets such a volume back in place.
        // The machine gets it back only while this node is its holder.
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

    /// Has systemd restart a service, with the service's own stop signal and grace period. `first` is its
    /// oldest process, by which later passes know that this run has been asked already.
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

/// Names a mount for the administrator: by its pod, or else by its mount point.
pub(crate) fn describe_copy(copy: &MountCopy<'_>) -> String {
    let point = copy.entry.escaped_point;
    pods::owning(Path::new(point)).unwrap_or_else(|| format!("the mount {point}"))
}
