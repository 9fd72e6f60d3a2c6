//! Gives a container the new mount, or ends it in the way that its supervisor allows. This is step 3 of the
//! rescue, for containers.
//!
//! When a mount ends, a container keeps a *dead copy* of it, on which all calls fail. If the container has
//! nothing open there, the privileged helper can put the new mount in that copy's place, and the container
//! goes on. Otherwise it must restart. [`Supervisor`] says who would start it again, [`Danger`] what it could
//! still do to the tree, and [`ending`] decides from both whether it is killed, stopped or spared.
//!
//! The supervisor makes each restart: `docker restart`, `docker stop` for a task that Swarm then replaces, or
//! `systemctl try-restart` for a unit that runs Podman. The kubelet has no such call. So a pod's container
//! gets SIGTERM and 30 seconds, or SIGKILL if it could write.
//!
//! Invariants:
//!
//! - A *stale writer*, which has a file open for writing or a lock, never gets the new mount. It could write
//!   beside a successor on another node. A private copy keeps it from the new mount until its end. If the
//!   kernel would pass the new mount on to it, it is killed before the daemon mounts.
//! - A task of Swarm gets a writable mount only if Swarm's leader still wants it, and counts its machine as
//!   ready. That holds even without an open file: Redis has none, but saves at its stop. Without a
//!   confirmation in 10 seconds, the task ends.
//! - While Docker does not answer, each of its containers may be a task, and keeps a writable dead copy.
//!
//! The same code ends the containers whose files a restore has replaced.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_swarm::{ContainerDetails, DockerSocket, TaskRestart, TaskVerdict};
use futures::future::join_all;

use crate::copies::{BareDirectory, MountCopy, copies_of, shown_directory};
use crate::forecast::RestoreEffect;
use crate::helper::{HelperError, HelperRequest};
use crate::process_scan::{ProcessScan, ScanMemory};
use crate::processes::{MountView, SeenProcess, distinct_views};
use crate::restarts::AfterStop;
use crate::runtimes::{Bundle, RuntimeKind, briefly};
use crate::supervised::Supervised;

/// A task ends if Swarm has not confirmed it after this time.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
/// The wait for Swarm's answer about a task that writes. It is short, because such a task ends in any case,
/// unless Swarm wants it and would not replace it.
const STALE_WRITER_QUESTION_TIMEOUT: Duration = Duration::from_millis(300);
/// The time between SIGTERM and SIGKILL for a pod's container. It is the default of Kubernetes.
const POD_GRACE: Duration = Duration::from_secs(30);

/// Who starts a container again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Supervisor {
    /// Docker or Podman, by a restart policy.
    Runtime,
    /// Podman runs it for a service of systemd.
    Systemd,
    /// It is a task, with Swarm's answer whether it still wants that.
    Swarm(TaskVerdict),
    Kubelet,
    /// It has no restart policy, but the administrator has agreed to a restore.
    Restore,
    /// It is a job, or its runtime does not answer.
    Nobody,
}

/// How a container that cannot be repaired ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    Kill,
    /// With its own signal and grace period.
    Stop,
    /// It goes on, and `status` reports it.
    Spare,
}

/// The outcome of an attempt to give a running container the new mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repair {
    Done,
    /// Swarm, Docker or the helper has not answered yet. The next pass tries again.
    Later,
    NeedsRestart,
}

/// What a container could still do to the tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Danger {
    None,
    /// It has a writable mount. An application can write there without an open file, as Redis does at its
    /// stop.
    WritableCopy,
    /// It has a writable or a locked file open.
    StaleWriter,
}

/// Decides how a container ends that cannot work without a restart. The first arm that matches wins.
///
/// `saves_elsewhere` says that it also has writable files outside of the tree, which a kill could damage. A
/// slow stop does the tree no harm, because the container keeps its dead copy until its end.
fn ending(supervisor: Supervisor, danger: Danger, saves_elsewhere: bool) -> Ending {
    use TaskVerdict::Wanted;
    match supervisor {
        // Nothing would start it again.
        Supervisor::Swarm(Wanted(TaskRestart::Never)) | Supervisor::Nobody => Ending::Spare,
        // Its successor may already run on another node.
        Supervisor::Swarm(_) | Supervisor::Kubelet if danger == Danger::StaleWriter => Ending::Kill,
        // Only a kill makes Swarm replace such a task. After a stop, its status would be 0.
        Supervisor::Swarm(Wanted(TaskRestart::OnFailure)) if saves_elsewhere => Ending::Spare,
        Supervisor::Swarm(Wanted(TaskRestart::OnFailure)) => Ending::Kill,
        Supervisor::Swarm(Wanted(TaskRestart::Always)) | Supervisor::Systemd | Supervisor::Restore => {
            Ending::Stop
        }
        _ if saves_elsewhere => Ending::Stop,
        Supervisor::Runtime if danger == Danger::StaleWriter => Ending::Kill,
        Supervisor::Swarm(_) | Supervisor::Kubelet if danger == Danger::WritableCopy => Ending::Kill,
        _ => Ending::Stop,
    }
}

