//! Copies a snapshot or a volume in steps, for a clone or a restore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bramble_base::human::human_bytes;
use bramble_base::task;
use parking_lot::Mutex;
use raftstore::meta::{ProjectId, Reader, Reply, TreeSource, VolumeError, VolumeOp};
use tokio::sync::{RwLock, RwLockReadGuard};

use super::service::{Volumes, VolumesError, known, unexpected};
use super::status::CopyProgress;

/// Rows that one log entry copies. Other changes wait meanwhile.
const STEP_ROWS: u32 = 1024;
/// Time between two searches for abandoned copies.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);

/// The copies that this daemon is working on.
#[derive(Default)]
pub(super) struct RunningCopies {
    /// Each copy has a read lock until it has become a volume.
    turns: RwLock<()>,
    steps: AtomicU64,
    /// The state of each copy at its start. An entry stays until the first search after the end of all copies.
    begun: Mutex<BTreeMap<ProjectId, CopyProgress>>,
}

impl RunningCopies {
    fn note_start(&self, reader: &Reader, copy: ProjectId, source: TreeSource) -> Result<(), VolumesError> {
        let (project, volume, snapshot) = match source {
            TreeSource::Volume(name) => (
                reader.volume(&name)?.map(|found| found.project),
                name,
                String::new(),
            ),
            TreeSource::Snapshot { volume, name } => (
                reader.snapshot(&volume, &name)?.map(|found| found.project),
                volume,
                name,
            ),
            TreeSource::Directory { volume, name, .. } => (None, volume, name),
            TreeSource::Copy(_) => return Ok(()),
        };
        let total_bytes = project.map_or(Ok(0), |project| used_bytes(reader, project))?;
        self.begun.lock().insert(
            copy,
            CopyProgress {
                volume,
                snapshot,
                done_bytes: 0,
                total_bytes,
            },
        );
        Ok(())
    }

    pub(super) fn progress(&self, reader: &Reader) -> Result<Vec<CopyProgress>, VolumesError> {
        let (mut begun, mut running) = (self.begun.lock().clone(), Vec::new());
        for copy in reader.copies()? {
            if let Some(start) = begun.remove(&copy.project) {
                let done_bytes = used_bytes(reader, copy.project)?;
                running.push(CopyProgress { done_bytes, ..start });
            }
        }
        Ok(running)
    }
}

fn used_bytes(reader: &Reader, project: ProjectId) -> Result<u64, VolumesError> {
    Ok(reader
        .project(project)?
        .map_or(0, |project| project.usage.allocated_bytes))
}

/// A complete copy. If it does not become a volume, [`Volumes::drop_abandoned_copies`] removes it.
pub(super) struct PreparedCopy<'a> {
    /// [`TreeSource::Copy`], or the original if the last operation must copy it in one log entry.
    pub(super) source: TreeSource,
    _turn: RwLockReadGuard<'a, ()>,
}

impl PreparedCopy<'_> {
    pub(super) fn project(&self) -> Option<ProjectId> {
        match self.source {
            TreeSource::Copy(project) => Some(project),
            _ => None,
        }
    }
}

impl Volumes {
    /// Grows while a clone, a restore or an adoption of this daemon makes progress.
    pub fn copy_steps(&self) -> u64 {
        self.copies.steps.load(Ordering::Relaxed)
    }

    pub(super) fn count_step(&self) {
        self.copies.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// `replaced` is the project whose place the copy will take.
    pub(super) async fn prepare_copy(
        &self,
        reader: &Reader,
        mut source: TreeSource,
        replaced: Option<ProjectId>,
    ) -> Result<PreparedCopy<'_>, VolumesError> {
        self.drop_abandoned_copies().await?;
        let _turn = self.copies.turns.read().await;
        let has_steps = match &source {
            TreeSource::Volume(name) => reader.has_instant_snapshots(&known(reader, name)?)?,
            _ => true,
        };
        if has_steps {
            source = self.copy_in_steps(source).await?;
        }
        if let TreeSource::Copy(copy) = source {
            self.check_reservations(copy, replaced).await?;
        }
        Ok(PreparedCopy { source, _turn })
    }

