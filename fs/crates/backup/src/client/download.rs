//! Fetches all files of a backup that can be read, in as many attempts as that takes.
//!
//! restic writes to `attempt`. Whole files move on to `files`, and `missing` lists the others. The next attempt asks only
//! for these, also in a later command.
#![expect(clippy::disallowed_methods, reason = "files of the mount, not of the store")]

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write as _};
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bramble_base::tree::FreeSpaceGuard;
use raftstore::clock::{Clock as _, SystemClock};
use raftstore::compression::DecodedSize;

use super::catalog::StoredBackup;
use super::description::SparseFile;
use super::error::BackupError;
use super::missing::PathSet;
use super::preallocation::refuse_fallocate;
use super::repository::ResticRepository;
use super::restic::{PausedRestic, ResticObserver, literal_pattern};
use super::restore::VolumeRestorer;
use super::survey::{TreeSurvey, leads_down, unless_vanished, visit_files};
use crate::results::ByteProgress;

/// From this version on, restic can write holes.
const SPARSE_VERSION: (u32, u32) = (0, 15);
/// From this version on, restic keeps the right parts of the files that it finds.
const RESUMING_VERSION: (u32, u32) = (0, 17);
const ATTEMPTS_MAX: u32 = 100;
const RECONNECT_PAUSE: Duration = Duration::from_secs(3);
const BLOCK_BYTES: usize = 64 << 10;
const REPORTED_BYTES: u64 = 1 << 20;

pub enum DownloadEvent<'a> {
    Progress(ByteProgress),
    /// The repository cannot be reached, and the restore waits for it.
    Waiting(&'a BackupError),
    /// What the administrator must know at once, in whole sentences.
    Note(&'a str),
}

pub(super) struct BackupDownload<'a> {
    pub(super) restorer: &'a VolumeRestorer<'a>,
    pub(super) backup: &'a StoredBackup,
    pub(super) sparse_files: &'a [SparseFile],
    /// Paths in restic's snapshot.
    pub(super) wanted: PathSet,
    /// Paths below these that need no download.
    pub(super) unwanted: PathSet,
    pub(super) unwanted_bytes: u64,
    /// The shell command that removes this download.
    pub(super) cleanup: String,
    /// Belongs to this backup alone.
    pub(super) directory: PathBuf,
}

pub(super) struct DownloadFailure {
    pub(super) missing: PathSet,
    pub(super) cause: BackupError,
}

impl ResticRepository {
    pub(super) fn restore_command(
        &self,
        backup: &StoredBackup,
        paths: &PathSet,
        target: &Path,
        version: (u32, u32),
    ) -> Command {
        let mut command = self.0.command(&["restore", "--no-lock", "--quiet", &backup.id]);
        command
            .arg("--target")
            .arg(target)
            .args((version >= SPARSE_VERSION).then_some("--sparse"));
        if !paths.covers(Path::new("")) {
            for pattern in paths.patterns() {
                command.arg("--include").arg(pattern);
            }
        }
        command
    }
}

impl VolumeRestorer<'_> {
    /// Returns whether the repository was away. Fails if it stays away for the timeout.
    pub(super) fn await_repository(&self) -> Result<bool, BackupError> {
        let Err(error) = self.repository.snapshot_ids() else {
            return Ok(false);
        };
        (self.on_event)(DownloadEvent::Waiting(&error));
        let began = SystemClock.monotonic();
        loop {
            std::thread::sleep(RECONNECT_PAUSE);
            let listed = self.repository.snapshot_ids();
            if listed.is_ok()
                || SystemClock.monotonic().since(began).as_secs() >= self.repository.0.settings.timeout_s
            {
                return listed.map(|_| true);
            }
        }
    }
}

