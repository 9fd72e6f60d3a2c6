//! Finds the updates that Swarm has paused or rolled back, and its failed jobs. The count of replicas shows neither.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::services::string;
use crate::tasks::SwarmTask;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SetbackKind {
    RolledBack,
    JobFailed,
    /// Also stands for the kinds of newer binaries.
    #[serde(other)]
    Paused,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setback {
    pub service: String,
    pub kind: SetbackKind,
    /// Differs for the next update, or the next run of the job.
    pub attempt: String,
}

impl Setback {
    /// `service` is the answer of Docker's API.
    pub(crate) fn of_update(service: &Value) -> Option<Self> {
        let kind = match service["UpdateStatus"]["State"].as_str()? {
            "paused" | "rollback_paused" => SetbackKind::Paused,
            // After `docker service rollback`, Swarm keeps the newer definition as the previous one.
            "rollback_completed" if service["PreviousSpec"].is_null() => SetbackKind::RolledBack,
            _ => return None,
        };
        Some(Self {
            service: string(&service["Spec"]["Name"]),
            kind,
            attempt: string(&service["UpdateStatus"]["StartedAt"]),
        })
    }

    /// `tasks` are those of the job. A later task can still do the work of a failed one.
    pub(crate) fn of_job(service: &str, run: &str, is_global: bool, tasks: &[&SwarmTask]) -> Option<Self> {
        // Docker leaves out the slot 0, so that looks like the slot of a global job: the id of a node.
        let slot =
            |task: &SwarmTask| Some(task.slot.clone()).filter(|slot| is_global || !slot.starts_with('"'));
        let is_made_good = |failed: &SwarmTask| {
            let mut later = tasks
                .iter()
                .filter(|task| slot(task) == slot(failed) && task.version > failed.version);
            later.any(|task| task.state == "complete")
        };
        let mut failed = tasks
            .iter()
            .filter(|task| matches!(&*task.state, "failed" | "rejected") && task.desired_state != "remove");
        failed.any(|task| !is_made_good(task)).then(|| Self {
            service: service.to_owned(),
            kind: SetbackKind::JobFailed,
            attempt: run.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
            assert_eq!(
                Setback::of_update(&service).map(|found| found.kind),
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
                SwarmTask::from(
                    json!({ "NodeID": index.to_string(), "Version": { "Index": index }, "Status": { "State": state } }),
                )
            };
            let tasks = Vec::from_iter(states.iter().enumerate().map(task));
            let found = Setback::of_job("dump", "1", is_global, &Vec::from_iter(&tasks));
            assert_eq!(found.is_some(), has_failed, "{states:?}");
        }
    }
}
