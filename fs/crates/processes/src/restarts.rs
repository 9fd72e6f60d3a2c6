//! The one loop that starts applications.
//!
//! A container or a service gets one start for each end of a mount, if the daemon has ended it, or if it has failed on the
//! mount. A job, a container without a restart policy, and an application that a person has stopped get none. `status` reports each
//! until it runs. A container that shares the network of such a container restarts after it.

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
    /// An application stays a casualty until its outage is over, and the next mount can end before that.
    pub(crate) fn renew_starts(&mut self) {
        for casualty in self.casualties.values_mut() {
            casualty.starts_left = STARTS_MAX;
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextStep {
    Forget,
    /// It runs, but can still fail from the outage.
    Watch,
    Start,
    Report,
}

fn next_step(casualty: &Casualty, run: &LastRun, is_outage_over: bool) -> NextStep {
    let has_returned = run.started_ms > casualty.ended_ms;
    // A container fails only at its start. So the daemon's own restart has failed, for example for lack of a shared network.
    let is_restarted = casualty.was_ended && matches!(casualty.application, Supervised::Container(_));
    let may_start = (!run.is_job || is_restarted) && casualty.starts_left > 0;
    match run.phase {
        RunPhase::Running if is_outage_over && has_returned => NextStep::Forget,
        // It may also be on its way down.
        RunPhase::Running => NextStep::Watch,
        RunPhase::Down if run.has_failed && may_start => NextStep::Start,
        // It has finished, or a person has stopped it.
        RunPhase::Down if has_returned && !run.has_failed => NextStep::Forget,
        RunPhase::Down | RunPhase::Changing => NextStep::Report,
    }
}

fn has_failed_in_outage(record: &MountRecord, run: &LastRun) -> bool {
    let is_within = |outage: Outage| (outage.from_ms..=outage.until_ms).contains(&run.ended_ms);
    run.has_failed && !run.is_job && record.outage.is_some_and(is_within)
}

/// Whether a container has the network namespace of an earlier run of its network's provider. `casualty` is its own record.
fn has_old_network(run: &LastRun, casualty: Option<&Casualty>, provider: &LastRun) -> bool {
    // Two restarts at once would look like a person's stop.
    let is_restarting = casualty.is_some_and(|casualty| run.started_ms <= casualty.ended_ms);
    run.phase == RunPhase::Running
        && provider.phase == RunPhase::Running
        && run.started_ms < provider.started_ms
        && !is_restarting
}

struct ObservedApplication {
    application: Supervised,
    run: LastRun,
    /// It has failed for lack of the filesystem.
    has_evidence: bool,
    /// `None` for a service.
    runtime: Option<DockerSocket>,
}

impl ObservedApplication {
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

type ObservedApplications = BTreeMap<String, ObservedApplication>;

/// The ids of the stopped containers that need no help. For one without files, only a start of Docker changes that.
pub(crate) type LeftAlone = BTreeSet<String>;

impl ApplicationRescue {
    pub(crate) async fn restart_round(&self, left_alone: &mut LeftAlone) {
        self.forget_returned_processes().await;
        let record = self.record.lock().clone();
        let is_outage_over = !self.is_in_outage();
        let services = self.observe_services(&record).await;
        let is_complete = services.is_some();
        let (mut observed, mut still_alone) = (services.unwrap_or_default(), LeftAlone::new());
        for runtime in self.running_runtimes() {
            self.observe_containers(runtime, &record, (left_alone, &mut still_alone), &mut observed)
                .await;
        }
        *left_alone = still_alone;
        let mut starts = Vec::new();
        self.change_record(|now| {
            now.casualties
                .retain(|name, casualty| casualty.was_ended || !is_complete || observed.contains_key(name));
            let mut running = BTreeSet::new();
            for (name, seen) in &observed {
                let known = record.casualties.get(name);
                let new = seen
                    .has_evidence
                    .then(|| Casualty::new(seen.application.clone(), seen.run.ended_ms));
                // The daemon may have ended the application again meanwhile.
                let Some(mut casualty) = known
                    .cloned()
                    .or(new)
                    .filter(|_| now.casualties.get(name) == known)
                else {
                    continue;
                };
                let step = next_step(&casualty, &seen.run, is_outage_over);
                // systemd forgets the times of a unit that a person stops next.
                if step == NextStep::Watch && seen.run.started_ms > casualty.ended_ms {
                    (casualty.ended_ms, casualty.was_ended) = (0, false);
                }
                now.casualties.insert(name.clone(), casualty);
                match step {
                    NextStep::Forget => _ = now.casualties.remove(name),
                    NextStep::Watch => _ = running.insert(name),
                    NextStep::Start => starts.push((name, seen)),
                    NextStep::Report => {}
                }
            }
            // The starts take turns, so `status` gets the names first.
            *self.settings.shown.down.lock() = now
                .down()
                .filter(|name| !running.contains(name))
                .cloned()
                .collect();
            if is_complete && is_outage_over && now.outage == record.outage {
                now.outage = None;
            }
        });
        for (name, seen) in starts {
            // Without a quorum, the attempt would be wasted.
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

    async fn forget_returned_processes(&self) {
        if self.record.lock().killed.is_empty() {
            return;
        }
        let commands = tokio::task::spawn_blocking(|| {
            let keys = process_ids().filter_map(ProcessStat::read).map(|stat| stat.key);
            Vec::from_iter(keys.map(|key| (key.command_sum(), key.start_ticks)))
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

    /// The casualties, and during an outage all that are down. `None` if systemd does not answer.
    async fn observe_services(&self, record: &MountRecord) -> Option<ObservedApplications> {
        let applications = record.casualties.values().map(|known| &known.application);
        let units = applications
            .filter(|application| matches!(application, Supervised::Service(_)))
            .map(Supervised::key);
        let units = units.chain(record.outage.map(|_| "*.service"));
        let units = Vec::from_iter(units.filter(|_| self.settings.includes_machine));
        let states = services::states(&units, self.now_ms()).await.ok()?;
        let observed = states.into_iter().map(|(name, state)| {
            // Bramble's own units have put these behind the daemon.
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

    /// Restarts a container that has lost its network, because the daemon has ended the container that owns it.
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

        self.begin_stop(runtime, &container.id, true);
        Some(())
    }

    /// Returns at once, because the runtime answers only after the container's grace period.
    pub(crate) fn begin_stop(&self, runtime: &DockerSocket, id: &str, restarts: bool) {
        let runtime = runtime.clone();
        let id = id.to_owned();
        let now_ms = self.now_ms();
        task::spawn(async move {
            let stopped = if restarts {
                runtime.restart_container(&id, now_ms).await
            } else {
                runtime.stop_container(&id).await
            };
            if let Err(error) = stopped {
                tracing::warn!(id, %error, "the restart of a container has not ended well yet");
            }
        });
    }

    /// Docker does not apply a restart policy again after a start has failed.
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
        // Swarm replaces its tasks, and `status` has their services.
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
            // The error of a dead bind mount does not name the tree.
            let (obstacle, run) = (details.start_obstacle(mount), details.last_run());
            let has_evidence = obstacle.is_some()
                || has_failed_in_outage(record, &run) && container.usable_mounts().count() > 0;
            // Docker starts no container while the provider of its network is down.
            let mut may_start = container
                .network_provider(&containers)
                .is_none_or(Container::is_active);
            if obstacle == Some(StartObstacle::SwarmNetwork) {
                let own = briefly(runtime.own()).await?.ok()?;
                may_start = own.state == SwarmState::Active && own.error.is_empty();
            }
            still_alone.extend((!has_evidence).then(|| container.id.clone()));
            let seen = ObservedApplication {
                application: Supervised::Container(container.id.clone()),
                run,
                has_evidence,
                runtime: Some(runtime.clone()),
            };
            observed.extend(may_start.then(|| (container.name(), seen)));
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::NextStep::{Forget, Report, Start, Watch};
    use super::RunPhase::{Changing, Down, Running};
    use super::*;

    #[test]
    fn a_failed_program_gets_one_start_and_a_job_gets_none() {
        for (phase, started_ms, has_failed, starts_left, is_over, step) in [
            (Down, 0, true, 3, true, Start),
            (Down, 20, true, 3, false, Start),
            (Down, 20, true, 0, true, Report),
            (Down, 20, false, 3, false, Forget),
            (Down, 0, false, 3, true, Report),
            (Changing, 0, true, 3, true, Report),
            (Running, 20, false, 0, false, Watch),
            (Running, 0, false, 3, true, Watch),
            (Running, 20, false, 0, true, Forget),
        ] {
            let casualty = Casualty {
                starts_left,
                ..Casualty::new(Supervised::Container("db".into()), 10)
            };
            let mut run = LastRun {
                phase,
                started_ms,
                ended_ms: 30,
                has_failed,
                is_job: false,
            };
            assert_eq!(next_step(&casualty, &run, is_over), step, "{run:?} {starts_left}");
            run.is_job = true;
            let of_job = if step == Start { Report } else { step };
            assert_eq!(next_step(&casualty, &run, is_over), of_job);

            let restarted = Casualty {
                was_ended: true,
                ..casualty
            };
            assert_eq!(next_step(&restarted, &run, is_over), step);
        }
    }
}