impl BackupDownload<'_> {
    /// The directory with the whole files.
    pub(super) fn top(&self) -> PathBuf {
        self.files().join(self.backup.top())
    }

    pub(super) fn list(&self) -> PathBuf {
        self.directory.join("missing")
    }

    /// The paths that have not come back yet. `None` before the first attempt.
    pub(super) fn recorded_missing(&self) -> Result<Option<PathSet>, BackupError> {
        let recorded = unless_vanished(fs::read(self.list()), &self.list())?;
        Ok(recorded.map(|lines| PathSet::from_lines(&lines)))
    }

    fn files(&self) -> PathBuf {
        self.directory.join("files")
    }

    fn target(&self) -> PathBuf {
        self.directory.join("attempt")
    }

    pub(super) fn run(&self) -> Result<Option<DownloadFailure>, BackupError> {
        let version = self.restorer.repository.version()?;
        self.restorer.tree.make_private(&self.directory)?;
        self.restorer.tree.make_directories(&self.top())?;
        for above in self.wanted.0.iter().filter_map(|path| path.parent()) {
            self.restorer.tree.make_directories(&self.files().join(above))?;
        }
        // If the repository fails here, the download that follows reports that, or waits for its return.
        if let Some(warning) = self
            .free_space_guard()
            .and_then(|guard| guard.warning(self.missing_size().ok()?))
        {
            (self.restorer.on_event)(DownloadEvent::Note(&warning));
        }
        let mut missing = self.recorded_missing()?.unwrap_or_else(|| self.wanted.clone());
        self.record(&missing)?;
        let mut attempts = 0;
        while !missing.0.is_empty() {
            attempts += 1;
            let (failed, cause) = match self.attempt(&missing, version) {
                Err(error @ BackupError::NoSpace(_)) => return Err(self.stopped_for_space(&error, version)),
                attempt => attempt?,
            };
            self.keep_whole(Path::new(""), &missing, &failed)?;
            let left = missing.intersection(&failed);
            // A connection can break and come back before anybody looks. So even a useless first attempt gets a second.
            let has_hope = attempts == 1 || left != missing;
            missing = left;
            self.record(&missing)?;
            let Some(cause) = cause.filter(|_| !missing.0.is_empty()) else {
                break;
            };
            match self.restorer.await_repository() {
                Ok(was_away) if (was_away || has_hope) && attempts < ATTEMPTS_MAX => {}
                waited => {
                    return Ok(Some(DownloadFailure {
                        missing,
                        cause: waited.err().unwrap_or(cause),
                    }));
                }
            }
        }
        Ok(None)
    }

    fn free_space_guard(&self) -> Option<FreeSpaceGuard<'_>> {
        self.restorer
            .options
            .checks_space
            .then(|| self.restorer.tree.free_space_guard())
    }

    fn stopped_for_space(&self, error: &BackupError, version: (u32, u32)) -> BackupError {
        if version < RESUMING_VERSION {
            // The next attempt has no use for these files, and the sites need their space.
            let _ = remove_tree(&self.target());
        }
        BackupError::Refused(format!(
            "{error}.\nTo go on, delete files or snapshots, and repeat the command. With --no-space-check, the restore may \
             fill the cluster, and cost snapshots that expire.\nTo give up, run `{}`",
            self.cleanup
        ))
    }

    fn record(&self, missing: &PathSet) -> Result<(), BackupError> {
        let new = self.list().with_extension("new");
        fs::write(&new, missing.to_lines()).map_err(BackupError::at(&new))?;
        // After a crash, the list must not vouch for bytes that were only in memory.
        self.restorer.daemon.flush()?;
        fs::rename(&new, self.list()).map_err(BackupError::at(&new))
    }

    /// Returns the paths that are not whole, and the cause if there are any.
    fn attempt(
        &self,
        missing: &PathSet,
        version: (u32, u32),
    ) -> Result<(PathSet, Option<BackupError>), BackupError> {
        let target = self.target();
        if version < RESUMING_VERSION {
            remove_tree(&target)?;
        }
        self.restorer.tree.make_directories(&target)?;
        let (mut failed, mut cause, mut total) = (PathSet::default(), None, self.missing_size()?);
        let (mut asked, mut excluded) = (missing.clone(), self.unwanted.clone());
        for file in self
            .sparse_files
            .iter()
            .filter(|file| version < SPARSE_VERSION && leads_down(&file.path))
        {
            let path = Path::new(self.backup.top()).join(&file.path);
            if missing.covers(&path) && !self.unwanted.covers(&path) {
                match self.fetch_sparse(&path, file, total) {
                    Ok(written_bytes) => total.0 = total.0.saturating_sub(written_bytes),
                    Err(error @ BackupError::NoSpace(_)) => return Err(error),
                    Err(error) => {
                        failed.0.insert(path.clone());
                        cause = Some(error);
                    }
                }
                asked.0.remove(&path);
                excluded.0.insert(path);
            }
        }
        if asked.0.is_empty() {
            return Ok((failed, cause));
        }
        let mut command = self
            .restorer
            .repository
            .restore_command(self.backup, &asked, &target, version);
        // restic takes either kind of pattern, but not both.
        for path in excluded.0.iter().filter(|_| asked.covers(Path::new(""))) {
            command
                .arg("--exclude")
                .arg(literal_pattern(Path::new("/").join(path).as_os_str().as_bytes()));
        }
        if let Some(failure) = self.run_restic(command, total)? {
            failed.0.extend(failure.missing.0);
            cause = Some(failure.cause);
            self.add_hard_links(&mut failed)?;
        }
        // restic succeeds if a pattern matches nothing. So a misread error would otherwise hide its file.
        for path in asked.0 {
            if let Err(error) = target.join(&path).symlink_metadata() {
                cause.get_or_insert_with(|| BackupError::at(&path)(error));
                failed.0.insert(path);
            }
        }
        Ok((failed, cause))
    }

    fn run_restic(
        &self,
        mut command: Command,
        total: DecodedSize,
    ) -> Result<Option<DownloadFailure>, BackupError> {
        // The administrator waits, so restic may use all processors.
        command.env_remove("GOMAXPROCS");
        refuse_fallocate(&mut command);
        // A broken connection causes two errors for each file, which is too much for the memory.
        let path = self.directory.join("errors");
        let (errors, is_cut) = (
            File::create(&path).map_err(BackupError::at(&path))?,
            AtomicBool::new(false),
        );
        let (on_event, guard) = (self.restorer.on_event, self.free_space_guard());
        let observer = ResticObserver {
            on_error: Some(&|line| {
                is_cut.fetch_or((&errors).write_all(line).is_err(), Ordering::Relaxed);
            }),
            on_written: Some(&|done_bytes, restic| {
                on_event(DownloadEvent::Progress(ByteProgress {
                    done_bytes,
                    total_bytes: total.0,
                }));
                check_free_space(guard, total, done_bytes, || PausedRestic::new(restic))
            }),
            ..ResticObserver::default()
        };
        let cause = match self
            .restorer
            .repository
            .0
            .run_observed(command, &observer, |_| Ok(()))
        {
            Ok(()) => return Ok(None),
            Err(error @ BackupError::NoSpace(_)) => return Err(error),
            Err(cause) => cause,
        };
        let named = File::open(&path)
            .and_then(|errors| PathSet::from_errors(&mut BufReader::new(errors), &self.target()));
        let named = named
            .map_err(BackupError::at(&path))?
            .filter(|_| !is_cut.load(Ordering::Relaxed));
        Ok(Some(DownloadFailure {
            missing: named.unwrap_or_else(PathSet::everything),
            cause,
        }))
    }

    /// The size of the wanted files that are not whole yet, without the known holes.
    fn missing_size(&self) -> Result<DecodedSize, BackupError> {
        let present_bytes = TreeSurvey::of(&self.files(), &BTreeSet::new())?.bytes;
        let holes = self.sparse_files.iter().map(|file| file.hole_bytes);
        let needless = holes.chain([present_bytes, self.unwanted_bytes]);
        Ok(DecodedSize(needless.fold(self.backup.bytes, u64::saturating_sub)))
    }

    /// Returns the number of written bytes.
    fn fetch_sparse(&self, path: &Path, file: &SparseFile, total: DecodedSize) -> Result<u64, BackupError> {
        let (binary, target) = (&self.restorer.repository.0, self.target().join(path));
        target
            .parent()
            .map_or(Ok(()), |parent| self.restorer.tree.make_directories(parent))?;
        let mut command = binary.command(&["dump", "--no-lock", &self.backup.id]);
        command.arg(Path::new("/").join(path));
        let on_bytes = |done_bytes, written_bytes| {
            (self.restorer.on_event)(DownloadEvent::Progress(ByteProgress {
                done_bytes,
                total_bytes: 0,
            }));
            check_free_space(self.free_space_guard(), total, written_bytes, || ())
        };
        let written_bytes = binary.run(command, |bytes| write_with_holes(bytes, &target, on_bytes))?;
        self.restorer
            .tree
            .set_attributes(&target, &(&file.attributes).into())?;
        Ok(written_bytes)
    }

    /// restic reports only the first name of a damaged file.
    fn add_hard_links(&self, failed: &mut PathSet) -> Result<(), BackupError> {
        let target = self.target();
        let mut inodes = BTreeSet::new();
        for path in failed.0.iter().map(|path| target.join(path)) {
            if let Some(found) = unless_vanished(path.symlink_metadata(), &path)?
                && found.is_file()
                && found.nlink() > 1
            {
                inodes.insert(found.ino());
            }
        }

        if !inodes.is_empty() {
            visit_files(&target, &BTreeSet::new(), |path, found| {
                if found.is_some_and(|found| inodes.contains(&found.ino())) {
                    failed.0.extend(path.strip_prefix(&target).map(Path::to_owned));
                }
                ControlFlow::Continue(())
            })?;
        }
        Ok(())
    }

    /// Moves the files at `path` that were missing and have come back.
    fn keep_whole(&self, path: &Path, missing: &PathSet, failed: &PathSet) -> Result<(), BackupError> {
        let (from, to) = (self.target().join(path), self.files().join(path));
        let is_wanted = missing.covers(path);
        if failed.0.contains(path) || !(is_wanted || missing.has_within(path)) {
            return Ok(());
        }
        if is_wanted && !failed.has_within(path) {
            // An interrupted command can have moved a part of it.
            if self.restorer.tree.is_directory(&to)? {
                remove_tree(&to)?;
            }
            return fs::rename(&from, &to).map_err(BackupError::at(&to));
        }
        // A restore can need the directories above the wanted paths, too.
        let is_fresh = is_wanted || !self.wanted.covers(path) && self.restorer.tree.is_directory(&from)?;
        let attributes = self
            .restorer
            .tree
            .attributes(if is_fresh { &from } else { &to })?;
        self.restorer.tree.make_directories(&to)?;
        for name in self.restorer.tree.names(&from)? {
            self.keep_whole(&path.join(name), missing, failed)?;
        }
        self.restorer.tree.set_attributes(&to, &attributes)
    }
}