/// Like [`ending`]. But the administrator has agreed to the restore, so no task is spared for the sake of its
/// other files.
fn ending_after_restore(supervisor: Supervisor, danger: Danger, saves_elsewhere: bool) -> Ending {
    if supervisor == Supervisor::Swarm(TaskVerdict::Wanted(TaskRestart::OnFailure)) {
        Ending::Kill
    } else {
        ending(supervisor, danger, saves_elsewhere)
    }
}

/// [`ending`] or [`ending_after_restore`].
type EndingRule = fn(Supervisor, Danger, bool) -> Ending;

/// What a restore takes from the mounts of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MountLoss {
    /// What a mount shows is replaced. The container keeps the old directory or file, and cannot reach the
    /// restored one. It is *confined*.
    Source,
    /// The directory on which a mount lies is replaced, and the kernel drops that mount. The mount around it
    /// then shows the restored files.
    Point,
}

/// A running container that may have lost the mount or some files.
pub(crate) struct LostContainer<'p> {
    pub(crate) unit: &'p Supervised,
    /// Its processes, the oldest first.
    pub(crate) members: Vec<&'p SeenProcess>,
    /// The process that waits for the container: a shim of containerd, or conmon.
    monitor: Option<&'p SeenProcess>,
    /// The mounts that its runtime has declared for it.
    pub(crate) bundle: Option<Bundle>,
    /// `None` unless its runtime has answered.
    runtime: Option<(DockerSocket, ContainerDetails)>,
}

impl LostContainer<'_> {
    pub(crate) fn views(&self) -> Vec<&MountView> {
        distinct_views(self.members.iter().copied())
    }

    /// Where its runtime has given it mounts.
    pub(crate) fn declared_points(&self) -> Vec<PathBuf> {
        self.bundle.as_ref().map(Bundle::mount_points).unwrap_or_default()
    }

    /// What it loses of its mounts if a restore replaces the paths for which `is_replaced` is true. These
    /// begin at the tree's root. A lost point outweighs a lost source, because the container is then not
    /// confined.
    pub(crate) fn mount_loss(
        &self,
        (mount_point, device): (&Path, u64),
        is_replaced: impl Fn(&Path) -> bool,
    ) -> Option<MountLoss> {
        let mut sources = self
            .bundle
            .iter()
            .flat_map(|bundle| bundle.sources_in(mount_point));
        let mut loss = sources
            .any(|path| is_replaced(&path))
            .then_some(MountLoss::Source);

        let declared = self.declared_points();
        for view in self.views() {
            for copy in copies_of(&view.table, &[device]) {
                if is_replaced(&shown_directory(&copy.entry)) {
                    // Only its own mounts count. A container that binds the machine's root directory also
                    // sees those of other containers.
                    if copy.is_at_top() || declared.contains(&copy.entry.point().into()) {
                        loss = Some(MountLoss::Source);
                    }
                } else if declared
                    .iter()
                    .filter_map(|point| copy.tree_path(point))
                    .any(|path| is_replaced(&path))
                {
                    return Some(MountLoss::Point);
                }
            }
        }
        loss
    }

    fn details(&self) -> Option<&ContainerDetails> {
        self.runtime.as_ref().map(|(_, details)| details)
    }

    fn is_of(&self, runtime: RuntimeKind) -> bool {
        self.bundle
            .as_ref()
            .is_some_and(|bundle| bundle.runtime == runtime)
    }

    pub(crate) fn is_stale_writer(&self) -> bool {
        self.members.iter().any(|member| member.is_stale_writer)
    }

    fn pod(&self) -> Option<&String> {
        self.bundle.as_ref()?.pod.as_ref()
    }

    /// Its name in its runtime, or else its pod, or else its first process with the short id.
    pub(crate) fn name(&self) -> String {
        let name = self.runtime.as_ref().map(|(_, details)| details.name());
        let by_process = || {
            format!(
                "{} (container {:.12})",
                self.members[0].stat.name,
                self.unit.key()
            )
        };
        name.or(self.pod().cloned()).unwrap_or_else(by_process)
    }
}

