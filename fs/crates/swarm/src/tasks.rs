//! Swarm's tasks, and what their records say about one replica.

use bramble_base::human::calendar::parse_rfc3339;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::services::{list, string};

/// Swarm keeps five tasks of a replica, of which up to two have not ended.
const CRASHES_MIN: usize = 3;
/// The end of a task that has run longer is no part of a series.
const CRASHING_RUN_S_MAX: u64 = 600;
/// A series is over when a task has run twice as long as most of the others, and at least for this time.
const RECOVERY_S_MIN: u64 = 30;
/// Docker gives this code to a container that a power cut has ended. A process can exit with it, too.
const LOST_EXIT_CODE: i64 = 255;
/// No machine boots and rejoins Swarm in less time.
const BOOT_S_MIN: u64 = 15;
const RESTART_ERRORS: [&str; 2] = ["No such container", "when swarm is not active"];
/// A Pi may need this long to download and unpack an image. The health check's own time comes on top.
const PREPARATION_S_MAX: u64 = 900;

/// The worst state comes last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaState {
    #[default]
    Running,
    Starting,
    /// It runs without its published port.
    Portless,
    /// No machine can take it.
    Unplaced,
    Crashing,
    /// Its start does not end, or Swarm has given it up. Also stands for the states of newer binaries.
    #[serde(other)]
    Stuck,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(from = "Value")]
pub struct SwarmTask {
    pub(crate) service_id: String,
    pub node_id: String,
    /// A replacement has the same slot. In a global service, this is the node.
    pub(crate) slot: String,
    /// Grows with each change.
    pub(crate) version: u64,
    pub(crate) state: String,
    pub(crate) desired_state: String,
    pub(crate) error: String,
    pub(crate) has_ports: bool,
    exit_code: i64,
    /// Differs after each update of the service.
    spec: String,
    /// By the clock of Swarm's leader.
    pub(crate) created_s: i64,
    /// It has begun with files that a restore may have replaced since. So its end is no part of a series of crashes.
    pub(crate) precedes_restore: bool,
}

impl From<Value> for SwarmTask {
    fn from(task: Value) -> Self {
        let created = task["CreatedAt"].as_str().and_then(parse_rfc3339);
        Self {
            service_id: string(&task["ServiceID"]),
            node_id: string(&task["NodeID"]),
            slot: task.get("Slot").unwrap_or(&task["NodeID"]).to_string(),
            version: task["Version"]["Index"].as_u64().unwrap_or(0),
            state: string(&task["Status"]["State"]),
            desired_state: string(&task["DesiredState"]),
            error: string(&task["Status"]["Err"]),
            has_ports: !list(&task["Status"]["PortStatus"]["Ports"]).is_empty(),
            exit_code: task["Status"]["ContainerStatus"]["ExitCode"]
                .as_i64()
                .unwrap_or(0),
            spec: task["Spec"].to_string(),
            created_s: created.map_or(0, |time| time.sec),
            precedes_restore: false,
        }
    }
}

impl SwarmTask {
    /// Whether its container may have processes.
    #[must_use]
    pub fn is_active(&self) -> bool {
        matches!(self.state.as_str(), "starting" | "running")
    }

    /// Whether a power cut or a restart of Docker has ended it, after `run_s` seconds.
    fn has_ended_with_docker(&self, run_s: u64) -> bool {
        self.exit_code == LOST_EXIT_CODE && run_s >= BOOT_S_MIN
            || RESTART_ERRORS.iter().any(|words| self.error.contains(words))
    }

    /// Whether Swarm wants it to run, now or after a delay.
    pub(crate) fn is_wanted(&self) -> bool {
        matches!(self.desired_state.as_str(), "ready" | "running")
    }
}

/// The tasks of one slot, the current one last.
pub(crate) struct ReplicaHistory<'a> {
    pub(crate) current: &'a SwarmTask,
    pub(crate) earlier: &'a [&'a SwarmTask],
}

impl ReplicaHistory<'_> {
    /// Returns the state, and the seconds since the first task that has led to it.
    ///
    /// Only the age of the current task depends on `now_s`. So a wrong clock causes no finding about a replica
    /// that has run without crashes.
    pub(crate) fn judge(&self, may_finish: bool, start_period_s: u64, now_s: i64) -> (ReplicaState, u64) {
        let current = self.current;
        let age_s = now_s.abs_diff(current.created_s);
        let (mut runs_s, mut end_s) = (Vec::new(), current.created_s);
        for task in self.earlier.iter().rev() {
            // Swarm creates a replacement as soon as a task has ended.
            let run_s = end_s.abs_diff(task.created_s);
            let has_crashed = match task.state.as_str() {
                _ if task.precedes_restore || task.has_ended_with_docker(run_s) => false,
                "failed" | "rejected" => true,
                "complete" => !may_finish,
                _ => false,
            };
            if !has_crashed || task.spec != current.spec || run_s > CRASHING_RUN_S_MAX + start_period_s {
                break;
            }
            runs_s.push(run_s);
            end_s = task.created_s;
        }
        runs_s.sort_unstable();
        let usual_run_s = runs_s.get(runs_s.len() / 2).copied().unwrap_or(0);
        let recovery_s = RECOVERY_S_MIN.max(2 * usual_run_s);
        let state = match current.state.as_str() {
            _ if !current.is_wanted() => ReplicaState::Stuck,
            "pending" if !current.error.is_empty() => ReplicaState::Unplaced,
            _ if runs_s.len() >= CRASHES_MIN && age_s < recovery_s => ReplicaState::Crashing,
            "running" => ReplicaState::Running,
            _ if age_s > PREPARATION_S_MAX + start_period_s => ReplicaState::Stuck,
            _ => ReplicaState::Starting,
        };
        (state, age_s + runs_s.iter().sum::<u64>())
    }
}
