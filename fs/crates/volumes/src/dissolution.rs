//! Makes a directory plain again when it has no volume, no quota and no snapshots.

use std::collections::BTreeSet;

use raftstore::kv::KvError;
use raftstore::meta::{Project, ProjectId, ProjectKind, Reader, VolumeOp};
use tokio::time::Instant;

use super::node_commits::StepUrgency;
use super::service::{Volumes, VolumesError};

fn can_end(reader: &Reader, project: &Project) -> Result<bool, KvError> {
    Ok(project.kind == ProjectKind::Dissolving
        || project.is_unused() && reader.adoptions()?.is_empty() && !reader.has_snapshots_of(project.id)?)
}

impl Volumes {
    /// For the end of a command, which has succeeded already. After a failure, the nodes continue in the background.
    pub async fn dissolve_if_unused(&self, project: ProjectId) {
        if let Err(error) = self.dissolve(project, StepUrgency::Background).await {
            tracing::debug!(project, %error, "cannot end an unused project yet");
        }
    }

    /// Makes only the first step, after which renames into a restored directory work again. The nodes make the others.
    pub(super) async fn lift_border(&self, project: ProjectId) {
        let begun = async {
            let reader = self.parts.cluster.reader();
            if reader
                .project(project)?
                .map_or(Ok(false), |record| can_end(&reader, &record))?
            {
                self.check_step(StepUrgency::Background).await?;
                self.submit(VolumeOp::Dissolve { project }).await?;
            }
            Ok::<_, VolumesError>(())
        };
        if let Err(error) = begun.await {
            tracing::debug!(project, %error, "cannot end an unused project yet");
        }
    }

    async fn dissolve(&self, project: ProjectId, urgency: StepUrgency) -> Result<(), VolumesError> {
        loop {
            let (reader, begun) = (self.reader().await?, Instant::now());
            let record = match reader.project(project)? {
                Some(record) if can_end(&reader, &record)? => record,
                _ => return Ok(()),
            };
            // The leader makes these steps too, but more slowly. Only `Dissolve` makes applications wait.
            let rows_max = u32::MAX;
            let op = match record.kind {
                ProjectKind::Dissolving if reader.has_row_scans()? => VolumeOp::ScanRows { rows_max },
                ProjectKind::Directory if reader.has_recounts()? => VolumeOp::Recount { rows_max },
                _ => {
                    self.check_step(urgency).await?;
                    VolumeOp::Dissolve { project }
                }
            };
            self.submit(op).await?;
            self.count_step();
            // Applications get half of the time, however slow the devices are.
            tokio::time::sleep(begun.elapsed()).await;
        }
    }

    /// The project that the snapshot keeps from ending.
    pub async fn snapshot_source(&self, volume: &str, name: &str) -> Result<Option<ProjectId>, VolumesError> {
        let reader = self.reader().await?;
        let source = reader
            .snapshot(volume, name)?
            .map(|found| reader.snapshot_source(&found));
        Ok(source.transpose()?.flatten())
    }

    pub(super) async fn finish_dissolutions(&self) -> Result<(), VolumesError> {
        for project in self.reader().await?.projects()? {
            if project.kind == ProjectKind::Dissolving {
                self.dissolve(project.id, StepUrgency::Command).await?;
            }
        }
        Ok(())
    }

    /// Ends the projects that the previous call has put into `seen`. A project is also unused between its adoption and
    /// its volume, so the first call leaves it alone.
    pub(super) async fn dissolve_unused(&self, seen: &mut BTreeSet<ProjectId>) -> Result<(), VolumesError> {
        let (reader, before) = (self.parts.cluster.reader(), std::mem::take(seen));
        for project in reader.projects()? {
            if can_end(&reader, &project)? {
                seen.insert(project.id);
            }
        }
        for project in seen.intersection(&before) {
            self.dissolve(*project, StepUrgency::Background).await?;
        }
        Ok(())
    }
}
