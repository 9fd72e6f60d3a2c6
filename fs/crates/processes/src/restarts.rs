//! Starts the containers and services that are down because a mount has ended. This is step 4 of the rescue.
//!
//! **Problem.** Most supervisors start their applications again by themselves. But Docker gives up after one
//! failed start, and systemd needs `Restart=`. Yet the daemon must not start what a person has stopped, or
//! repeat a job.
//!
//! **Method.** One loop calls [`ApplicationRescue::restart_round`] as long as the mount lives. It keeps a
//! list of *casualties*: the applications that the daemon has ended, and those with evidence that they have
//! failed on the mount. Each round asks systemd and the runtimes about them, and [`next_step`] decides. The
//! evidence is:
//!
//! - For a container: a restart policy, and the error of a failed start. Podman notes no such error, so the
//!   daemon starts none of its containers.
//! - For a service: it used the filesystem, and has failed during the *outage*. That lasts from the last
//!   moment of the old mount until 30 seconds after the new one, or after the last application that the
//!   daemon has ended.
//!
//! Invariants:
//!
//! - A casualty gets one start for each end of a mount, with up to [`STARTS_MAX`] attempts.
//! - A job gets none. The one exception is a container whose restart by the daemon has failed.
//! - `status` reports a casualty until it runs.
//!
//! A container that shares the network of a restarted container restarts after it.

use std::collections::{BTreeMap, BTreeSet};

use bramble_base::process::process_ids;
use bramble_base::task;
use bramble_swarm::{Container, Docker as _, DockerSocket, LastRun, RunPhase, StartObstacle, SwarmState};

use crate::processes::ProcessStat;
use crate::record::{Casualty, MountRecord, Outage};
use crate::rescue::ApplicationRescue;
use crate::runtimes::briefly;
use crate::services;
use crate::supervised::Supervised;

/// Attempts to start an application. One that succeeds is the last.
const STARTS_MAX: u32 = 3;

/// What follows the stop of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterStop {
    /// Its runtime starts it again.
    Restart,
    /// The daemon asks for no start, as for a task that Swarm replaces.
    Nothing,
}

impl Casualty {
    pub(crate) fn new(application: Supervised, ended_ms: i64) -> Self {
        Self {
            application,
            ended_ms,
            starts_left: STARTS_MAX,
            was_ended: false,
        }
    }
}

impl MountRecord {
    /// Gives each casualty all its attempts again, before a new mount. An application stays a casualty until
    /// its outage is over, and the next mount can end before that: a loose cable can fence a node several
    /// times in a minute.
    pub(crate) fn renew_starts(&mut self) {
        for casualty in self.casualties.values_mut() {
            casualty.starts_left = STARTS_MAX;
        }
    }
}

/// What a round does about one casualty.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextStep {
    /// It is no casualty any more.
    Forget,
    /// It runs, but can still fail from the outage.
    Watch,
    Start,
    /// It does not run, and the daemon does not start it now. `status` reports it.
    Report,
}

fn next_step(casualty: &Casualty, run: &LastRun, is_outage_over: bool) -> NextStep {
    let has_returned = run.started_ms > casualty.ended_ms;

    // A container counts as failed only if its start has failed. If the daemon has ended it, that start was
    // the daemon's own restart, which may have lacked a shared network. So it gets another one, even as a
    // job.
    let is_restarted = casualty.was_ended && matches!(casualty.application, Supervised::Container(_));
    let may_start = (!run.is_job || is_restarted) && casualty.starts_left > 0;

    match run.phase {
        RunPhase::Running if is_outage_over && has_returned => NextStep::Forget,
        // The outage goes on, or this is still the old run, which is on its way down.
        RunPhase::Running => NextStep::Watch,
        RunPhase::Down if run.has_failed && may_start => NextStep::Start,
        // It has run again, and has then finished or was stopped by a person.
        RunPhase::Down if has_returned && !run.has_failed => NextStep::Forget,
        RunPhase::Down | RunPhase::Changing => NextStep::Report,
    }
}

