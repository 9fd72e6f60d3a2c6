//! One pass over all processes: ends the holders of dead mounts, and replaces the dead copies.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bramble_swarm::{ContainerDetails, TaskVerdict};
use futures::future::join_all;
use parking_lot::Mutex;
use raftstore::clock::Moment;

use crate::copies::{DeadCopy, dead_copies};
use crate::ending::{EndingRules, is_protected};
use crate::helper::{Helper, HelperError, HelperRequest, Replacement};
use crate::owner::Supervised;
use crate::processes::{self, DeadView, SeenProcess};
use crate::record::{Casualty, RecordedMount};
use crate::report::listed;
use crate::rescue::ProgramRescue;
use crate::runtimes::{Bundle, RuntimeKind, briefly};
use crate::{pods, services};

/// A process can fork between the scan and the signal, and needs a moment to end.
const ENDING_ROUNDS_MAX: u32 = 50;
const ENDING_INTERVAL: Duration = Duration::from_millis(20);
/// A task ends if Swarm has not confirmed it after this time.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
const SHORT_ID_CHARS: usize = 12;

/// What the passes of one daemon remember.
#[derive(Default)]
pub(crate) struct SweepMemory {
    /// When Swarm was first asked about the task of a container.
    asked_at: BTreeMap<String, Moment>,
    /// When the machine's own mounts were replaced. A container that has started later gains nothing from a restart.
    machine_repaired_at: Option<Moment>,
    logged_refusals: BTreeSet<String>,
    /// The time of a new mount, until no container from before it has the bare mount point.
    pub(crate) mounted_at: Option<Moment>,
}

pub(crate) struct Sweep<'a> {
    pub(crate) rescue: &'a ProgramRescue,
    dead: Vec<RecordedMount>,
    helper: Arc<Mutex<Helper>>,
}

/// A container with dead copies.
struct LostContainer<'p> {
    id: &'p str,
    members: Vec<&'p SeenProcess>,
    bundle: Option<Bundle>,
    /// `None` unless Docker has answered.
    details: Option<ContainerDetails>,
}

impl LostContainer<'_> {
    fn views(&self) -> Vec<&DeadView> {
        distinct_views(self.members.iter().copied())
    }

    fn is_of(&self, runtime: RuntimeKind) -> bool {
        self.bundle
            .as_ref()
            .is_some_and(|bundle| bundle.runtime == runtime)
    }

    /// Whether it runs again after its end.
    fn is_restartable(&self) -> bool {
        let returns = |details: &ContainerDetails| details.task_id().is_some() || !details.last_run().is_job;
        self.details.as_ref().is_some_and(returns) || self.pod().is_some()
    }

    fn pod(&self) -> Option<&String> {
        self.bundle.as_ref()?.pod.as_ref()
    }

    fn name(&self) -> String {
        let of_docker = self.details.as_ref().map(ContainerDetails::name);
        of_docker
            .or(self.pod().cloned())
            .unwrap_or_else(|| short_id(self.id).to_owned())
    }
}

fn short_id(id: &str) -> &str {
    id.get(..SHORT_ID_CHARS).unwrap_or(id)
}

fn is_in_container(process: &SeenProcess) -> bool {
    matches!(process.owner, Some(Supervised::Container(_)))
}

fn distinct_views<'p>(processes: impl Iterator<Item = &'p SeenProcess>) -> Vec<&'p DeadView> {
    let views = processes.filter_map(|process| process.view.as_deref());
    // The machine comes first, because the kernel passes its mounts on to most services.
    let sorted = BTreeMap::from_iter(views.map(|view| ((!view.is_of_machine, view.process), view)));
    sorted.into_values().collect()
}

impl<'a> Sweep<'a> {
    pub(crate) fn new(rescue: &'a ProgramRescue, dead: Vec<RecordedMount>) -> Self {
        Self {
            rescue,
            dead,
            helper: Arc::default(),
        }
    }

    fn devices(&self) -> Vec<u64> {
        self.dead.iter().map(|mount| mount.device).collect()
    }

