//! Copies a snapshot or a volume in steps, for a clone or a restore.
//!
//! A copy shares the file data of its source, but needs its own rows of metadata. A large tree has too many
//! rows for one log entry. So the node that runs the command copies them in steps, into a *project* (a tree
//! with its own count of use) that has no name yet. The caller then gives the finished copy its name in one
//! last entry. For a clone of a volume, the first entry takes a nameless snapshot, which the steps read.
//!
//! A crash or an interrupted command leaves an unfinished copy. Nobody continues it, because a restore that
//! happens long after its command has failed would surprise the administrator. It is dropped instead:
//!
//! - by its own node, at a time when no command of that daemon is copying;
//! - by any node, once the session that began the copy has ended.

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
    /// Each command holds a read lock from before its copy begins until the copy has its name. So whoever
    /// gets the write lock knows that no command of this daemon still needs a copy.
    in_use: RwLock<()>,
    /// See [`Volumes::work_steps`].
    steps: AtomicU64,
    /// The source and the total size of each copy, for reports of its progress. The search for abandoned
    /// copies clears the map when no copy is running.
    begun: Mutex<BTreeMap<ProjectId, CopyProgress>>,
}

impl RunningCopies {
    /// Remembers what `copy` is a copy of, and how large it will be.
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

    /// The unfinished copies that this daemon has begun.
    pub(super) fn progress(&self, reader: &Reader) -> Result<Vec<CopyProgress>, VolumesError> {
        let mut begun = self.begun.lock().clone();
        let mut running = Vec::new();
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

/// A source that one log entry can turn into a volume. If the caller drops this value without doing so,
/// [`Volumes::drop_abandoned_copies`] removes the copy.
pub(super) struct PreparedCopy<'a> {
    /// [`TreeSource::Copy`], or the original if the last operation must copy it in one log entry.
    pub(super) source: TreeSource,
    /// Keeps this daemon from dropping the copy as abandoned.
    _in_use: RwLockReadGuard<'a, ()>,
}

impl PreparedCopy<'_> {
    /// The project of the finished copy. `None` if nothing has been copied yet.
    pub(super) fn project(&self) -> Option<ProjectId> {
        match self.source {
            TreeSource::Copy(project) => Some(project),
            _ => None,
        }
    }
}

impl Volumes {
    /// Grows while any long work of this daemon makes progress, such as a clone, a restore or an adoption.
    /// The daemon lets a command go on past its timeout while this number grows.
    pub fn work_steps(&self) -> u64 {
        self.copies.steps.load(Ordering::Relaxed)
    }

    pub(super) fn count_step(&self) {
        self.copies.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Copies `source` into a nameless project. For a restore, `replaced` is the project that the copy will
    /// replace.
    pub(super) async fn prepare_copy(
        &self,
        reader: &Reader,
        mut source: TreeSource,
        replaced: Option<ProjectId>,
    ) -> Result<PreparedCopy<'_>, VolumesError> {
        self.drop_abandoned_copies().await?;
        let _in_use = self.copies.in_use.read().await;

        // The steps need a snapshot to read from. If the volume's snapshots are themselves full copies, the
        // caller's one operation copies the volume directly.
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
        Ok(PreparedCopy { source, _in_use })
    }

    /// Drops a copy, and fails, if the cluster lacks the space that its files have reserved with `fallocate`.
    /// As a volume, the copy would claim that space, and so stop all writers. The reservations of the
    /// `replaced` project end with the restore, and are subtracted.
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
        let bytes = human_bytes(bytes);
        let free = human_bytes(free_bytes);
        let what = format!("the files would reserve {bytes} more, and only {free} are free: make room first");
        Err(VolumeError::BadOption(what).into())
    }

    /// Returns the finished copy, as a [`TreeSource::Copy`].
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

    /// The background task of each node. It finishes what interrupted commands have left behind: it drops
    /// abandoned copies, continues adoptions of directories, ends unused projects, and gives up the locks of
    /// exclusive volumes that this node no longer uses. It never returns.
    pub async fn finish_abandoned_work(self: Arc<Self>) {
        let mut unused = BTreeSet::new();
        loop {
            // This comes before the pause, because a copy that the previous daemon has left blocks the
            // removal of the snapshot from which it was made.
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

    /// Removes the copies that nobody will finish: the command has failed or was interrupted, or its daemon
    /// is gone.
    pub(super) async fn drop_abandoned_copies(&self) -> Result<(), VolumesError> {
        let reader = self.parts.cluster.reader();
        let mut abandoned = Vec::new();
        {
            // The lock stays until the copies are listed, so that no command begins a copy in between.
            let idle = self.copies.in_use.try_write();
            if idle.is_ok() {
                self.copies.begun.lock().clear();
            }
            for copy in reader.copies()? {
                let copier = reader.session(copy.session)?.map(|session| session.node);
                // Either the copier's session has ended, or the copy is this node's and no command here uses
                // it.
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
