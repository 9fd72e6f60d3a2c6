//! Swarm's tasks, and what their records say about the state of one replica of a service.
//!
//! A task is one run of one container. When it ends, Swarm creates a new task in the same *slot*, and keeps
//! the records of the last few. The tasks of one slot are the history of one replica.
//!
//! **Problem.** A replica that crashes again and again is often `running` at the moment when somebody looks.
//! Its current task alone would let `bramble status` call it healthy.
//!
//! **Method.** [`ReplicaHistory::judge`] walks back from the current task, and counts the crashes in a row.
//! An update of the service, a restore of its files, a restart of Docker or a long run ends that series.
//! After [`CRASHES_MIN`] crashes, the replica counts as crashing until its current task has clearly outlived
//! them.
//!
//! The verdict needs no memory beyond Swarm's records. So all managers agree, also after a restart of the
//! daemon.

use bramble_base::human::calendar::parse_rfc3339;
use serde::{Deserialize, Serialize};

use crate::api::{self, TaskState};

/// So many crashes in a row make a series. More may not be visible: Swarm keeps five tasks of a replica, of
/// which up to two have not ended.
const CRASHES_MIN: usize = 3;
/// The end of a task that has run longer is no part of a series.
const CRASHING_RUN_S_MAX: u64 = 600;
/// A series is over when the current task has run twice as long as the median of the crashed ones, and at
/// least for this time.
const RECOVERY_S_MIN: u64 = 30;
/// Docker gives this code to a container that a power cut has ended. A process can exit with it, too.
const LOST_EXIT_CODE: i64 = 255;
/// No machine boots and rejoins Swarm in less time. So a task that was replaced sooner has exited with
/// [`LOST_EXIT_CODE`] by itself.
const BOOT_S_MIN: u64 = 15;
/// Parts of the errors with which a task ends when its Docker restarts.
const RESTART_ERRORS: [&str; 2] = ["No such container", "when swarm is not active"];
/// A Pi may need this long to download and unpack an image. The health check's own time comes on top.
const PREPARATION_S_MAX: u64 = 900;

/// The state of one replica. The variants are ordered from the best to the worst.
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

/// The replica to which a task belongs. The replacement of a task has the same slot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Slot {
    /// A task without a number, as in a global service, has the id of its machine.
    Node(String),
    /// The number of a replica, as text.
    Numbered(String),
    /// The task has neither a number nor a machine yet.
    Unassigned,
}

/// Swarm's record of one run of one container.
#[derive(Debug, Clone, Deserialize)]
#[serde(from = "api::Task")]
pub struct SwarmTask {
    pub(crate) service_id: String,
    pub node_id: String,
    pub(crate) slot: Slot,
    /// Grows with each change.
    pub(crate) version: u64,
    pub(crate) state: TaskState,
    /// The state to which Swarm wants to bring it.
    pub(crate) desired_state: TaskState,
    pub(crate) error: String,
    pub(crate) has_ports: bool,
    exit_code: i64,
    /// Its specification as JSON. Tasks from before and after an update of the service differ in it.
    spec: String,
    /// By the clock of Swarm's leader.
    pub(crate) created_s: i64,
    /// It has begun with files that a restore may have replaced since. So its end is no part of a series of
    /// crashes.
    pub(crate) precedes_restore: bool,
}

impl From<api::Task> for SwarmTask {
    fn from(task: api::Task) -> Self {
        let slot = match task.slot {
            Some(number) => Slot::Numbered(number.to_string()),
            None if task.node_id.is_empty() => Slot::Unassigned,
            None => Slot::Node(task.node_id.clone()),
        };

        Self {
            service_id: task.service_id,
            node_id: task.node_id,
            slot,
            version: task.version.index,
            state: task.status.state,
            desired_state: task.desired_state,
            error: task.status.error,
            has_ports: !task.status.port_status.ports.is_empty(),
            exit_code: task.status.container_status.exit_code,
            spec: task.spec.json.to_string(),
            created_s: parse_rfc3339(&task.created_at).map_or(0, |time| time.sec),
            precedes_restore: false,
        }
    }
}

impl SwarmTask {
    /// Whether its container may have processes.
    #[must_use]
    pub fn is_active(&self) -> bool {
        matches!(self.state, TaskState::Starting | TaskState::Running)
    }

    /// Whether a power cut or a restart of Docker has ended it, after `run_s` seconds.
    fn has_ended_with_docker(&self, run_s: u64) -> bool {
        self.exit_code == LOST_EXIT_CODE && run_s >= BOOT_S_MIN
            || RESTART_ERRORS.iter().any(|words| self.error.contains(words))
    }

    /// Whether Swarm wants it to run, now or after a delay.
    pub(crate) fn is_wanted(&self) -> bool {
        matches!(self.desired_state, TaskState::Ready | TaskState::Running)
    }
}

/// The tasks of one slot. `earlier` has the oldest first.
pub(crate) struct ReplicaHistory<'a> {
    pub(crate) current: &'a SwarmTask,
    pub(crate) earlier: &'a [&'a SwarmTask],
}

impl ReplicaHistory<'_> {
    /// Returns the replica's state, and the seconds since the first task of the series that has led to it.
    ///
    /// `stays_ended` says that Swarm does not soon replace a task that ends with status 0, so such an end is
    /// no crash. `start_period_s` is the time that the health check allows for a start.
    ///
    /// Only the age of the current task depends on `now_s`. So a wrong clock causes no finding about a
    /// replica that has run without crashes.
    pub(crate) fn judge(&self, stays_ended: bool, start_period_s: u64, now_s: i64) -> (ReplicaState, u64) {
        let current = self.current;
        let age_s = now_s.abs_diff(current.created_s);

        // Collect how long each task of the series of crashes has run, going back in time.
        let mut runs_s = Vec::new();
        let mut end_s = current.created_s;
        for task in self.earlier.iter().rev() {
            // Swarm creates a replacement as soon as a task has ended, so the next task's creation is this
            // one's end.
            let run_s = end_s.abs_diff(task.created_s);
            let has_crashed = match task.state {
                _ if task.precedes_restore || task.has_ended_with_docker(run_s) => false,
                TaskState::Failed | TaskState::Rejected => true,
                TaskState::Complete => !stays_ended,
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

        let state = match current.state {
            // The newest task has ended or is being stopped, and Swarm has created no replacement.
            _ if !current.is_wanted() => ReplicaState::Stuck,
            TaskState::Pending if !current.error.is_empty() => ReplicaState::Unplaced,
            _ if runs_s.len() >= CRASHES_MIN && age_s < recovery_s => ReplicaState::Crashing,
            TaskState::Running => ReplicaState::Running,
            _ if age_s > PREPARATION_S_MAX + start_period_s => ReplicaState::Stuck,
            _ => ReplicaState::Starting,
        };
        (state, age_s + runs_s.iter().sum::<u64>())
    }
}
