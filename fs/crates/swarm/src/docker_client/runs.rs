//! Asks whether a container should run, and stops it.

use hyper::Method;
use serde_json::Value;

use super::{DockerSocket, node_path};
use crate::services::{list, string};
use crate::{Docker as _, DockerError, SwarmState};

/// Whether Swarm wants a task to go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskVerdict {
    Wanted(TaskRestart),
    /// Swarm has not heard from the task's machine yet, and may still give it up.
    Undecided,
    Unwanted,
}

/// When Swarm replaces a task that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskRestart {
    Always,
    OnFailure,
    /// Also for a job, which could repeat its effects.
    Never,
}

impl DockerSocket {
    /// Only for managers. They pass the question on to Swarm's leader.
    pub async fn judge_task(&self, task_id: &str) -> Result<TaskVerdict, DockerError> {
        // A label of the container has this id, and anybody who creates a container can set labels.
        if !task_id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Ok(TaskVerdict::Unwanted);
        }
        let task: Value = self.get(&format!("/tasks/{task_id}")).await?;
        if task["DesiredState"] != "running" {
            return Ok(TaskVerdict::Unwanted);
        }
        let machine: Value = self
            .get(&node_path(task["NodeID"].as_str().unwrap_or_default())?)
            .await?;
        let restart = match task["Spec"]["RestartPolicy"]["Condition"].as_str() {
            _ if task["JobIteration"].is_object() => TaskRestart::Never,
            Some("none") => TaskRestart::Never,
            Some("on-failure") => TaskRestart::OnFailure,
            _ => TaskRestart::Always,
        };
        Ok(match machine["Status"]["State"].as_str() {
            Some("ready") => TaskVerdict::Wanted(restart),
            Some("down") => TaskVerdict::Unwanted,
            _ => TaskVerdict::Undecided,
        })
    }

    /// Whether Swarm is stopping a task that has this volume. A worker cannot ask, so there it may be so.
    pub async fn may_be_stopping_user_of(&self, volume: &str) -> Result<bool, DockerError> {
        // {"desired-state":["shutdown","remove"]}
        let path = "/tasks?filters=%7B%22desired-state%22%3A%5B%22shutdown%22%2C%22remove%22%5D%7D";
        let tasks: Vec<Value> = match self.get(path).await {
            Err(DockerError::Refused(_)) => return Ok(self.own().await?.state == SwarmState::Active),
            tasks => tasks?,
        };
        Ok(tasks.iter().any(|task| {
            let mut mounts = list(&task["Spec"]["ContainerSpec"]["Mounts"]).iter();
            matches!(task["Status"]["State"].as_str(), Some("starting" | "running"))
                && mounts.any(|mount| mount["Source"] == volume)
        }))
    }

    /// Replaces the tasks of a service, as `docker service update --force` does. Only for managers.
    pub async fn force_update(&self, service: &str) -> Result<(), DockerError> {
        let mut service: Value = self.get(&format!("/services/{service}")).await?;
        let path = format!(
            "/services/{}/update?version={}",
            string(&service["ID"]),
            service["Version"]["Index"]
        );

        let mut spec = service["Spec"].take();
        let count = &mut spec["TaskTemplate"]["ForceUpdate"];
        *count = (count.as_u64().unwrap_or(0) + 1).into();
        self.call(Method::POST, &path, Some(spec)).await.map(drop)
    }

    /// With the container's own signal and grace period.
    pub async fn stop_container(&self, id: &str) -> Result<(), DockerError> {
        self.call(Method::POST, &format!("/containers/{id}/stop"), None)
            .await
            .map(drop)
    }

    /// The same, with a start afterwards. A person's stop at the same time wins. `now_ms` is the time of the wall clock.
    pub async fn restart_container(&self, id: &str, now_ms: i64) -> Result<(), DockerError> {
        let begun = tokio::time::Instant::now();
        self.call(Method::POST, &format!("/containers/{id}/restart"), None)
            .await?;
        // Docker starts the container in any case, but each of the two calls leaves an event at its end.
        let [since, until] = [now_ms, now_ms + begun.elapsed().as_millis() as i64]
            .map(|ms| format!("{}.{:03}", ms / 1000, ms % 1000));
        // {"container":["ID"],"event":["stop"]}
        let filters = format!("%7B%22container%22%3A%5B%22{id}%22%5D%2C%22event%22%3A%5B%22stop%22%5D%7D");
        let path = format!("/events?stream=false&since={since}&until={until}&filters={filters}");
        let events = self.call(Method::GET, &path, None).await?;
        if events.trim_ascii().contains(&b'\n') {
            self.stop_container(id).await?;
        }
        Ok(())
    }
}