fn has_failed_in_outage(record: &MountRecord, run: &LastRun) -> bool {
    let is_within = |outage: Outage| (outage.from_ms..=outage.until_ms).contains(&run.ended_ms);
    run.has_failed && !run.is_job && record.outage.is_some_and(is_within)
}

/// Whether a container still has the network namespace of an earlier run of its `provider`, the container
/// whose network it shares. `casualty` is the record of the container itself.
fn has_old_network(run: &LastRun, casualty: Option<&Casualty>, provider: &LastRun) -> bool {
    // Never restart it twice at once. Each restart would take the other one's stop for that of a person, and
    // leave the container stopped.
    let is_restarting = casualty.is_some_and(|casualty| run.started_ms <= casualty.ended_ms);
    run.phase == RunPhase::Running
        && provider.phase == RunPhase::Running
        && run.started_ms < provider.started_ms
        && !is_restarting
}

/// A container or a service, as its supervisor describes it in this round.
struct ObservedApplication {
    application: Supervised,
    run: LastRun,
    /// It has failed for lack of the filesystem.
    has_evidence: bool,
    /// `None` for a service.
    runtime: Option<DockerSocket>,
}

impl ObservedApplication {
    /// Returns whether the supervisor has accepted the start.
    async fn start(&self, name: &str) -> bool {
        tracing::warn!(program = name, "starting a program that has ended with the mount");
        let key = self.application.key();
        let started = match &self.runtime {
            Some(runtime) => runtime.start_container(key).await.map_err(std::io::Error::other),
            None => services::start(key).await,
        };
        started
            .inspect_err(|error| tracing::error!(program = name, %error, "cannot start a program"))
            .is_ok()
    }
}

/// By the name of the container or of the service.
type ObservedApplications = BTreeMap<String, ObservedApplication>;

/// The ids of the stopped containers in which the last round has found no evidence. Those that do not use the
/// filesystem are not inspected again, because only a start of Docker could change their state.
pub(crate) type LeftAlone = BTreeSet<String>;

impl ApplicationRescue {
    /// Observes the applications, updates the casualties, and starts those that need it.
    pub(crate) async fn restart_round(&self, left_alone: &mut LeftAlone) {
        self.forget_returned_processes().await;

        // Observe without the record's lock. `record` is a copy from before the questions, and `now` below is
        // the record after them.
        let record = self.record.lock().clone();
        let is_outage_over = !self.is_in_outage();
        let services = self.observe_services(&record).await;
        let has_systemd_answered = services.is_some();
        let mut observed = services.unwrap_or_default();
        let mut still_alone = LeftAlone::new();
        let mut is_docker_silent = false;
        for runtime in self.running_runtimes() {
            // Podman's silence costs nothing, because its containers never have evidence.
            let is_docker = self
                .settings
                .docker
                .as_ref()
                .is_some_and(|docker| docker.path() == runtime.path());
            let answer = self
                .observe_containers(runtime, &record, (left_alone, &mut still_alone), &mut observed)
                .await;
            is_docker_silent |= is_docker && answer.is_none();
        }
        *left_alone = still_alone;

        let mut starts = Vec::new();
        self.change_record(|now| {
            // Forget a casualty that its supervisor no longer lists, unless the daemon has ended it.
            now.casualties.retain(|name, casualty| {
                let is_unknown = match casualty.application {
                    Supervised::Container(_) => is_docker_silent,
                    Supervised::Service(_) => !has_systemd_answered,
                };
                casualty.was_ended || is_unknown || observed.contains_key(name)
            });

            let mut running = BTreeSet::new();
            for (name, seen) in &observed {
                // If the daemon has ended the application again meanwhile, the observation is out of date.
                let known = record.casualties.get(name);
                if now.casualties.get(name) != known {
                    continue;
                }
                let new = seen
                    .has_evidence
                    .then(|| Casualty::new(seen.application.clone(), seen.run.ended_ms));

                let Some(mut casualty) = known.cloned().or(new) else {
                    continue;
                };

                let step = next_step(&casualty, &seen.run, is_outage_over);

                // It has returned. Note that with an end at the time 0, because systemd forgets the times of
                // a unit if a person stops it next.
                if step == NextStep::Watch && seen.run.started_ms > casualty.ended_ms {
                    casualty.ended_ms = 0;
                    casualty.was_ended = false;
                }
                now.casualties.insert(name.clone(), casualty);
                match step {
                    NextStep::Forget => _ = now.casualties.remove(name),
                    NextStep::Watch => _ = running.insert(name),
                    NextStep::Start => starts.push((name, seen)),
                    NextStep::Report => {}
                }
            }

            // Tell `status` now, because the starts run one after the other, and can take long.
            *self.settings.shown.down.lock() = now
                .down()
                .filter(|name| !running.contains(name))
                .cloned()
                .collect();

            // The outage is evidence, so it stays until both supervisors have told what has failed in it.
            if has_systemd_answered && !is_docker_silent && is_outage_over && now.outage == record.outage {
                now.outage = None;
            }
        });

        for (name, seen) in starts {
            // This call answers only with a quorum. Without one, the attempt would be wasted.
            if (self.settings.exclusive_volumes)().await.is_none() {
                return;
            }
            let is_started = seen.start(name).await;
            self.change_record(|now| {
                if let Some(casualty) = now.casualties.get_mut(name) {
                    casualty.starts_left = if is_started {
                        0
                    } else {
                        casualty.starts_left.saturating_sub(1)
                    };
                }
            });
        }
    }

