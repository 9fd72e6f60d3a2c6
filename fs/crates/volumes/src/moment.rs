//! Takes snapshots of one moment across volumes and nodes.
//!
//! **Problem.** A snapshot shows only committed changes, and each node keeps its applications' latest changes
//! in memory. If the nodes merely committed one after the other, a snapshot could have a database's row from
//! one node, and lack the upload on another node to which the row refers.
//!
//! **Method.** For commands, schedules and backups alike, the node that takes the snapshots does this:
//!
//! 1. It lets all nodes commit while their applications keep running (`commit_before_copy`). That keeps the
//!    pause short.
//! 2. It asks the nodes that have answered to pause their applications' changes, and to commit again.
//! 3. It takes all snapshots in one log entry, or in a few if they are very many.
//! 4. It lets the nodes resume.
//!
//! A change that a snapshot has was made before its node's pause. Any change that it rests on was made
//! earlier still, and so before that other change's node paused and committed. So the snapshot has that one,
//! too.
//!
//! **Invariants.**
//! - Each pause ends by itself, because the asking node can die.
//! - A silent or slow node does not prevent the snapshots. It is reported as *missed*: they can lack its
//!   unsynced changes.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bramble_base::space::{is_automatic_name, is_scheduled_name};
use futures::future::join_all;
use raftstore::meta::{NodeId, OUTSIDE_NAME, Reader, TOGETHER_OPS_MAX, VolumeError, VolumeOp};
use serde::{Deserialize, Serialize};

use super::node_commits::{CommitAnswer, CommitRequest, MissCause, MissedNode};
use super::schedule::ScheduleTable;
use super::service::{Volumes, VolumesError, known, node_name, snapshot_status};
use super::status::SnapshotStatus;

/// How long applications wait for the slowest node's commit, in the first and in the second attempt. The
/// second attempt takes the snapshots in any case.
const PAUSED_COMMIT_WAITS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(4)];
/// A pause may last this much longer than that wait, so that the log entries of the snapshots can commit.
const SNAPSHOTS_TIME_MAX: Duration = Duration::from_secs(4);
/// How long to wait for a node's confirmation that its pause has lasted.
const RESUME_WAIT_MAX: Duration = Duration::from_secs(1);

/// The outcome of [`Volumes::snapshot`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TakenSnapshots {
    pub taken: Vec<SnapshotStatus>,
    /// The error of each volume that has got no snapshot, by its name.
    pub failed: BTreeMap<String, String>,
    /// The nodes whose unsynced changes the snapshots can lack.
    pub missed_nodes: Vec<MissedNode>,
}

/// A snapshot to take.
#[derive(Debug, Clone)]
pub(super) struct WantedSnapshot {
    pub(super) volume: String,
    pub(super) name: String,
    /// An earlier snapshot of the volume that will do if the volume has not changed since.
    pub(super) previous: Option<String>,
}

impl WantedSnapshot {
    fn new(volume: &str, name: &str) -> Self {
        Self {
            volume: volume.to_owned(),
            name: name.to_owned(),
            previous: None,
        }
    }

    /// False only if the volume has certainly not changed since the `previous` snapshot.
    pub(super) fn is_needed(&self, reader: &Reader) -> bool {
        let Some(name) = &self.previous else { return true };
        let Ok(Some(previous)) = reader.snapshot(&self.volume, name) else {
            return true;
        };
        !matches!(reader.shows_present_state(&previous), Ok(true))
    }

    fn op(&self) -> VolumeOp {
        VolumeOp::Snapshot {
            volume: self.volume.clone(),
            name: self.name.clone(),
        }
    }
}

/// Fails unless the files outside of volumes can get a snapshot. After an upgrade, the leader must prepare
/// them first.
pub(super) fn check_outside(reader: &Reader) -> Result<(), VolumesError> {
    if reader.has_outside_snapshots()? {
        return Ok(());
    }

    let text = "the files outside of volumes have no snapshots until the leader has read all names after the update: try \
                again in some minutes";
    Err(VolumeError::BadOption(text.into()).into())
}