    async fn ask(&self, request: HelperRequest) -> Result<(), HelperError> {
        let helper = Arc::clone(&self.helper);
        let answer = tokio::task::spawn_blocking(move || helper.lock().ask(&request)).await;
        answer.map_err(std::io::Error::other)?
    }

    /// Returns the processes that remain.
    pub(crate) async fn end_holders(&self) -> Vec<SeenProcess> {
        let (mut names, mut rounds) = (BTreeSet::new(), 0);
        let remaining = loop {
            let dead = self.dead.clone();
            let all = tokio::task::spawn_blocking(move || processes::scan(&dead))
                .await
                .unwrap_or_default();
            let holders = all
                .iter()
                .filter(|process| process.hold.is_some() && !is_in_container(process));
            let units = holders.filter_map(|process| process.owner.clone()).collect();
            let rules = EndingRules {
                includes_machine: self.rescue.settings.includes_machine,
                loose_services: &services::loose_among(units).await,
            };
            let victims = rules.choose(&all);
            let is_member = |process: &&SeenProcess| {
                process
                    .owner
                    .as_ref()
                    .is_some_and(|own| victims.programs.contains(own))
            };
            let doomed = Vec::from_iter(
                all.iter()
                    .filter(is_member)
                    .chain(victims.processes.iter().copied()),
            );
            rounds += 1;
            if doomed.is_empty() || rounds > ENDING_ROUNDS_MAX || !self.end(&victims.programs, &doomed).await
            {
                break all;
            }
            let holders = doomed.into_iter().filter(|process| process.hold.is_some());
            names.extend(holders.map(|process| match &process.owner {
                Some(Supervised::Container(id)) => format!("the container {}", short_id(id)),
                Some(service) if victims.programs.contains(service) => service.key().to_owned(),
                _ => process.describe(),
            }));
            tokio::time::sleep(ENDING_INTERVAL).await;
        };
        if let Some(programs) = listed(&names) {
            tracing::warn!(programs, "ended the programs that had files on the dead mount");
            (self.rescue.settings.report)(&format!(
                "ended the programs that had files on its dead mount: {programs}"
            ));
        }
        remaining
    }

    /// Ends `processes` at once, and notes that `programs` must run again. Returns whether that has worked.
    pub(crate) async fn end(&self, programs: &BTreeSet<&Supervised>, processes: &[&SeenProcess]) -> bool {
        self.rescue.extend_outage();
        let now_ms = self.rescue.now_ms();
        self.rescue.change_record(|record| {
            for program in programs {
                record.casualties.insert(
                    program.key().to_owned(),
                    Casualty::new((*program).clone(), now_ms),
                );
            }
        });
        let ended = self.ask(HelperRequest::End(
            processes.iter().map(|process| process.stat.key).collect(),
        ));
        let failed = |error: &HelperError| tracing::error!(%error, "cannot end the programs of a dead mount");
        ended.await.inspect_err(failed).is_ok()
    }

    async fn end_container(&self, container: &LostContainer<'_>, reason: &str) {
        tracing::warn!(
            container = container.name(),
            reason,
            "ending a container that has lost the filesystem"
        );
        self.end(
            &[&Supervised::Container(container.id.into())].into(),
            &container.members,
        )
        .await;
    }

