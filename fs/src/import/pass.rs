//! One pass of `bramble import`: makes the target equal to the source, as one listing has shown the source.
//!
//! Applications may change the source during the pass, and the import may be killed at any moment. The pass
//! copes with both through the import's record, which has the *stamp* (the result of stat) that each file had
//! when it was copied. It lists the target, lets `plan` select the work, removes what the source has lost,
//! and then copies in batches:
//!
//! 1. *Claim* the batch's names: record them as incomplete, and sync.
//! 2. Copy the files, and sync.
//! 3. Read back what was written, and compare it.
//! 4. Record the names as complete.
//!
//! These rules hold:
//!
//! - A name is claimed durably before its copy is created or written. So the next import knows a half-written
//!   copy as its own.
//! - A copy is recorded as complete only when it is durable and compared.
//! - The recorded stamp is that of the listing, from before the file was read. So a change during the copy
//!   gives the file another stamp, and the next pass copies it again.
//! - If a write might leave the stamp as it is, the file is recorded as *unsettled*, and a later pass reads
//!   it again. That concerns files with a very recent ctime, and files that a process of this machine has
//!   mapped.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bramble_base::human::progress::progress_text;
use raftstore::clock::{Clock, Timestamp};
use raftstore::compression::DecodedSize;

use super::attributes::xattrs_digest;
use super::copier::{CopyOutcome, FileCopier};
use super::error::{ImportError, ImportResult, unless_vanished};
use super::free_space::{PassSpace, check_quota};
use super::listing::FileStamp;
use super::listing::{list_tree, present_stamp};
use super::output::say;
use super::plan::{CopyJob, PassPlan, Planner, Reread};
use super::record::{CopyState, ImportRecord};
use super::source::SourceView;
use super::target::ImportTarget;
use super::{parallel, writers};

/// A file whose ctime is at most this many seconds old is unsettled, because a later write may leave that
/// ctime as it is. Clocks are coarse, those of two machines differ, and GlusterFS takes the time before a
/// write reaches its servers.
const SETTLE_S: i64 = 3;
/// The limits of a batch. An interrupted import repeats at most one batch.
const BATCH_FILES_MAX: usize = 1000;
const BATCH_BYTES_MAX: u64 = 256 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Whether a pass stops before the cluster is full. A quota is checked in both cases.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SpaceCheck {
    On,
    Off,
}

/// What a pass has found and done.
#[derive(Debug, Default)]
pub(super) struct PassReport {
    /// How many names differed from the source.
    pub(super) differences: usize,
    /// One of those names. `None` if the pass has found no difference.
    pub(super) example: Option<PathBuf>,
    /// Whether a file that the pass read had a write lock.
    pub(super) saw_lock: bool,
    pub(super) read_bytes: u64,
    pub(super) written_bytes: u64,
}

impl PassReport {
    fn differs(&mut self, path: &Path) {
        self.differences += 1;
        // Keep the first name. Directories come last in a pass, and a file tells the administrator more.
        self.example.get_or_insert_with(|| path.to_owned());
    }
}

pub(super) struct CopyPass<'a> {
    view: &'a SourceView,
    target: &'a ImportTarget,
    record: &'a mut ImportRecord,
    clock: &'a dyn Clock,
    /// The wall clock's time after the listing of the source, and before any file was read.
    listed_at: Timestamp,
    /// Inode numbers of files that a process of this machine can write through a mapping.
    mapped: BTreeSet<u64>,
    report: PassReport,
    /// `None` if the pass does not watch the cluster's free space.
    space: Option<PassSpace<'a>>,
}

impl<'a> CopyPass<'a> {
    pub(super) fn new(
        view: &'a SourceView,
        target: &'a ImportTarget,
        record: &'a mut ImportRecord,
        clock: &'a dyn Clock,
    ) -> Self {
        Self {
            view,
            target,
            record,
            clock,
            listed_at: clock.wall(),
            // A mapping that begins later needs no entry here, because its first write changes the ctime.
            mapped: writers::mapped_files().iter().map(|file| file.ino).collect(),
            report: PassReport::default(),
            space: None,
        }
    }

    pub(super) fn run(mut self, reread: Reread, space_check: SpaceCheck) -> ImportResult<PassReport> {
        let source = &self.view.listing;
        let target = self.target;
        let copies = &self.record.copies;
        target.check_names(source)?;

        // Directories of the target that neither the record nor the source has belong to others, and are not
        // entered.
        let is_copied = |path: &Path| copies.contains_key(path) || source.contains_key(path);
        let present = list_tree(&target.tree, is_copied)?;
        let planner = Planner {
            source,
            target: &present,
            copies,
            reread,
            is_shared: &|path| target.is_shared(path),
        };
        let plan = planner
            .plan()
            .map_err(|conflict| conflict.into_error(|path| target.tree.show(path)))?;

        let removed = plan.removals.iter().filter_map(|path| present.get(*path));
        let removed_bytes = removed.map(|stamp| stamp.stored_bytes).sum();
        let growth = DecodedSize(plan.growth_bytes);
        let net_growth = DecodedSize(plan.growth_bytes.saturating_sub(removed_bytes));
        check_quota(target, net_growth)?;

        self.remove(&plan)?;
        if space_check == SpaceCheck::On && net_growth.0 > 0 {
            self.space = Some(PassSpace::begin(target, growth));
        }

        let directories: Vec<_> = plan
            .directories
            .iter()
            .filter_map(|path| self.directory_job(path))
            .collect();
        self.claim(&directories)?;
        for path in &plan.new_directories {
            self.copier().make_directory(path)?;
        }

        self.copy_in_batches(&plan.jobs)?;
        // Directories come last, because each new name changes their mtime.
        self.copy_in_batches(&directories)?;
        target.sync()?;
        Ok(self.report)
    }