impl Volumes {
    /// Takes a snapshot of each of the `volumes`, all of one moment. [`OUTSIDE_NAME`] stands for the files
    /// outside of volumes. Unless the caller `accepts_failures`, it gets all snapshots or none.
    pub async fn snapshot(
        &self,
        volumes: &[String],
        name: &str,
        accepts_failures: bool,
    ) -> Result<TakenSnapshots, VolumesError> {
        let reader = self.reader().await?;
        // Bramble tells from a snapshot's name whether it expires, so a person must not choose such a name.
        // Names in the form of a schedule are allowed in a cluster without schedules, so that scripts keep
        // working.
        let has_schedules = !ScheduleTable::read_or_empty(&reader).is_empty();
        if is_automatic_name(name) || is_scheduled_name(name) && has_schedules {
            let what = format!("schedules use names such as {name}: choose a name of another form");
            return Err(VolumeError::BadOption(what).into());
        }

        let mut wanted = Vec::new();
        let mut done = TakenSnapshots::default();
        for volume in volumes {
            let checked = if volume == OUTSIDE_NAME {
                check_outside(&reader)
            } else {
                known(&reader, volume).map(drop)
            };
            match checked {
                Ok(()) => wanted.push(WantedSnapshot::new(volume, name)),
                Err(error) if accepts_failures => _ = done.failed.insert(volume.clone(), error.to_string()),
                Err(error) => return Err(error),
            }
        }

        let missed = self.commit_before_copy().await?;
        let (outcomes, missed) = self.take_at_one_moment(&wanted, missed).await?;
        done.missed_nodes = missed;

        let mut refusal = None;
        for (WantedSnapshot { volume, .. }, outcome) in wanted.into_iter().zip(outcomes) {
            match outcome {
                Ok(()) => done.taken.extend(
                    reader
                        .snapshot(&volume, name)?
                        .map(|found| snapshot_status(&reader, found))
                        .transpose()?,
                ),
                Err(error) if accepts_failures => _ = done.failed.insert(volume, error.to_string()),
                Err(error) => _ = refusal.get_or_insert(error),
            }
        }

        // All or none: after a refusal, remove the snapshots that were taken.
        let Some(error) = refusal else { return Ok(done) };
        for taken in done.taken {
            self.remove_snapshot(&taken.volume, name).await?;
        }
        Err(error)
    }

    /// Takes snapshots without asking or pausing any other node. They have the changes of this node, and
    /// those that the others have committed.
    pub async fn snapshot_committed(&self, volumes: &[String], name: &str) -> Result<(), VolumesError> {
        let wanted: Vec<_> = volumes
            .iter()
            .map(|volume| WantedSnapshot::new(volume, name))
            .collect();
        self.submit_snapshots(&wanted).await.into_iter().collect()
    }

    /// Pauses the nodes, takes the snapshots, and lets the nodes resume. Returns the outcome of each
    /// snapshot, and all missed nodes.
    ///
    /// Call [`Volumes::commit_before_copy`] first, and pass the nodes that it has `missed`. These are not
    /// asked again, so no application waits for a silent node or for a large commit.
    pub(super) async fn take_at_one_moment(
        &self,
        wanted: &[WantedSnapshot],
        mut missed: Vec<MissedNode>,
    ) -> Result<(Vec<Result<(), VolumesError>>, Vec<MissedNode>), VolumesError> {
        let mut waits = PAUSED_COMMIT_WAITS.into_iter();
        loop {
            let reader = self.parts.cluster.reader();
            let wait = waits.next().unwrap_or_default();
            self.flush().await?;
            self.count_step();

            let mut nodes = BTreeMap::new();
            for session in reader.sessions()? {
                nodes.insert(session.node, node_name(&reader, session.node)?);
            }
            nodes.retain(|_, name| missed.iter().all(|node| node.name != *name));

            // The node's id in the upper half keeps the pauses that different nodes ask for apart.
            let id = self.parts.node << u32::BITS | u64::from(self.pauses.fetch_add(1, Ordering::Relaxed));
            let time = wait + SNAPSHOTS_TIME_MAX;
            let mut late = self
                .ask_each(&nodes, CommitRequest::Pause { id, time }, wait)
                .await;
            // If a node is late and an attempt is left, end the pause without snapshots.
            let outcomes = if late.is_empty() || waits.len() == 0 {
                Some(self.submit_needed(wanted).await)
            } else {
                None
            };
            // A node whose pause has run out before this request counts as late, too.
            late.extend(
                self.ask_each(&nodes, CommitRequest::Resume { id }, RESUME_WAIT_MAX)
                    .await,
            );

            let Some(outcomes) = outcomes else {
                missed = self.commit_before_copy().await?;
                continue;
            };

            for name in late.into_values() {
                tracing::warn!(
                    node = name,
                    "a snapshot can lack the last changes of a node that did not pause for it"
                );
                missed.push(MissedNode {
                    name,
                    cause: MissCause::Late,
                });
            }
            return Ok((outcomes, missed));
        }
    }

