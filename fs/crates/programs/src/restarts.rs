//! Starts the containers and services that have ended with the mount, unless their supervisors do.
//!
//! One rule serves both kinds. A program that the daemon has ended, or that has failed during the outage, gets one start.
//! `status` names it until it runs. A job gets no start, because it could repeat its effects.

use std::collections::BTreeSet;

use bramble_base::mount::mount_table;
use bramble_swarm::{DockerSocket, LastRun, RunPhase};

use crate::owner::Supervised;
use crate::record::{Casualty, MountRecord, Outage};
use crate::rescue::ProgramRescue;
use crate::runtimes::{briefly, reaches_tree};
use crate::services;

/// Attempts to start a program. One that succeeds is the last.
const STARTS_MAX: u32 = 3;

impl Casualty {
    pub(crate) fn new(program: Supervised, ended_ms: i64) -> Self {
        Self {
            program,
            ended_ms,
            starts_left: STARTS_MAX,
        }
    }

    fn is_service(&self) -> bool {
        matches!(self.program, Supervised::Service(_))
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

fn has_failed_in(outage: Outage, run: &LastRun) -> bool {
    run.phase != RunPhase::Running
        && run.has_failed
        && (outage.from_ms..=outage.until_ms).contains(&run.ended_ms)
}

fn next_step(casualty: &Casualty, run: &LastRun, is_outage_over: bool) -> NextStep {
    let has_returned = run.started_ms > casualty.ended_ms;
    match run.phase {
        _ if run.is_job => NextStep::Forget,
        // A stalled Docker lists a container as running for a moment after its end.
        RunPhase::Running if is_outage_over && has_returned => NextStep::Forget,
        RunPhase::Running => NextStep::Watch,
        RunPhase::Changing => NextStep::Report,
        // It has finished, or a person has stopped it.
        RunPhase::Down
            if !run.has_failed && (has_returned || is_outage_over && casualty.starts_left == 0) =>
        {
            NextStep::Forget
        }
        RunPhase::Down if casualty.starts_left > 0 => NextStep::Start,
        RunPhase::Down => NextStep::Report,
    }
}

struct ObservedProgram {
    program: Supervised,
    name: String,
    run: LastRun,
    /// `None` for a service.
    runtime: Option<DockerSocket>,
}

impl ObservedProgram {
    async fn was_stopped_since(&self, since_ms: i64, now_ms: i64) -> bool {
        let Some(runtime) = &self.runtime else {
            return false;
        };
        let stopped = briefly(runtime.was_stopped_between(self.program.key(), since_ms, now_ms));
        matches!(stopped.await, Some(Ok(true)))
    }

    async fn start(&self) -> bool {
        tracing::warn!(
            program = self.name,
            "starting a program that has ended with the mount"
        );
        let started = match &self.runtime {
            Some(runtime) => runtime
                .start_container(self.program.key())
                .await
                .map_err(|error| error.to_string()),
            None => services::start(self.program.key())
                .await
                .map_err(|error| error.to_string()),
        };
        let failed = |error: &String| tracing::error!(program = self.name, error, "cannot start a program");
        started.inspect_err(failed).is_ok()
    }
}

impl ProgramRescue {
    /// Returns whether another round is needed.
    pub(crate) async fn restart_round(&self) -> bool {
        let (record, now_ms) = (self.record.lock().clone(), self.now_ms());
        let outage = record.outage;
        if outage.is_none() && record.casualties.is_empty() {
            return false;
        }
        let is_outage_over = outage.is_none_or(|outage| now_ms > outage.until_ms);
        let (observed, is_complete) = self.observe(&record).await;
        let mut steps = Vec::new();
        for seen in &observed {
            let key = seen.program.key();
            let is_new = outage.is_some_and(|outage| has_failed_in(outage, &seen.run))
                && !record.stopped.contains(&(key.to_owned(), seen.run.ended_ms));
            let new = is_new.then(|| Casualty::new(seen.program.clone(), seen.run.ended_ms));
            if let Some(casualty) = record.casualties.get(key).cloned().or(new) {
                steps.push((seen, next_step(&casualty, &seen.run, is_outage_over), casualty));
            }
        }
        steps.retain(|(_, step, _)| *step != NextStep::Forget);
        {
            // The starts take turns, so `status` gets the names first. The programs of a silent supervisor stay named.
            let mut down = self.settings.shown.down.lock();
            down.retain(|name| !is_complete && observed.iter().all(|seen| seen.name != *name));
            let waiting = steps.iter().filter(|(_, step, _)| *step != NextStep::Watch);
            down.extend(waiting.map(|(seen, ..)| seen.name.clone()));
        }
        let mut kept = BTreeSet::new();
        for (seen, step, mut casualty) in steps {
            let key = seen.program.key();
            if step == NextStep::Start {
                let since_ms = outage.map_or(casualty.ended_ms, |outage| outage.from_ms);
                if seen.was_stopped_since(since_ms, self.now_ms()).await {
                    self.change_record(|now| _ = now.stopped.insert((key.to_owned(), seen.run.ended_ms)));
                    continue;
                }
                casualty.starts_left = if seen.start().await {
                    0
                } else {
                    casualty.starts_left - 1
                };
            }
            kept.insert(key);
            self.change_record(|now| {
                // The daemon may have ended the program again meanwhile.
                if now.casualties.get(key) == record.casualties.get(key) {
                    now.casualties.insert(key.to_owned(), casualty);
                }
            });
        }
        self.change_record(|now| {
            let is_settled = |key: &str| is_complete && !kept.contains(key);
            now.casualties
                .retain(|key, casualty| !is_settled(key) || record.casualties.get(key) != Some(casualty));
            if is_complete && is_outage_over && now.outage == outage {
                now.outage = None;
                now.stopped.clear();
            }
        });
        true
    }

    /// The casualties, and during an outage all others that may have failed. Also returns whether each supervisor has answered.
    async fn observe(&self, record: &MountRecord) -> (Vec<ObservedProgram>, bool) {
        let mut answers = vec![self.observe_services(record).await];
        for runtime in self.running_runtimes() {
            answers.push(self.observe_containers(runtime, record).await);
        }
        let has_container = !record.casualties.values().all(Casualty::is_service);
        let may_know_more = has_container
            && self
                .settings
                .docker
                .as_ref()
                .is_some_and(|docker| !docker.is_running() && docker.path().exists());
        let is_complete = !may_know_more && answers.iter().all(Option::is_some);
        (answers.into_iter().flatten().flatten().collect(), is_complete)
    }

    async fn observe_services(&self, record: &MountRecord) -> Option<Vec<ObservedProgram>> {
        let mut units = Vec::from_iter(
            record
                .casualties
                .values()
                .filter(|known| known.is_service())
                .map(|known| known.program.key()),
        );
        units.extend(record.outage.map(|_| "*.service"));
        if units.is_empty() || !self.settings.includes_machine || !services::has_systemd() {
            return Some(Vec::new());
        }
        let mut runs = services::last_runs(&units, self.now_ms()).await.ok()?;
        // The daemon's own failure has no cause in a dead mount, and systemd lists a named unit twice.
        let mut listed = BTreeSet::new();
        runs.retain(|(unit, _)| !unit.starts_with("bramble") && listed.insert(unit.clone()));
        let observed = runs.into_iter().map(|(name, run)| ObservedProgram {
            program: Supervised::Service(name.clone()),
            name,
            run,
            runtime: None,
        });
        Some(observed.collect())
    }

    async fn observe_containers(
        &self,
        runtime: DockerSocket,
        record: &MountRecord,
    ) -> Option<Vec<ObservedProgram>> {
        let (table, mut observed) = (mount_table::read_own().ok()?, Vec::new());
        let is_docker = self.settings.docker.as_ref().map(DockerSocket::path) == Some(runtime.path());
        let mut containers = briefly(runtime.list_containers()).await?.ok()?;
        // Swarm replaces its tasks, and `status` has their services.
        containers.retain(|container| !container.is_task());
        for container in &containers {
            let may_have_failed = record.outage.is_some()
                && !container.is_active()
                && reaches_tree(container, &table, &self.settings.mount_point);
            if (may_have_failed || record.casualties.contains_key(&container.id))
                && let Ok(details) = briefly(runtime.inspect_container(&container.id)).await?
            {
                let mut run = details.last_run();
                // Podman notes no error of a failed restart.
                run.has_failed &= !(is_docker && details.is_stopped_despite_policy());
                observed.push(ObservedProgram {
                    program: Supervised::Container(container.id.clone()),
                    name: container.name(),
                    run,
                    runtime: Some(runtime.clone()),
                });
            }
        }
        Some(observed)
    }
}

#[cfg(test)]
mod tests {
    use super::NextStep::{Forget, Report, Start, Watch};
    use super::RunPhase::{Changing, Down, Running};
    use super::*;

    #[test]
    fn a_program_gets_one_start_and_a_job_gets_none() {
        for (phase, started_ms, has_failed, starts_left, is_over, step) in [
            (Down, 0, false, 3, false, Start),
            (Down, 0, true, 3, true, Start),
            (Down, 20, true, 3, false, Start),
            (Down, 20, true, 0, true, Report),
            (Down, 20, false, 3, false, Forget),
            (Down, 0, false, 0, false, Report),
            (Down, 0, false, 0, true, Forget),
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
            assert_eq!(next_step(&casualty, &run, is_over), Forget);
        }
    }
}
