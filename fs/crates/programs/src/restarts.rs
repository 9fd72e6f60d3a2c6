//! Starts the containers and services that have ended with the mount, unless their supervisors do.
//!
//! One rule serves both kinds. A program that the daemon has ended, or that has failed during the outage, gets one start.
//! `status` names it until it runs. A job gets no start, because it could repeat its effects.

use std::collections::BTreeSet;

use bramble_base::mount::mount_table;
use bramble_swarm::{DockerSocket, LastRun, RunPhase};

use crate::owner::Supervised;
use crate::record::{Casualty, Outage};
use crate::rescue::ProgramRescue;
use crate::runtimes::{briefly, podman_beside, reaches_tree};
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
        RunPhase::Running if is_outage_over => NextStep::Forget,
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
        let Some(outage) = record.outage else { return false };
        let is_outage_over = now_ms > outage.until_ms;
        let (observed, is_complete) = self.observe(&BTreeSet::from_iter(record.casualties.keys())).await;
        let (mut down, mut kept) = (BTreeSet::new(), BTreeSet::new());
        for seen in &observed {
            let key = seen.program.key();
            let known = record.casualties.get(key);
            let failed = || {
                has_failed_in(outage, &seen.run)
                    .then(|| Casualty::new(seen.program.clone(), seen.run.ended_ms))
            };
            let Some(mut casualty) = known.cloned().or_else(failed) else {
                continue;
            };
            let mut step = next_step(&casualty, &seen.run, is_outage_over);
            if step == NextStep::Start && seen.was_stopped_since(outage.from_ms, now_ms).await {
                step = NextStep::Forget;
            }
            match step {
                NextStep::Forget => continue,
                NextStep::Watch => {}
                NextStep::Start if seen.start().await => casualty.starts_left = 0,
                NextStep::Start => casualty.starts_left -= 1,
                NextStep::Report => {}
            }
            down.extend((step != NextStep::Watch).then(|| seen.name.clone()));
            kept.insert(key);
            self.change_record(|now| {
                // The daemon may have ended the program again meanwhile.
                if now.casualties.get(key) == known {
                    now.casualties.insert(key.to_owned(), casualty);
                }
            });
        }
        *self.settings.shown.down.lock() = down;
        self.change_record(|now| {
            let is_settled = |key: &str| is_complete && !kept.contains(key);
            now.casualties
                .retain(|key, casualty| !is_settled(key) || record.casualties.get(key) != Some(casualty));
            if is_complete && is_outage_over && now.casualties.is_empty() && now.outage == Some(outage) {
                now.outage = None;
            }
        });
        true
    }

    /// The programs in `known`, and others that may have failed. Also returns whether each supervisor has answered.
    async fn observe(&self, known: &BTreeSet<&String>) -> (Vec<ObservedProgram>, bool) {
        let docker = self.settings.docker.clone();
        let podman = docker.as_ref().and_then(podman_beside);
        // A request would make systemd start a stopped Docker.
        let (running, stopped): (Vec<_>, Vec<_>) = docker.into_iter().partition(DockerSocket::is_running);
        let mut answers = vec![self.observe_services(known).await];
        for runtime in running.into_iter().chain(podman) {
            answers.push(self.observe_containers(runtime, known).await);
        }
        let has_container = known.iter().any(|key| !key.ends_with(".service"));
        let may_know_more = has_container && stopped.iter().any(|docker| docker.path().exists());
        let is_complete = !may_know_more && answers.iter().all(Option::is_some);
        (answers.into_iter().flatten().flatten().collect(), is_complete)
    }

    async fn observe_services(&self, known: &BTreeSet<&String>) -> Option<Vec<ObservedProgram>> {
        if !self.settings.includes_machine || !services::has_systemd() {
            return Some(Vec::new());
        }
        let mut named = Vec::from_iter(known.iter().map(|key| key.as_str()));
        named.retain(|key| key.ends_with(".service"));
        let mut runs = services::last_runs(named, self.now_ms()).await.ok()?;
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
        known: &BTreeSet<&String>,
    ) -> Option<Vec<ObservedProgram>> {
        let (table, mut observed) = (mount_table::read_own().ok()?, Vec::new());
        let mut containers = briefly(runtime.list_containers()).await?.ok()?;
        // Swarm replaces its tasks, and `status` has their services.
        containers.retain(|container| !container.is_task());
        for container in &containers {
            let may_have_failed =
                !container.is_active() && reaches_tree(container, &table, &self.settings.mount_point);
            if (may_have_failed || known.contains(&container.id))
                && let Ok(details) = briefly(runtime.inspect_container(&container.id)).await?
            {
                observed.push(ObservedProgram {
                    program: Supervised::Container(container.id.clone()),
                    name: container.name(),
                    run: details.last_run(),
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