    /// Sends the request to all `nodes` at once. Returns those that have not confirmed it within `wait`.
    async fn ask_each(
        &self,
        nodes: &BTreeMap<NodeId, String>,
        request: CommitRequest,
        wait: Duration,
    ) -> BTreeMap<NodeId, String> {
        let asked = nodes.iter().map(async |(node, name)| {
            let is_done = async {
                if *node == self.parts.node {
                    matches!(self.answer_commit(request).await, Ok(true))
                } else {
                    self.parts.nodes.commit(*node, request).await == CommitAnswer::Done
                }
            };
            (tokio::time::timeout(wait, is_done).await != Ok(true)).then(|| (*node, name.clone()))
        });
        let asked: Vec<_> = asked.collect();
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Carries out a request of any node on this one. Returns false for a `Resume` whose pause has ended too
    /// early.
    pub async fn answer_commit(&self, request: CommitRequest) -> Result<bool, VolumesError> {
        match request {
            CommitRequest::Commit => {}
            CommitRequest::Pause { id, time } => self.parts.mounted.pause_changes(id, time),
            CommitRequest::Resume { id } => return Ok(self.parts.mounted.resume_changes(id)),
        }
        self.flush().await.map(|()| true)
    }

    /// Takes those of the `wanted` snapshots whose volumes have changed, and returns an outcome for each
    /// wanted one. Only now, after the commits of the paused nodes, is it certain which volumes have changed.
    async fn submit_needed(&self, wanted: &[WantedSnapshot]) -> Vec<Result<(), VolumesError>> {
        let has_previous = wanted.iter().any(|snapshot| snapshot.previous.is_some());
        let reader = if has_previous {
            self.reader().await.ok()
        } else {
            None
        };
        let (indexes, needed): (Vec<_>, Vec<_>) = wanted
            .iter()
            .cloned()
            .enumerate()
            .filter(|(_, snapshot)| reader.as_ref().is_none_or(|reader| snapshot.is_needed(reader)))
            .unzip();

        let mut outcomes = vec![Ok(()); wanted.len()];
        for (index, outcome) in indexes.into_iter().zip(self.submit_snapshots(&needed).await) {
            outcomes[index] = outcome;
        }
        outcomes
    }

    /// Takes the snapshots in as few log entries as possible, and returns an outcome for each.
    async fn submit_snapshots(&self, wanted: &[WantedSnapshot]) -> Vec<Result<(), VolumesError>> {
        let mut outcomes = Vec::new();
        for group in wanted.chunks(TOGETHER_OPS_MAX) {
            let all = VolumeOp::Together(group.iter().map(WantedSnapshot::op).collect());
            let is_done = self.submit(all).await.is_ok();
            // One refusal fails the whole entry. Then take each snapshot alone, so that one volume does not
            // cost the others theirs.
            for snapshot in group {
                outcomes.push(if is_done {
                    Ok(())
                } else {
                    self.submit(snapshot.op()).await.map(drop)
                });
            }
        }
        outcomes
    }
}
