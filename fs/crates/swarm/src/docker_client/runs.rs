//! Asks Swarm whether a task should still run, and stops or restarts containers and services.
//!
//! A task is one container that Swarm runs for a service. While a machine is cut off, Swarm can give its
//! tasks up and start their successors elsewhere, although the old containers still run. So before the daemon
//! gives such a container a writable mount again, it asks [`DockerSocket::judge_task`].

use hyper::Method;
use serde_json::json;

use super::{DockerNode, DockerSocket, node_path};
use crate::api::{self, RestartCondition, TaskState};
use crate::{Docker as _, DockerError, SwarmState};

/// Whether Swarm wants a task to go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskVerdict {
    /// Swarm wants the task to run, and counts its machine as ready.
    Wanted(TaskRestart),
    /// Swarm has not heard from the task's machine yet, and may still give it up.
    Undecided,
    /// Swarm has given up the task or its machine, so a successor may run elsewhere.
    Unwanted,
}

/// When Swarm replaces a task that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskRestart {
    Always,
    OnFailure,
    /// The task has no restart policy, or is a job, whose second run could repeat its effects.
    Never,
}

impl DockerSocket {
    /// Asks whether Swarm still wants a task. Only for managers. They pass the question on to Swarm's leader.
    pub async fn judge_task(&self, task_id: &str) -> Result<TaskVerdict, DockerError> {
        // The id comes from a label, which anybody who creates a container can set. It must not lead to
        // another path of the API.
        if !task_id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Ok(TaskVerdict::Unwanted);
        }

        let task: api::Task = self.get(&format!("/tasks/{task_id}")).await?;
        if task.desired_state != TaskState::Running {
            return Ok(TaskVerdict::Unwanted);
        }

        let machine: DockerNode = self.get(&node_path(&task.node_id)?).await?;
        let restart = match task.spec.known.restart_policy.condition {
            _ if task.job_iteration.is_some() => TaskRestart::Never,
            RestartCondition::Never => TaskRestart::Never,
            RestartCondition::OnFailure => TaskRestart::OnFailure,
            RestartCondition::Any => TaskRestart::Always,
        };
        Ok(match machine.status.state.as_str() {
            "ready" => TaskVerdict::Wanted(restart),
            "down" => TaskVerdict::Unwanted,
            _ => TaskVerdict::Undecided,
        })
    }

    /// Whether Swarm is stopping a task that has this volume and still runs. Docker refuses that question on
    /// a worker. The answer is then true for any machine in a Swarm, because it may be so.
    pub async fn may_be_stopping_user_of(&self, volume: &str) -> Result<bool, DockerError> {
        // The filter is {"desired-state":["shutdown","remove"]}
        let path = "/tasks?filters=%7B%22desired-state%22%3A%5B%22shutdown%22%2C%22remove%22%5D%7D";
        let tasks: Vec<api::Task> = match self.get(path).await {
            Err(DockerError::Refused(_)) => return Ok(self.own().await?.state == SwarmState::Active),
            tasks => tasks?,
        };

        Ok(tasks.iter().any(|task| {
            let mounts = &task.spec.known.container_spec.known.mounts;
            matches!(task.status.state, TaskState::Starting | TaskState::Running)
                && mounts.iter().any(|mount| mount.source.as_deref() == Some(volume))
        }))
    }

    /// Replaces the tasks of a service, as `docker service update --force` does. Only for managers.
    pub async fn force_update(&self, service: &str) -> Result<(), DockerError> {
        let mut service: api::ServiceToUpdate = self.get(&format!("/services/{service}")).await?;
        service.spec.task_template.force_update += 1;

        let path = format!(
            "/services/{}/update?version={}",
            service.id, service.version.index
        );
        self.call(Method::POST, &path, Some(json!(service.spec)))
            .await
            .map(drop)
    }

    /// Stops a container with its own signal and grace period. Returns when it has stopped.
    pub async fn stop_container(&self, id: &str) -> Result<(), DockerError> {
        self.call(Method::POST, &format!("/containers/{id}/stop"), None)
            .await
            .map(drop)
    }

    /// Stops a container in the same way, and starts it again. If a person stops it meanwhile, it ends up
    /// stopped. `now_ms` is the time of the wall clock.
    pub async fn restart_container(&self, id: &str, now_ms: i64) -> Result<(), DockerError> {
        let begun = tokio::time::Instant::now();
        self.call(Method::POST, &format!("/containers/{id}/restart"), None)
            .await?;

        // Docker's restart starts the container even if a `docker stop` has come in between. But each of the
        // two calls leaves a `stop` event. So read the events of the restart's time, one on each line. A
        // second line means that a person wanted the container stopped.
        let [since, until] = [now_ms, now_ms + begun.elapsed().as_millis() as i64]
            .map(|ms| format!("{}.{:03}", ms / 1000, ms % 1000));
        // The filter is {"container":["ID"],"event":["stop"]}
        let filters = format!("%7B%22container%22%3A%5B%22{id}%22%5D%2C%22event%22%3A%5B%22stop%22%5D%7D");
        let path = format!("/events?stream=false&since={since}&until={until}&filters={filters}");
        let events = self.call(Method::GET, &path, None).await?;
        if events.trim_ascii().contains(&b'\n') {
            self.stop_container(id).await?;
        }
        Ok(())
    }
}
