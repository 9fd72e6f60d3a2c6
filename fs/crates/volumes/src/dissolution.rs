//! Makes a directory plain again when it has no volume, no quota and no snapshots.
//!
//! Such a directory is still a *project*: each of its inodes has the project's number, and a rename cannot
//! cross its border. So the unused project is *dissolved*, in steps:
//!
//! 1. A first `Dissolve` removes the border.
//! 2. `ScanRows` entries clear the project's number from all inodes.
//! 3. A last `Dissolve` deletes the project.
//!
//! The command that has made the project unused takes these steps. If it does not, any node does, within 20
//! seconds.
//!
//! `Dissolve` takes leases that any node can hold, which would end the session of a silent holder. So it
//! waits until each node has committed its changes or has lost its session (`check_step`). Only a command
//! that adopts a directory does not wait, because no adoption begins before all dissolutions have ended.

use std::collections::BTreeSet;

use raftstore::kv::KvError;
use raftstore::meta::{Project, ProjectId, ProjectKind, Reader, VolumeOp};
use tokio::time::Instant;

use super::node_commits::StepUrgency;
use super::service::{Volumes, VolumesError};

/// Whether a dissolution is under way, or may begin. None begins while any directory is being adopted, that
/// is, made a project in steps.
fn can_end(reader: &Reader, project: &Project) -> Result<bool, KvError> {
    Ok(project.kind == ProjectKind::Dissolving
        || project.is_unused() && reader.adoptions()?.is_empty() && !reader.has_snapshots_of(project.id)?)
}

impl Volumes {
    /// Dissolves the project at the end of a command. That command has succeeded already, so a failure is
    /// only logged. The nodes then continue in the background.
    pub async fn dissolve_if_unused(&self, project: ProjectId) {
        if let Err(error) = self.dissolve(project, StepUrgency::Background).await {
            tracing::debug!(project, %error, "cannot end an unused project yet");
        }
    }

    /// Makes only the first step, after which renames into a restored directory work again. The background
    /// tasks of the nodes make the other steps.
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

    /// Makes all remaining steps. Does nothing if the project is in use or gone.
    async fn dissolve(&self, project: ProjectId, urgency: StepUrgency) -> Result<(), VolumesError> {
        loop {
            let reader = self.reader().await?;
            let begun = Instant::now();
            let record = match reader.project(project)? {
                Some(record) if can_end(&reader, &record)? => record,
                _ => return Ok(()),
            };

            // Pending row scans and recounts come before the next `Dissolve`. The leader makes those steps
            // too, but more slowly. They make no application wait. The state machine limits the rows of each
            // step.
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

            // Pause for as long as the step took. Applications then get half of the time, however slow the
            // devices are.
            tokio::time::sleep(begun.elapsed()).await;
        }
    }

    /// The project whose files the snapshot shows. A command that removes the snapshot asks first, because
    /// that project can be unused afterwards.
    pub async fn snapshot_source(&self, volume: &str, name: &str) -> Result<Option<ProjectId>, VolumesError> {
        let reader = self.reader().await?;
        let source = reader
            .snapshot(volume, name)?
            .map(|found| reader.snapshot_source(&found));
        Ok(source.transpose()?.flatten())
    }

    /// Ends all dissolutions that have begun, even while a node is silent.
    pub(super) async fn finish_dissolutions(&self) -> Result<(), VolumesError> {
        for project in self.reader().await?.projects()? {
            if project.kind == ProjectKind::Dissolving {
                self.dissolve(project.id, StepUrgency::Command).await?;
            }
        }
        Ok(())
    }

    /// Dissolves the projects that were unused in the previous call and still are. `seen` carries them from
    /// one call to the next.
    ///
    /// One sighting is not enough, because a project is also unused between the end of its adoption and the
    /// creation of its volume.
    pub(super) async fn dissolve_unused(&self, seen: &mut BTreeSet<ProjectId>) -> Result<(), VolumesError> {
        let reader = self.parts.cluster.reader();
        let before = std::mem::take(seen);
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