/// `written_bytes` of `total` have arrived. `pause` holds up further ones.
fn check_free_space<P>(
    guard: Option<FreeSpaceGuard<'_>>,
    total: DecodedSize,
    written_bytes: u64,
    pause: impl FnOnce() -> P,
) -> Result<(), BackupError> {
    let rest = DecodedSize(total.0.saturating_sub(written_bytes));
    guard.map_or(Ok(()), |guard| {
        guard.check(rest, pause).map_err(BackupError::NoSpace)
    })
}

pub(super) fn remove_tree(path: &Path) -> Result<(), BackupError> {
    unless_vanished(fs::remove_dir_all(path), path).map(drop)
}

/// `on_bytes` gets the numbers of read and of written bytes. Returns the latter.
fn write_with_holes(
    bytes: &mut impl Read,
    path: &Path,
    on_bytes: impl Fn(u64, u64) -> Result<(), BackupError>,
) -> Result<u64, BackupError> {
    let failed = &BackupError::at::<io::Error>(path);
    let (file, zeros) = (File::create(path).map_err(failed)?, vec![0; BLOCK_BYTES]);
    let (mut block, mut offset, mut written_bytes) = (Vec::with_capacity(BLOCK_BYTES), 0, 0);
    while bytes
        .by_ref()
        .take(BLOCK_BYTES as u64)
        .read_to_end(&mut block)
        .map_err(failed)?
        > 0
    {
        if !zeros.starts_with(&block) {
            file.write_all_at(&block, offset).map_err(failed)?;
            written_bytes += block.len() as u64;
        }
        offset += block.len() as u64;
        block.clear();
        if offset.is_multiple_of(REPORTED_BYTES) {
            on_bytes(offset, written_bytes)?;
        }
    }
    file.set_len(offset).map_err(failed)?;
    Ok(written_bytes)
}