    /// Asks the runtimes about each container of which a view fulfils `is_wanted`.
    async fn containers<'p>(
        &self,
        all: &'p [SeenProcess],
        is_wanted: impl Fn(&DeadView) -> bool,
    ) -> Vec<LostContainer<'p>> {
        let owners = all
            .iter()
            .filter(|process| process.hold.is_some() || process.view.is_some());
        let owners = BTreeSet::from_iter(
            owners
                .filter(|process| is_in_container(process))
                .map(|process| &process.owner),
        );
        let lost = owners.into_iter().flatten().filter_map(|owner| {
            let members = Vec::from_iter(all.iter().filter(|process| process.owner.as_ref() == Some(owner)));
            let is_outside = |id: &u32| members.iter().all(|member| member.stat.key.id != *id);
            let mut monitors = members
                .iter()
                .map(|member| member.stat.parent_id)
                .filter(is_outside);
            let container = LostContainer {
                id: owner.key(),
                bundle: monitors.find_map(|monitor| Bundle::of(owner.key(), monitor)),
                members,
                details: None,
            };
            let views = container.views();
            (views.is_empty() || views.into_iter().any(&is_wanted)).then_some(container)
        });
        let inspected = Vec::from_iter(lost).into_iter().map(async |mut container| {
            if let Some(runtime) = container
                .bundle
                .as_ref()
                .and_then(|bundle| self.rescue.socket_of(bundle.runtime))
            {
                container.details = briefly(runtime.inspect_container(container.id))
                    .await
                    .and_then(Result::ok);
            }
            container
        });
        join_all(Vec::from_iter(inspected)).await
    }

    /// The kernel passes the next mount on to some containers by itself, and with the options of the machine. So such a
    /// container ends before that mount if it is a task of Swarm, or if its copy is read-only.
    pub(crate) async fn end_followers(&self, all: &[SeenProcess]) {
        let devices = self.devices();
        let following = |view| {
            dead_copies(view, &devices)
                .into_iter()
                .filter(|copy| copy.follows_machine)
        };
        let follows = |view: &DeadView| {
            dead_copies(&view.table, &devices)
                .iter()
                .any(|copy| copy.follows_machine)
        };
        let containers = self.containers(all, follows).await;
        for container in &containers {
            let is_task = container
                .details
                .as_ref()
                .is_none_or(|details| details.task_id().is_some());
            let mut copies = container
                .views()
                .into_iter()
                .flat_map(|view| following(&view.table));
            if (container.is_of(RuntimeKind::Docker) && is_task)
                || copies.any(|copy| copy.entry.has_option("ro"))
            {
                self.end_container(container, "the kernel would pass the new mount on to it")
                    .await;
            }
        }
    }

    async fn replace(
        &self,
        view: &DeadView,
        new_device: u64,
        container: Option<&LostContainer<'_>>,
    ) -> Result<(), HelperError> {
        let members = container.iter().flat_map(|container| &container.members);
        let bundle = container.and_then(|container| container.bundle.as_ref());
        let exclusive = (self.rescue.settings.exclusive_volumes)().await;
        let exclusive = exclusive.ok_or_else(|| std::io::Error::other("the node has no quorum"))?;
        // Another node may have used the volume meanwhile. A container would go on with what it has read before that.
        let withheld = exclusive
            .into_iter()
            .filter(|(_, is_owned)| container.is_some() || !is_owned);
        self.ask(HelperRequest::Replace(Replacement {
            process: view.process,
            paused: members.map(|member| member.stat.key).collect(),
            dead_devices: self.devices(),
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
        let outside = || all.iter().filter(|process| !is_in_container(process));
        let holders = outside().filter(|process| process.hold.is_some());
        // systemd and the runtimes watch and open files for others, and go on without them.
        let holders = holders.filter(|process| !is_protected(process));
        let mut others = BTreeSet::from_iter(holders.map(SeenProcess::describe));
        let views = distinct_views(outside());
        for view in &views {
            if let Err(error) = self.replace(view, new_device, None).await {
                if memory.logged_refusals.insert(error.to_string()) {
                    tracing::warn!(process = view.process.id, %error, "cannot replace a dead mount");
                }
                others.extend(self.describe_copies(view, all));
            }
        }
        let now = self.rescue.settings.clock.monotonic();
        memory.machine_repaired_at.get_or_insert(now);

        let containers = self.containers(all, |_| true).await;
        let verdicts = join_all(containers.iter().map(|container| self.verdict(container))).await;
        memory
            .asked_at
            .retain(|id, _| containers.iter().any(|container| container.id == id));
        let mut lost = BTreeSet::new();
        for (container, verdict) in containers.iter().zip(verdicts) {
            let is_repaired = match verdict {
                Some(TaskVerdict::Wanted) => self.repair_container(container, new_device, memory).await,
                Some(TaskVerdict::Undecided)
                    if now
                        < *memory.asked_at.entry(container.id.into()).or_insert(now)
                            + CONFIRMATION_TIMEOUT =>
                {
                    false
                }
                Some(_) => {
                    self.end_container(container, "Swarm does not confirm its task")
                        .await;
                    true
                }
                None => false,
            };
            lost.extend((!is_repaired).then(|| container.name()));
        }
        if let Some(mounted_at) = memory.mounted_at {
            let jobs = self.end_bare_containers(mounted_at).await;
            memory
                .mounted_at
                .take_if(|_| jobs.as_ref().is_some_and(BTreeSet::is_empty));
            lost.extend(jobs.into_iter().flatten());
        }
        let has_lost =
            !(others.is_empty() && views.is_empty() && containers.is_empty() && memory.mounted_at.is_none());
        *self.rescue.settings.shown.others.lock() = others;
        *self.rescue.settings.shown.containers.lock() = lost;
        has_lost
    }

    /// A program can write later without an open file now, as Redis does at its stop. So a task gets the new mount only if
    /// Swarm still wants it. `None` while Docker does not say whether the container is a task.
    async fn verdict(&self, container: &LostContainer<'_>) -> Option<TaskVerdict> {
        if !container.is_of(RuntimeKind::Docker) {
            return Some(TaskVerdict::Wanted);
        }
        let Some(task) = container.details.as_ref()?.task_id() else {
            return Some(TaskVerdict::Wanted);
        };
        Some(
            match briefly(self.rescue.socket_of(RuntimeKind::Docker)?.judge_task(task)).await {
                // A worker cannot ask Swarm.
                Some(answer) => answer.unwrap_or(TaskVerdict::Unwanted),
                None => TaskVerdict::Undecided,
            },
        )
    }

    /// Ends the container if only a new start can give it its mounts. Returns false if it stays without them.
    async fn repair_container(
        &self,
        container: &LostContainer<'_>,
        new_device: u64,
        memory: &mut SweepMemory,
    ) -> bool {
        let reason = match (&container.bundle, &container.views()[..]) {
            (None, _) => "its runtime is unknown".to_owned(),
            (Some(bundle), _) if bundle.has_inner_mounts() => "it has a mount within another one".to_owned(),
            (_, [view]) => match self.replace(view, new_device, Some(container)).await {
                Ok(()) => {
                    tracing::info!(container = container.name(), "gave a container the new mount");
                    return container.members.iter().all(|member| member.hold.is_none());
                }
                Err(HelperError::Refused(reason)) => reason,
                Err(error) => {
                    tracing::warn!(container = container.name(), %error, "cannot replace a dead mount");
                    return false;
                }
            },
            _ => "its processes have different mounts".to_owned(),
        };
        let started = container
            .members
            .iter()
            .map(|member| member.stat.key.started_at())
            .min();
        if container.is_restartable() && started <= memory.machine_repaired_at {
            self.end_container(container, &reason).await;
            return true;
        }
        if memory.logged_refusals.insert(reason.clone()) {
            tracing::warn!(
                container = container.name(),
                reason,
                "cannot replace a dead mount"
            );
        }
        false
    }

    fn describe_copies(&self, view: &DeadView, all: &[SeenProcess]) -> Vec<String> {
        let user = all
            .iter()
            .find(|process| process.stat.key == view.process && !view.is_of_machine);
        let user = user.map_or_else(String::new, |process| format!(" of {}", process.describe()));
        let copies = dead_copies(&view.table, &self.devices());
        let describe = |copy: &DeadCopy<'_>| {
            let pod = pods::owning(Path::new(copy.entry.escaped_point));
            pod.unwrap_or_else(|| format!("the mount {}{user}", copy.entry.escaped_point))
        };
        copies.iter().map(describe).collect()
    }
}