    /// Stops reporting a killed application without a supervisor once a newer process has the same command
    /// line.
    async fn forget_returned_processes(&self) {
        if self.record.lock().killed.is_empty() {
            return;
        }

        let commands = tokio::task::spawn_blocking(|| {
            let keys = process_ids().filter_map(ProcessStat::read).map(|stat| stat.key);
            keys.map(|key| (key.command_sum(), key.start_ticks))
                .collect::<Vec<_>>()
        });
        let commands = commands.await.unwrap_or_default();
        self.change_record(|record| {
            record.killed.retain(|sum, killed| {
                !commands
                    .iter()
                    .any(|(other, start_ticks)| other == sum && *start_ticks > killed.newest_start_ticks)
            });
        });
    }

    /// Asks systemd about the services among the casualties, and during an outage about all that are down.
    /// `None` if systemd does not answer.
    async fn observe_services(&self, record: &MountRecord) -> Option<ObservedApplications> {
        let mut units: Vec<&str> = Vec::new();
        if self.settings.includes_machine {
            for casualty in record.casualties.values() {
                if let Supervised::Service(unit) = &casualty.application {
                    units.push(unit);
                }
            }
            if record.outage.is_some() {
                units.push("*.service");
            }
        }

        let states = services::states(&units, self.now_ms()).await.ok()?;
        let observed = states.into_iter().map(|(name, state)| {
            // Docker and Bramble's own services come after the daemon only because Bramble's unit files say
            // so. That is no sign that they use the tree.
            let is_own = name.starts_with("bramble") || name == "docker.service";
            let uses_tree = record.users.contains(&name) || state.follows_daemon;
            let seen = ObservedApplication {
                application: Supervised::Service(name.clone()),
                run: state.run,
                has_evidence: has_failed_in_outage(record, &state.run) && uses_tree && !is_own,
                runtime: None,
            };
            (name, seen)
        });
        Some(observed.collect())
    }

