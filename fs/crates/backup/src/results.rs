//! The backup run that is under way, and what earlier runs have achieved. All nodes share this record, as
//! JSON in the replicated state. The methods here are the transitions of a run, and do no I/O.
//!
//! A *run* saves all volumes with restic, and restores some of them on *trial* to prove that they come back.
//! It goes through these states:
//!
//! 1. `open`: the leader or a command begins it. No node has it yet.
//! 2. `take`: a node claims it, and starts a worker process.
//! 3. `record`: the worker reports each step and result. Its last report ends the run.
//! 4. `give_up`: a node that cannot do the run, such as one without access to the repository, leaves it to
//!    the others. If no node can, `abandon` ends it with an error.
//!
//! - There is at most one run.
//! - Each `take` makes a new [`RunClaim`], and a report counts only with the newest one. So a node that was
//!   cut off cannot complete a backup after another node has taken over and has replaced the snapshots.
//! - A nightly run that has failed is repeated up to three times, an hour apart.

use std::collections::BTreeMap;

use bramble_base::human::DAY_S;
use bramble_volumes::MissedNode;
use serde::{Deserialize, Serialize};

use super::outside::OUTSIDE_NAME;
use super::settings::BackupSettings;

const RETRY_PAUSE_S: i64 = 3600;
const RETRIES_MAX: u32 = 3;
/// The time after which a nightly run is a weekly one again. It is less than seven days, so that the same
/// night qualifies even if its run begins a little earlier than the last one did.
const WEEK_S: u64 = 6 * DAY_S + DAY_S / 2;
/// A run that was interrupted this often may itself be what ends the daemons, so it is not started again.
const STARTS_MAX: u32 = 8;
/// The size of a shared record is limited. So are therefore the length of an error, the number of volumes
/// whose error is kept in words, and the number of remembered snapshots.
const ERROR_CHARS_MAX: usize = 500;
const DETAILED_ERRORS_MAX: usize = 32;
const FAILED_SNAPSHOTS_MAX: usize = 256;
/// `status` warns about another restic's lock after this many runs in a row. The lock of a dead node, or of
/// an administrator at work, hinders fewer.
const LOCKED_RUNS_REPORTED: u32 = 3;

/// Why a run was begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackupTask {
    Nightly,
    /// Follows a nightly run that has failed.
    Retry,
    /// `bramble backup now`.
    Save,
    /// `bramble backup test`, for this volume or for the next one in turn.
    Trial(Option<String>),
}

impl BackupTask {
    /// Whether nobody waits for the run.
    pub(super) fn is_scheduled(&self) -> bool {
        matches!(self, Self::Nightly | Self::Retry)
    }
}

/// Entitles one worker to report. Each new start of a run makes the earlier claims invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunClaim {
    /// The number of the run.
    pub run: u64,
    /// How often a node has taken the run. 0 before the first one has.
    pub start: u32,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupRun {
    pub claim: RunClaim,
    pub task: BackupTask,
    /// The volumes that get a trial restore.
    pub trials: Vec<String>,
    /// Whether this run frees space in the repository and checks it.
    pub is_weekly: bool,
    /// The node that works.
    pub node: Option<String>,
    /// What that node does, such as `saving web`.
    pub step: String,
    /// The nodes that could not do the run, each with its error.
    pub failures: Vec<(String, String)>,
    /// How far the step has come. Only a run for which the administrator waits reports it.
    pub progress: Option<ByteProgress>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteProgress {
    pub done_bytes: u64,
    pub total_bytes: u64,
}

/// The lock of another restic, which hinders checks and deletions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OtherResticLock {
    /// restic's words. They name the process and its machine.
    pub holder: String,
    runs: u32,
}