    fn copier(&self) -> FileCopier<'_> {
        FileCopier {
            source: &self.view.tree,
            target: &self.target.tree,
            space: self.space.as_ref(),
            shares_bytes: false,
        }
    }

    /// The job that gives a directory its attributes. The directory exists by the time that the job runs.
    fn directory_job<'p>(&self, path: &'p Path) -> Option<CopyJob<'p>> {
        Some(CopyJob {
            stamp: *self.view.listing.get(path)?,
            path,
            exists: true,
            linked: Vec::new(),
            unlinked: Vec::new(),
        })
    }

    /// Removes the copies that the plan names, and then drops them from the record.
    fn remove(&mut self, plan: &PassPlan) -> ImportResult<()> {
        // Backwards, so that the contents of a directory go before it.
        for path in plan.removals.iter().rev() {
            self.copier().remove(path)?;
            self.report.differs(path);
        }

        let removed = plan.removals.iter().map(|path| path.to_path_buf());
        let forgotten = removed.chain(plan.forgotten.iter().cloned());
        self.record.update(forgotten.map(|path| (path, None)).collect())
    }

    /// Records durably that the import changes these names. Otherwise the next import could take a half-written copy
    /// for the file of another application.
    fn claim(&mut self, jobs: &[CopyJob]) -> ImportResult<()> {
        let mut claims = Vec::new();
        for job in jobs {
            let state = CopyState {
                source: job.stamp,
                ..CopyState::default()
            };
            let new = job
                .names()
                .filter(|path| self.record.copies.get(*path) != Some(&state));
            claims.extend(new.map(|path| (path.to_owned(), Some(state))));
        }

        if claims.is_empty() {
            return Ok(());
        }
        self.record.update(claims)?;
        self.target.sync()
    }

    fn copy_in_batches(&mut self, jobs: &[CopyJob]) -> ImportResult<()> {
        let bytes_of = |jobs: &[CopyJob]| jobs.iter().map(|job| job.stamp.stored_bytes).sum::<u64>();
        let started_at = self.clock.monotonic();
        let total_bytes = bytes_of(jobs);
        let mut rest = jobs;
        let mut said_at = started_at;
        while !rest.is_empty() {
            let mut bytes = 0_u64;
            // The job that crosses the limit of bytes still belongs to the batch, so no batch is empty.
            let fitting = rest.iter().take(BATCH_FILES_MAX).take_while(|job| {
                let has_capacity = bytes < BATCH_BYTES_MAX;
                bytes = bytes.saturating_add(job.stamp.stored_bytes);
                has_capacity
            });
            let batch;
            (batch, rest) = rest.split_at(fitting.count());
            self.copy_batch(batch)?;

            if !rest.is_empty() && self.clock.monotonic() > said_at + PROGRESS_INTERVAL {
                said_at = self.clock.monotonic();
                let progress = progress_text(
                    total_bytes - bytes_of(rest),
                    total_bytes,
                    said_at.since(started_at),
                );
                say(&format!(
                    "    {} of {} files, {progress}",
                    jobs.len() - rest.len(),
                    jobs.len()
                ));
            }
        }
        Ok(())
    }

    /// Claims, copies, syncs, compares and records one batch.
    fn copy_batch(&mut self, jobs: &[CopyJob]) -> ImportResult<()> {
        self.claim(jobs)?;

        let copier = self.copier();
        // A job has no outcome if its original has vanished since the listing.
        let outcomes = parallel::map(jobs, |job| unless_vanished(copier.copy(job)))?;
        let done: Vec<_> = jobs.iter().zip(outcomes).collect();
        self.target.sync()?;

        let are_equal = parallel::map(&done, |(job, outcome)| match outcome {
            Some(outcome) => Ok(!outcome.has_changed || copier.compare(job, outcome)?),
            None => Ok(false),
        })?;

        let mut states = Vec::new();
        for ((job, outcome), is_equal) in done.iter().zip(are_equal) {
            if outcome.as_ref().is_none_or(|outcome| outcome.has_changed) {
                self.report.differs(job.path);
            }
            // A copy that is not complete stays claimed, and the next pass handles it again.
            let Some(outcome) = outcome else { continue };
            if !is_equal {
                if self.has_changed_since_listing(job) {
                    continue;
                }
                return Err(ImportError::Mismatch(self.target.tree.show(job.path)));
            }

            self.report.saw_lock |= outcome.was_locked;
            self.report.read_bytes += outcome.contents.read_bytes;
            self.report.written_bytes += outcome.contents.written_bytes;
            let state = self.completed(&job.stamp, outcome);
            states.extend(job.names().map(|path| (path.to_owned(), Some(state))));
        }
        self.record.update(states)
    }

    /// Whether a copy can differ without being damaged. For example, after a chmod of the original, the
    /// listed mode contradicts the ACL that the pass has read, and no copy can have both.
    fn has_changed_since_listing(&self, job: &CopyJob) -> bool {
        present_stamp(&self.view.tree, job.path) != Some(job.stamp)
    }

    /// The record's entry for a copy that is durable and compared.
    fn completed(&self, stamp: &FileStamp, outcome: &CopyOutcome) -> CopyState {
        let is_young = stamp.ctime.sec >= self.listed_at.sec.saturating_sub(SETTLE_S);
        CopyState {
            source: *stamp,
            is_complete: true,
            is_unsettled: is_young || self.mapped.contains(&stamp.ino),
            was_locked: outcome.was_locked,
            xattrs_digest: xattrs_digest(&outcome.attributes.xattrs),
        }
    }
}