    /// Restarts a container that has lost its network, because the container that provides it is a casualty
    /// and has restarted. Returns `Some` if it has begun that restart.
    async fn renew_network(
        &self,
        runtime: &DockerSocket,
        container: &Container,
        all: &[Container],
    ) -> Option<()> {
        let provider = container.network_provider(all)?;
        if !container.is_active() || !self.record.lock().casualties.contains_key(&provider.name()) {
            return None;
        }

        let details = briefly(runtime.inspect_container(&container.id)).await?.ok()?;
        let provider_run = briefly(runtime.inspect_container(&provider.id))
            .await?
            .ok()?
            .last_run();
        let casualty = self.record.lock().casualties.get(&container.name()).cloned();
        if !details.restarts_after_restore()
            || !has_old_network(&details.last_run(), casualty.as_ref(), &provider_run)
        {
            return None;
        }

        let casualty = Casualty {
            was_ended: true,
            ..Casualty::new(Supervised::Container(container.id.clone()), self.now_ms())
        };
        self.change_record(|record| _ = record.casualties.insert(container.name(), casualty));
        tracing::warn!(
            program = container.name(),
            "restarting a container that has lost its network"
        );

        self.begin_stop(runtime, &container.id, AfterStop::Restart);
        Some(())
    }

    /// Stops a container in a background task, because the runtime answers only after the container's grace
    /// period.
    pub(crate) fn begin_stop(&self, runtime: &DockerSocket, id: &str, after: AfterStop) {
        let runtime = runtime.clone();
        let id = id.to_owned();
        let now_ms = self.now_ms();
        task::spawn(async move {
            let stopped = match after {
                AfterStop::Restart => runtime.restart_container(&id, now_ms).await,
                AfterStop::Nothing => runtime.stop_container(&id).await,
            };
            if let Err(error) = stopped {
                tracing::warn!(id, %error, "the restart of a container has not ended well yet");
            }
        });
    }

    /// Adds the casualties and the stopped containers of one runtime to `observed`, except for those that
    /// cannot start yet. `left_alone` is from the last round, and `still_alone` is for the next. `None` if
    /// the runtime does not answer.
    async fn observe_containers(
        &self,
        runtime: DockerSocket,
        record: &MountRecord,
        (left_alone, still_alone): (&LeftAlone, &mut LeftAlone),
        observed: &mut ObservedApplications,
    ) -> Option<()> {
        let mount = &self.settings.mount_point;
        let containers = briefly(runtime.list_containers()).await?.ok()?;
        for container in &containers {
            self.renew_network(&runtime, container, &containers).await;
        }

        // Skip Swarm's tasks. Swarm replaces them, and `status` reports their services.
        for container in containers.iter().filter(|container| !container.is_task()) {
            let is_known = record.casualties.contains_key(&container.name());
            if !is_known && container.is_active() {
                continue;
            }
            if !is_known && left_alone.contains(&container.id) && !container.uses_filesystem(mount) {
                still_alone.insert(container.id.clone());
                continue;
            }

            let Ok(details) = briefly(runtime.inspect_container(&container.id)).await? else {
                continue;
            };

            // The error of a dead bind mount does not name the tree. So during an outage, any failed start of
            // a container with a mount counts as evidence.
            let obstacle = details.start_obstacle(mount);
            let run = details.last_run();
            let has_evidence = obstacle.is_some()
                || has_failed_in_outage(record, &run) && container.usable_mounts().count() > 0;

            // Waste no attempt. Docker starts no container while the provider of its network is down, and
            // attaches none to a network of Swarm while Swarm does not work.
            let mut may_start = container
                .network_provider(&containers)
                .is_none_or(Container::is_active);
            if obstacle == Some(StartObstacle::SwarmNetwork) {
                let own = briefly(runtime.own()).await?.ok()?;
                may_start = own.state == SwarmState::Active && own.error.is_empty();
            }

            if !has_evidence {
                still_alone.insert(container.id.clone());
            }
            let seen = ObservedApplication {
                application: Supervised::Container(container.id.clone()),
                run,
                has_evidence,
                runtime: Some(runtime.clone()),
            };
            if may_start {
                observed.insert(container.name(), seen);
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests;
