//! Makes a large directory a volume, or gives it a quota, in steps.
//!
//! A volume and a directory with a quota are both *projects*: trees whose use is counted, and in which each
//! inode has the project's number. One log entry can number only a small tree, so the state machine refuses a
//! larger one as `TooLarge`. *Adoption* then numbers the tree in many entries, while applications keep using
//! it: `BeginAdoption`, `ContinueAdoption` until all inodes have the number, and `EndAdoption`.
//!
//! - The directory gets its volume or its limits only after the last step. So no snapshot or quota meets half
//!   a project.
//! - The progress is replicated state, and each node adds a step every 10 seconds. So an adoption also ends
//!   if its command is interrupted.

use std::collections::BTreeMap;

use raftstore::kv::KvError;
use raftstore::meta::{Ino, ProjectId, Reader, Reply, VolumeError, VolumeOp};
use tokio::time::Instant;

use super::node_commits::StepUrgency;
use super::service::{Volumes, VolumesError, unexpected};

/// How many inodes each unfinished adoption has numbered, by the inode of the adopted directory.
pub(super) fn progress(reader: &Reader) -> Result<BTreeMap<Ino, u64>, KvError> {
    let mut reached = BTreeMap::new();
    for id in reader.adoptions()? {
        if let Some(project) = reader.project(id)? {
            reached.insert(project.root, project.usage.inodes);
        }
    }
    Ok(reached)
}

impl Volumes {
    /// Submits an operation. If its directory is too large for one log entry, adopts the directory and
    /// submits the operation again.
    ///
    /// The operation is tried first, so that a command with a wrong option fails before an adoption changes
    /// anything.
    pub(super) async fn submit_adopting(&self, op: VolumeOp) -> Result<Reply, VolumesError> {
        let answer = self.submit(op.clone()).await;
        let reader = self.parts.cluster.reader();
        if !matches!(answer, Err(VolumesError::Refused(VolumeError::TooLarge))) {
            return answer;
        }

        let directory = match &op {
            VolumeOp::SetQuota { directory, .. } => Some(*directory),
            VolumeOp::Create {
                parent,
                entry,
                source: None,
                ..
            } => reader.lookup(*parent, entry)?.map(|entry| entry.ino),
            _ => None,
        };
        let Some(directory) = directory else { return answer };

        // No adoption can begin while an unused project is being turned back into a plain directory.
        self.finish_dissolutions().await?;
        self.adopt(directory).await?;
        self.submit(op).await
    }

    /// Makes all steps of an adoption, for a command that waits.
    async fn adopt(&self, directory: Ino) -> Result<(), VolumesError> {
        let project = match self.submit(VolumeOp::BeginAdoption { directory }).await? {
            Reply::Project(project) => project.id,
            other => return Err(unexpected(&other)),
        };

        loop {
            let begun = Instant::now();
            if self.step_adoption(project, StepUrgency::Command).await? {
                return Ok(());
            }
            self.count_step();

            // Pause for as long as the step took. Applications then get half of the time, however slow the
            // devices are.
            tokio::time::sleep(begun.elapsed()).await;
        }
    }

    /// Numbers some more inodes, and ends the adoption if these were the last. Returns whether it has ended.
    async fn step_adoption(&self, project: ProjectId, urgency: StepUrgency) -> Result<bool, VolumesError> {
        // The state machine applies a limit of its own.
        let rows_max = u32::MAX;
        let is_complete = self
            .submit(VolumeOp::ContinueAdoption { project, rows_max })
            .await?
            == Reply::Done;

        if is_complete {
            // The last entry takes a lease that any node can hold. That would end the session of a silent
            // holder, so a background step fails here while a node is silent.
            self.check_step(urgency).await?;
            self.submit_without_result(VolumeOp::EndAdoption { project })
                .await?;
        }
        Ok(is_complete)
    }

    /// Makes one step of each adoption, because its command may have been interrupted.
    pub(super) async fn step_adoptions(&self) -> Result<(), VolumesError> {
        for project in self.parts.cluster.reader().adoptions()? {
            self.step_adoption(project, StepUrgency::Background).await?;
        }
        Ok(())
    }
}
