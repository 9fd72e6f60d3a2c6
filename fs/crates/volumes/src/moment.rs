//! Takes snapshots of one moment across volumes and nodes.
//!
//! Each node pauses its applications' changes and commits. A change that a snapshot has was then made before its node's pause. So
//! each change that it may rest on was made before the pause of any other node, and the snapshot has that one, too.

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

/// How long applications wait for the slowest node's commit, in each attempt.
const PAUSED_COMMIT_WAITS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(4)];
/// A pause lasts so much longer, for the log entries of the snapshots.
const SNAPSHOTS_TIME_MAX: Duration = Duration::from_secs(4);
const RESUME_WAIT_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TakenSnapshots {
    pub taken: Vec<SnapshotStatus>,
    /// The error of each other volume.
    pub failed: BTreeMap<String, String>,
    /// The nodes whose unsynced changes the snapshots can lack.
    pub missed_nodes: Vec<MissedNode>,
}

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

    /// True in doubt.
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

/// Fails unless the files outside of volumes can get a snapshot.
pub(super) fn check_outside(reader: &Reader) -> Result<(), VolumesError> {
    if reader.has_outside_snapshots()? {
        return Ok(());
    }

    let text = "the files outside of volumes have no snapshots until the leader has read all names after the update: try \
                again in some minutes";
    Err(VolumeError::BadOption(text.into()).into())
}

impl Volumes {
    /// Takes a snapshot of each volume, or of [`OUTSIDE_NAME`]. Unless it `accepts_failures`, it takes all or none.
    pub async fn snapshot(
        &self,
        volumes: &[String],
        name: &str,
        accepts_failures: bool,
    ) -> Result<TakenSnapshots, VolumesError> {
        let reader = self.reader().await?;
        // Without schedules, scripts that use such names keep working.
        let has_schedules = !ScheduleTable::read_or_empty(&reader).is_empty();
        if is_automatic_name(name) || is_scheduled_name(name) && has_schedules {
            let what = format!("schedules use names such as {name}: choose a name of another form");
            return Err(VolumeError::BadOption(what).into());
        }
        let (mut wanted, mut done) = (Vec::new(), TakenSnapshots::default());
        for volume in volumes {
            match if volume == OUTSIDE_NAME {
                check_outside(&reader)
            } else {
                known(&reader, volume).map(drop)
            } {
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
        let Some(error) = refusal else { return Ok(done) };
        for taken in done.taken {
            self.remove_snapshot(&taken.volume, name).await?;
        }
        Err(error)
    }

    /// Takes snapshots with the changes of this node, and with those that other nodes have committed.
    pub async fn snapshot_committed(&self, volumes: &[String], name: &str) -> Result<(), VolumesError> {
        let wanted: Vec<_> = volumes
            .iter()
            .map(|volume| WantedSnapshot::new(volume, name))
            .collect();
        self.submit_snapshots(&wanted).await.into_iter().collect()
    }

    /// Follows [`Volumes::commit_before_copy`], so no application waits for a node that this has `missed`, or for a large commit.
    /// Returns the outcome of each snapshot, and all missed nodes.
    pub(super) async fn take_at_one_moment(
        &self,
        wanted: &[WantedSnapshot],
        mut missed: Vec<MissedNode>,
    ) -> Result<(Vec<Result<(), VolumesError>>, Vec<MissedNode>), VolumesError> {
        let mut waits = PAUSED_COMMIT_WAITS.into_iter();
        loop {
            let (reader, wait) = (self.parts.cluster.reader(), waits.next().unwrap_or_default());
            self.flush().await?;
            self.count_step();
            let mut nodes = BTreeMap::new();
            for session in reader.sessions()? {
                nodes.insert(session.node, node_name(&reader, session.node)?);
            }
            nodes.retain(|_, name| missed.iter().all(|node| node.name != *name));
            let id = self.parts.node << u32::BITS | u64::from(self.pauses.fetch_add(1, Ordering::Relaxed));
            let time = wait + SNAPSHOTS_TIME_MAX;
            let mut late = self
                .ask_each(&nodes, CommitRequest::Pause { id, time }, wait)
                .await;
            let outcomes = if late.is_empty() || waits.len() == 0 {
                Some(self.submit_needed(wanted).await)
            } else {
                None
            };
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

    /// Returns the nodes that have not confirmed the request in time.
    async fn ask_each(
        &self,
        nodes: &BTreeMap<NodeId, String>,
        request: CommitRequest,
        wait: Duration,
    ) -> BTreeMap<NodeId, String> {
        let asked = nodes.iter().map(async |(node, name)| {
            let is_done = async {
                match *node == self.parts.node {
                    true => matches!(self.answer_commit(request).await, Ok(true)),
                    false => self.parts.nodes.commit(*node, request).await == CommitAnswer::Done,
                }
            };
            (tokio::time::timeout(wait, is_done).await != Ok(true)).then(|| (*node, name.clone()))
        });
        join_all(Vec::from_iter(asked))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Carries out a request of any node. Returns false for a pause that has not lasted.
    pub async fn answer_commit(&self, request: CommitRequest) -> Result<bool, VolumesError> {
        match request {
            CommitRequest::Commit => {}
            CommitRequest::Pause { id, time } => self.parts.mounted.pause_changes(id, time),
            CommitRequest::Resume { id } => return Ok(self.parts.mounted.resume_changes(id)),
        }
        self.flush().await.map(|()| true)
    }

    /// Only now, after the commits of the paused nodes, is it certain which volumes have changed.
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

    async fn submit_snapshots(&self, wanted: &[WantedSnapshot]) -> Vec<Result<(), VolumesError>> {
        let mut outcomes = Vec::new();
        for group in wanted.chunks(TOGETHER_OPS_MAX) {
            let all = VolumeOp::Together(group.iter().map(WantedSnapshot::op).collect());
            let is_done = self.submit(all).await.is_ok();
            // One volume that is refused must not cost the others their snapshots.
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
