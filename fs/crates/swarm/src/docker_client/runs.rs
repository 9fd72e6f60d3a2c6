//! Asks whether a container should run.

use hyper::Method;
use serde_json::Value;

use super::{DockerSocket, node_path};
use crate::DockerError;

/// Whether Swarm wants a task to go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskVerdict {
    Wanted,
    /// Swarm has not heard from the task's machine yet, and may still give it up.
    Undecided,
    Unwanted,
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
        Ok(match machine["Status"]["State"].as_str() {
            Some("ready") => TaskVerdict::Wanted,
            Some("down") => TaskVerdict::Unwanted,
            _ => TaskVerdict::Undecided,
        })
    }

    /// Whether somebody has run `docker stop` or `docker kill` for a container. Docker remembers only its last 256 events.
    pub async fn was_stopped_between(
        &self,
        id: &str,
        from_ms: i64,
        until_ms: i64,
    ) -> Result<bool, DockerError> {
        // {"container":["ID"],"event":["kill","stop"]}
        let filters =
            format!("%7B%22container%22%3A%5B%22{id}%22%5D%2C%22event%22%3A%5B%22kill%22%2C%22stop%22%5D%7D");
        let [since, until] = [from_ms, until_ms].map(|ms| format!("{}.{:03}", ms / 1000, ms % 1000));
        let path = format!("/events?stream=false&since={since}&until={until}&filters={filters}");
        Ok(!self.call(Method::GET, &path, None).await?.trim_ascii().is_empty())
    }
}