impl OtherResticLock {
    pub(super) fn warning(&self) -> Option<String> {
        (self.runs >= LOCKED_RUNS_REPORTED).then(|| format!(
"The last {} runs could not check the repository or delete backups: {}. End that restic. If it has ended, \
                 run `restic unlock --remove-all`.", self.runs, self.holder))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeResult {
    /// The last run that has finished with this volume.
    pub run: u64,
    /// When the snapshot of the last complete backup was made.
    pub saved_at_s: Option<i64>,
    /// When a trial restore last succeeded.
    pub proven_at_s: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub save_error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trial_error: Option<String>,
}

/// What a worker tells the cluster. Errors are text here, because they travel as JSON and are only shown.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunEvent {
    /// The worker begins a step, such as `saving web`.
    Step(String),
    Progress(ByteProgress),
    /// Another restic's lock has hindered this run. The text names its holder.
    Locked(String),
    /// The worker has finished with one volume.
    Volume {
        name: String,
        /// The time of the snapshot that was saved, or why the save has failed.
        saved: Result<i64, String>,
        trial: Option<Result<(), String>>,
        /// The snapshot of restic that a failed save has left.
        failed_snapshot: Option<String>,
    },
    /// These nodes have not committed their changes for this run.
    Missed(Vec<MissedNode>),
    /// The warnings about the list of backups.
    Listed(Vec<String>),
    /// The result of `restic check`.
    Checked(Result<(), String>),
    /// Ends the run. An error says why expired backups could not be deleted.
    Finished(Result<(), String>),
}

/// The shared record. Times are seconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupResults {
    pub run: Option<BackupRun>,
    /// The number of the newest run.
    pub runs: u64,
    /// When backups to this repository were switched on.
    pub since_s: i64,
    /// When the last nightly run began.
    pub nightly_at_s: i64,
    /// When the last weekly run began that has checked the repository.
    pub weekly_at_s: i64,
    /// When a failed nightly run is to be repeated.
    pub retry_at_s: Option<i64>,
    /// How often that has happened since the last nightly run.
    pub retries: u32,
    /// The last node that has reached the repository. It has restic's cache.
    pub last_node: String,
    /// Why the last run has failed as a whole.
    pub error: Option<String>,
    /// Why the last `restic check` has failed.
    pub check_error: Option<String>,
    pub warnings: Vec<String>,
    /// The nodes whose unsynced changes the newest run can lack.
    pub missed_nodes: Vec<MissedNode>,
    pub lock: Option<OtherResticLock>,
    /// The ids of restic's snapshots that failed saves have left, the newest first. They are known to be
    /// incomplete, so a later run may delete them.
    pub failed_snapshots: Vec<String>,
    pub volumes: BTreeMap<String, VolumeResult>,
}

impl BackupResults {
    /// The scheduled run that should begin now, if any.
    pub(super) fn due(&self, settings: &BackupSettings, now_s: i64) -> Option<BackupTask> {
        // A clock that was far ahead must not stop the backups until that day comes.
        let was_ahead = self.nightly_at_s > now_s + DAY_S.cast_signed();
        if self.run.is_some() {
            None
        } else if settings.night_at_s(now_s) > self.nightly_at_s || was_ahead {
            Some(BackupTask::Nightly)
        } else {
            self.retry_at_s
                .filter(|at_s| *at_s <= now_s)
                .map(|_| BackupTask::Retry)
        }
    }

    /// Begins a run that no node has claimed yet. `volumes` are the names of all volumes, and may include
    /// [`OUTSIDE_NAME`].
    pub(super) fn open(&mut self, task: BackupTask, volumes: &[String], now_s: i64) {
        // Forget the results of volumes that are gone.
        let mut known = std::mem::take(&mut self.volumes);
        for name in volumes {
            self.volumes
                .insert(name.clone(), known.remove(name).unwrap_or_default());
        }

        match task {
            BackupTask::Nightly => {
                self.nightly_at_s = now_s;
                self.retries = 0;
                self.retry_at_s = None;
            }
            BackupTask::Retry => {
                self.retries += 1;
                self.retry_at_s = None;
            }
            BackupTask::Save | BackupTask::Trial(_) => {}
        }

        let is_weekly = task == BackupTask::Nightly && now_s.abs_diff(self.weekly_at_s) >= WEEK_S;
        self.runs += 1;
        self.missed_nodes.clear();
        self.run = Some(BackupRun {
            claim: RunClaim {
                run: self.runs,
                start: 0,
            },
            trials: self.trials(&task, is_weekly),
            task,
            is_weekly,
            node: None,
            step: String::new(),
            failures: Vec::new(),
            progress: None,
        });
    }

