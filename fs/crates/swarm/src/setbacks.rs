//! Finds the updates that Swarm has paused or rolled back, and the jobs that have failed.
//!
//! `bramble status` reports each as a [`Setback`], because the count of replicas shows neither: after a
//! failed update the old tasks can still run, and a job is not expected to keep a task running.

use serde::{Deserialize, Serialize};

use crate::api::{self, TaskState};
use crate::tasks::{Slot, SwarmTask};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SetbackKind {
    /// Swarm has undone a failed update by itself.
    RolledBack,
    JobFailed,
    /// Swarm has halted an update or a rollback. Also stands for the kinds that only newer binaries know.
    #[serde(other)]
    Paused,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setback {
    pub service: String,
    pub kind: SetbackKind,
    /// The time at which the update or the job's run began. It tells this setback from the service's next
    /// one.
    pub attempt: String,
}

impl Setback {
    /// Returns the setback of the service's last update, if that has failed.
    pub(crate) fn of_update(service: &api::Service) -> Option<Self> {
        let kind = match service.update_status.state.as_str() {
            "paused" | "rollback_paused" => SetbackKind::Paused,
            // A person's `docker service rollback` is no setback. It ends in the same state, but Swarm then
            // keeps the newer specification as the previous one.
            "rollback_completed" if service.previous_spec.is_none() => SetbackKind::RolledBack,
            _ => return None,
        };

        Some(Self {
            service: service.spec.name.clone(),
            kind,
            attempt: service.update_status.started_at.clone().unwrap_or_default(),
        })
    }

    /// Returns a setback if one of the job's `tasks` has failed, and no later task in the same slot has
    /// completed its work. `run` is the time at which the job last began.
    pub(crate) fn of_job(service: &str, run: &str, is_global: bool, tasks: &[&SwarmTask]) -> Option<Self> {
        // Docker leaves out the slot number 0, so such a task of a replicated job has its machine as its
        // slot. `None` gives all these tasks the same slot again, wherever they ran.
        let slot = |task: &SwarmTask| match &task.slot {
            Slot::Node(_) if !is_global => None,
            slot => Some(slot.clone()),
        };
        let is_made_good = |failed: &SwarmTask| {
            let mut later = tasks
                .iter()
                .filter(|task| slot(task) == slot(failed) && task.version > failed.version);
            later.any(|task| task.state == TaskState::Complete)
        };

        let mut failed = tasks.iter().filter(|task| {
            matches!(task.state, TaskState::Failed | TaskState::Rejected)
                && task.desired_state != TaskState::Remove
        });
        failed.any(|task| !is_made_good(task)).then(|| Self {
            service: service.to_owned(),
            kind: SetbackKind::JobFailed,
            attempt: run.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_rollback_by_a_person_is_no_setback() {
        for (state, previous, kind) in [
            ("completed", json!({}), None),
            ("updating", json!({}), None),
            ("paused", json!({}), Some(SetbackKind::Paused)),
            ("rollback_completed", json!({}), None),
            ("rollback_completed", Value::Null, Some(SetbackKind::RolledBack)),
        ] {
            let service = json!({ "UpdateStatus": { "State": state }, "PreviousSpec": previous });
            let answer: api::Service = serde_json::from_value(service.clone()).unwrap();
            assert_eq!(
                Setback::of_update(&answer).map(|found| found.kind),
                kind,
                "{service}"
            );
        }
    }

    #[test]
    fn a_job_has_failed_until_a_later_task_completes() {
        for (states, is_global, has_failed) in [
            (&["running"][..], false, false),
            (&["failed"], false, true),
            (&["rejected", "ready"], false, true),
            (&["failed", "complete"], false, false),
            (&["failed", "complete"], true, true),
        ] {
            let task = |(index, state): (usize, _)| {
                serde_json::from_value::<SwarmTask>(
                    json!({ "NodeID": index.to_string(), "Version": { "Index": index }, "Status": { "State": state } }),
                )
                .unwrap()
            };
            let tasks = Vec::from_iter(states.iter().enumerate().map(task));
            let found = Setback::of_job("dump", "1", is_global, &Vec::from_iter(&tasks));
            assert_eq!(found.is_some(), has_failed, "{states:?}");
        }
    }
}