/// Returns each container in which a process fulfils `is_wanted`. It reads only /proc, and asks no runtime.
pub(crate) fn containers_among(
    all: &[SeenProcess],
    is_wanted: impl Fn(&SeenProcess) -> bool,
) -> Vec<LostContainer<'_>> {
    let wanted = all
        .iter()
        .filter(|process| process.is_in_container() && is_wanted(process));
    let units: BTreeSet<&Supervised> = wanted.filter_map(|process| process.unit.as_ref()).collect();

    let mut containers = Vec::new();
    for unit in units {
        let members: Vec<&SeenProcess> = all
            .iter()
            .filter(|process| process.unit.as_ref() == Some(unit))
            .collect();
        // The monitor is a parent outside of the container that leads to the container's bundle.
        let parents = members.iter().filter_map(|member| {
            all.iter()
                .find(|other| other.stat.key.id == member.stat.parent_id && other.unit != member.unit)
        });
        let mut monitors =
            parents.filter_map(|parent| Some((parent, Bundle::of(unit.key(), parent.stat.key.id)?)));
        let (monitor, bundle) = monitors.next().unzip();
        containers.push(LostContainer {
            unit,
            members,
            monitor,
            bundle,
            runtime: None,
        });
    }
    containers
}

impl ProcessScan<'_> {
    /// Asks the runtimes about each container of which a process fulfils `is_lost`.
    pub(crate) async fn containers<'p>(
        &self,
        all: &'p [SeenProcess],
        is_lost: impl Fn(&SeenProcess) -> bool,
    ) -> Vec<LostContainer<'p>> {
        let inspected = containers_among(all, is_lost)
            .into_iter()
            .map(async |mut container| {
                if let Some(bundle) = &container.bundle
                    && let Some(socket) = self.rescue.socket_of(bundle.runtime)
                    && let Some(Ok(details)) = briefly(socket.inspect_container(container.unit.key())).await
                {
                    container.runtime = Some((socket, details));
                }
                container
            });
        let inspected: Vec<_> = inspected.collect();
        join_all(inspected).await
    }

    /// Finds out who would start the container again. For a task, this asks Swarm.
    async fn supervisor(&self, container: &LostContainer<'_>) -> Supervisor {
        if container.pod().is_some() {
            return Supervisor::Kubelet;
        }

        let podman_monitor = if container.is_of(RuntimeKind::Podman) {
            container.monitor
        } else {
            None
        };
        let services = self.whole_services(podman_monitor).await;
        if services.values().any(|state| !state.run.is_job) {
            return Supervisor::Systemd;
        }
        let Some((socket, details)) = &container.runtime else {
            return Supervisor::Nobody;
        };
        match details.task_id() {
            Some(task) if container.is_stale_writer() => {
                let answer =
                    tokio::time::timeout(STALE_WRITER_QUESTION_TIMEOUT, socket.judge_task(task)).await;
                Supervisor::Swarm(answer.ok().and_then(Result::ok).unwrap_or(TaskVerdict::Unwanted))
            }
            Some(task) => Supervisor::Swarm(match briefly(socket.judge_task(task)).await {
                // Docker refuses the question on a worker, so nobody can confirm the task there.
                Some(answer) => answer.unwrap_or(TaskVerdict::Unwanted),
                None => TaskVerdict::Undecided,
            }),
            None if details.last_run().is_job => Supervisor::Nobody,
            None => Supervisor::Runtime,
        }
    }

    /// Whether the container may be a task that Swarm has not confirmed, and could write through one of the
    /// copies that `is_chosen` selects. Such a task may have a successor.
    fn is_unconfirmed(
        &self,
        container: &LostContainer<'_>,
        supervisor: Supervisor,
        is_chosen: fn(&MountCopy<'_>) -> bool,
    ) -> bool {
        let may_be_task = match supervisor {
            Supervisor::Swarm(verdict) => !matches!(verdict, TaskVerdict::Wanted(_)),
            _ => container.is_of(RuntimeKind::Docker) && container.runtime.is_none(),
        };
        may_be_task && self.has_writable_copy(container, is_chosen)
    }

    fn has_writable_copy(
        &self,
        container: &LostContainer<'_>,
        is_chosen: fn(&MountCopy<'_>) -> bool,
    ) -> bool {
        let mut copies = container
            .views()
            .into_iter()
            .flat_map(|view| self.dead_copies(view));
        copies.any(|copy| is_chosen(&copy) && !copy.entry.has_option("ro"))
    }

    fn note_container_end(&self, container: &LostContainer<'_>, supervisor: Supervisor, how: &str) {
        // Swarm and the kubelet may start it on another node, and report what they cannot start. So the
        // daemon records no casualty, which it would try to start here.
        let is_orchestrated = matches!(supervisor, Supervisor::Swarm(_) | Supervisor::Kubelet);
        self.note_end(
            &container.name(),
            (!is_orchestrated).then_some(container.unit),
            how,
        );
    }

    /// Kills the stale writers and the unconfirmed tasks among the *followers*: the containers to which the
    /// kernel passes the next mount on by itself. The daemon calls this before it mounts.
    pub(crate) async fn kill_followers(&self, all: &[SeenProcess]) {
        let follows = |process: &SeenProcess| {
            let copies = self.dead_copies(&process.view);
            let earlier = self.rescue.earlier_access(&process.view);

            // A follower's copy may be gone already, because an unmount is passed on too. Then the survey at
            // the mount's end tells. Without one, a writer that has no copy must have been a follower.
            let has_lost_copy = process.is_stale_writer
                && earlier.map_or(copies.is_empty(), |earlier| earlier.follows_machine);
            has_lost_copy || copies.iter().any(MountCopy::follows_machine)
        };

        let containers = self.containers(all, follows).await;
        let supervisors = join_all(containers.iter().map(|container| self.supervisor(container))).await;
        for (container, supervisor) in containers.iter().zip(supervisors) {
            if container.is_stale_writer()
                || self.is_unconfirmed(container, supervisor, |copy| copy.follows_machine())
            {
                self.note_container_end(container, supervisor, "killing");
                self.kill(&container.members).await;
            }
        }
    }

    /// Repairs or ends each container that lacks the new mount. Returns the names of those that stay without
    /// it for now, or `None` if none lacked it.
    pub(crate) async fn repair_containers(
        &self,
        all: &[SeenProcess],
        new_device: u64,
        memory: &mut ScanMemory,
    ) -> Option<BTreeSet<String>> {
        let mut views = distinct_views(all.iter());

        // A container that started while nothing was mounted has bound the bare directory below the mount
        // point. It has no copy to replace, and needs a restart.
        let bare = views
            .first()
            .and_then(|machine| BareDirectory::below(&machine.table, new_device));
        let is_bare = |view: &MountView| bare.as_ref().is_some_and(|bare| bare.is_shown_in(&view.table));
        views.retain(|view| !self.dead_copies(view).is_empty() || self.needs_restart(view) || is_bare(view));
        let is_lost = |process: &SeenProcess| {
            process.hold.is_some() || views.iter().any(|view| view.process == process.view.process)
        };
        let containers = Some(self.containers(all, is_lost).await).filter(|lost| !lost.is_empty())?;

        // The questions about the other containers can take seconds while Swarm has no leader, so the stale
        // writers do not wait for them. Those questions still begin at once, because the end of the stale
        // writers will keep Docker busy.
        let (stale_writers, others): (Vec<_>, Vec<_>) = containers
            .iter()
            .partition(|container| container.is_stale_writer());
        let ask = async |container| (container, self.supervisor(container).await);
        let (mut lost, others) = tokio::join!(
            async {
                let questions: Vec<_> = stale_writers.into_iter().map(ask).collect();
                let stale_writers = join_all(questions).await;
                self.repair_group(stale_writers, &is_bare, new_device, memory)
                    .await
            },
            join_all(others.into_iter().map(ask).collect::<Vec<_>>())
        );
        lost.extend(self.repair_group(others, &is_bare, new_device, memory).await);
        Some(lost)
    }

    /// Repairs or ends the containers of `group`, one after the other. Returns the names of those that have
    /// not got the new mount.
    async fn repair_group(
        &self,
        group: Vec<(&LostContainer<'_>, Supervisor)>,
        is_bare: &(dyn Fn(&MountView) -> bool + Sync),
        new_device: u64,
        memory: &mut ScanMemory,
    ) -> BTreeSet<String> {
        let mut lost = BTreeSet::new();
        for (container, supervisor) in group {
            let repair = if container.views().into_iter().any(is_bare) {
                Repair::NeedsRestart
            } else {
                self.repair_container(container, supervisor, new_device, memory)
                    .await
            };
            match repair {
                Repair::Done => {
                    tracing::info!(container = container.name(), "gave a container the new mount")
                }
                Repair::Later => {}
                Repair::NeedsRestart => self.end_container(container, supervisor, ending, memory).await,
            }
            if repair != Repair::Done {
                lost.insert(container.name());
            }
        }
        lost
    }

    /// Tries to put the new mount in the place of a container's dead copies.
    async fn repair_container(
        &self,
        container: &LostContainer<'_>,
        supervisor: Supervisor,
        new_device: u64,
        memory: &mut ScanMemory,
    ) -> Repair {
        if container.members.iter().any(|member| member.hold.is_some()) {
            return Repair::NeedsRestart;
        }

        if self.is_unconfirmed(container, supervisor, |_| true) {
            let now = self.rescue.settings.clock.monotonic();
            let asked_at = *memory
                .asked_at
                .entry(container.members[0].stat.key)
                .or_insert(now);
            let may_wait = now < asked_at + CONFIRMATION_TIMEOUT
                && supervisor != Supervisor::Swarm(TaskVerdict::Unwanted);
            return if may_wait {
                Repair::Later
            } else {
                Repair::NeedsRestart
            };
        }

        // The helper can be sure of a replacement only if the declared mounts are known and all still there,
        // and the container has one mount table.
        match (&container.bundle, &container.views()[..]) {
            (Some(bundle), [view]) if !bundle.has_lost_inner_mount(&view.table) => {
                let replaced = self.replace(view, new_device, Some(container), None).await;
                match replaced.inspect_err(|error| memory.log_refusal(&container.name(), error)) {
                    Ok(()) => Repair::Done,
                    Err(HelperError::Silent(_)) => Repair::Later,
                    Err(HelperError::Refused(_)) => Repair::NeedsRestart,
                }
            }
            _ => Repair::NeedsRestart,
        }
    }

    async fn supervisor_after_restore(&self, container: &LostContainer<'_>) -> Supervisor {
        let supervisor = self.supervisor(container).await;
        let may_restart = container
            .details()
            .is_some_and(ContainerDetails::restarts_after_restore);
        if supervisor == Supervisor::Nobody && may_restart {
            Supervisor::Restore
        } else {
            supervisor
        }
    }

    /// Predicts what [`Self::end_after_restore`] would do, for the plan of a restore.
    pub(crate) async fn effect_of_restore(
        &self,
        container: &LostContainer<'_>,
        is_confined: bool,
    ) -> RestoreEffect {
        let supervisor = self.supervisor_after_restore(container).await;
        let is_killed = container.is_stale_writer() && !is_confined;
        let is_paused = container.details().is_some_and(ContainerDetails::is_paused);
        let is_spared = ending_after_restore(supervisor, Danger::None, false) == Ending::Spare;

        match (is_killed, is_spared) {
            (true, true) => RestoreEffect::End,
            (false, _) if is_spared || is_paused => RestoreEffect::Keep,
            _ => RestoreEffect::Restart,
        }
    }

    /// Ends a container that has a replaced file. `is_confined` says that it cannot reach the restored files
    /// ([`MountLoss::Source`]). A writer that can reach them is killed at once.
    pub(crate) async fn end_after_restore(
        &self,
        container: &LostContainer<'_>,
        is_confined: bool,
        memory: &mut ScanMemory,
    ) {
        let supervisor = self.supervisor_after_restore(container).await;
        if container.is_stale_writer() && !is_confined {
            self.note_container_end(container, supervisor, "killing");
            self.kill(&container.members).await;

            // A container without a restart policy still needs the restart below. The others are left to
            // their supervisors.
            if supervisor != Supervisor::Restore {
                return;
            }
        }
        self.end_container(container, supervisor, ending_after_restore, memory)
            .await;
    }

    /// Ends a container as `ending` decides. Later passes call this again while the container stops. They
    /// repeat no stop, but kill a pod's container whose grace period is over.
    async fn end_container(
        &self,
        container: &LostContainer<'_>,
        supervisor: Supervisor,
        ending: EndingRule,
        memory: &mut ScanMemory,
    ) {
        let now = self.rescue.settings.clock.monotonic();
        let first = container.members[0].stat.key;
        let details = container.details();
        let stopped_at = memory.stopped_at.get(&first).copied();
        let is_overdue =
            supervisor == Supervisor::Kubelet && stopped_at.is_some_and(|at| now >= at + POD_GRACE);
        let danger = if container.is_stale_writer() || is_overdue {
            Danger::StaleWriter
        } else if self.has_writable_copy(container, |_| true) {
            Danger::WritableCopy
        } else {
            Danger::None
        };

        // A paused container stays, because its next run would not be paused. So does one that a restart
        // would give the same mounts again.
        if details.is_some_and(ContainerDetails::is_paused) || !memory.may_gain_from_restart(first) {
            return;
        }

        let mount = &self.rescue.settings.mount_point;
        let saves_elsewhere = details.is_some_and(|details| details.saves_outside_of(mount));
        match ending(supervisor, danger, saves_elsewhere) {
            Ending::Kill => {
                self.note_container_end(container, supervisor, "killing");
                self.kill(&container.members).await;
            }
            Ending::Stop if supervisor == Supervisor::Systemd => {
                if let Some(service) = container.monitor.and_then(|monitor| monitor.unit.as_ref()) {
                    self.restart_service(service, first, memory).await;
                }
            }
            Ending::Stop if stopped_at.is_none() => {
                memory.stopped_at.insert(first, now);
                self.note_container_end(container, supervisor, "restarting");
                match &container.runtime {
                    Some((socket, _)) if supervisor != Supervisor::Kubelet => {
                        let after = match supervisor {
                            Supervisor::Runtime | Supervisor::Restore => AfterStop::Restart,
                            _ => AfterStop::Nothing,
                        };
                        self.rescue.begin_stop(socket, container.unit.key(), after);
                    }
                    // If this signal fails, a later pass still kills the container after its grace period.
                    _ => _ = self.ask(HelperRequest::Terminate(first)).await,
                }
            }
            Ending::Stop | Ending::Spare => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Ending::{Kill, Spare, Stop};
    use super::Supervisor::{Kubelet, Nobody, Runtime, Swarm, Systemd};
    use super::*;

    #[test]
    fn only_a_container_that_could_write_is_killed() {
        let wanted = |restart| Swarm(TaskVerdict::Wanted(restart));
        let dangers = [Danger::StaleWriter, Danger::WritableCopy, Danger::None];
        for (supervisor, only_on_tree, saving_elsewhere) in [
            (Runtime, [Kill, Stop, Stop], [Stop, Stop, Stop]),
            (Systemd, [Stop, Stop, Stop], [Stop, Stop, Stop]),
            (Nobody, [Spare, Spare, Spare], [Spare, Spare, Spare]),
            (Kubelet, [Kill, Kill, Stop], [Kill, Stop, Stop]),
            (
                Swarm(TaskVerdict::Unwanted),
                [Kill, Kill, Stop],
                [Kill, Stop, Stop],
            ),
            (
                wanted(TaskRestart::Always),
                [Kill, Stop, Stop],
                [Kill, Stop, Stop],
            ),
            (
                wanted(TaskRestart::OnFailure),
                [Kill, Kill, Kill],
                [Kill, Spare, Spare],
            ),
            (
                wanted(TaskRestart::Never),
                [Spare, Spare, Spare],
                [Spare, Spare, Spare],
            ),
        ] {
            let found = [false, true].map(|saves| dangers.map(|danger| ending(supervisor, danger, saves)));
            assert_eq!(found, [only_on_tree, saving_elsewhere], "{supervisor:?}");
        }
    }

    #[test]
    fn a_restore_spares_no_container_that_can_run_again() {
        let on_failure = Swarm(TaskVerdict::Wanted(TaskRestart::OnFailure));
        for danger in [Danger::StaleWriter, Danger::WritableCopy, Danger::None] {
            for saves_elsewhere in [false, true] {
                assert_eq!(ending_after_restore(on_failure, danger, saves_elsewhere), Kill);
                assert_eq!(
                    ending_after_restore(Supervisor::Restore, danger, saves_elsewhere),
                    Stop
                );
            }
        }
    }
}