    /// Chooses the volumes that get a trial restore. A nightly run repeats one failed trial. It also tries
    /// the volume that has waited longest: in a weekly run, or if that volume was never proven.
    fn trials(&self, task: &BackupTask, is_weekly: bool) -> Vec<String> {
        let longest_waiting = |has_failed: bool| {
            let volumes = self.volumes.iter().filter(move |(_, result)| {
                (result.trial_error.is_some() || result.save_error.is_some()) == has_failed
            });
            // Of two that have waited equally long, a volume comes before the files outside of volumes,
            // because the volumes have the databases of most sites.
            volumes.min_by_key(|(name, result)| (result.proven_at_s, *name == crate::OUTSIDE_NAME))
        };
        let failed = self
            .volumes
            .iter()
            .find(|(_, result)| result.trial_error.is_some());
        let next_healthy = longest_waiting(false);
        let next_failing = longest_waiting(true);

        let chosen = match task {
            BackupTask::Trial(Some(name)) => return vec![name.clone()],
            BackupTask::Trial(None) => [failed.or(next_healthy).or(next_failing), None],
            // A volume that keeps failing must not take the turns of the others. A new one does not wait for
            // weeks.
            BackupTask::Nightly => [
                failed,
                next_healthy.filter(|(_, result)| is_weekly || result.proven_at_s.is_none()),
            ],
            BackupTask::Retry | BackupTask::Save => [None, None],
        };
        chosen
            .into_iter()
            .flatten()
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Whether the run that is under way has yet to save this volume.
    pub(super) fn awaits(&self, volume: &str) -> bool {
        // The files outside of volumes need no entry. The first of them may have been uncommitted when the
        // run was opened.
        let outside = (volume == OUTSIDE_NAME).then(VolumeResult::default);
        let (Some(run), Some(result)) = (&self.run, self.volumes.get(volume).or(outside.as_ref())) else {
            return false;
        };
        match run.task {
            // The volumes of a site must be of one moment. So a second start and a retry save all of them
            // again, which is cheap, because restic reads only changes.
            BackupTask::Nightly | BackupTask::Save | BackupTask::Retry => true,
            BackupTask::Trial(_) => {
                result.run != run.claim.run && run.trials.iter().any(|name| name == volume)
            }
        }
    }

    /// The run, if `claim` is its newest claim.
    pub(super) fn run_of(&mut self, claim: RunClaim) -> Option<&mut BackupRun> {
        self.run.as_mut().filter(|run| run.claim == claim)
    }

    /// Gives the run to `node`, unless the run has changed hands since the caller saw the claim `seen`.
    pub(super) fn take(&mut self, seen: RunClaim, node: &str, now_s: i64) -> Option<RunClaim> {
        let run = self.run_of(seen)?;
        // A start that has ended with `give_up` was no interruption.
        if seen.start >= STARTS_MAX + u32::try_from(run.failures.len()).unwrap_or(0) {
            self.close(Some(format!("the run was interrupted {STARTS_MAX} times")), now_s);
            return None;
        }

        run.claim.start += 1;
        run.node = Some(node.to_owned());
        run.step = "opening the repository".into();
        Some(run.claim)
    }

    /// Leaves the run to the other nodes.
    pub(super) fn give_up(&mut self, claim: RunClaim, error: &str) {
        if let Some(run) = self.run_of(claim)
            && let Some(node) = run.node.take()
        {
            run.failures.push((node, shortened(error)));
        }
    }

    /// Ends a run that no node could do.
    pub(super) fn abandon(&mut self, seen: RunClaim, now_s: i64) {
        let Some(failures) = self.run_of(seen).map(|run| std::mem::take(&mut run.failures)) else {
            return;
        };
        // Prefer the error of the node that has made the last backup. The others may never have had the disk
        // or the SSH key, so their errors can mislead.
        let usual = failures.iter().find(|(node, _)| *node == self.last_node);
        let error = match (usual, failures.first()) {
            (Some((node, error)), _) => format!("on {node}: {error}"),
            (None, Some((node, error))) => {
                format!("{} did not take part, and on {node}: {error}", self.last_node)
            }
            (None, None) => "no node took part".into(),
        };
        self.close(Some(error), now_s);
    }

    /// Applies a worker's report. Returns `false`, and changes nothing, if the claim is no longer valid.
    pub(super) fn record(&mut self, claim: RunClaim, event: RunEvent, now_s: i64) -> bool {
        let Some(run) = self.run.as_mut().filter(|run| run.claim == claim) else {
            return false;
        };

        let error_of = |outcome: Result<(), String>| outcome.err().as_deref().map(shortened);
        match event {
            RunEvent::Step(step) => {
                run.step = step;
                run.progress = None;
            }
            RunEvent::Progress(progress) => run.progress = Some(progress),
            RunEvent::Locked(holder) => {
                let runs = self.lock.as_ref().map_or(0, |lock| lock.runs).saturating_add(1);
                self.lock = Some(OtherResticLock {
                    holder: shortened(&holder),
                    runs,
                });
            }
            RunEvent::Missed(nodes) => self.missed_nodes = nodes,
            RunEvent::Listed(warnings) => self.warnings = warnings,
            RunEvent::Volume {
                name,
                saved,
                trial,
                failed_snapshot,
            } => {
                if let Some(id) = failed_snapshot {
                    self.failed_snapshots.insert(0, id);
                }
                self.failed_snapshots.truncate(FAILED_SNAPSHOTS_MAX);

                let failed = self.volumes.values().filter(|result| result.save_error.is_some());
                let has_capacity = failed.count() < DETAILED_ERRORS_MAX;
                let result = self.volumes.entry(name).or_default();
                result.run = claim.run;
                result.saved_at_s = saved.as_ref().ok().copied().or(result.saved_at_s);
                result.save_error = error_of(saved.map(drop)).map(|error| {
                    if has_capacity {
                        error
                    } else {
                        "restic failed".into()
                    }
                });
                if let Some(trial) = trial {
                    result.proven_at_s = trial.is_ok().then_some(now_s).or(result.proven_at_s);
                    result.trial_error = error_of(trial);
                }
            }
            RunEvent::Checked(outcome) => {
                self.check_error = error_of(outcome);
                self.lock = None;
                if run.is_weekly {
                    self.weekly_at_s = self.nightly_at_s;
                }
            }
            RunEvent::Finished(outcome) => {
                self.last_node = run.node.clone().unwrap_or_default();
                self.close(error_of(outcome), now_s);
            }
        }
        true
    }

    /// Ends the run, and plans a retry if it was a scheduled one and anything has failed.
    fn close(&mut self, error: Option<String>, now_s: i64) {
        let has_failed = error.is_some() || self.volumes.values().any(|result| result.save_error.is_some());
        let was_scheduled = self.run.take().is_some_and(|run| run.task.is_scheduled());
        if was_scheduled && has_failed && self.retries < RETRIES_MAX {
            self.retry_at_s = Some(now_s + RETRY_PAUSE_S);
        }
        self.error = error;
    }
}

/// Limits an error to [`ERROR_CHARS_MAX`]. It cuts the middle out, because the cause often follows a long
/// path.
fn shortened(error: &str) -> String {
    let mut letters: Vec<char> = error.chars().collect();
    if letters.len() > ERROR_CHARS_MAX {
        letters.splice(
            ERROR_CHARS_MAX / 2 - 3..letters.len() - ERROR_CHARS_MAX / 2,
            ['.'; 3],
        );
    }
    letters.into_iter().collect()
}
