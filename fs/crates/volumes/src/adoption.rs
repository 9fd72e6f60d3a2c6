//! Makes a large directory a volume, or gives it a quota, in steps.

use std::collections::BTreeMap;

use raftstore::kv::KvError;
use raftstore::meta::{Ino, ProjectId, Reader, Reply, VolumeError, VolumeOp};
use tokio::time::Instant;

use super::node_commits::StepUrgency;
use super::service::{Volumes, VolumesError, unexpected};

pub(super) fn progress(reader: &Reader) -> Result<BTreeMap<Ino, u64>, KvError> {
    let mut reached = BTreeMap::new();
    for id in reader.adoptions()? {
        reached.extend(
            reader
                .project(id)?
                .map(|project| (project.root, project.usage.inodes)),
        );
    }
    Ok(reached)
}

impl Volumes {
    /// Submits an operation. If its directory is too large for one log entry, adopts that and submits it again. So a
    /// command with a wrong option changes nothing.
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
        self.finish_dissolutions().await?;
        self.adopt(directory).await?;
        self.submit(op).await
    }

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
            // Applications get half of the time, however slow the devices are.
            tokio::time::sleep(begun.elapsed()).await;
        }
    }

    /// Returns whether the adoption has ended.
    async fn step_adoption(&self, project: ProjectId, urgency: StepUrgency) -> Result<bool, VolumesError> {
        let rows_max = u32::MAX;
        let is_complete = self
            .submit(VolumeOp::ContinueAdoption { project, rows_max })
            .await?
            == Reply::Done;
        if is_complete {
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