    /// Drops a copy whose allocated ranges do not fit. As a volume, it would stop all writers.
    async fn check_reservations(
        &self,
        copy: ProjectId,
        replaced: Option<ProjectId>,
    ) -> Result<(), VolumesError> {
        let reader = self.parts.cluster.reader();
        let bytes = reader
            .reserved_bytes_in(&[copy])?
            .saturating_sub(reader.reserved_bytes_in(replaced.as_slice())?);
        let space = self.parts.cluster.space().await?;
        let free_bytes = space
            .lasting_bytes
            .saturating_add(space.lasting_expiring_bytes)
            .saturating_sub(reader.claimed_bytes()?);
        if bytes <= free_bytes {
            return Ok(());
        }
        self.submit_without_result(VolumeOp::DropCopy { copy }).await?;
        let [bytes, free] = [bytes, free_bytes].map(human_bytes);
        let what = format!("the files would reserve {bytes} more, and only {free} are free: make room first");
        Err(VolumeError::BadOption(what).into())
    }

    async fn copy_in_steps(&self, source: TreeSource) -> Result<TreeSource, VolumesError> {
        if matches!(source, TreeSource::Volume(_)) {
            // A clone contains what applications on this node have written, as a snapshot does.
            self.flush().await?;
        }
        let copy = match self
            .submit(VolumeOp::BeginCopy {
                source: source.clone(),
            })
            .await?
        {
            Reply::Project(project) => project.id,
            other => return Err(unexpected(&other)),
        };
        self.copies
            .note_start(&self.parts.cluster.reader(), copy, source)?;
        loop {
            let rows_max = STEP_ROWS;
            let reply = self.submit(VolumeOp::ContinueCopy { copy, rows_max }).await?;
            self.count_step();
            match reply {
                Reply::Partial { .. } => {}
                Reply::Done => return Ok(TreeSource::Copy(copy)),
                other => return Err(unexpected(&other)),
            }
        }
    }

    /// Looks for abandoned copies, adoptions and projects until it is dropped.
    pub async fn watch_copies(self: Arc<Self>) {
        let mut unused = BTreeSet::new();
        loop {
            // This comes before the pause, because a copy of the last daemon blocks the removal of its snapshot.
            if let Err(error) = self.drop_abandoned_copies().await {
                tracing::debug!(%error, "cannot drop an abandoned copy yet");
            }
            task::next_round(SEARCH_INTERVAL).await;
            if let Err(error) = self.step_adoptions().await {
                tracing::debug!(%error, "cannot continue an adoption yet");
            }
            if let Err(error) = self.dissolve_unused(&mut unused).await {
                tracing::debug!(%error, "cannot end an unused project yet");
            }
            if let Err(error) = self.unlock_unused().await {
                tracing::debug!(%error, "cannot give up the lock of an unused volume yet");
            }
        }
    }

    /// Removes the copies that nobody will finish: the command has failed or was interrupted, or its daemon is gone.
    pub(super) async fn drop_abandoned_copies(&self) -> Result<(), VolumesError> {
        let reader = self.parts.cluster.reader();
        let mut abandoned = Vec::new();
        {
            let idle = self.copies.turns.try_write();
            if idle.is_ok() {
                self.copies.begun.lock().clear();
            }
            for copy in reader.copies()? {
                let copier = reader.session(copy.session)?.map(|session| session.node);
                if copier.is_none_or(|node| node == self.parts.node && idle.is_ok()) {
                    abandoned.push(copy.project);
                }
            }
        }
        for copy in abandoned {
            self.submit_without_result(VolumeOp::DropCopy { copy }).await?;
        }
        Ok(())
    }
}
